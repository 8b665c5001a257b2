"""Nothing is left behind, one run does not hold up the others, and what a client has seen stays true."""

import asyncio
import json
import threading
from datetime import timedelta

import grpc
import pytest
from temporalio.api.workflowservice import v1 as api

from calls import Calls, activity, attributes, child, command, fail, finish, nested
from harness import TIMEOUT, unique, until
from harness.proxy import proxy
from test_lifecycle import PATIENT, Migration, direct_writers
from test_source import plan
from test_variety import has_event, info, of, parent_of, reset

pytestmark = pytest.mark.long

DONE = *PATIENT, "--watch-for=0s"


@pytest.fixture
async def sides(cluster, temporal, namespace):
    """The calls to Temporal and to this cluster, and the commands of the migration."""
    old, new = Calls(await temporal.connect(namespace)), Calls(await cluster.connect(namespace))
    return old, new, Migration(cluster, temporal, namespace)


def listing_only(*ids):
    """Returns a rewrite that stands for a visibility store which has lost all other workflows."""

    def rewrite(encoded):
        page = api.ListWorkflowExecutionsResponse.FromString(encoded)
        kept = [it for it in page.executions if it.execution.workflow_id in ids]
        return api.ListWorkflowExecutionsResponse(executions=kept).SerializeToString()

    return rewrite


async def ids_of(calls):
    return sorted([it.id async for it in calls.client.list_workflows()])


async def test_what_was_deleted_in_temporal_after_its_copy_does_not_come_back(temporal, sides):
    old, new, migrate = sides
    for id in "kept", "deleted":
        await old.start(id)
        await old.complete(id, finish())
    schedule = await old.schedule("yearly", timedelta(days=365))
    await old.add_bad_binary("broken")
    await old.listed(2, "ExecutionStatus = 'Completed'")
    assert (await migrate.start("--wait"))["runs_copied"] == 2

    await old.DeleteWorkflowExecution(workflow_execution={"workflow_id": "deleted"})
    await old.UpdateNamespace(delete_bad_binary="broken")
    await schedule.delete()
    await old.listed(1)

    async def is_gone():
        [outcome] = await asyncio.gather(old.describe("deleted"), return_exceptions=True)
        return isinstance(outcome, Exception)

    await until(is_gone, "the deletion")
    await migrate("cutover", *DONE)
    assert await ids_of(new) == ["kept"]
    assert not (await new.ListSchedules()).schedules
    assert not (await new.DescribeNamespace()).config.bad_binaries.binaries


async def test_a_parent_that_continues_as_new_and_restarts_its_child_is_cut_over(sides):
    old, new, migrate = sides
    await parent_of(old, "parent", child("child"))
    await old.signal("parent", "again")
    await old.complete("parent", command("continue_as_new_workflow_execution"))
    await has_event(old, "child", "WORKFLOW_EXECUTION_TERMINATED")
    await old.complete("parent", child("child"))
    await old.listed(4)
    await migrate.start("--wait")
    await migrate("cutover", *DONE)
    assert await ids_of(new) == ["child", "child", "parent", "parent"]


async def test_runs_and_schedules_that_temporal_does_not_list_move(temporal, sides, tmp_path):
    old, new, migrate = sides
    await parent_of(old, "parent", child("child"))
    await parent_of(old, "closed", child("orphan", parent_close_policy=2))
    await old.TerminateWorkflowExecution(workflow_execution=of("closed"))
    for id in "described", "awaited", "in-file":
        await old.start(id)
    await (await old.schedule("report", timedelta(days=365))).trigger()
    scheduled = (await old.poll("report")).workflow_execution.workflow_id
    await old.listed(8)
    (file := tmp_path / "ids").write_text("in-file\n\nunknown\nclosed\n")

    with proxy(temporal) as source:
        source.rewrite["ListWorkflowExecutions"] = listing_only("parent", scheduled)
        source.ignored.add("ListSchedules")
        # With this flag, the events from before the migration count as old, and are not followed.
        await migrate.start("--wait", "--closed-within=0s", via=source)
        await new.describe("described")
        await new.events("awaited")
        await migrate("verify", f"--workflow-ids={file}")
        await migrate("cutover", *DONE)
    assert await ids_of(new) == await ids_of(old)
    await new.DescribeSchedule(schedule_id="report")


async def test_a_plan_names_a_hidden_workflow_whatever_its_division(temporal, namespace):
    old, divisions = Calls(await temporal.connect(namespace)), ["1042", "TemporalWorkerDeployment"]
    for division in divisions:
        await old.start(division, search_attributes=attributes(TemporalNamespaceDivision=division))
    await old.listed(2, "TemporalNamespaceDivision IS NOT NULL")
    findings = plan(namespace, temporal.address, code=2)["findings"]
    assert sorted(it["subject"] for it in findings) == [f"workflow {it}" for it in divisions]


async def test_only_recently_closed_runs_move_until_more_are_asked_for(temporal, namespace, sides):
    old, new, migrate = sides
    for id in "early", "late", "open":
        await old.start(id)
    await old.complete("early", finish())
    await old.listed(1, "ExecutionStatus = 'Completed'")
    await old.listed(3)
    assert plan(namespace, temporal.address, "--closed-within=0s")["closed_runs"]["count"] == 0
    status = await migrate.start("--wait", "--closed-within=0s")
    assert (status["runs_copied"], status["runs_total"]) == (2, 2) and "stay in Temporal" in str(status["findings"])
    await new.complete("late", finish())
    assert (await migrate("verify"))["verification"]["runs_equal"] == 2
    await migrate.start("--closed-within=7d")
    await migrate("cutover", *DONE)
    assert await ids_of(new) == ["early", "late", "open"]


@pytest.mark.parametrize("count", [3, 1_100])
async def test_a_refused_run_keeps_no_other_from_being_started_or_copied(temporal, sides, count):
    old, new, migrate = sides
    bad = await old.start("order")
    with proxy(temporal) as source:
        await migrate.start("--wait", via=source)
        # The marker fills up, because nothing can be copied meanwhile.
        source.rejected["DescribeMutableState"] = grpc.StatusCode.UNAVAILABLE
        await old.complete("order", fail(nested(85)))
        for number in range(count):
            await new.start("order", request_id=str(number))
            await new.TerminateWorkflowExecution(workflow_execution=of("order"))
        await migrate.until(lambda status: "workflow order" in status["error"], "the error")
        source.rejected.clear()
        # The last runs may need a second copy. After a refused run, that waits for twice the duration of the first.
        seconds = TIMEOUT + count // 5
        # The current run cannot replace the open copy of the refused one.
        await migrate.until(lambda status: status["runs_copied"] >= count, "the other runs", seconds=seconds)
        assert bad.run_id in await migrate("cutover", *DONE, succeeds=False)
        await migrate("abort", "--yes")


async def test_successors_that_clients_have_seen_exist_after_the_cutover(temporal, sides):
    old, new, migrate = sides
    reached, released = threading.Event(), threading.Event()
    retries = {"workflow_run_timeout": {"seconds": 6}, "retry_policy": {"initial_interval": {"seconds": 3600}}}
    await old.schedule("yearly", timedelta(days=365))
    with proxy(temporal) as source:
        await migrate.start("--wait", via=source)
        # The cutover stops after its last comparison, until the runs have timed out.
        source.rewrite["PatchSchedule"] = lambda it: (reached.set(), released.wait(TIMEOUT), it)[-1]
        first = {id: (await new.start(id, **retries)).run_id for id in ("awaited", "listed")}
        cutover = asyncio.create_task(migrate("cutover", *DONE))
        await asyncio.to_thread(reached.wait, TIMEOUT)
        await old.listed(4)
        closed = (await new.events("awaited", first["awaited"]))[-1]
        seen = [("awaited", closed.workflow_execution_timed_out_event_attributes.new_execution_run_id)]
        seen += [(it.id, it.run_id) async for it in new.client.list_workflows("WorkflowId = 'listed'")]
        released.set()
        await cutover
    for id, run_id in seen:
        assert (await new.describe(id, run_id)).workflow_execution_info.execution.run_id == run_id


async def test_a_nexus_endpoint_that_was_called_must_exist_here(cluster, temporal, namespace, sides):
    (old, _, migrate), endpoint = sides, unique("billing")
    create = "operator", "nexus", "endpoint", "create", f"--name={endpoint}", "--target-task-queue=billing"
    temporal.temporal(*create, "--target-namespace=default")
    await old.start("caller")
    operation = {"service": "Billing", "operation": "charge", "schedule_to_close_timeout": {"seconds": 1}}
    await old.complete("caller", command("schedule_nexus_operation", endpoint=endpoint, **operation))
    await has_event(old, "caller", "NEXUS_OPERATION_TIMED_OUT")
    assert [it["subject"] for it in plan(namespace, temporal.address)["findings"]] == [f"Nexus endpoint {endpoint}"]
    await migrate.start("--wait")
    assert f"Nexus endpoint {endpoint}" in await migrate("cutover", *DONE, succeeds=False)
    cluster.temporal(*create, "--target-namespace=default")
    await migrate("cutover", *DONE)


async def test_a_queue_of_closed_runs_is_read_only_once_a_worker_polls_it(temporal, namespace, sides):
    old, new, migrate = sides
    await old.start("order")
    await old.complete("order", *(activity(f"host-{n}") for n in range(5)), finish())
    await old.limit("host-0", 5)
    await old.listed(1, "ExecutionStatus = 'Completed'")
    with proxy(temporal) as source:
        plan(namespace, source.address, "--thorough")
        assert "DescribeTaskQueue" not in source.calls
        await migrate.start("--wait", via=source)
        # Only the three types of the run's own queue, which a forgotten worker may poll.
        assert source.calls.count("DescribeTaskQueue") == 3
        source.calls.clear()
        poll = asyncio.create_task(new.PollActivityTaskQueue(task_queue={"name": "host-0"}))
        await until(lambda: "DescribeTaskQueue" in source.calls, "the queue to be read")
        await migrate("cutover", *DONE)
        poll.cancel()
    queue = await new.DescribeTaskQueue(task_queue={"name": "host-0"}, task_queue_type=2, report_config=True)
    assert queue.config.queue_rate_limit.rate_limit.requests_per_second == 5


async def test_a_forwarded_reset_is_no_direct_write_and_a_pause_stays_searchable(sides):
    old, new, migrate = sides
    await old.start("order")
    task = await old.complete("order")
    await old.signal("order", "reapplied")
    await old.start("paused")
    await old.complete("paused", activity("charge"))
    await migrate.start("--wait")
    await reset(new, "order", task)
    await new.PauseActivity(execution=of("paused"), id="charge")
    assert direct_writers(await migrate("verify")) == []
    await migrate("cutover", *DONE)
    pause_info = (await info(new, "paused")).search_attributes.indexed_fields["TemporalPauseInfo"]
    assert json.loads(pause_info.data) == ["property:activityType=Charge"]
    await new.listed(1, "TemporalPauseInfo IS NOT NULL")
