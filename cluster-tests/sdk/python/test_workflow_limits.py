"""Limits on running workflows, as applications with an unmodified SDK experience them."""

import asyncio
import functools
import json
import subprocess
import time
from datetime import timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from temporalio import workflow
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice import v1 as messages
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleOverlapPolicy,
    ScheduleSpec,
    WorkflowFailureError,
)
from temporalio.common import Priority, RetryPolicy
from temporalio.exceptions import ApplicationError, CancelledError, TimeoutError
from temporalio.testing import WorkflowEnvironment
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import NODES, until
from harness import IS_FULL, PROGRAM, TIMEOUT, DevServer, free_port, launch_environment
from test_settings import counter

pytestmark = pytest.mark.long

QUEUE = "limited"


class Gate:
    """Runs until it is told to complete, to fail, or to continue as new."""

    def __init__(self):
        self.order = None

    @workflow.signal
    def end(self, order: str):
        self.order = order

    @workflow.update
    def ping(self):
        return "pong"

    @workflow.query
    def state(self):
        return "begun"

    async def wait(self):
        await workflow.wait_condition(lambda: self.order)
        if self.order == "fail":
            raise ApplicationError("as ordered")
        if self.order == "continue":
            workflow.continue_as_new()


@workflow.defn
class Export(Gate):
    @workflow.run
    async def run(self):
        await self.wait()


@workflow.defn
class Report(Gate):
    @workflow.run
    async def run(self):
        await self.wait()


@workflow.defn
class Tree:
    """Waits for a child of each type in `path`, one inside the other, with `width` children on each level."""

    @workflow.run
    async def run(self, path: list[str], width: int):
        kinds = path[:1] * width
        await asyncio.gather(*[workflow.execute_child_workflow(kind, args=[path[1:], width]) for kind in kinds])


@workflow.defn
class OtherTree(Tree):
    @workflow.run
    async def run(self, path: list[str], width: int):
        await super().run(path, width)


@workflow.defn
class Exports:
    @workflow.run
    async def run(self, ids: list[str]):
        await asyncio.gather(*[workflow.execute_child_workflow(Export.run, id=id) for id in ids])


@workflow.defn
class Window(Gate):
    """Abandons a child that will signal it, and waits for that signal in its next run."""

    @workflow.run
    async def run(self, is_first: bool):
        if is_first:
            abandon = workflow.ParentClosePolicy.ABANDON
            await workflow.start_child_workflow(Item.run, id="item", parent_close_policy=abandon)
            workflow.continue_as_new(False)
        await self.wait()


@workflow.defn
class Item(Gate):
    """Needs a permit for a child of its own after its parent has continued as new, and then signals the parent."""

    @workflow.run
    async def run(self):
        await self.wait()
        await workflow.execute_child_workflow(Tree.run, args=[[], 0])
        await workflow.get_external_workflow_handle(workflow.info().parent.workflow_id).signal("end", "complete")


@workflow.defn
class Nap:
    @workflow.run
    async def run(self):
        await workflow.sleep(timedelta(days=1))
        return workflow.time()


class Shop:
    """The workflows and limits of a client's namespace."""

    def __init__(self, client):
        self.client = client

    async def limit(self, *arguments):
        """Runs `workflow limit` and returns its JSON output, or None if it fails or the broker is counting."""
        command = [PROGRAM, "workflow", "limit", *arguments, "-n", self.client.namespace, "--output=json"]
        command.append(f"--address={self.client.service_client.config.target_host}")
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=TIMEOUT)
        return json.loads(done.stdout) if done.returncode == 0 else None

    async def set(self, *arguments):
        await until(lambda: self.limit("set", *arguments))
        await until(lambda: self.limit("list"))

    async def start(self, *ids, kind="Export", key=None, priority=None, **options):
        priority = Priority(priority_key=priority, fairness_key=key)
        for id in ids:
            await self.client.start_workflow(kind, id=id, task_queue=QUEUE, priority=priority, **options)

    async def begin(self, *ids, **options):
        """Starts workflows for which a permit is free, and waits until each has it.

        A free permit goes to the run that reaches the broker first, so a later run could overtake these otherwise.
        """
        for id in ids:
            await self.start(id, **options)
            await until(functools.partial(self.has_had_a_task, id))

    def __getitem__(self, id):
        return self.client.get_workflow_handle(id)

    async def end(self, id, order="complete"):
        await self[id].signal("end", order)

    async def are_waiting(self, ids):
        """Returns whether exactly these workflows wait. The time that a schedule appends to an id is ignored."""
        runs = self.client.list_workflows("WaitsForLimit = true")
        return sorted([run.id.split("-")[0] async for run in runs]) == sorted(ids.split())

    async def counts(self, running, waiting):
        """Returns whether the namespace's only limit shows these numbers."""
        statuses = [it["status"] for it in await self.limit("list") or []]
        return [(it["running"], it["waiting"]) for it in statuses] == [(running, waiting)]

    async def expect(self, running, waiting):
        """Waits until exactly these workflows are open, and checks that a worker runs those that do not wait."""

        async def is_reached():
            runs = [run async for run in self.client.list_workflows("ExecutionStatus = 'Running'")]

            def waits(run):
                return "TemporalWaitsForLimit" in run.search_attributes

            found = [sorted(run.id for run in runs if waits(run) == flag) for flag in (False, True)]
            assert found == [sorted(running.split()), sorted(waiting.split())], found
            return True

        await until(is_reached, retry_on=AssertionError)
        for id in running.split():
            assert await self[id].query("state") == "begun"

    async def has_had_a_task(self, id):
        history = await self[id].fetch_history()
        return any(event.HasField("workflow_task_started_event_attributes") for event in history.events)


@pytest.fixture
async def shop(client, name):
    retention = Duration(seconds=86_400)
    request = messages.RegisterNamespaceRequest(namespace=name, workflow_execution_retention_period=retention)
    await client.workflow_service.register_namespace(request, retry=True)
    client = await Client.connect(NODES[1], namespace=name)
    kinds = [Export, Report, Tree, OtherTree, Exports, Window, Item]
    async with Worker(client, task_queue=QUEUE, workflows=kinds, workflow_runner=UnsandboxedWorkflowRunner()):
        yield Shop(client)


async def failure_of(handle):
    with pytest.raises(WorkflowFailureError) as error:
        await handle.result()
    return error.value.cause


async def test_starts_wait_in_order_and_every_ending_frees_a_permit(shop):
    await shop.set("--type=Export", "--max=1")
    await shop.begin("a", request_eager_start=True)
    await shop.start(*"bcdefg", request_eager_start=True)
    await shop.start("unlimited", kind="Report")
    await shop.expect("a unlimited", "b c d e f g")
    assert await shop.are_waiting("b c d e f g")
    assert not await shop.has_had_a_task("b")
    await until(lambda: shop.counts(running=1, waiting=6))
    delete = messages.DeleteWorkflowExecutionRequest(
        namespace=shop.client.namespace, workflow_execution=WorkflowExecution(workflow_id="e")
    )
    endings = [
        lambda: shop.end("a"),
        lambda: shop.end("b", "fail"),
        shop["c"].cancel,
        shop["d"].terminate,
        lambda: shop.client.workflow_service.delete_workflow_execution(delete),
    ]
    for number, end in enumerate(endings):
        await end()
        first, *rest = "bcdefg"[number:]
        await shop.expect(f"{first} unlimited", " ".join(rest))
    await until(lambda: shop.limit("unset", "--type=Export", "--all"))
    await shop.expect("f g unlimited", "")


async def test_a_waiting_run_keeps_its_messages_and_can_be_terminated_at_once(shop):
    await shop.set("--type=Export", "--max=0")
    await shop.start("signaled", "asked", "canceled", "terminated")
    await shop.start("patient", run_timeout=timedelta(seconds=1))
    await shop.start("expired", execution_timeout=timedelta(seconds=2))
    await shop.end("signaled")
    answers = asyncio.gather(shop["asked"].execute_update("ping"), shop["asked"].query("state"))
    await shop["canceled"].cancel()
    await shop["terminated"].terminate()
    assert isinstance(await failure_of(shop["expired"]), TimeoutError)
    await shop.expect("", "signaled asked canceled patient")
    await until(lambda: shop.counts(running=0, waiting=4))
    assert not answers.done() and not await shop.has_had_a_task("canceled")

    await shop.set("--type=Export", "--max=3")
    await shop["signaled"].result()
    assert await answers == ["pong", "begun"]
    assert isinstance(await failure_of(shop["patient"]), TimeoutError)
    assert isinstance(await failure_of(shop["canceled"]), CancelledError)
    assert await shop.has_had_a_task("canceled")


async def test_a_key_with_room_begins_however_many_keys_are_at_their_limit():
    keys = 100_000 if IS_FULL else 1_100
    async with DevServer("--headless") as server:
        shop = Shop(await Client.connect(server.address))
        await shop.set("--all-types", "--per-key=1")

        async def start_two_of_each(numbers):
            for number in numbers:
                await shop.start(f"first{number}", f"second{number}", key=str(number))

        async def has_begun(id):
            return "TemporalWaitsForLimit" not in (await shop[id].describe()).search_attributes

        async def wait_at_most(count):
            return (await shop.client.count_workflows("WaitsForLimit = true")).count <= count

        await asyncio.gather(*[start_two_of_each(range(first, keys, 20)) for first in range(20)])
        await shop.start("new", key="new")
        await until(lambda: has_begun("new"))
        await until(lambda: shop.counts(running=keys + 1, waiting=keys))
        for number in 0, keys // 2, keys - 1:
            key = (await shop.limit("describe", "--all-types", f"--key={number}"))["status"]["keys"][0]
            assert (key["running"], key["waiting_at_least"]) == (1, 1)
            await shop[f"first{number}"].terminate()
            await until(functools.partial(has_begun, f"second{number}"))
        await until(lambda: shop.counts(running=keys + 1, waiting=keys - 3))
        await until(lambda: shop.limit("unset", "--all-types", "--all"))
        # Each run needs a write, so the bound applies to every few thousand of them, and not to all.
        began = time.monotonic()
        for left in reversed(range(0, keys, 5_000)):
            await until(functools.partial(wait_at_most, left), interval=2 if IS_FULL else 0.1)
        print(f"{keys} waiting runs began in {time.monotonic() - began:.0f} s")


if IS_FULL:
    test_a_key_with_room_begins_however_many_keys_are_at_their_limit.timeout_seconds = 1_800


async def test_runs_that_began_earlier_are_counted_and_never_interrupted(shop):
    await shop.start("a", "b", "c")
    await shop.expect("a b c", "")
    await until(lambda: shop.limit("set", "--type=Export", "--max=2"))
    await shop.start("d", "e")
    await until(lambda: shop.limit("list"))
    await shop.end("a")
    await shop.expect("b c", "d e")
    await shop.end("b")
    await shop.expect("c d", "e")
    await shop.set("--type=Export", "--max=1")
    await shop.end("c")
    await shop.expect("d", "e")
    await shop.set("--type=Export", "--max=2")
    await shop.expect("d e", "")


async def test_the_limits_of_a_type_and_of_a_key_both_apply_and_block_nobody_else(shop):
    await shop.set("--all-types", "--per-key=1", "--key=big=2")
    await shop.set("--type=Export", "--max=2")
    await shop.begin("a1", key="a")
    await shop.start("a2", key="a")
    await shop.begin("b1", key="b")
    await shop.start("c1", key="c")
    await shop.expect("a1 b1", "a2 c1")
    # A run that waits for its type holds no permit of its key.
    await shop.start("c2", kind="Report", key="c")
    await shop.begin("big1", "big2", kind="Report", key="big")
    await shop.start("big3", kind="Report", key="big")
    await shop.expect("a1 b1 c2 big1 big2", "a2 c1 big3")
    await shop.end("b1")
    await shop.start("d1", key="d")
    await shop.expect("a1 d1 c2 big1 big2", "a2 c1 big3")

    async def is_described():
        described = await shop.limit("describe", "--all-types", "--key=big", "--key=b")
        keys = described and [(key["running"], key["throttled_by"]) for key in described["status"]["keys"]]
        return keys == [(2, "key-limit"), (0, None)]

    await until(is_described)


async def test_urgent_runs_go_first_and_fairness_keys_take_turns(shop):
    await shop.set("--type=Export", "--max=1")
    await shop.begin("first")
    await shop.start("a1", "a2", "a3", key="a")
    await shop.start("b1", key="b")
    await shop.start("urgent", priority=1)
    await until(lambda: shop.counts(running=1, waiting=5))
    order = "first urgent a1 b1 a2 a3".split()
    while order:
        await shop.expect(order[0], " ".join(order[1:]))
        await shop.end(order.pop(0))


async def test_parents_never_wait_for_the_permits_that_they_hold(shop):
    await shop.set("--all-types", "--max=2")
    await shop.set("--type=Tree", "--max=1")
    await shop.set("--type=OtherTree", "--max=1")
    # This run never ends, and leaves one permit for all others.
    await shop.start("forever")
    await shop.expect("forever", "")
    await shop.start("deep", kind="Tree", args=[["Tree"] * 4, 1])
    await shop.start("wide", kind="Tree", args=[["OtherTree", "Tree"], 2])
    await shop.start("crossed", kind="OtherTree", args=[["Tree", "OtherTree"], 1])
    await asyncio.gather(*[shop[id].result() for id in ("deep", "wide", "crossed")])


async def test_a_parent_that_has_continued_as_new_does_not_block_its_descendants(shop):
    await shop.set("--all-types", "--per-key=1")
    await shop.start("window", kind="Window", args=[True], key="a")

    async def has_continued():
        return (await shop.client.count_workflows("ExecutionStatus = 'ContinuedAsNew'")).count == 1

    await until(has_continued)
    await shop.end("item")
    await shop["window"].result()


async def test_a_run_that_has_not_begun_waits_for_the_limit_of_its_new_fairness_key(shop):
    await shop.set("--type=Export", "--key=full=0")
    await shop.start("limited", key="full")
    await shop.start("begun", key="free")
    await shop.client.start_workflow("Export", id="unlimited", task_queue="unpolled")
    assert await shop["begun"].query("state") == "begun"
    for id, key in ("limited", "free"), ("begun", "full"), ("unlimited", "full"):
        request = messages.UpdateWorkflowExecutionOptionsRequest(
            namespace=shop.client.namespace,
            workflow_execution={"workflow_id": id},
            workflow_execution_options={"priority": {"fairness_key": key}},
            update_mask={"paths": ["priority"]},
        )
        await shop.client.workflow_service.update_workflow_execution_options(request, retry=True)
    await shop.expect("limited begun", "unlimited")


async def test_children_wait_for_the_limit_of_their_type(shop):
    await shop.set("--type=Export", "--max=1")
    await shop.start("first")
    await shop.expect("first", "")
    await shop.start("parent", kind="Exports", args=[["x", "y"]])
    await until(lambda: shop.are_waiting("x y"))
    await shop.end("x")
    await shop.end("y")
    assert await shop.are_waiting("x y")
    await shop.end("first")
    await shop["parent"].result()


async def test_continuing_and_resetting_keep_a_permit_but_a_retry_waits_again(shop):
    await shop.set("--type=Export", "--max=1")
    await shop.begin("a", retry_policy=RetryPolicy(initial_interval=timedelta(milliseconds=100)))
    await shop.start("b")
    await shop.expect("a", "b")
    first = (await shop["a"].describe()).run_id
    await shop.end("a", "continue")

    async def has_continued():
        return (await shop["a"].describe()).run_id != first

    await until(has_continued)
    await shop.expect("a", "b")
    reset = messages.ResetWorkflowExecutionRequest(
        namespace=shop.client.namespace,
        workflow_execution=WorkflowExecution(workflow_id="a"),
        workflow_task_finish_event_id=4,
        request_id="reset",
    )
    await shop.client.workflow_service.reset_workflow_execution(reset)
    await shop.expect("a", "b")
    await shop.end("a", "fail")
    await shop.expect("b", "a")
    await shop.end("b")
    await shop.expect("a", "")
    reset.workflow_execution.workflow_id = "b"
    await shop.client.workflow_service.reset_workflow_execution(reset)
    await shop.expect("a", "b")


async def test_paused_delayed_and_scheduled_runs_take_no_permit_before_their_time(shop):
    await shop.set("--type=Export", "--max=0")
    await shop.start("delayed", start_delay=timedelta(hours=1))
    await shop.start("cron", cron_schedule="0 0 1 1 *")
    await shop.start("paused", "next")
    target = dict(namespace=shop.client.namespace, workflow_id="paused")
    await shop.client.workflow_service.pause_workflow_execution(messages.PauseWorkflowExecutionRequest(**target))
    action = ScheduleActionStartWorkflow(Export.run, id="scheduled", task_queue=QUEUE)
    schedule = await shop.client.create_schedule("daily", Schedule(action, ScheduleSpec()), trigger_immediately=True)

    await until(lambda: shop.are_waiting("next scheduled"))
    # The overlap policy sees a waiting run as open.
    await schedule.trigger(overlap=ScheduleOverlapPolicy.SKIP)

    async def has_skipped():
        return (await schedule.describe()).info.num_actions_skipped_overlap == 1

    await until(has_skipped)
    await shop.set("--type=Export", "--max=1")

    async def only_waiter():
        # The order of the queue is not guaranteed during a change of the limit.
        for name in "next", "scheduled":
            if await shop.are_waiting(name):
                return name

    waiter = await until(only_waiter)
    await shop.client.workflow_service.unpause_workflow_execution(messages.UnpauseWorkflowExecutionRequest(**target))
    await until(lambda: shop.are_waiting(f"paused {waiter}"))


async def test_the_test_server_skips_time_while_runs_wait_and_metrics_count_them():
    port = free_port()
    options = dict(test_server_existing_path=PROGRAM, test_server_extra_args=[f"--metrics-port={port}"])
    async with await launch_environment(functools.partial(WorkflowEnvironment.start_time_skipping, **options)) as env:
        shop = Shop(env.client)
        await shop.set("--type=Nap", "--max=1")
        naps = [await env.client.start_workflow(Nap.run, id=id, task_queue=QUEUE) for id in "abc"]

        async def are_counted():
            labels = 'namespace="default",workflowType="Nap"'
            gauges = "workflow_limit_running", "workflow_limit_waiting"
            return [await asyncio.to_thread(counter, port, gauge, labels) for gauge in gauges] == [1, 2]

        await until(are_counted)
        async with Worker(env.client, task_queue=QUEUE, workflows=[Nap], workflow_runner=UnsandboxedWorkflowRunner()):
            ends = [await nap.result() for nap in naps]
        assert [round((end - ends[0]) / 86_400) for end in ends] == [0, 1, 2]
