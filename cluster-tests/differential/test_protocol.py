"""Scripted sequences for what the capabilities let a worker or a client do with a workflow."""

import asyncio

import pytest
from temporalio.api.update.v1 import Request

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
from session import NAMESPACE
from test_workflows import update_messages

HEADER = {"fields": {"trace": payload("t")}}
UNHANDLED = "WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_WORKER_UNHANDLED_FAILURE"


def marker(name):
    return command("record_marker", marker_name=name)


def update_fields(workflow, update_id, stage):
    request = {"meta": {"update_id": update_id, "identity": "tester"}, "input": {"name": "u", "args": payloads(1)}}
    wait_policy = {"lifecycle_stage": f"UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_{stage}"}
    return {"workflow_execution": workflow.execution, "request": request, "wait_policy": wait_policy}


@compared
async def test_eager_tasks(s):
    workflow = Workflow(s)
    started = await workflow.start(request_eager_execution=True, request_id="once")
    await workflow.start(request_eager_execution=True, request_id="once")
    eager = schedule_activity("a", workflow.id, request_eager_execution=True)
    fields = {"return_new_workflow_task": True, "force_create_new_workflow_task": True}
    response = await workflow.respond(started.eager_workflow_task, eager, **fields)
    await s.call("RespondActivityTaskCompleted", task_token=response.activity_tasks[0].task_token)
    response = await workflow.respond(response.workflow_task, label="eager", return_new_workflow_task=True)
    await workflow.respond(response.workflow_task, complete())
    await workflow.describe()
    await s.call("GetWorkflowExecutionHistory", "eager", execution=workflow.execution)
    await Workflow(s, "-delayed").start(request_eager_execution=True, workflow_start_delay=HOUR)


@compared
async def test_headers_of_signals_and_queries(s):
    workflow = Workflow(s)
    await s.call("SignalWithStartWorkflowExecution", **start_fields(workflow.id, signal_name="first", header=HEADER))
    await workflow.signal(header=HEADER)
    await workflow.decide()
    query = {"query_type": "q", "header": HEADER}
    asked = asyncio.create_task(s.call("QueryWorkflow", execution=workflow.execution, query=query))
    task = await workflow.poll()
    await s.peek("RespondQueryTaskCompleted", task_token=task.task_token, completed_type="QUERY_RESULT_TYPE_ANSWERED")
    await asked


@compared
async def test_heartbeats_and_encoded_failures(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": SOON}))
    task = await workflow.poll_activity(identity="")
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token, identity="beater")
    await workflow.describe()
    encoded = failure("Encoded failure") | {"encoded_attributes": payload({"message": "secret"})}
    report = {"failure": encoded, "last_heartbeat_details": payloads("last")}
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, **report)
    task = await workflow.poll_activity(identity="second")
    await s.call("RecordActivityTaskHeartbeatById", workflow_id=workflow.id, activity_id="a", identity="beater")
    await workflow.describe()
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure("f", next_retry_delay=HOUR))
    await workflow.describe()
    await s.call("PauseActivity", execution=workflow.execution, id="a")
    await workflow.describe()
    await workflow.signal()
    await workflow.decide(command("fail_workflow_execution", failure=encoded))
    await workflow.history()


@compared
async def test_build_ids_and_reset_points(s):
    workflow = Workflow(s)
    first = await workflow.start()
    task = await workflow.poll(worker_version_capabilities={"build_id": "1"})
    await workflow.respond(task, command("continue_as_new_workflow_execution"), worker_version_stamp={"build_id": "1"})
    await workflow.describe(first.run_id)
    await workflow.decide(complete(), worker_version_stamp={"build_id": "2"})
    await workflow.inspect()
    await s.call("GetWorkerBuildIdCompatibility", task_queue=workflow.id)
    await s.call("GetWorkerVersioningRules", task_queue=workflow.id)
    await s.call("GetWorkerTaskReachability", build_ids=["1"])


@compared
async def test_duration_of_a_run_that_never_began(s):
    workflow = Workflow(s)
    await workflow.start(workflow_start_delay=HOUR)
    await workflow.call("TerminateWorkflowExecution")
    infos = [(await workflow.describe()).workflow_execution_info, (await workflow.listed()).executions[0]]
    s.record("Hours", [round(info.execution_duration.ToTimedelta() / HOUR) for info in infos])


@compared
async def test_asynchronous_update(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide()
    fields = update_fields(workflow, "u", "ACCEPTED")
    accepted = asyncio.create_task(s.wait("UpdateWorkflowExecution", lambda update: update.stage == 2, **fields))
    task = await workflow.poll()
    acceptance, response = update_messages(task.messages[0], Request(**fields["request"]), "u")
    await workflow.respond(task, messages=[acceptance])
    await accepted
    await s.call("UpdateWorkflowExecution", **fields)
    await workflow.signal()
    await workflow.decide(messages=[response])
    await s.call("UpdateWorkflowExecution", **fields)
    await workflow.call("TerminateWorkflowExecution")
    await s.call("UpdateWorkflowExecution", **fields)
    await s.call("UpdateWorkflowExecution", **update_fields(workflow, "late", "ACCEPTED"))


@compared
async def test_update_with_start(s):
    workflow = Workflow(s)

    def operations(update_id, policy):
        start = start_fields(workflow.id, workflow_id_conflict_policy=f"WORKFLOW_ID_CONFLICT_POLICY_{policy}")
        update = update_fields(workflow, update_id, "COMPLETED")
        start, update = s.request("StartWorkflowExecution", **start), s.request("UpdateWorkflowExecution", **update)
        return [{"start_workflow": start}, {"update_workflow": update}]

    for update_id in ["first", "rejected", "second"]:
        both = operations(update_id, "USE_EXISTING")
        done = asyncio.create_task(s.call("ExecuteMultiOperation", operations=both))
        task = await workflow.poll()
        messages = update_messages(task.messages[0], both[1]["update_workflow"].request, update_id)
        await s.peek("RespondWorkflowTaskCompleted", task_token=task.task_token, messages=messages)
        await done
    await s.call("ExecuteMultiOperation", operations=operations("third", "FAIL"))
    await s.call("ExecuteMultiOperation", operations=operations("third", "FAIL")[:1])
    await workflow.history()


@pytest.mark.newer
@compared
async def test_reported_problems(s):
    workflow = Workflow(s)
    await workflow.start()
    for _ in range(2):
        task = await workflow.poll()
        await s.call("RespondWorkflowTaskFailed", task_token=task.task_token, cause=UNHANDLED, failure=failure("bug"))
        await workflow.describe()
    await workflow.listed("TemporalReportedProblems IS NOT NULL")
    await workflow.signal()
    await workflow.decide()
    await workflow.describe()
    # A reset fails a task too.
    await workflow.call("ResetWorkflowExecution", workflow_task_finish_event_id=4, reason="r")
    task = await workflow.poll()
    await s.call("RespondWorkflowTaskFailed", task_token=task.task_token, cause=UNHANDLED, failure=failure("bug"))
    await workflow.describe()


@compared
async def test_pause_with_pending_work(s):
    workflow = Workflow(s)
    target = {"workflow_id": workflow.id, "reason": "why"}
    await workflow.start()
    await s.call("UnpauseWorkflowExecution", **target)
    await workflow.decide(schedule_activity("a", workflow.id))
    activity = await workflow.poll_activity()
    await s.call("PauseWorkflowExecution", request_id="once", **target)
    await s.call("PauseWorkflowExecution", request_id="once", **target)
    await s.call("PauseWorkflowExecution", **target)
    paused = f"WorkflowId = '{workflow.id}' AND ExecutionStatus = 'Paused'"
    await s.eventually("CountWorkflowExecutions", lambda found: found.count, query=paused)
    await s.call("QueryWorkflow", execution=workflow.execution, query={"query_type": "q"})
    await s.call("UpdateWorkflowExecution", **update_fields(workflow, "u", "ACCEPTED"))
    await workflow.start()
    await s.call("RecordActivityTaskHeartbeat", task_token=activity.task_token)
    await s.call("RespondActivityTaskCompleted", task_token=activity.task_token)
    await workflow.call("RequestCancelWorkflowExecution")
    await workflow.describe()
    await s.call("UnpauseWorkflowExecution", **target)
    await workflow.decide()
    await s.call("PauseWorkflowExecution", **target)
    await workflow.call("TerminateWorkflowExecution")
    await s.call("UnpauseWorkflowExecution", **target)
    await workflow.inspect()


@pytest.mark.newer
@compared
async def test_pause_during_a_workflow_task(s):
    workflow = Workflow(s)
    target = {"workflow_id": workflow.id, "reason": "why"}
    await workflow.start()
    await s.call("PauseWorkflowExecution", **target)
    await workflow.describe()
    await s.call("UnpauseWorkflowExecution", **target)
    task = await workflow.poll()
    await s.call("PauseWorkflowExecution", **target)
    await workflow.describe()
    await workflow.respond(task, schedule_activity("a", workflow.id))
    await workflow.inspect()
    await s.call("UnpauseWorkflowExecution", **target)
    await workflow.inspect()


@pytest.mark.newer
@compared
async def test_completion_in_pages(s):
    workflow = Workflow(s)
    await workflow.start()
    task = await workflow.poll()
    await workflow.respond(task, marker("lost"), page_number=1)
    await workflow.respond(task, intermediate_page=True)
    await workflow.respond(task, marker("negative"), intermediate_page=True, page_number=-1)
    await workflow.respond(task, marker("second"), intermediate_page=True, page_number=1)
    await workflow.respond(task, marker("early"), page_number=2)
    for number, name in [(0, "first"), (1, "second"), (0, "repeated")]:
        await workflow.respond(task, marker(name), intermediate_page=True, page_number=number)
    await workflow.respond(task, marker("last"), page_number=2)
    await workflow.respond(task, marker("late"), intermediate_page=True)
    await workflow.history()


@pytest.mark.newer
@compared
async def test_links_to_signals(s):
    workflow, sender = Workflow(s), Workflow(s, "-sender")
    link = {"workflow_event": {"namespace": NAMESPACE, "workflow_id": "w", "run_id": "r"}}
    for _ in range(2):
        await s.call("SignalWithStartWorkflowExecution", **start_fields(workflow.id, signal_name="s", request_id="r"))
    await workflow.describe()
    task = await workflow.poll()
    for _ in range(2):
        await workflow.signal(request_id="buffered", links=[link])
    await workflow.describe()
    await workflow.respond(task)
    await sender.start()
    await sender.decide(command("signal_external_workflow_execution", execution=workflow.execution, signal_name="s"))
    await sender.wait_for("external_workflow_execution_signaled")
    await workflow.inspect()


@pytest.mark.newer
@compared
async def test_operator_commands_by_activity_id(s):
    workflow = Workflow(s)
    target = {"workflow_id": workflow.id, "activity_id": "a"}
    await workflow.start()
    await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": HOUR}))
    task = await workflow.poll_activity()
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token, details=payloads("half"))
    await s.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure("first"))
    await s.call("PauseActivityExecution", reason="why", **target)
    await workflow.describe()
    options = {"activity_options": {"heartbeat_timeout": HOUR / 2}, "update_mask": {"paths": ["heartbeat_timeout"]}}
    await s.call("UpdateActivityExecutionOptions", **options, **target)
    await s.call("ResetActivityExecution", keep_paused=True, reset_heartbeat=True, **target)
    await workflow.describe()
    await s.call("UnpauseActivityExecution", **target)
    task = await workflow.poll_activity(label="updated")
    await s.call("ResetActivityExecution", restore_original_options=True, **target)
    await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token)
    await workflow.describe()
    await s.call("PauseActivityExecution", **target | {"activity_id": "missing"})
