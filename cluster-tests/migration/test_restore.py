"""`bristlecone workflow restore`: from a backup, an archive and history JSON into a running cluster."""

import asyncio
import json
import os
import re
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from google.protobuf.json_format import MessageToDict
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    PollActivityTaskQueueRequest,
    ResetWorkflowExecutionRequest,
    SignalWorkflowExecutionRequest,
)
from temporalio.client import Schedule, ScheduleActionStartWorkflow, ScheduleSpec, WorkflowFailureError
from temporalio.service import RPCError

from calls import Calls, activity, child, fail, finish, nested
from harness import PROGRAM, TIMEOUT, until
from orders import (
    QUEUE,
    SLOW_QUEUE,
    Counter,
    Invoice,
    Order,
    Part,
    counted,
    events_of,
    first_task_end,
    resting_order,
    worker,
)

pytestmark = pytest.mark.long

LONELY = "--allow-missing-children"


def restore(cluster, namespace, *arguments):
    """Returns the numbers of restored and of existing runs and schedules."""
    counts = json.loads(cluster.cli("workflow", "restore", "-n", namespace, *arguments, "--output=json"))
    return counts["restored"], counts["existed"]


def refusal(cluster, namespace, *arguments):
    """Returns the output of a restore that must fail."""
    return cluster.cli("workflow", "restore", "-n", namespace, *arguments, succeeds=False)


def back_up(cluster):
    """Returns the flags that select a new restore point."""
    uri = f"file://{cluster.directory}/backups"
    cluster.cli("backup", "run", "--to", uri)
    return "--from-backup", uri, "--at", datetime.now(UTC).isoformat()


async def interrupt(cluster, namespace, *arguments):
    """Runs `workflow restore`, and kills it once it has sent part of a large run."""
    has_sent = asyncio.Event()

    async def copy(reader, writer, budget):
        with suppress(OSError):
            while (data := await reader.read(1 << 16)) and (budget := budget - len(data)) > 0:
                writer.write(data)
        if budget <= 0:
            has_sent.set()

    async def relay(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*cluster.address(1).split(":"))
        await asyncio.gather(copy(reader, far_writer, 700_000), copy(far_reader, writer, 1 << 30))

    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    address = {"TEMPORAL_ADDRESS": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"}
    command = PROGRAM, "workflow", "restore", "-n", namespace, *arguments
    process = await asyncio.create_subprocess_exec(*command, env=os.environ | cluster.variables() | address)
    await asyncio.wait_for(has_sent.wait(), TIMEOUT)
    process.kill()
    await process.wait()
    server.close()


async def delete(cluster, client, workflow_id):
    """Deletes all runs of a workflow.

    Do this before you restore a copy into another namespace. Otherwise its run id is refused once in 1,024 times.
    """
    query = f"WorkflowId = '{workflow_id}'"
    async for it in client.list_workflows(query):
        execution = {"workflowId": workflow_id, "runId": it.run_id}
        cluster.rpc("DeleteWorkflowExecution", namespace=client.namespace, workflowExecution=execution)

    async def is_gone():
        return (await client.count_workflows(query)).count == 0

    await until(is_gone, "the deletion")


async def is_waiting(handle):
    return "TemporalWaitsForLimit" in (await handle.describe()).raw_info.search_attributes.indexed_fields


async def test_a_point_with_a_soft_deleted_namespace_has_its_workflows(cluster):
    name = cluster.create_namespace("paused")
    client = await cluster.connect(name)
    await client.start_workflow(Part.run, id="kept", task_queue="nobody")
    cluster.cli("namespace", "soft-delete", "-n", name, "--yes")
    point = back_up(cluster)
    cluster.temporal("operator", "namespace", "delete", "-n", name, "--yes")
    assert restore(cluster, f"{name}-copy", *point, "--all", "--source-namespace", name) == (1, 0)


async def test_a_backup_brings_back_workflows_and_then_their_namespace(three_nodes):
    cluster = three_nodes
    name = cluster.create_namespace("orders", description="For sale")
    cluster.temporal("operator", "search-attribute", "create", "-n", name, "--name=Customer", "--type=Keyword")
    queue = "-n", name, "--task-queue", SLOW_QUEUE, "--task-queue-type=activity"
    cluster.temporal("task-queue", "config", "set", *queue, "--queue-rps-limit=77")
    cluster.cli("task-queue", "limit", "set", "-n", name, "--task-queue", SLOW_QUEUE, "--max=55")
    client = await cluster.connect(name)
    await Calls(client).deploy()
    async with worker(client):
        order = await resting_order(client, "order")
        await counted(client, "counter", [1, 2])
    signal = {"workflowExecution": {"workflowId": "order"}, "signalName": "note", "requestId": "once"}
    signal["input"] = {"payloads": [{"metadata": {"encoding": "anNvbi9wbGFpbg=="}, "data": "Im9uY2Ui"}]}
    cluster.rpc("SignalWorkflowExecution", namespace=name, **signal)
    poll = PollActivityTaskQueueRequest(namespace=name, task_queue=TaskQueue(name=SLOW_QUEUE))
    task = await client.workflow_service.poll_activity_task_queue(poll)
    await client.get_async_activity_handle(task_token=task.task_token).heartbeat("half")
    await client.get_async_activity_handle(task_token=task.task_token).fail(RuntimeError("torn"))
    large = await client.start_workflow(Part.run, id="large", task_queue="nobody")
    for _ in range(4):
        await large.signal(Part.deliver, "x" * 450_000)
    action = ScheduleActionStartWorkflow(Part.run, id="nightly", task_queue=QUEUE)
    await client.create_schedule("nightly", Schedule(action, ScheduleSpec(cron_expressions=["0 3 29 2 *"])))
    cluster.cli("workflow", "limit", "set", "-n", name, "--type=Order", "--max=1")
    second = await client.start_workflow(Order.run, id="second", task_queue="nobody")
    before = {it: await events_of(client, it) for it in ("order", "counter", "large")}
    point = back_up(cluster)

    for workflow_id in before:
        await delete(cluster, client, workflow_id)
    await client.get_schedule_handle("nightly").delete()
    assert restore(cluster, name, *point, "-w", "large", "-w", "counter", "-s", "nightly") == (5, 0)
    assert [await events_of(client, it) for it in ("counter", "large")] == [before["counter"], before["large"]]
    assert (await client.get_schedule_handle("nightly").describe()).info.next_action_times
    await large.signal(Part.deliver, "newer")
    assert restore(cluster, name, *point, "-w", "large") == (0, 1)
    assert len(await events_of(client, "large")) == len(before["large"]) + 1
    output = refusal(cluster, name, *point, "-w", "unknown")
    assert "does not have it" in output

    other = await client.start_workflow(Part.run, id="order", task_queue=QUEUE)
    assert "another open run" in refusal(cluster, name, *point, "-w", "order", LONELY)
    await other.terminate()
    assert '["order-late"], which have been terminated' in refusal(
        cluster, name, *point, "-w", "order", "-w", "order-late"
    )
    assert restore(cluster, name, *point, "-w", "order", LONELY) == (1, 0)
    async with worker(client):
        # Its deletion has terminated its child, and it learns so.
        await client.get_workflow_handle("order").signal(Order.ship)
        with pytest.raises(WorkflowFailureError):
            await order.result()
    events = (await order.fetch_history()).events
    assert any(it.HasField("child_workflow_execution_terminated_event_attributes") for it in events)

    namespace_id = cluster.rpc("DescribeNamespace", namespace=name)["namespaceInfo"]["id"]
    cluster.temporal("operator", "namespace", "delete", "-n", name, "--yes")
    assert "not found" in refusal(cluster, name, *point, "-w", "order")
    await interrupt(cluster, name, *point, "--all")
    with pytest.raises(RPCError, match="being restored"):
        await client.workflow_service.signal_workflow_execution(
            SignalWorkflowExecutionRequest(
                namespace=name, workflow_execution={"workflow_id": "counter"}, signal_name="add"
            )
        )
    assert name in cluster.temporal("operator", "namespace", "list")
    assert sum(restore(cluster, name, *point, "--all")) == 9
    assert await events_of(client, "large") == before["large"]
    described = cluster.temporal("operator", "namespace", "describe", "-n", name)
    assert "For sale" in described and namespace_id in described
    assert "55" in cluster.cli("task-queue", "limit", "list", "-n", name)
    assert "v1" in cluster.temporal("worker", "deployment", "describe", "-n", name, "--name=shop")
    assert "Customer" in cluster.temporal("operator", "search-attribute", "list", "-n", name)
    assert "77" in cluster.temporal("task-queue", "config", "get", *queue)
    [pending] = (await order.describe()).raw_description.pending_activities
    assert (pending.attempt, pending.heartbeat_details.payloads[0].data) == (2, b'"half"')
    cluster.rpc("SignalWorkflowExecution", namespace=name, **signal)
    async with worker(client), worker(client, SLOW_QUEUE):
        assert await is_waiting(second)
        await order.signal(Order.ship)
        assert await order.result() == ["early", "late", "packed", "once"]
        assert (await Calls(client).poll("nobody")).task_token and (await Calls(client).poll("nobody")).task_token
        assert not await is_waiting(second)
        await client.get_workflow_handle("counter").signal(Counter.add, -1)
        assert await client.get_workflow_handle("counter").result() == 3


async def test_a_half_restored_namespace_can_be_deleted_and_restored_again(cluster):
    name = cluster.create_namespace("orders")
    calls = Calls(await cluster.connect(name))
    await calls.start("large")
    for n in range(4):
        await calls.signal("large", str(n), "x" * 450_000)
    point, deletion = back_up(cluster), ("operator", "namespace", "delete", "-n", name, "--yes")
    cluster.temporal(*deletion)
    await interrupt(cluster, name, *point, "--all")

    cluster.temporal(*deletion)

    assert restore(cluster, name, *point, "--all") == (1, 0)


async def test_an_archived_failure_can_be_restored_and_reset(cluster, monkeypatch):
    states = {f"{part}ArchivalState": "ARCHIVAL_STATE_ENABLED" for part in ("history", "visibility")}
    name, other = cluster.create_namespace("orders", **states), cluster.create_namespace("copies")
    client = await cluster.connect(name)
    async with worker(client):
        failed = await client.start_workflow(Invoice.run, False, id="failed", task_queue=QUEUE)
        with pytest.raises(WorkflowFailureError):
            await failed.result()
    before, archive = await events_of(client, "failed"), ("--from-archive", f"file://{cluster.directory}/archive")
    by_query = *archive, "--source-namespace", name, "--query", "ExecutionStatus = 'Failed'"
    await until(lambda: cluster.rpc("ListArchivedWorkflowExecutions", namespace=name).get("executions"), "the archival")
    await delete(cluster, client, "failed")
    assert restore(cluster, other, *by_query) == (1, 0)
    copies = await cluster.connect(other)
    assert await events_of(copies, "failed") == before

    await delete(cluster, copies, "failed")
    assert restore(cluster, name, *archive, "-w", "failed") == (1, 0)
    monkeypatch.setattr(Invoice, "is_broken", False)
    reset = ResetWorkflowExecutionRequest(
        namespace=name,
        workflow_execution=WorkflowExecution(workflow_id="failed"),
        workflow_task_finish_event_id=await first_task_end(failed),
        request_id="reset",
    )
    await client.workflow_service.reset_workflow_execution(reset)
    async with worker(client):
        assert await client.get_workflow_handle("failed").result() == "billed"


async def test_histories_from_temporal_continue_here_and_bad_ones_leave_nothing(cluster, temporal, namespace, tmp_path):
    theirs = await temporal.connect(namespace)
    async with worker(theirs):
        await resting_order(theirs, "order")
    files = [tmp_path / f"{it}.json" for it in ("order", "order-late")]
    for file in files:
        file.write_text(temporal.temporal("workflow", "show", "-n", namespace, "-w", file.stem, "--output=json"))
    name = cluster.create_namespace("orders")
    client, events = await cluster.connect(name), json.loads(files[0].read_text())["events"]

    bad, origin = tmp_path / "bad.json", f"--source-namespace={namespace}"
    for history, problem in [
        (events[1:], "does not begin with the start"),
        (events[:5] + events[6:], "event"),
        ([events[0] | {"novelty": 1}], "novelty"),
        ([events[0] | {"userMetadata": {"summary": {"data": {"decoded": True}}}}], "encoded payloads"),
    ]:
        bad.write_text(json.dumps({"events": history}))
        assert problem in refusal(cluster, name, "--from-history", bad, origin, LONELY)
    assert (await client.count_workflows()).count == 0

    # tctl shortens the values of enums, and the web UI may put the newest event first.
    short = re.sub(
        '"(?:EVENT_TYPE|TASK_QUEUE_KIND)_(.*?)"',
        lambda it: f'"{it[1].title()}"'.replace("_", ""),
        json.dumps(events[::-1]),
    )
    files[0].write_text(f'{{"events": {short}}}')
    assert '["order-late"]' in refusal(cluster, name, "--from-history", files[0], origin)
    assert restore(cluster, name, "--from-history", *files, origin) == (2, 0)
    assert restore(cluster, name, "--from-history", files[0], origin) == (0, 1)
    async with worker(client), worker(client, SLOW_QUEUE):
        await client.get_workflow_handle("order").signal(Order.ship)
        assert await client.get_workflow_handle("order").result() == ["early", "late", "packed"]

    await delete(cluster, client, "order")
    await delete(cluster, client, "order-late")
    # Another run with the child's workflow id would never report to the parent.
    await client.start_workflow(Part.run, id="order-late", task_queue="nobody")
    assert '["order-late"]' in refusal(cluster, name, "--from-history", files[0], origin)
    await delete(cluster, client, "order-late")
    assert restore(cluster, name, "--from-history", files[0], origin, LONELY) == (1, 0)
    async with worker(client):
        await client.get_workflow_handle("order").signal(Order.ship)
        with pytest.raises(WorkflowFailureError):
            await client.get_workflow_handle("order").result()


async def test_restored_runs_count_towards_workflow_limits(cluster, temporal, namespace, tmp_path):
    theirs, name = Calls(await temporal.connect(namespace)), cluster.create_namespace("limited")
    for id in "deep", "begun":
        await theirs.start(id)
    await theirs.complete("deep", fail(nested(70)))
    await theirs.complete("begun", child("child"))
    await theirs.poll("child")
    await theirs.complete("begun")
    await theirs.start("new")
    # The child's history ends before its first task, for which its parent will not ask again.
    for id, length in ("deep", None), ("begun", None), ("new", None), ("child", 1):
        events = list(map(MessageToDict, (await theirs.events(id))[:length]))
        (tmp_path / id).write_text(json.dumps({"events": events}))
    cluster.cli("workflow", "limit", "set", "-n", name, "--all-types", "--max=1")
    ours = Calls(await cluster.connect(name))

    assert restore(
        cluster,
        name,
        "--from-history",
        tmp_path / "deep",
        tmp_path / "begun",
        tmp_path / "child",
        "--source-namespace",
        namespace,
    ) == (3, 0)
    assert restore(cluster, name, "--from-history", tmp_path / "new") == (1, 0)

    assert await ours.events("deep") == await theirs.events("deep")
    await ours.complete("child", finish())
    assert await is_waiting(ours.client.get_workflow_handle("new"))
    await ours.complete("begun", finish())
    await ours.complete("new", finish())


async def test_old_files_are_read_and_the_latest_run_becomes_current(cluster, temporal, namespace, tmp_path):
    theirs, files = Calls(await temporal.connect(namespace)), [tmp_path / "failed", tmp_path / "completed"]
    stamps = {"workerVersioningId": {"workerBuildId": "b"}}, {"workerVersion": {"buildId": "b", "bundle_id": "c"}}
    for file, stamp, close in zip(files, stamps, [fail(), finish()], strict=True):
        await theirs.start("pay", request_id=file.name)
        await theirs.complete("pay", activity("charge"), close)
        events = json.loads(temporal.temporal("workflow", "show", "-n", namespace, "-w", "pay", "-o", "json"))["events"]
        events[3]["workflowTaskCompletedEventAttributes"] = {"scheduledEventId": 2} | stamp
        events[4]["activityTaskScheduledEventAttributes"] |= {"namespace": "shop", "useCompatibleVersion": True}
        file.write_text(json.dumps({"events": events}))

    for order in files, files[::-1]:
        name = cluster.create_namespace("orders")
        for file in order:
            assert restore(cluster, name, "--from-history", file) == (1, 0)
        ours = Calls(await cluster.connect(name))
        *_, completed, scheduled, closed = await ours.events("pay")
        assert closed.HasField("workflow_execution_completed_event_attributes")
        assert completed.workflow_task_completed_event_attributes.worker_version.build_id == "b"
        assert scheduled.activity_task_scheduled_event_attributes.use_workflow_build_id
        await delete(cluster, ours.client, "pay")
