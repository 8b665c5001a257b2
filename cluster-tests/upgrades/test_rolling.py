"""Follows docs/operate/upgrades.md from the baseline's binary to the current one, under load and kills.

`need_baseline` in scripts/needs.sh builds the commit in baseline.txt, and sets BRISTLECONE_BASELINE_BIN.
"""

import asyncio
import hashlib
import itertools
import json
import os
import subprocess
import urllib.request
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio import workflow
from temporalio.api.enums.v1 import EventType
from temporalio.api.workflowservice.v1 import SignalWorkflowExecutionRequest
from temporalio.client import RetryConfig, WorkflowUpdateRPCTimeoutOrCancelledError
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

from application import LATER, LIMITED, MAIN, Collector, Order, create_endpoints, echo, workers
from harness import NODES, PROGRAM, TIMEOUT, TRANSIENT_CODES, WORKFLOW_OPTIONS, Cluster, until

QUEUE = "upgrade"
# Short, so that a task that was lost with its node is soon repeated.
TASK_TIMEOUT = timedelta(seconds=3)
CALL_TIMEOUT = timedelta(seconds=10)
LEDGERS = 4
# How the SDK reports a call whose node was killed, or whose own deadline has passed.
CONNECTION_CODES = (RPCStatusCode.UNKNOWN, RPCStatusCode.CANCELLED)
# Seconds between the checks of a wait that runs the CLI.
SLOW_POLL = 0.3


@pytest.mark.long
async def test_three_nodes_and_a_standby_are_upgraded_rolled_back_and_finalized(tmp_path):
    old, new, new_level = versions()
    bucket = (tmp_path / "backups").as_uri()
    with Site(old, size=3) as primary, closing(Site(old, size=1, flags={"standby-of": bucket})) as standby:
        await primary.admin("backup", "schedule", f"--to={bucket}", "--continuous")
        standby.start(1)
        create_endpoints(primary)
        load = Load()
        async with load.running(primary):
            await primary.admin("cluster", "health")
            await primary.admin("backup", "run", "--full")
            await primary.admin("backup", "verify", f"--from={bucket}")

            for order_id, version in ("upgraded", new), ("rolled-back", old), ("upgraded-again", new):
                await open_order(await primary.connect(), order_id)
                await follow(primary, standby)
                await asyncio.to_thread(standby.install, 1, version)
                for n in NODES:
                    await roll(primary, n, version, load)
                    if version == new and n != NODES[-1]:
                        await until(lambda: "(n3)" in primary.cli("cluster", "upgrade", "finalize", succeeds=False))
                await finish_order(await primary.connect(), order_id)

            await primary.admin("cluster", "upgrade", "status")
            finalized = await primary.admin("cluster", "upgrade", "finalize", "--output=json")
            assert json.loads(finalized)["feature_level"] == new_level
            await load.progress()
            await asyncio.to_thread(assert_refuses_the_data, primary, 3, old, new_level)
            await roll(primary, 3, new, load)

        await load.verify(await primary.connect())
        await primary.admin("cluster", "verify")
        await primary.admin("visibility", "verify")

        await follow(primary, standby)
        assert standby.log_file(1).read_text().count("is loading a base") == 1
        taken = await standby.admin("cluster", "take-over", "--from", primary.status()["cluster_id"], "--output=json")
        assert json.loads(taken)["has_every_write"]
        standby.start_all()
        client = await standby.connect()
        await load.verify(client)
        await load.finish(client)


def versions():
    """Returns the commands of the old and the new version, and the feature level to which the new one finalizes."""
    baseline = os.environ.get("BRISTLECONE_BASELINE_BIN", "")
    assert Path(baseline).is_file(), "the baseline was not built: `scripts/test --long upgrades` says why at its start"

    def highest_level(program):
        return json.loads(subprocess.check_output([program, "version", "--output=json"]))["feature_level_max"]

    level = highest_level(PROGRAM)
    if level > highest_level(baseline):
        return [baseline, "start"], [PROGRAM, "start"], level
    # Otherwise there would be nothing to finalize.
    return [baseline, "start"], [PROGRAM, "start", "--test-feature-level"], level + 1


class Site(Cluster):
    """A secured cluster whose nodes may run different versions."""

    PORT_NAMES = (*Cluster.PORT_NAMES, "metrics")

    def __init__(self, version, size, flags=None):
        common = {"set": "bristlecone.backupPointInterval=1s", "metrics-insecure": True}
        super().__init__(size=size, flags=common | (flags or {}))
        self.versions = dict.fromkeys(self.ports, version)

    def command(self, n):
        return [*self.versions[n], f"--data-dir={self.data_dir(n)}", *self.arguments(n)]

    def install(self, n, version):
        """Stops a node gracefully if it runs, and starts it with `version`."""
        if process := self.processes.get(n):
            self.stop(n)
            assert process.returncode == 0, process.tail()
        self.versions[n] = version
        self.restart(n)

    async def wait_until_ready(self, n):
        def is_ready():
            self._require_running()
            with urllib.request.urlopen(f"http://{self.address(n, 'metrics')}/readyz", timeout=TIMEOUT):
                return True

        await until(is_ready, f"node {n} to be ready", retry_on=OSError)

    async def admin(self, *arguments):
        """Repeats a command until it succeeds, and returns its output."""

        def attempt():
            self._require_running()
            # In a list, because the output may be empty.
            return [self.cli(*arguments)]

        return (await until(attempt, " ".join(arguments), interval=SLOW_POLL))[0]


async def roll(site, n, version, load):
    """Restarts a node with `version`, and then kills the next node, which must recover with the version that it has."""
    await asyncio.to_thread(site.install, n, version)
    await site.wait_until_ready(n)
    await load.progress()

    victim = n % len(NODES) + 1
    site.kill(victim)
    await load.progress()
    site.start(victim)
    await site.wait_until_ready(victim)
    await site.admin("cluster", "health")
    await site.admin("cluster", "verify")
    # A node that cannot read its data may copy that of the others, which would hide a change of a format.
    assert not list(site.directory.glob("n*/repair"))


async def follow(primary, standby):
    """Waits until the standby has applied a restore point that is taken now."""
    point = json.loads(await primary.admin("backup", "run", "--output=json"))["id"]

    async def has_point():
        return (json.loads(await standby.admin("standby", "status", "--output=json"))["point"] or "") >= point

    await until(has_point, interval=SLOW_POLL)


def assert_refuses_the_data(site, n, version, level):
    def digests():
        files = [path for path in site.data_dir(n).rglob("*") if path.is_file()]
        return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}

    site.stop(n)
    before = digests()
    site.versions[n] = version
    refusal = site.run(*site.command(n), variables={}, succeeds=False)
    assert f"is at feature level {level}" in refusal
    assert "use a newer version" in refusal
    assert digests() == before


async def open_order(client, id):
    """Leaves one of everything pending. The tasks of the load are too short to be read by another version."""
    async with workers(client, MAIN):
        order = await client.start_workflow(Order.run, id=id, task_queue=MAIN)
        await until(lambda: order.query(Order.waits))


async def finish_order(client, id):
    """Completes all that the order waits for, except its timer of a month."""
    order = client.get_workflow_handle(id)
    expected = {
        EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED: 2,
        EventType.EVENT_TYPE_CHILD_WORKFLOW_EXECUTION_COMPLETED: 1,
        EventType.EVENT_TYPE_NEXUS_OPERATION_COMPLETED: 3,
    }

    async def has_completed_all():
        types = [event.event_type async for event in order.fetch_history_events()]
        assert {kind: types.count(kind) for kind in expected} == expected
        return True

    async with workers(client, MAIN, LATER, LIMITED):
        for name in "child", "operation":
            await client.get_workflow_handle(f"{id}-{name}").signal(Collector.finish)
        await until(has_completed_all, f"the order {id}")
        assert await order.query(Order.waits)


@workflow.defn
class Transfer:
    """Runs an activity and a timer, and then adds its id to a ledger."""

    @workflow.run
    async def run(self, ledger: str) -> None:
        id = workflow.info().workflow_id
        await workflow.execute_activity(echo, id, start_to_close_timeout=TASK_TIMEOUT)
        await workflow.sleep(0.1)
        await workflow.get_external_workflow_handle(ledger).signal(Collector.add, id)


class Load:
    """Adds unique items to ledgers that stay open throughout: by a signal, by an update, and through a workflow."""

    def __init__(self):
        # The acknowledged items, by the ledger's workflow id.
        self.items = {f"ledger-{number}": [] for number in range(LEDGERS)}
        self.is_stopping = False
        self.clients = None
        self.writers = []

    @asynccontextmanager
    async def running(self, site):
        # The writers try the next node themselves, instead of waiting for one that is down.
        self.clients = itertools.cycle(
            [await site.connect(n=n, retry_config=RetryConfig(max_retries=1)) for n in NODES]
        )
        async with AsyncExitStack() as stack:
            for n in NODES:
                await stack.enter_async_context(worker(await site.connect(n=n)))
            self.writers = [asyncio.create_task(self._write(ledger)) for ledger in self.items]
            for writer in self.writers:
                stack.callback(writer.cancel)
            yield
            self.is_stopping = True
            await asyncio.gather(*self.writers)

    async def progress(self):
        """Waits until each ledger has got items in all three ways."""
        goals = {ledger: len(items) + 3 for ledger, items in self.items.items()}

        async def has_progressed():
            for writer in self.writers:
                if writer.done():
                    writer.result()
            return all(len(self.items[ledger]) >= goal for ledger, goal in goals.items())

        await until(has_progressed, retry_on=())

    async def verify(self, client):
        """Requires that each ledger's history has every acknowledged item once, and no other."""
        for ledger, items in self.items.items():
            payloads = []
            async for event in client.get_workflow_handle(ledger).fetch_history_events():
                payloads += event.workflow_execution_signaled_event_attributes.input.payloads
                accepted = event.workflow_execution_update_accepted_event_attributes.accepted_request
                payloads += accepted.input.args.payloads
            assert await client.data_converter.decode(payloads) == items
        transfers = sum(item.endswith("transfer") for items in self.items.values() for item in items)
        assert (await client.count_workflows("WorkflowType = 'Transfer'")).count == transfers

    async def finish(self, client):
        """Closes the ledgers, for which a new worker replays what both versions have written."""
        async with worker(client), asyncio.timeout(TIMEOUT):
            for ledger, items in self.items.items():
                handle = client.get_workflow_handle(ledger)
                await handle.signal(Collector.finish)
                assert await handle.result() == items

    async def _write(self, ledger):
        await self._repeat(start, Collector.run, ledger)
        for number in itertools.count():
            for way in signal, update, transfer:
                if self.is_stopping:
                    return
                item = f"{ledger}-{number}-{way.__name__}"
                await self._repeat(way, ledger, item)
                self.items[ledger].append(item)

    async def _repeat(self, call, *arguments):
        """Repeats an idempotent call on one node after another, until it is acknowledged."""

        async def attempt():
            try:
                await call(next(self.clients), *arguments)
            except RPCError as error:
                if error.status not in TRANSIENT_CODES and error.status not in CONNECTION_CODES:
                    raise
                return False
            return True

        await until(attempt, f"{call.__name__} {arguments}", retry_on=WorkflowUpdateRPCTimeoutOrCancelledError)


def worker(client):
    options = {"build_id": "test", "sticky_queue_schedule_to_start_timeout": timedelta(seconds=1)} | WORKFLOW_OPTIONS
    return Worker(client, task_queue=QUEUE, workflows=[Collector, Transfer], activities=[echo], **options)


async def start(client, run, id, *arguments):
    options = {"task_timeout": TASK_TIMEOUT, "id_reuse_policy": WorkflowIDReusePolicy.REJECT_DUPLICATE}
    # An earlier attempt may have taken effect.
    with suppress(WorkflowAlreadyStartedError):
        await client.start_workflow(run, args=arguments, id=id, task_queue=QUEUE, rpc_timeout=CALL_TIMEOUT, **options)


async def signal(client, ledger, item):
    names = {"namespace": "default", "workflow_execution": {"workflow_id": ledger}, "signal_name": "add"}
    payloads = await client.data_converter.encode([item])
    request = SignalWorkflowExecutionRequest(request_id=item, input={"payloads": payloads}, **names)
    await client.workflow_service.signal_workflow_execution(request, timeout=CALL_TIMEOUT)


async def update(client, ledger, item):
    await client.get_workflow_handle(ledger).execute_update(Collector.append, item, id=item, rpc_timeout=CALL_TIMEOUT)


async def transfer(client, ledger, item):
    await start(client, Transfer.run, item, ledger)
    await client.get_workflow_handle(item).result(rpc_timeout=CALL_TIMEOUT)
