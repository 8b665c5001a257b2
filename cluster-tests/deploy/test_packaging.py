"""The release files, the image, the compose file and the systemd unit."""

import json
import os
import platform
import re
import shlex
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from containers import Container
from harness import PROGRAM, ROOT
from support import DEPLOY, CommandFailed, eventually, run

pytestmark = pytest.mark.long


@pytest.fixture
def containers():
    """A map of containers that are killed after the test."""
    containers = {}
    yield containers
    for container in containers.values():
        container.kill()


def test_release_files(release_files, archive):
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=release_files)
    assert sorted(re.findall("(.+): OK", checked) + ["SHA256SUMS"]) == sorted(
        path.name for path in release_files.iterdir()
    )
    version = json.loads(run(archive / "bristlecone", "version", "-o", "json"))["version"]
    assert f"bristlecone:{version}" in run("helm", "template", release_files / f"bristlecone-{version}.tgz")
    assert f"bristlecone:{version}" in (archive / "compose.yaml").read_text()
    links = re.findall(r"\]\((?!https://)([^)#]+)", (archive / "README.md").read_text())
    assert [link for link in links if not (archive / link).exists()] == []

    [path] = release_files.glob("*.cdx.json")
    sbom = json.loads(path.read_text())
    crates = {component["name"] for component in sbom["components"] if component["purl"].startswith("pkg:cargo/")}
    assert sbom["bomFormat"] == "CycloneDX"
    assert {"bristlecone", "librocksdb-sys", "openraft", "rustls"} <= crates
    assert not {"bristlecone-sim", "proptest", "temporalio-sdk-core"} & crates, "only tests use these"

    versions = {component["name"]: component.get("version") for component in sbom["components"]}
    # These crates state the version of the library that they bundle after a plus sign.
    for library, crate in {"rocksdb": "librocksdb-sys", "lz4": "lz4-sys", "zstd": "zstd-sys"}.items():
        assert re.fullmatch(r"\d+\.\d+\.\d+", versions[library]) and versions[crate].endswith(versions[library])
    assert versions["jemalloc"] and versions["rust-std"] and "boringssl" in versions
    assert ("libstdc++" in versions) == ("libstdc++" not in needs_of(PROGRAM))


def test_the_notices_cover_crates_and_bundled_code(archive):
    notices = (archive / "THIRD-PARTY-NOTICES.txt").read_text()
    listed = re.findall(r"(?m)^([^ ,\n]+).*\n(?:    http.*\n)?    .*: \[\d+\]", notices)
    assert {"openraft", "rustls", "rocksdb", "lz4", "zstd", "jemalloc", "temporal-api", "rust-std"} <= set(listed)
    for holder in ["The LevelDB Authors", "Yann Collet", "Jason Evans", "Brian Smith", "Temporal Technologies"]:
        assert holder in notices
    assert "Apache Arrow Object Store" in notices, "a crate's NOTICE file is included"
    assert "NOT FOUND" not in notices


def test_every_package_has_the_notices_and_the_same_binary(release_files, archive, tmp_path):
    digests = [line.split()[0] for line in run(DEPLOY / "check_files.py", release_files).splitlines()]
    # The archive, the wheel, npm's package of the binary, the Debian package and the image.
    assert digests == [run("sha256sum", PROGRAM).split()[0]] * 5

    shutil.copy(*release_files.glob("*.tar.gz"), tmp_path)
    binary = (archive / "bristlecone").read_bytes()
    for content, problem in [(binary, "does not have THIRD-PARTY-NOTICES"), (binary + b"\0", "has another binary")]:
        with zipfile.ZipFile(tmp_path / "faulty.whl", "w") as wheel:
            wheel.writestr("bristlecone", content)
        with pytest.raises(CommandFailed, match=f"faulty.whl {problem}"):
            run(DEPLOY / "check_files.py", tmp_path)


def test_the_chart_names_the_published_image(tmp_path):
    run(DEPLOY / "release", "--out", tmp_path, "--image", "registry.test/team/bristlecone", "chart")
    manifest = run("helm", "template", *tmp_path.glob("*.tgz"), "--set=insecure=true")
    assert 'image: "registry.test/team/bristlecone:' in manifest


def test_the_wheel_runs_a_workflow(release_files, tmp_path):
    run(sys.executable, "-m", "pip", "install", "--no-index", "--target", tmp_path, *release_files.glob("*.whl"))
    env = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert run(tmp_path / "bin/bristlecone", "version", env=env) == run(PROGRAM, "version")
    assert run(sys.executable, "-m", "bristlecone", "version", env=env) == run(PROGRAM, "version")
    assert "Hello, world" in run(sys.executable, Path(__file__).with_name("first_workflow.py"), env=env)


def test_the_npm_package_has_the_binary(release_files, tmp_path):
    (tmp_path / "package.json").write_text("{}")
    run("npm", "install", "--offline", *release_files.glob("*.npm.tgz"), cwd=tmp_path)
    assert run(tmp_path / "node_modules/.bin/bristlecone", "version") == run(PROGRAM, "version")


def test_the_development_server_needs_no_privileges_and_no_writable_directory(image, network, containers, tmp_path):
    command, log = [*image.entrypoint, "start-dev", "--ip=0.0.0.0", "--insecure"], tmp_path / "dev.log"
    server = containers["dev"] = Container(image, network, network.attach(), command, image.user, log)
    server.start()
    eventually(lambda: "Server:" in log.read_text() or not server.is_running(), "it serves or exits")
    assert server.is_running()


def test_an_arbitrary_user_in_the_root_group_can_use_the_image(image, network, containers, tmp_path):
    data = named_volume({"source": "data", "target": "/var/lib/bristlecone"}, image, tmp_path)
    command = ["/bin/sh", "-c", "cd /etc/bristlecone && : >/var/lib/bristlecone/file"]
    shell = Container(image, network, network.attach(), command, "1000650000:0", tmp_path / "log", mounts=[data])
    containers["shell"] = shell
    shell.start()
    assert shell.wait() == 0


def test_the_packages_state_their_platform(release_files, image):
    [deb], [wheel] = release_files.glob("*.deb"), release_files.glob("*.whl")
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    assert image.architecture == run("dpkg-deb", "--field", deb, "Architecture").strip() == architecture
    # pip and apt must not install a binary that cannot start.
    is_portable = not needs_of(PROGRAM)
    assert wheel.name.endswith(f"-py3-none-{'manylinux_2_28' if is_portable else 'linux'}_{platform.machine()}.whl")
    assert (run("dpkg-deb", "--field", deb, "Depends") == "libc6 (>= 2.28), passwd\n") == is_portable


def test_the_debian_package_has_the_service_and_its_settings(release_files, tmp_path):
    run("dpkg-deb", "--raw-extract", *release_files.glob("*.deb"), tmp_path / "root")
    unit = (tmp_path / "root/usr/lib/systemd/system/bristlecone.service").read_text()
    program, _, _, config, *_ = re.search("ExecStart=(.*)", unit)[1].split()
    assert (tmp_path / "root/DEBIAN/conffiles").read_text().split() == [
        config,
        "/etc/needrestart/conf.d/bristlecone.conf",
    ]
    assert (tmp_path / "root/usr/share/doc/bristlecone/docs/operate/disaster-recovery.md").exists()
    # needrestart's settings are Perl. A service whose pattern maps to 0 is not restarted.
    restarts = 'do shift; $rc = $nrconf{override_rc}; print @$rc{grep "bristlecone.service" =~ $_, keys %$rc}'
    assert run("perl", "-e", restarts, tmp_path / "root/etc/needrestart/conf.d/bristlecone.conf") == "0"
    run(
        f"{tmp_path}/root{program}", "config", "validate", f"--config={tmp_path}/root{config}", f"--data-dir={tmp_path}"
    )


def needs_of(binary):
    """Returns why a binary is not portable, or an empty string."""
    try:
        return run(DEPLOY / "check-binary", binary)
    except CommandFailed as error:
        return str(error)


@pytest.mark.parametrize(
    "call, flags, need",
    [
        ("getpid", [], ""),
        ("gettid", [], "GLIBC_2.30"),
        ("getpid", ["-Wl,--no-as-needed", "-lstdc++"], "libstdc++.so.6"),
        ("getpid", ["-Wl,-rpath,/opt/lib"], "library path /opt/lib"),
    ],
)
def test_the_check_finds_what_an_old_system_lacks(call, flags, need, tmp_path):
    source = f"int {call}(void); int f(void) {{ return {call}(); }}"
    run("cc", "-shared", "-fPIC", "-o", tmp_path / "a", "-xc", "-", *flags, input=source)
    assert need in needs_of(tmp_path / "a") if need else not needs_of(tmp_path / "a")


def test_an_arm_build_allows_large_pages_and_must_be_portable(tmp_path):
    triple, stubs = "aarch64-unknown-linux-gnu", tmp_path / "bin"
    stubs.mkdir()
    pinned = re.search(r"(?m)^release_rust=(.*)", (ROOT / "scripts/lib.sh").read_text())[1]
    for name, script in {
        "rustc": f"case $1 in --version) echo rustc {pinned} stub ;; -vV) echo host: {triple} ;; *) echo / ;; esac",
        "cargo": 'echo "page bits: $JEMALLOC_SYS_WITH_LG_PAGE"',
        "aarch64-conda-linux-gnu-c++": "",
        "aarch64-conda-linux-gnu-cc": "echo /dev/null",
    }.items():
        (stubs / name).write_text(f"#!/bin/sh\n{script}\n")
        (stubs / name).chmod(0o755)
    (tmp_path / triple / "dist").mkdir(parents=True)
    run("cc", "-o", tmp_path / triple / "dist/bristlecone", "-Wl,-rpath,/opt", "-xc", "-", input="int main(void) {}")
    env = {"PATH": f"{stubs}:{os.environ['PATH']}", "CARGO_TARGET_DIR": str(tmp_path), "LIBCLANG_PATH": "/"}
    env["ROCKSDB_COMPILE"] = "1"
    with pytest.raises(CommandFailed, match="(?s)page bits: 16.*needs .*the library path"):
        run(DEPLOY / "release", "--no-pgo", "archive", env=env)
    assert not list((tmp_path / "release-files").iterdir())


def named_volume(volume, image, directory):
    """Returns a mount. Like Docker, fills a new volume from the image, and keeps the owner."""
    path = directory / volume["source"]
    if not path.exists():
        run("cp", "--archive", f"{image.root}{volume['target']}", path)
    return path, volume["target"], volume.get("read_only")


def test_systemd_unit_is_valid_and_hardened(archive):
    unit = archive / "systemd" / "bristlecone.service"
    # `verify` checks that the program exists, and only warns about unknown settings.
    verify = f"mount --bind {archive} /usr/local/bin && systemd-analyze verify {unit} 2>&1"
    warnings = run("unshare", "--mount", "sh", "-c", verify)
    if int(run("systemd-analyze", "--version").split()[1]) < 254:
        warnings = re.sub(r".*Unknown key.* '(RestartSteps|RestartMaxDelaySec)' .*, ignoring\.", "", warnings)
    assert "bristlecone.service" not in warnings
    # The exposure is out of 100. What remains is network access.
    run("systemd-analyze", "security", "--offline=true", "--threshold=20", unit)


def test_systemd_command_runs_a_secured_cluster(archive, image, network, containers, tmp_path):
    unit = dict(re.findall(r"^(\w+)=(.*)$", (archive / "systemd" / "bristlecone.service").read_text(), re.MULTILINE))
    hosts = {name: f"{name}.example.com" for name in ["n1", "n2", "n3"]}
    secrets = tmp_path / "secrets"
    run(archive / "bristlecone", "cert", "init", "--dir", secrets, "--host", ",".join(hosts.values()))
    for name, host in hosts.items():
        config, state = tmp_path / f"{name}-config", tmp_path / f"{name}-state"
        config.mkdir()
        state.mkdir(mode=int(unit["StateDirectoryMode"], 8))
        for file in ["server.crt", "server.key", "join-token", "admin-key"]:
            shutil.copy(secrets / file, config)
        settings = (archive / "systemd" / "node.toml").read_text()
        (config / "node.toml").write_text(re.sub(r'(?m)^(node-name|advertise) = "n1', rf'\1 = "{name}', settings))
        run("chown", "-R", "999:999", config, state)
        mounts = [(config, "/etc/bristlecone", True), (state, f"/var/lib/{unit['StateDirectory'].split()[0]}", False)]
        command, log = shlex.split(unit["ExecStart"]), tmp_path / f"{name}.log"
        containers[host] = Container(image, network, network.attach(), command, "999:999", log, mounts=mounts)
    network.publish({host: container.address for host, container in containers.items()})

    for container in containers.values():
        container.start()
    credentials = ["--tls-ca-path", secrets / "ca.crt", "--api-key-file", secrets / "admin-key"]
    health = [archive / "bristlecone", "cluster", "health", "--address=n1.example.com:7233", *credentials]
    eventually(lambda: run(*health), "the cluster is healthy")
