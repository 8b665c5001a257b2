#!/usr/bin/env python3
"""Describes the third-party code in the server's binary. scripts/deploy/release and scripts/check call this.

  third_party.py notices TARGET BINARY   prints THIRD-PARTY-NOTICES.txt
  third_party.py sbom TARGET BINARY      adds what is not a crate to the CycloneDX document on standard input
  third_party.py check                   fails if bundled.toml misses a crate, or the console has third-party files

cargo-bundle-licenses finds the licenses of the crates. This adds what Cargo does not know: the projects in
bundled.toml, Rust's standard library, and GCC's libraries if the binary includes them.
"""

import html
import json
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUNDLED = tomllib.loads(Path(__file__).with_name("bundled.toml").read_text())
TARGETS = tomllib.loads((ROOT / ".cargo/deny.toml").read_text())["graph"]["targets"]
CONSOLE = ROOT / "src/api/console/assets"
# A crate compiles or finds native code with one of these.
NATIVE_BUILD_TOOLS = {"autotools", "cc", "cmake", "cxx-build", "nasm-rs", "pkg-config"}
RULE = "=" * 100


@dataclass
class Component:
    name: str
    # Empty if the project states none.
    version: str
    # An SPDX expression.
    license: str
    url: str
    texts: list[str]
    # What brings it into the binary. Empty for a crate.
    origin: str = ""
    # VENDOR:PRODUCT in the National Vulnerability Database, if known.
    cpe: str = ""


def main(arguments):
    match arguments:
        case ["notices", target, binary]:
            crates = linked_crates([target])
            print(notices(crate_components(crates) + other_components(crates, Path(binary).read_bytes())))
        case ["sbom", target, binary]:
            document = json.load(sys.stdin)
            components = other_components(linked_crates([target]), Path(binary).read_bytes())
            document["components"] += map(cyclonedx, components)
            print(json.dumps(document, indent=2))
        case ["check"]:
            crates = linked_crates(TARGETS)
            require_none(uncovered(crates) + unused_entries(crates) + third_party_files(CONSOLE))
            # Fails if an update has moved a license or a version.
            bundled_components(crates)
        case _:
            sys.exit(__doc__)


def require_none(problems):
    if problems:
        sys.exit("\n".join(problems))


def output(*command):
    result = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8")
    if result.returncode != 0:
        sys.exit(f"{command[0]} failed:\n{result.stderr}")
    return result.stdout


def read(path):
    return path.read_text(encoding="utf-8", errors="replace")


# ---------------------------------------------------------------- crates


def linked_crates(targets):
    """Returns Cargo's metadata of the third-party crates in the binary, each with its `directory` and `enabled`."""
    tree = ["cargo", "tree", "--locked", "--package=bristlecone", "--edges=normal,no-proc-macro", "--prefix=none"]
    lines = output(*tree, "--format=|{p}|{f}|", *(f"--target={target}" for target in targets))
    enabled = {}
    for name, version, features in re.findall(r"\|(\S+) v([^ |]+)[^|]*\|(.*)\|", lines):
        enabled.setdefault((name, version), set()).update(features.split(","))

    crates = []
    for package in json.loads(output("cargo", "metadata", "--locked", "--format-version=1"))["packages"]:
        key = package["name"], package["version"]
        if package["source"] and key in enabled:
            crates.append(package | {"directory": Path(package["manifest_path"]).parent, "enabled": enabled[key]})
    return crates


def uncovered(crates):
    """Returns a message for each crate whose native code bundled.toml does not describe."""
    problems = []
    for crate in crates:
        name = crate["name"]
        tools = {dependency["name"] for dependency in crate["dependencies"] if dependency["kind"] == "build"}
        is_prebuilt = any(path.suffix in (".a", ".o") for path in crate["directory"].rglob("*"))
        if name not in BUNDLED and (crate["links"] or tools & NATIVE_BUILD_TOOLS or is_prebuilt):
            problems.append(f"the crate {name} may have native code: describe it in scripts/deploy/bundled.toml")
        for entry in BUNDLED.get(name, []):
            for feature in crate["enabled"].intersection(entry.get("unless", [])):
                problems.append(f"the feature {feature} of {name} adds code: list it in scripts/deploy/bundled.toml")
    return problems


def unused_entries(crates):
    unused = BUNDLED.keys() - {crate["name"] for crate in crates}
    return [f"the binary no longer has {name}: remove it from scripts/deploy/bundled.toml" for name in sorted(unused)]


def third_party_files(directory):
    """Returns a message for each file of the console that looks copied. Its own files have no license headers."""
    problems = []
    for path in filter(Path.is_file, directory.rglob("*")):
        is_source = path.suffix in (".css", ".html", ".js", ".svg")
        has_foreign_name = re.search(r"vendor|third.party|\.min\.", str(path.relative_to(directory)))
        if not is_source or has_foreign_name or re.search(r"(?i)copyright|@license|SPDX-|/\*!", read(path)):
            problems.append(f"{path} looks like third-party code: add it to the components in third_party.py")
    return problems


def crate_components(crates):
    found = json.loads(output("cargo-bundle-licenses", "--format=json"))["third_party_libraries"]
    licenses = {(crate["package_name"], crate["package_version"]): crate["licenses"] for crate in found}
    components = []
    for crate in crates:
        texts = [read(path) for path in sorted(crate["directory"].glob("NOTICE*"))]
        for license in licenses[crate["name"], crate["version"]]:
            is_missing = license["text"] == "NOT FOUND"
            texts += substitute_texts(crate, license["license"]) if is_missing else [license["text"]]
        components.append(Component(crate["name"], crate["version"], crate["license"], crate["repository"], texts))
    return components


def substitute_texts(crate, license):
    """Returns what stands in for a license that a crate declares, but whose text it does not include."""
    standard = rust_documents() / "licenses" / f"{license}.txt"
    if standard.exists():
        authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
        return [read(standard).replace("<year> <copyright holders>", authors)]
    if any(license in entry["license"].split() for entry in BUNDLED.get(crate["name"], [])):
        return []
    sys.exit(f"{crate['name']} has no text of its license {license}: add one to scripts/deploy/bundled.toml")


# ---------------------------------------------------------------- everything else


def other_components(crates, binary):
    require_none(uncovered(crates))
    return [*bundled_components(crates), standard_library(binary), *gcc_libraries(binary)]


def bundled_components(crates):
    components = []
    for crate in crates:
        directory = crate["directory"]
        for entry in BUNDLED.get(crate["name"], []):
            version = find_version(directory, *entry["version"]) if "version" in entry else ""
            texts = [read(directory / path) for path in entry.get("texts", [])]
            texts += [license_comments(directory / path) for path in entry.get("headers", [])]
            url = f"https://github.com/{entry['repository']}"
            origin = f"the crate {crate['name']} {crate['version']}"
            cpe = entry.get("cpe", "")
            components.append(Component(entry["name"], version, entry["license"], url, texts, origin, cpe))
    return components


def find_version(directory, path, pattern):
    parts = re.findall(pattern, read(directory / path))
    if not parts:
        sys.exit(f"{directory / path} has no version: correct its pattern in scripts/deploy/bundled.toml")
    return ".".join(parts)


def license_comments(path):
    comments = re.findall(r"(?m)^/\*(?s:.*?)\*/|(?:^//.*\n)+", read(path))
    comments = [comment for comment in comments if "Copyright" in comment]
    if not comments:
        sys.exit(f"{path} has no comment with a copyright: correct scripts/deploy/bundled.toml")
    return "\n".join(comments)


def rust_documents():
    directory = Path(output("rustc", "--print=sysroot").strip()) / "share/doc/rust"
    if not (directory / "COPYRIGHT-library.html").exists():
        sys.exit(f"{directory} does not have the standard library's notices: use a toolchain from rustup")
    return directory


def standard_library(binary):
    compiler = dict(re.findall(r"(?m)^([\w-]+): (.*)", output("rustc", "-vV")))
    # The library's panic messages have the paths of its sources.
    if f"/rustc/{compiler['commit-hash']}/".encode() not in binary:
        sys.exit(f"the binary was not built by Rust {compiler['release']}: select its compiler with RUSTUP_TOOLCHAIN")
    documents = rust_documents()
    page = read(documents / "COPYRIGHT-library.html").partition("<body>")[2]
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page)))
    texts = [text, *(read(documents / "licenses" / f"{name}.txt") for name in ["Apache-2.0", "MIT", "Unicode-3.0"])]
    url = "https://github.com/rust-lang/rust"
    return Component("rust-std", compiler["release"], "MIT OR Apache-2.0", url, texts, "Rust", "rust-lang:rust")


def gcc_libraries(binary):
    """Returns libstdc++ and libgcc, unless the binary loads them from the system or is for macOS."""
    if not binary.startswith(b"\x7fELF") or b"\0libstdc++.so.6\0" in binary:
        return []
    # Each compiler leaves its version in the binary. An older one built glibc's startup files.
    versions = [version.decode() for version in re.findall(rb"GCC: \([^)\0]*\) (\d+\.\d+\.\d+)", binary)]
    if not versions:
        sys.exit("cannot find GCC's version in the binary: keep its section .comment")
    version = max(versions, key=lambda version: [int(part) for part in version.split(".")])
    licenses = rust_documents() / "licenses"
    texts = [read(licenses / "GCC-exception-3.1.txt"), read(licenses / "GPL-3.0-or-later.txt")]
    license = "GPL-3.0-or-later WITH GCC-exception-3.1"
    url = "https://gcc.gnu.org"
    return [Component(name, version, license, url, texts, "GCC", "gnu:gcc") for name in ["libgcc", "libstdc++"]]


# ---------------------------------------------------------------- output


def notices(components):
    """Lists the components, and then each different text once."""
    lines = ["Third-party software in Bristlecone", "", "The numbers refer to the texts that follow this list.", ""]
    numbers = {}
    for component in sorted(components, key=lambda component: (not component.origin, component.name)):
        own = {numbers.setdefault(text.strip("\n"), len(numbers) + 1) for text in component.texts}
        title = f"{component.name} {component.version}".strip()
        lines.append(f"{title}, from {component.origin}" if component.origin else title)
        if component.url:
            lines.append(f"    {component.url}")
        lines.append(f"    {component.license}: {' '.join(f'[{number}]' for number in sorted(own))}")
    for text, number in numbers.items():
        lines += ["", RULE, f"[{number}]", "", text]
    return "\n".join(lines)


def cyclonedx(component):
    is_on_github = component.url.startswith("https://github.com/")
    path = component.url.removeprefix("https://github.com/").lower()
    purl = f"pkg:github/{path}" if is_on_github else f"pkg:generic/{component.name.replace('+', '%2B')}"
    entry = {
        "type": "library",
        "bom-ref": f"{component.name} from {component.origin}",
        "name": component.name,
        "description": f"From {component.origin}",
        "licenses": [{"expression": component.license}],
        "purl": purl,
        "externalReferences": [{"type": "website", "url": component.url}],
    }
    if component.version:
        entry |= {"version": component.version, "purl": f"{purl}@{component.version}"}
    if component.cpe:
        entry["cpe"] = f"cpe:2.3:a:{component.cpe}:{component.version}:*:*:*:*:*:*:*"
    return entry


if __name__ == "__main__":
    main(sys.argv[1:])
