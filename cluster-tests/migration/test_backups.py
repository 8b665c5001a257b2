"""Migrations in clusters that are restored, cloned, held or full. Each test has clusters of its own, of one node."""

import asyncio
import os
import subprocess
import threading

import pytest
from temporalio.client import ScheduleState

from harness import PROGRAM, TIMEOUT, eventually, until
from harness.proxy import proxy
from servers import Bristlecone
from test_lifecycle import PATIENT, Migration, begin, every_second

pytestmark = pytest.mark.long

KEY = "--temporal-api-key=very-secret", "--temporal-tls=false"


class Node(Bristlecone):
    def __init__(self):
        super().__init__(size=1, is_secured=False)

    def back_up_and_die(self, before_dying=lambda: None):
        self.cli("backup", "run", "--to", f"file://{self.directory}/backups")
        before_dying()
        self.kill(1)

    def signal(self, namespace, item, **options):
        arguments = "-n", namespace, "-w", "order", "--name=add", f'--input="{item}"'
        return self.temporal("workflow", "signal", *arguments, **options)


@pytest.fixture
def start_node():
    """Starts a `Node`, which may be restored from the backup of an `original`."""
    nodes = []

    def start(original=None, *flags):
        nodes.append(node := Node())
        if original:
            places = f"--from=file://{original.directory}/backups", f"--data-dir={node.data_dir(1)}"
            subprocess.run([PROGRAM, "backup", "restore", *places, *flags], check=True, timeout=TIMEOUT)
        node.start(1)
        eventually(lambda: node.cli("cluster", "health"), "the node")
        return node

    yield start
    for node in nodes:
        node.close()


def resume(node, is_clone=False):
    """Lets a restored cluster run, and returns the warnings."""
    return node.warnings("cluster", "resume") if is_clone else node.take_over().stderr


@pytest.mark.parametrize("is_clone", [False, True])
async def test_a_backup_from_before_the_cutover_does_not_return_to_temporal(start_node, temporal, namespace, is_clone):
    source, original = await temporal.connect(namespace), start_node()
    order = await begin(source, "order")
    schedule = await source.create_schedule("tick", every_second("tick", ScheduleState()))
    with proxy(temporal, api_key="very-secret") as secured:
        migrate = Migration(original, temporal, namespace)
        await migrate.start(*KEY, via=secured)
        await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
        original.back_up_and_die(lambda: original.migrate("cutover", namespace, *PATIENT))

        restored = start_node(original, *["--clone"] * is_clone)
        migrate = Migration(restored, temporal, namespace)
        secured.calls.clear()
        assert f"namespace {namespace} stays held" in resume(restored, is_clone)
        assert (await migrate("status"))["phase"] == "suspended"
        assert "Temporal is outdated" in restored.cli("cluster", "status")
        assert "history.timerProcessorMaxTimeShift" in restored.cli("namespace", "list-defaults", "-n", namespace)
        assert "may have moved" in restored.signal(namespace, "refused", succeeds=False)
        assert ("clone" if is_clone else "--after-restore") in await migrate.start(*KEY, via=secured, succeeds=False)
        for command in ["verify", "cutover", "abort"]:
            await migrate(command, succeeds=False)
        assert secured.calls == [] and (await schedule.describe()).schedule.state.paused

        if is_clone:
            assert "clone" in await migrate.start(*KEY, "--after-restore", via=secured, succeeds=False)
            await migrate("abort", "--stop-forwarding", "--yes")
            assert "not found" in restored.signal(namespace, "refused", succeeds=False)
        else:
            await migrate.start(*KEY, "--after-restore", "--wait", via=secured)
            restored.signal(namespace, "forwarded")
            assert len((await order.fetch_history()).events) == 3
            assert (await schedule.describe()).schedule.state == ScheduleState()
    await schedule.delete()


async def test_a_restored_copy_is_served_if_temporal_is_lost(start_node, temporal, namespace):
    migrate = Migration(original := start_node(), temporal, namespace)
    await begin(await temporal.connect(namespace), "order")
    await migrate.listed(1)
    await migrate.start("--wait")
    original.back_up_and_die()
    resume(restored := start_node(original))
    await Migration(restored, temporal, namespace)("cutover", "--without-temporal", "--yes")
    restored.signal(namespace, "served")


async def test_a_backup_of_an_export_is_not_served_until_the_operator_keeps_it(start_node, temporal):
    original, released = start_node(), threading.Event()
    client = await original.connect("default")
    await (await begin(client, "closed")).terminate()
    await begin(client, "order")
    with proxy(temporal) as stalling:
        stalling.rewrite["ImportWorkflowExecution"] = lambda response: released.wait(TIMEOUT) and response
        export = PROGRAM, "migrate", "export", "-n", "default", f"--temporal-address={stalling.address}"
        environment = os.environ | original.variables()
        with subprocess.Popen([*export, "--temporal-namespace=interrupted"], env=environment) as cli:
            try:
                await until(lambda: "ImportWorkflowExecution" in stalling.calls, "the export")
                original.back_up_and_die()
            finally:
                cli.kill()
                released.set()
    restored = start_node(original)
    assert "during an export" in resume(restored)
    assert "may have moved" in restored.signal("default", "refused", succeeds=False)
    assert (await Migration(restored, temporal, "default")("abort"))["phase"] == "export-stopped"
    restored.signal("default", "kept")


async def test_a_held_cluster_continues_once_it_is_resumed(start_node, temporal, namespace):
    node, source = start_node(), await temporal.connect(namespace)
    migrate = Migration(node, temporal, namespace)
    await migrate.start("--wait")
    node.cli("cluster", "hold")
    await begin(source, "order")
    await migrate.listed(1)
    for command in ["verify", "cutover"]:
        assert "is held" in await migrate(command, succeeds=False)
    assert (await migrate("status"))["runs_copied"] == 0
    node.cli("cluster", "resume")
    assert (await migrate("verify"))["verification"]["runs_equal"] == 1


async def test_a_ninth_namespace_must_wait(start_node, temporal):
    node = start_node()
    names = await asyncio.gather(*(asyncio.to_thread(temporal.create_namespace, "many") for _ in range(9)))
    *first, ninth = (Migration(node, temporal, name) for name in names)
    for migrate in first:
        await migrate.start()
    assert "which is the limit" in await ninth.start(succeeds=False)
    await first[0]("abort", "--yes")
    await ninth.start()
