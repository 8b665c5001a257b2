"""Scripted sequences for workflows, activities, updates, queries and resets."""

import asyncio
from datetime import UTC, datetime, timedelta

from google.protobuf.any_pb2 import Any
from temporalio.api.update.v1 import Acceptance, Rejection, Request, Response

from comparison import compared
from messages import (
    HOUR,
    SOON,
    Workflow,
    command,
    complete,
    failure,
    payload,
    payloads,
    schedule_activity,
    start_fields,
)


@compared
async def test_every_start_option(s):
    workflow = Workflow(s)
    await workflow.start(
        workflow_execution_timeout=2 * HOUR,
        workflow_run_timeout=HOUR,
        retry_policy={"maximum_attempts": 3},
        memo={"fields": {"note": payload("n") | {"external_payloads": [{"size_bytes": 5}]}}},
        search_attributes={"indexed_fields": {"Color": payload("red")}},
        header={"fields": {"trace": payload("t")}},
        user_metadata={"summary": payload("summary"), "details": payload("details")},
        priority={"priority_key": 2, "fairness_key": "k", "fairness_weight": 2},
    )
    await workflow.inspect()
    await workflow.start()
    await workflow.decide(
        command("upsert_workflow_search_attributes", search_attributes={"indexed_fields": {"Count": payload(3)}}),
        command("modify_workflow_properties", upserted_memo={"fields": {"other": payload(1)}}),
        command("record_marker", marker_name="m", details={"d": payloads(1)}),
        complete(),
        sdk_metadata={"sdk_name": "test", "sdk_version": "1", "lang_used_flags": [1]},
    )
    await workflow.inspect()
    await s.call("GetWorkflowExecutionHistoryReverse", execution=workflow.execution)
    await workflow.signal()
    query = f"WorkflowId = '{workflow.id}' AND ExecutionStatus = 'Completed'"
    await s.eventually("ListWorkflowExecutions", lambda page: page.executions, query=query)
    await s.call("CountWorkflowExecutions", query=f"{query} GROUP BY ExecutionStatus")


@compared
async def test_activity_retries_and_operator_commands(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": SOON}))
    task = await workflow.poll_activity()
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token, details=payloads("half"))
    await workflow.describe()
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure("first"))
    await s.call("RespondActivityTaskCompleted", task_token=task.task_token)
    task = await workflow.poll_activity()
    target = {"execution": workflow.execution, "id": "a"}
    await s.call("PauseActivity", reason="why", **target)
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token)
    await workflow.describe()
    await s.call("UnpauseActivity", **target)
    options = {"heartbeat_timeout": HOUR / 2}
    await s.call("UpdateActivityOptions", activity_options=options, update_mask={"paths": list(options)}, **target)
    await s.call("PauseActivity", **target | {"id": "missing"})
    await s.call("RespondActivityTaskCompletedById", workflow_id=workflow.id, activity_id="a", result=payloads(2))
    await workflow.decide(complete())
    await workflow.inspect()


@compared
async def test_timeouts(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide(command("start_timer", timer_id="t", start_to_fire_timeout=SOON))
    await workflow.decide(schedule_activity("a", "unpolled", schedule_to_start_timeout=SOON))
    await workflow.decide(complete())
    expired = Workflow(s, "-expired")
    await expired.start(workflow_run_timeout=timedelta(seconds=1))
    await expired.wait_for("workflow_execution_timed_out")
    await expired.inspect()


@compared
async def test_retry_and_continue_as_new(s):
    workflow = Workflow(s)
    first = await workflow.start(retry_policy={"initial_interval": SOON, "maximum_attempts": 2})
    await workflow.decide(command("fail_workflow_execution", failure=failure("again")))
    await workflow.history(first.run_id)
    await workflow.decide(command("continue_as_new_workflow_execution", input=payloads(2)))
    await workflow.decide(command("fail_workflow_execution", failure=failure("final", non_retryable=True)))
    await workflow.inspect()


@compared
async def test_children_and_external_workflows(s):
    parent, child = Workflow(s), Workflow(s, "-child")
    await parent.start()
    await parent.decide(command("start_child_workflow_execution", **start_fields(child.id)))
    await parent.wait_for("child_workflow_execution_started")
    await child.decide()
    await parent.describe()
    await parent.decide(command("signal_external_workflow_execution", execution=child.execution, signal_name="s"))
    await parent.decide(command("request_cancel_external_workflow_execution", workflow_id=child.id))
    await parent.decide(command("request_cancel_external_workflow_execution", workflow_id="missing"))
    await parent.decide(command("start_child_workflow_execution", **start_fields(child.id)))
    await parent.decide()
    await child.decide(command("cancel_workflow_execution", details=payloads("bye")))
    await parent.decide(complete())
    await child.inspect()


@compared
async def test_list_of_runs_in_every_state(s):
    endings = {
        "completed": complete(),
        "failed": command("fail_workflow_execution", failure=failure("final", non_retryable=True)),
        "retried": command("fail_workflow_execution", failure=failure("again")),
        "canceled": command("cancel_workflow_execution"),
        "continued": command("continue_as_new_workflow_execution"),
    }
    options = {
        "retry_policy": {"initial_interval": HOUR},
        "memo": {"fields": {"note": payload("n")}},
        "search_attributes": {"indexed_fields": {"Color": payload("red"), "Count": payload(3)}},
    }
    for name, ending in endings.items():
        workflow = Workflow(s, f"-{name}")
        await workflow.start(**options)
        await workflow.decide(ending)

    expired, parent, reset = Workflow(s, "-expired"), Workflow(s, "-parent"), Workflow(s, "-reset")
    await expired.start(workflow_run_timeout=timedelta(seconds=1))
    await expired.wait_for("workflow_execution_timed_out")
    await parent.start()
    await parent.decide(command("start_child_workflow_execution", **start_fields(f"{s.name}-child")))
    await parent.wait_for("child_workflow_execution_started")
    await reset.start()
    await reset.decide()
    await reset.call("ResetWorkflowExecution", workflow_task_finish_event_id=4, reason="r")
    await Workflow(s, "-delayed").start(workflow_start_delay=HOUR)

    def is_complete(page):
        return len(page.executions) == 13 and sum(run.HasField("close_time") for run in page.executions) == 7

    query = f"WorkflowId STARTS_WITH '{s.name}-'"
    await s.eventually("ListWorkflowExecutions", is_complete, query=query)
    await s.call("CountWorkflowExecutions", query=query)


@compared
async def test_queries(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide()
    query = {"execution": workflow.execution, "query": {"query_type": "q", "query_args": payloads(1)}}
    for answer in [
        {"completed_type": "QUERY_RESULT_TYPE_ANSWERED", "query_result": payloads(2)},
        {"completed_type": "QUERY_RESULT_TYPE_FAILED", "error_message": "no", "failure": failure("no")},
    ]:
        asked = asyncio.create_task(s.call("QueryWorkflow", **query))
        task = await workflow.poll()
        await s.peek("RespondQueryTaskCompleted", task_token=task.task_token, **answer)
        await asked
    await workflow.call("TerminateWorkflowExecution", reason="enough", details=payloads(1))
    await s.call("QueryWorkflow", query_reject_condition="QUERY_REJECT_CONDITION_NOT_OPEN", **query)


@compared
async def test_updates(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide()
    for update_id in ["rejected", "completed"]:
        request = {"meta": {"update_id": update_id, "identity": "tester"}, "input": {"name": "u", "args": payloads(1)}}
        wait_policy = {"lifecycle_stage": "UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_COMPLETED"}
        fields = {"workflow_execution": workflow.execution, "request": request, "wait_policy": wait_policy}
        done = asyncio.create_task(s.wait("UpdateWorkflowExecution", lambda update: update.stage == 3, **fields))
        task = await workflow.poll()
        await workflow.respond(task, messages=update_messages(task.messages[0], Request(**request), update_id))
        await done
        if update_id == "completed":
            await s.call("UpdateWorkflowExecution", **fields)
        reference = {"workflow_execution": workflow.execution, "update_id": update_id}
        await s.call("PollWorkflowExecutionUpdate", update_ref=reference, wait_policy=wait_policy)
    await workflow.inspect()


def update_messages(asked, request, update_id):
    if update_id == "rejected":
        bodies = [Rejection(rejected_request_message_id=asked.id, rejected_request=request, failure=failure("no"))]
    else:
        accepted = {"accepted_request_message_id": asked.id, "accepted_request_sequencing_event_id": asked.event_id}
        bodies = [
            Acceptance(accepted_request=request, **accepted),
            Response(meta=request.meta, outcome={"success": payloads(2)}),
        ]
    messages = []
    for number, body in enumerate(bodies):
        packed = Any()
        packed.Pack(body)
        messages.append({"id": f"{update_id}/{number}", "protocol_instance_id": update_id, "body": packed})
    return messages


@compared
async def test_reset_and_pause(s):
    workflow = Workflow(s)
    first = await workflow.start()
    await workflow.decide(command("start_timer", timer_id="t", start_to_fire_timeout=HOUR))
    await workflow.signal()
    await workflow.decide()
    await workflow.call("ResetWorkflowExecution", workflow_task_finish_event_id=100, reason="r")
    await workflow.call("ResetWorkflowExecution", workflow_task_finish_event_id=4, reason="r")
    await workflow.history(first.run_id)
    await workflow.decide()
    await s.call("PauseWorkflowExecution", workflow_id=workflow.id, reason="wait")
    await workflow.signal()
    await workflow.describe()
    await s.call("UnpauseWorkflowExecution", workflow_id=workflow.id, reason="go")
    await workflow.decide(complete())
    await workflow.inspect()


@compared
async def test_reset_to_the_retry_of_a_failed_task(s):
    workflow = Workflow(s)
    await workflow.start()
    await s.call("RespondWorkflowTaskFailed", task_token=(await workflow.poll()).task_token, failure=failure("task"))
    await workflow.signal("first")
    await workflow.signal("second")
    await workflow.call("ResetWorkflowExecution", workflow_task_finish_event_id=6, reason="r")
    await workflow.history()


@compared
async def test_standalone_activity(s):
    start = {"activity_id": s.name, "activity_type": {"name": "A"}, "task_queue": {"name": s.name}}
    start |= {"input": payloads(1), "start_to_close_timeout": HOUR}
    await s.call("StartActivityExecution", **start)
    await s.call("StartActivityExecution", **start)
    task = await Workflow(s).poll_activity()
    await s.call("DescribeActivityExecution", activity_id=s.name, include_input=True)
    await s.call("RequestCancelActivityExecution", activity_id=s.name, reason="why")
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token)
    await s.call("RespondActivityTaskCanceled", task_token=task.task_token, details=payloads(1))
    await s.call("PollActivityExecution", activity_id=s.name)
    await s.call("TerminateActivityExecution", activity_id=s.name)
    await s.call("DescribeActivityExecution", activity_id="missing")


@compared
async def test_schedule(s):
    target = {"schedule_id": s.name}
    # With a late start, the times of the next actions do not depend on today's date.
    start = datetime(2080, 6, 1, tzinfo=UTC)
    schedule = {
        "spec": {"cron_string": ["0 0 1 1 *"], "timezone_name": "Europe/Berlin", "start_time": start},
        "action": {"start_workflow": start_fields(s.name)},
        "state": {"paused": True, "notes": "n"},
    }
    await s.call("CreateSchedule", schedule=schedule, **target)
    await s.call("CreateSchedule", schedule=schedule, **target)
    await s.call("DescribeSchedule", **target)
    await s.call("PatchSchedule", patch={"unpause": "go"}, **target)
    await s.eventually("DescribeSchedule", lambda found: not found.schedule.state.paused, **target)
    await s.call("DeleteSchedule", **target)
    await s.call("DescribeSchedule", schedule_id="missing")


@compared
async def test_namespace(s):
    await s.call("RegisterNamespace", namespace=s.name, workflow_execution_retention_period=24 * HOUR, data={"k": "v"})
    await s.call("RegisterNamespace", namespace=s.name, workflow_execution_retention_period=24 * HOUR)
    await s.call("UpdateNamespace", namespace=s.name, update_info={"description": "d"})
    await s.call("DescribeNamespace", namespace=s.name)
    await s.call("DescribeNamespace", namespace="missing")
    await s.call("GetSystemInfo")
