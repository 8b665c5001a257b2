"""A node as a system service: its reports to systemd, its directories after root's commands, and its addresses."""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from harness import PROGRAM, TIMEOUT, Endpoint, Process, free_port, inherited_variables, until

USER = 54321
# The program and its libraries may be in a directory that only root can enter. The capability lets the user read them,
# but it lets the user write nothing.
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
AS_USER += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]


class Service(Endpoint):
    """The directories of a node that runs as `USER`, and the socket on which systemd would listen."""

    def __init__(self, directory):
        self.directory = directory
        self.data = self.new_directory("data")
        self.address = f"127.0.0.1:{free_port()}"
        self.command = [PROGRAM, "start", "--data-dir", self.data, "--listen", self.address]
        self.command += ["--internal-listen", f"127.0.0.1:{free_port()}", "--http-port", free_port()]
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(directory / "notify"))
        self.socket.settimeout(TIMEOUT)
        (directory / "notify").chmod(0o666)

    def variables(self):
        return {"TEMPORAL_ADDRESS": self.address}

    def new_directory(self, name):
        path = self.directory / name
        path.mkdir(mode=0o700)
        os.chown(path, USER, USER)
        return path

    def start(self, *flags):
        variables = inherited_variables() | {"NOTIFY_SOCKET": str(self.directory / "notify")}
        return Process([*AS_USER, *self.command, *flags], self.directory / "node.log", env=variables)

    def status_at(self, field):
        """Reads notifications up to one with this field, and returns the last status."""
        status = None
        while True:
            fields = self.socket.recv(65536).decode().splitlines()
            status = next((line.removeprefix("STATUS=") for line in fields if line.startswith("STATUS=")), status)
            if field in fields:
                return status

    def stop(self, node):
        node.terminate()
        assert self.status_at("STOPPING=1") == "stopping"
        assert node.wait(TIMEOUT) == 0


@pytest.fixture
def service():
    # Only root can enter pytest's own directories.
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        service = Service(Path(directory))
        with service.socket:
            yield service


def not_the_users(directory):
    return [path for path in [directory, *directory.rglob("*")] if path.lstat().st_uid != USER]


def test_a_restore_by_root_leaves_directories_that_the_service_can_use(service):
    backups = service.new_directory("backups")
    refusal = service.run(*service.command, "--bootstrap", succeeds=False)
    assert f"cannot run as root in {service.data}: it belongs to uid {USER}" in refusal
    assert not list(service.data.iterdir())

    with service.start("--bootstrap") as node:
        assert service.status_at("READY=1") == "serving"
        service.run(PROGRAM, "backup", "run", "--to", backups.as_uri())
        service.stop(node)

    recovered = backups / "recovered"
    service.run(PROGRAM, "cluster", "recover", "--data-dir", service.data, "--to", recovered, "--confirm")
    assert not_the_users(service.data) + not_the_users(backups) == []
    shutil.rmtree(recovered)

    shutil.rmtree(service.data)
    service.new_directory("data")
    restore = [PROGRAM, "backup", "restore", "--from", backups.as_uri(), "--data-dir", service.data]
    # This restore fails when RocksDB writes its first large file.
    failure = service.run("sh", "-c", 'trap "" XFSZ; ulimit -f 8; exec "$@"', "-", *restore, succeeds=False)
    assert "cannot restore point" in failure
    assert (service.data / "state").exists() and not_the_users(service.data) == []

    secret = service.directory / "secret"
    secret.touch()
    link = service.data / "state" / ".link"
    link.symlink_to(secret)
    service.run(*restore)
    assert secret.stat().st_uid == 0
    link.unlink()
    assert not_the_users(service.data) + not_the_users(backups) == []

    os.chown(service.data / "LOCK", 0, 0)
    remedy = f"`chown -R {USER} {service.data}`"
    doctor = subprocess.run([PROGRAM, "doctor", "--data-dir", service.data, "-o=json"], capture_output=True, text=True)
    assert remedy in doctor.stdout
    with service.start("--bootstrap") as node:
        assert node.wait(TIMEOUT) == 1
        assert f"runs as uid {USER}, and {service.data}/LOCK belongs to root (uid 0) with mode" in node.output()
        assert remedy in node.output()

    os.chown(service.data / "LOCK", USER, USER)
    with service.start("--bootstrap") as node:
        assert service.status_at("READY=1") == "serving", "the failed start did not report readiness"
        service.stop(node)


@pytest.mark.parametrize(("group", "mode"), [(0, "700"), (USER, "770")])
def test_doctor_reports_the_mode_of_a_volume_only_if_it_is_the_users_own(service, group, mode):
    os.chown(service.data, USER, group)
    service.data.chmod(0o770)
    with service.start("--bootstrap") as node:
        assert service.status_at("READY=1") == "serving"
        command = [PROGRAM, "doctor", "--output=json", "--address", service.address]
        report = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        assert f"mode {mode}" in report.stdout, report.stderr
        service.stop(node)


def test_a_node_that_waits_for_others_does_not_block_the_boot(service):
    with service.start() as node:
        assert "belongs to no cluster yet" in service.status_at("READY=1")
        service.stop(node)


@pytest.mark.parametrize(("host_name", "address"), [("123456789012", "192.0.2.7"), ("314159265358", "fd00::7")])
async def test_a_container_serves_at_its_only_address_although_its_id_is_a_number(tmp_path, host_name, address):
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{address} {host_name}\n")
    prepare = f"""ip link set lo up; ip address add {address} dev lo; mount --bind "$0" /etc/hosts
        {sys.executable} -c 'import socket; socket.sethostname("{host_name}")'; exec "$@" """
    isolate = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", prepare, tmp_path / "hosts"]
    variables = inherited_variables() | {"BRISTLECONE_DATA_DIR": str(tmp_path / "data")}
    api_address = f"[{address}]:7233" if ":" in address else f"{address}:7233"

    with Process([*isolate, PROGRAM, "start", "--container"], tmp_path / "log", env=variables) as node:

        def run(*arguments):
            enter = ["nsenter", f"--target={node.pid}", "--net", "--mount", "--uts"]
            command = [*enter, PROGRAM, *arguments]
            return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT)

        node.wait_until(lambda: "node started" in node.output(), "the start")
        await until(lambda: run("ready").returncode == 0, "the node is ready")
        members = run("cluster", "members", "--address", api_address)
        assert api_address in members.stdout, members.stderr
        assert "changes with its container" in run("cluster", "invite").stderr
