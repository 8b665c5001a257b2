"""Scripted sequences for behavior that is easy to get wrong, or whose change has broken applications of Temporal."""

import asyncio
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from temporalio.api.enums.v1 import CallbackState
from temporalio.api.workflowservice.v1 import WorkflowServiceStub

from comparison import compared
from harness import TIMEOUT
from messages import HOUR, Workflow, command, complete, failure, payload, payloads, schedule_activity, start_fields
from session import NAMESPACE

DAY = 24 * HOUR
# The clocks are set back on the last Sunday of October in Europe, a week later in America, and in April in Australia.
AUTUMN = datetime(2027, 10, 30, tzinfo=UTC), datetime(2027, 11, 9, tzinfo=UTC)
SOUTHERN_AUTUMN = datetime(2027, 4, 2, tzinfo=UTC), datetime(2027, 4, 6, tzinfo=UTC)
SPRING = datetime(2027, 3, 26, tzinfo=UTC), datetime(2027, 3, 30, tzinfo=UTC)


async def create_schedule(s, schedule_id, spec, **fields):
    schedule = {"spec": spec, "action": {"start_workflow": start_fields(schedule_id)}, "state": {"paused": True}}
    await s.call("CreateSchedule", schedule_id=schedule_id, schedule=schedule | fields)


@compared
async def test_times_of_schedules(s):
    cases = [
        ("Europe/Berlin", "30 2 * * *", AUTUMN),
        ("Europe/Berlin", "0 */2 * * *", AUTUMN),
        ("Europe/Berlin", "30 2 * * *", SPRING),
        ("Europe/London", "0 1 * * *", AUTUMN),
        ("Atlantic/Azores", "30 0 * * *", AUTUMN),
        ("America/New_York", "30 1 * * *", AUTUMN),
        ("Australia/Sydney", "0 2 * * *", SOUTHERN_AUTUMN),
        ("Australia/Lord_Howe", "45 1 * * *", SOUTHERN_AUTUMN),
        # Temporal leaves out Sunday in the first of these. A job that never ran on Sundays must not start to.
        ("UTC", "0 0 * * 1-7", AUTUMN),
        ("UTC", "0 0 * * 2-7", AUTUMN),
    ]
    for number, (zone, cron, (start, end)) in enumerate(cases):
        schedule_id = f"{s.name}-{number}"
        await create_schedule(s, schedule_id, {"cron_string": [cron], "timezone_name": zone})
        period = {"start_time": start, "end_time": end}
        times = await s.peek("ListScheduleMatchingTimes", schedule_id=schedule_id, **period)
        s.record("Times", [time.seconds for time in times.start_time], f"{cron} in {zone}")
    await Workflow(s).start(cron_schedule="0 0 * * 1-7")


@compared
async def test_deprecated_lists_of_a_paused_workflow(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide()
    await s.call("PauseWorkflowExecution", workflow_id=workflow.id, reason="wait")
    query = f"WorkflowId = '{workflow.id}' AND ExecutionStatus = 'Paused'"
    await s.wait("ListWorkflowExecutions", lambda page: page.executions, query=query)
    # Temporal takes every status except Running for a closed one.
    for rpc in ["ListOpenWorkflowExecutions", "ListClosedWorkflowExecutions"]:
        page = await s.peek(rpc, execution_filter=workflow.execution)
        s.record(rpc, [run.status for run in page.executions])


@compared
async def test_backoff_after_an_update_of_options(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": HOUR}))
    task = await workflow.poll_activity()
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure("first"))
    options = {"activity_options": {"heartbeat_timeout": HOUR}, "update_mask": {"paths": ["heartbeat_timeout"]}}
    await s.call("UpdateActivityOptions", execution=workflow.execution, id="a", **options)
    [activity] = (await s.peek("DescribeWorkflowExecution", execution=workflow.execution)).pending_activities
    backoff = activity.next_attempt_schedule_time.ToDatetime() - activity.last_attempt_complete_time.ToDatetime()
    # Temporal computes the wait again with the next attempt's number, which makes it one step longer.
    s.record("Backoff", round(backoff / HOUR))


# A poll must end within its deadline of three seconds.
@pytest.mark.long
@compared
async def test_last_access_time_moves_when_a_poll_ends(s):
    async def last_access(queue):
        found = await s.wait("DescribeTaskQueue", lambda found: found.pollers, task_queue={"name": queue})
        return found.pollers[0].last_access_time.ToNanoseconds()

    async def moved(queue, began):
        is_later = lambda found: found.pollers[0].last_access_time.ToNanoseconds() > began  # noqa: E731
        await s.wait("DescribeTaskQueue", is_later, task_queue={"name": queue})

    workflow = Workflow(s)
    poll = asyncio.create_task(s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id}))
    began = await last_access(workflow.id)
    await workflow.start()
    await poll
    await moved(workflow.id, began)

    idle = f"{s.name}-idle"
    request = s.request("PollWorkflowTaskQueue", task_queue={"name": idle})
    sent = datetime.now(UTC)
    await s.client.workflow_service.poll_workflow_task_queue(request, retry=False, timeout=timedelta(seconds=3))
    await moved(idle, (sent + (datetime.now(UTC) - sent) / 2).timestamp() * 1e9)


@compared
async def test_activity_details_for_an_sdk_that_cannot_ask(s):
    start = {"activity_type": {"name": "A"}, "task_queue": {"name": s.name}, "start_to_close_timeout": HOUR}
    await s.call("StartActivityExecution", activity_id=s.name, retry_policy={"initial_interval": HOUR}, **start)
    task = await Workflow(s).poll_activity()
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token, details=payloads("half"))
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure("first"))
    # The SDK's client always sends its own name.
    headers = [("client-name", "temporal-go"), ("client-version", "1.48.0")]
    request = s.request("DescribeActivityExecution", activity_id=s.name)
    s.depends_on("headers", headers)
    s.depends_on_request("DescribeActivityExecution", request)
    async with grpc.aio.insecure_channel(s.server.address) as channel:
        describe = WorkflowServiceStub(channel).DescribeActivityExecution
        info = (await describe(request, metadata=headers, timeout=TIMEOUT)).info
    s.note("DescribeActivityExecution", info.heartbeat_details, "old SDK")
    s.note("DescribeActivityExecution", info.last_failure, "old SDK")


@compared
async def test_completion_of_a_closed_operation(s):
    caller, handler = Workflow(s), Workflow(s, "-handler")
    target = {"worker": {"namespace": NAMESPACE, "task_queue": s.name}}
    created = await s.peek("CreateNexusEndpoint", spec={"name": s.name, "target": target})
    await s.wait("GetNexusEndpoint", lambda _: True, id=created.endpoint.id)
    await caller.start()
    await caller.decide(command("schedule_nexus_operation", endpoint=s.name, service="s", operation="o"))
    task = await s.peek("PollNexusTaskQueue", task_queue={"name": s.name})
    done = {"start_operation": {"sync_success": {"payload": payload(2)}}}
    await s.call("RespondNexusTaskCompleted", task_token=task.task_token, response=done)
    await caller.decide()

    start = task.request.start_operation
    header = dict(start.callback_header)
    await s.http("POST", "/nexus/callback", 1, header | {"Nexus-Operation-State": "succeeded"})
    await handler.start(completion_callbacks=[{"nexus": {"url": start.callback, "header": header}}])
    await handler.decide(complete())
    has_failed = lambda found: found.callbacks[0].state == CallbackState.CALLBACK_STATE_FAILED  # noqa: E731
    described = await s.wait("DescribeWorkflowExecution", has_failed, execution=handler.execution)
    s.note("DescribeWorkflowExecution", described.callbacks[0].last_attempt_failure, "callback")


@compared
async def test_empty_parameter_at_the_end_of_a_path(s):
    workflows = f"/api/v1/namespaces/{NAMESPACE}/workflows"
    await s.http("GET", f"{workflows}/")
    await s.http("POST", f"{workflows}/{s.name}/signal/", {})
    await s.http("GET", f"{workflows}/{s.name}/history/")
    await s.http("GET", "/api/v1/namespaces/")


@compared
async def test_query_errors_have_no_hints(s):
    for query in ["ExecutionStatus = 'running'", "Colour = 'red'", "WorkflowId =", "WorkflowId = 'a' b"]:
        for rpc in ["ListWorkflowExecutions", "CountWorkflowExecutions"]:
            await s.call(rpc, query, query=query)
    await s.call("ListWorkers", query="TaskQueue =")


@pytest.mark.newer
@compared
async def test_counts_by_division(s):
    await Workflow(s).start()
    division = {"indexed_fields": {"TemporalNamespaceDivision": payload("mine")}}
    await Workflow(s, "-hidden").start(search_attributes=division)
    own = f"WorkflowId IN ('{s.name}', '{s.name}-hidden')"
    by_division = f"{own} GROUP BY TemporalNamespaceDivision"
    await s.eventually("CountWorkflowExecutions", lambda found: found.count == 2, query=by_division)
    await s.call("CountWorkflowExecutions", query=f"{own} GROUP BY ExecutionStatus")
    await s.call("CountWorkflowExecutions", query=f"NamespaceDivision IS NULL AND {own} GROUP BY NamespaceDivision")
    await s.call("CountWorkflowExecutions", "by type", query=f"{own} GROUP BY WorkflowType")
    for query in [
        "GROUP BY TemporalNamespaceDivision, ExecutionStatus",
        "GROUP BY TaskQueue",
        "Colour = 'red' GROUP BY TaskQueue",
    ]:
        await s.call("CountWorkflowExecutions", query, query=query)
    await s.call("ListWorkflowExecutions", "grouped", query=by_division)
    await s.call("CountSchedules", query="GROUP BY TemporalNamespaceDivision")


@compared
async def test_errors_tell_a_missing_workflow_from_a_closed_one(s):
    missing, closed = Workflow(s, "-missing"), Workflow(s)
    await closed.start()
    await closed.call("TerminateWorkflowExecution")
    for workflow in [missing, closed]:
        await workflow.signal()
        await s.call("QueryWorkflow", execution=workflow.execution, query={"query_type": "q"})
        for rpc in ["RequestCancelWorkflowExecution", "TerminateWorkflowExecution"]:
            await workflow.call(rpc)
        await workflow.call("DeleteWorkflowExecution")
