"""Follows docs/start/one-node.md as written: with the image under Podman, and with the package under systemd."""

import asyncio
import json
import os
import re
import shutil
from datetime import UTC, datetime

import pytest
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client

from containers import Image
from control_plane import http_client
from harness import PROGRAM, TOOLS
from load import Greeting, Load
from machines import PodmanMachine, VirtualMachine, copy_to_same_paths
from support import DEPLOY, CommandFailed, documented_blocks, documented_commands, eventually, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

PAGE = "start/one-node.md"
# How each half of the page runs `bristlecone` on the first node.
IN_CONTAINER = "docker compose exec -T temporal bristlecone"
ON_MACHINE = "bristlecone"
ADDRESS = "127.0.0.1:7233"


def commands(heading):
    return documented_commands(PAGE, heading)


@pytest.fixture(scope="session")
def libraries():
    """The libraries that a quick build loads from the tools' directory. A release build has none."""
    paths = re.findall(r"(/\S+) \(0x", run("ldd", PROGRAM))
    return [path for path in paths if os.path.realpath(path).startswith(os.path.realpath(TOOLS))]


@pytest.fixture(scope="session")
def package_files(tmp_path_factory):
    directory = tmp_path_factory.mktemp("package")
    run(DEPLOY / "release", "--out", directory, "--allow-quick-build", "deb")
    return directory


@pytest.fixture(scope="session")
def image_files(libraries, tmp_path_factory):
    """A directory with our image, which is built on a minimal Debian."""
    work = tmp_path_factory.mktemp("base")
    run("cp", "--archive", os.environ["BRISTLECONE_DEBIAN_BASE"], work / "root")
    copy_to_same_paths(libraries, work / "root")
    Image(work, base=work / "root").export(work / "image.tar", "base:1")

    directory = tmp_path_factory.mktemp("image")
    base = f"docker-archive:{work}/image.tar"
    run(DEPLOY / "release", "--out", directory, "--allow-quick-build", "--base", base, "image")
    shutil.rmtree(work)
    return directory


@pytest.fixture
def podman(image_files, tmp_path):
    machine = PodmanMachine(tmp_path / "machine", image_files)
    try:
        yield machine
        print(machine.logs())
    finally:
        machine.stop()
        shutil.rmtree(tmp_path / "machine")


@pytest.fixture
def boot(package_files, libraries, network, tmp_path):
    """Returns a function that boots virtual machines with the given names, and returns them."""
    VirtualMachine.create_disks(tmp_path / "disks", package_files, libraries)
    network.publish(VirtualMachine.ADDRESSES)
    running = []

    def boot(*names):
        machines = [VirtualMachine(name, tmp_path / "disks", tmp_path / f"{name}.log") for name in names]
        running.extend(machines)
        for machine in machines:
            machine.wait_for_boot()
        return machines

    try:
        yield boot
        for machine in running:
            print(machine.logs())
    finally:
        for machine in running:
            machine.stop()
        shutil.rmtree(tmp_path / "disks")


def test_podman_runs_one_node_through_a_restore_to_three(podman):
    load_image, start = commands("Replace auto-setup")
    podman.type(load_image)
    podman.write("compose.yaml", sides_of(compose_diff("Replace auto-setup"))[1])
    podman.type(start)
    wait_until_ready(podman)
    with Load(ADDRESS) as insecure_load:
        podman.shell(f"{IN_CONTAINER} cluster health")
    assert asyncio.run(retention_in_days()) == 30

    for heading in ["Secure the container", "Back up the container"]:
        edit_compose_file(podman, heading)
        podman.type(*commands(heading))
    credentials = saved_credentials(podman)
    with pytest.raises(RuntimeError, match="(?i)connect"):
        asyncio.run(Client.connect(ADDRESS))
    with Load(ADDRESS, *credentials, completed=insecure_load.completed) as backed_up_load:
        pass
    wait_for_backup(podman, IN_CONTAINER)

    podman.shell("docker compose kill && docker compose down --volumes")
    start, restore, take_over = commands("Restore the container")
    podman.type(start)
    eventually(lambda: "backup restore" in podman.shell("docker compose logs 2>&1"), "the node waits for a restore")
    podman.type(restore)
    wait_until_held(podman, IN_CONTAINER)
    podman.type(take_over)

    invite, start = commands("Add two containers")
    with Load(ADDRESS, *credentials, completed=backed_up_load.completed) as load:
        podman.type(invite)
        edit_compose_file(podman, "Add two containers")
        podman.type(start)
        wait_until_redundant(podman, IN_CONTAINER)
        podman.shell("docker compose kill temporal-2")
        load.wait_for_progress()
    wait_for_backup(podman, IN_CONTAINER)


def test_podman_keeps_a_running_workflow_of_temporal(podman, tmp_path):
    before, _ = sides_of(compose_diff("Replace auto-setup"))
    postgres, auto_setup = re.findall(r"image: (\S+)", before)
    # Temporal's development server stands in for auto-setup, and needs no database.
    temporal = tmp_path / "files/usr/bin/temporal"
    temporal.parent.mkdir(parents=True)
    (tmp_path / "files/tmp").mkdir()
    shutil.copy(shutil.which("temporal"), temporal)
    server = ["env", "HOME=/tmp", "USER=root", "temporal", "server", "start-dev", "--headless", "--ip=0.0.0.0"]
    podman.load(Image(tmp_path / "temporal", ["env"], server, tmp_path / "files"), auto_setup)
    podman.load(Image(tmp_path / "postgres", ["sleep"], ["sleep", "infinity"]), postgres)
    podman.write("compose.yaml", before)
    podman.shell("docker compose up --detach")
    eventually(lambda: "Server:" in podman.shell("docker compose logs temporal"), "Temporal serves")
    with Load(ADDRESS) as load:
        pass
    asyncio.run(start_workflow("running"))

    load_image, start = commands("Replace auto-setup")
    podman.type(load_image)
    podman.write("compose.override.yaml", *documented_blocks(PAGE, "Keep the running workflows", "yaml"))
    podman.type(*commands("Keep the running workflows"))
    podman.shell("rm compose.override.yaml")
    edit_compose_file(podman, "Replace auto-setup")
    podman.type(start)
    wait_until_ready(podman)

    assert len(podman.shell("docker ps --all --quiet").split()) == 1
    with Load(ADDRESS, completed=[*load.completed, "running"]):
        podman.shell(f"{IN_CONTAINER} cluster health")


def test_podman_runs_the_command_of_testcontainers(podman):
    podman.type(commands("Replace auto-setup")[0])
    podman.type(*commands("Testcontainers"))
    container = podman.shell("docker ps --all --quiet").strip()
    address = podman.shell(f"docker inspect --format {{{{.NetworkSettings.IPAddress}}}} {container}").strip()

    # The module waits for this answer.
    eventually(lambda: http_client(None).open(f"http://{address}:8233/api/v1/namespaces").read(), "the API answers")
    with Load(ADDRESS):
        pass


def test_podman_runs_the_compose_file_of_three_nodes(podman):
    podman.type(commands("Replace auto-setup")[0])
    podman.write("compose.yaml", (DEPLOY / "compose.yaml").read_text())
    [script] = documented_commands("start/install.md", "Container image")
    podman.type(script)

    with Load(ADDRESS, *saved_credentials(podman)) as load:
        wait_until_redundant(podman, "docker compose exec -T n1 bristlecone")
        podman.shell("docker compose stop n3")
        load.wait_for_progress()
        # A container's check is about its own node, and not about the cluster.
        podman.shell("podman healthcheck run $(docker compose ps --quiet n2)")


def test_systemd_runs_one_node_through_a_restore_to_three(boot):
    first, *others = boot("n1", "n2", "n3")
    assert first.shell("stat --file-system --format %T /sys/fs/cgroup") == "cgroup2fs\n"
    first.type(*commands("Install the package"))
    # The unit has reported that it is ready, so this needs no wait.
    first.shell("bristlecone cluster health")
    check_mistakes_and_limits(first)

    for heading in ["Secure the service", "Back up the service"]:
        uncomment_settings(first, heading)
        first.type(*commands(heading))
    credentials = saved_credentials(first)
    with Load("n1:7233", *credentials) as backed_up_load:
        pass
    wait_for_backup(first, ON_MACHINE)

    first.shell("systemctl kill --signal KILL bristlecone; systemctl stop bristlecone; rm -r /var/lib/bristlecone")
    start, restore, take_over = commands("Restore the service")
    first.type(start)
    eventually(lambda: "backup restore" in log_of_last_start(first), "the node waits for a restore")
    first.type(restore)
    assert first.shell("find /var/lib/bristlecone ! -user bristlecone") == ""
    wait_until_held(first, ON_MACHINE)
    first.type(take_over)

    invite, join = commands("Add two machines")
    with Load("n1:7233", *credentials, completed=backed_up_load.completed):
        first.type(invite)
        for machine in others:
            machine.write("invite.env", first.shell("cat invite.env"))
            machine.type(join)
        wait_until_redundant(first, ON_MACHINE)
    # Only the first machine has the directory with the backups.
    wait_for_backup(first, ON_MACHINE)

    first.shell("systemctl stop bristlecone")
    with Load("n3:7233", *credentials, completed=backed_up_load.completed):
        pass


def check_mistakes_and_limits(machine):
    """Checks what only a real systemd shows, and leaves the node running."""
    process = machine.shell("systemctl show --property MainPID bristlecone")
    machine.shell("systemctl reload bristlecone && bristlecone ready")
    assert machine.shell("systemctl show --property MainPID bristlecone") == process

    # The unit has a private /var/tmp, which its next restart deletes.
    with pytest.raises(CommandFailed, match="is in the service.s private"):
        machine.shell("bristlecone backup run --to /var/tmp/backups")

    # systemd corrects the owner only if that of the directory itself is wrong.
    machine.shell("systemctl stop bristlecone; chown -R root: /var/lib/bristlecone/*")
    with pytest.raises(CommandFailed, match="bristlecone.service failed"):
        machine.shell("systemctl start bristlecone")
    machine.shell("systemctl stop bristlecone")
    eventually(lambda: re.search("chown .*/var/lib/bristlecone", machine.logs()), "the log names the remedy")

    machine.shell("chown -R bristlecone: /var/lib/bristlecone; systemctl set-property bristlecone MemoryMax=1G")
    machine.shell("systemctl start bristlecone")
    eventually(lambda: f"limit_bytes={1 << 30}" in log_of_last_start(machine), "the node uses the unit's memory limit")


def compose_diff(heading):
    [diff] = documented_blocks(PAGE, heading, "diff")
    return diff


def sides_of(hunk):
    """Returns the text before and after one part of a diff."""
    lines = hunk.splitlines(keepends=True)
    return ["".join(line[1:] for line in lines if line[0] in (" ", sign)) for sign in "-+"]


def edit_compose_file(machine, heading):
    text = machine.shell("cat compose.yaml")
    for hunk in compose_diff(heading).split("@@\n"):
        before, after = sides_of(hunk)
        assert text.count(before) == 1, f"{before}is not in\n{text}"
        text = text.replace(before, after)
    machine.write("compose.yaml", text)


def uncomment_settings(machine, heading):
    text = machine.shell("cat /etc/bristlecone/node.toml")
    [settings] = documented_blocks(PAGE, heading, "toml")
    for line in settings.splitlines():
        text, count = re.subn(f"(?m)^# ?{re.escape(line)}$", line, text)
        assert count == 1, f"node.toml has no comment with {line}"
    machine.write("/etc/bristlecone/node.toml", text)


def saved_credentials(machine):
    """Returns the CA's certificate and the admin key, from the copy that the user has made."""
    return machine.shell("cat secrets/ca.crt"), machine.shell("cat secrets/admin-key").strip()


def log_of_last_start(machine):
    return machine.shell("journalctl --unit bristlecone --invocation 0 --no-pager")


def status(machine, bristlecone, subject):
    """Returns the output of `cluster status` or `backup status`, also if it reports a problem."""
    return json.loads(machine.shell(f"{bristlecone} {subject} status --output json || test $? = 2"))


def wait_for_backup(machine, bristlecone):
    """Waits until everything that was acknowledged before this call can be restored."""
    now = datetime.fromtimestamp(float(machine.shell("date +%s.%N")), UTC)

    def is_backed_up():
        time = status(machine, bristlecone, "backup")["current_as_of"]
        return time and datetime.fromisoformat(time) > now

    eventually(is_backed_up, "the backup is current", interval=2)


def wait_until_ready(podman):
    eventually(lambda: podman.shell(f"{IN_CONTAINER} ready && echo ready"), "the container is ready")


def wait_until_held(machine, bristlecone):
    eventually(lambda: status(machine, bristlecone, "cluster")["held"], "the restored node has started", interval=2)


def wait_until_redundant(machine, bristlecone):
    def is_redundant():
        cluster = status(machine, bristlecone, "cluster")
        return cluster["healthy"] and cluster["failures_tolerated"] == 1 and len(cluster["nodes"]) == 3

    eventually(is_redundant, "three nodes survive a failure", interval=2)


async def retention_in_days():
    client = await Client.connect(ADDRESS)
    namespace = await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace="default"))
    return namespace.config.workflow_execution_retention_ttl.ToTimedelta().days


async def start_workflow(name):
    """Starts a workflow that stays open until a `Load` runs a worker."""
    client = await Client.connect(ADDRESS)
    await client.start_workflow(Greeting.run, name, id=name, task_queue="deploy")
