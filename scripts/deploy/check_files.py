#!/usr/bin/env python3
"""usage: scripts/deploy/check_files.py DIRECTORY

Fails unless every package in DIRECTORY has the licenses, and has the same binary and third-party notices as the archive
of its platform. Prints the SHA-256 of each package's binary.
"""

import hashlib
import io
import json
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[2]
LICENSES = ["LICENSE-APACHE", "LICENSE-MIT"]
NOTICES = "THIRD-PARTY-NOTICES.txt"
# The start of a binary, which identifies its system and CPU.
PLATFORM_BYTES = {b"\x7fELF": slice(18, 20), b"\xcf\xfa\xed\xfe": slice(4, 8)}


def main(directory):
    archives = {}
    for path in directory.glob("*.tar.gz"):
        files = files_of(path)
        archives[platform_of(files["bristlecone"])] = files
    if not archives:
        sys.exit(f"{directory} has no archive to compare the packages with")

    problems = []
    for path in sorted(directory.iterdir()):
        if path.name.endswith((".tar.gz", ".whl", ".tgz", ".deb", ".image.tar")):
            problems += [f"{path.name} {problem}" for problem in problems_of(path, archives)]
    if problems:
        sys.exit("\n".join(problems))


def problems_of(path, archives):
    files = files_of(path)

    def has(name, content):
        # Debian's packages have all such texts in one file.
        return files.get(name) == content or content in files.get("copyright", b"")

    problems = [f"does not have {name}" for name in LICENSES if not has(name, (ROOT / name).read_bytes())]
    if "bristlecone" not in files:
        needs_no_binary = "Chart.yaml" in files or "cli.js" in files
        return problems if needs_no_binary else [*problems, "has no binary"]

    binary = files["bristlecone"]
    print(hashlib.sha256(binary).hexdigest(), path.name)
    archive = archives.get(platform_of(binary))
    if not archive or binary != archive["bristlecone"]:
        return [*problems, "has another binary than the archive"]
    if not archive.get(NOTICES) or not has(NOTICES, archive[NOTICES]):
        problems.append(f"does not have {NOTICES}")
    return problems


def platform_of(binary):
    return binary[PLATFORM_BYTES[binary[:4]]]


def files_of(path):
    """Returns the content of the package's files by their names, without directories."""
    if path.suffix == ".whl":
        with zipfile.ZipFile(path) as wheel:
            return {PurePosixPath(file.filename).name: wheel.read(file) for file in wheel.infolist() if file.file_size}
    if path.suffix == ".deb":
        return unpack(subprocess.check_output(["dpkg-deb", "--fsys-tarfile", path]))
    if path.name.endswith(".image.tar"):
        with tarfile.open(path) as image:
            [manifest] = json.load(image.extractfile("manifest.json"))
            # The last layer has all that the Containerfile adds to the base.
            return unpack(image.extractfile(manifest["Layers"][-1]).read())
    return unpack(path.read_bytes())


def unpack(content):
    with tarfile.open(fileobj=io.BytesIO(content)) as tar:
        return {PurePosixPath(file.name).name: tar.extractfile(file).read() for file in tar if file.isfile()}


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
