"""Valid requests and commands in which one field at a time is missing or out of range.

The fields come from the API's descriptors. Requests name something that does not exist, or create something new, so
that no call depends on an earlier one.
"""

import pytest
from google.protobuf.descriptor import FieldDescriptor
from temporalio.api.command.v1 import Command

from harness.temporal import IS_NEWER
from messages import (
    HOUR,
    MISSING_ID,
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

DEPTH_MAX = 3
TOO_LONG = "x" * 1001
# Without their filter, these would return the workflows of other scripts. So they get a namespace of their own.
SEARCHES = [
    "ListWorkflowExecutions",
    "CountWorkflowExecutions",
    "ListOpenWorkflowExecutions",
    "ListClosedWorkflowExecutions",
]
# Temporal also creates a schedule without an id, which other scripts would find.
WITH_OWN_NAMESPACE = [*SEARCHES, "CreateSchedule"]


def requests(name):
    """Returns a valid request for each RPC."""
    execution = {"workflow_id": name}
    target = {"workflow_execution": execution}
    queue = {"task_queue": {"name": name}}
    activity = {"execution": execution, "id": "a"}
    by_id = {"workflow_id": name, "activity_id": "a"}
    standalone = {"activity_id": name}
    schedule = {"spec": {"interval": [{"interval": HOUR}]}, "action": {"start_workflow": start_fields(name)}}
    deployment = {"deployment_name": name}
    version = {"deployment_version": deployment | {"build_id": "1"}}
    operation = {"operation_id": name}
    token = {"task_token": b"garbage"}
    options = {"activity_options": {"heartbeat_timeout": HOUR}, "update_mask": {"paths": ["heartbeat_timeout"]}}
    rate_limit = {"rate_limit": {"requests_per_second": 1}}
    nothing = {"query": "WorkflowType = 'missing'"}
    endpoint = {"name": "missing", "target": {"worker": {"namespace": NAMESPACE, "task_queue": name}}}
    newer = {
        "PauseActivityExecution": standalone,
        "UnpauseActivityExecution": standalone,
        "ResetActivityExecution": standalone,
        "UpdateActivityExecutionOptions": standalone | options,
        "PollActivityExecution": standalone,
        "DeleteActivityExecution": standalone,
        "StartNexusOperationExecution": operation | {"endpoint": "missing", "service": "s", "operation": "o"},
        "DescribeNexusOperationExecution": operation,
        "PollNexusOperationExecution": operation,
        "RequestCancelNexusOperationExecution": operation,
        "TerminateNexusOperationExecution": operation,
        "DeleteNexusOperationExecution": operation,
        "PollWorkflowExecutionTimeSkipping": target | {"fast_forward_id": "f"},
        "CreateWorkerDeploymentVersion": version,
        "UpdateWorkerDeploymentVersionComputeConfig": version,
    }
    return (newer if IS_NEWER else {}) | {
        "StartWorkflowExecution": start_fields(name, retry_policy={}, priority={}),
        "SignalWithStartWorkflowExecution": start_fields(name, signal_name="s"),
        "SignalWorkflowExecution": target | {"signal_name": "s"},
        "RequestCancelWorkflowExecution": target,
        "TerminateWorkflowExecution": target,
        "DeleteWorkflowExecution": target,
        "ResetWorkflowExecution": target | {"workflow_task_finish_event_id": 3},
        "UpdateWorkflowExecution": target | {"request": {"meta": {}, "input": {"name": "u"}}, "wait_policy": {}},
        "UpdateWorkflowExecutionOptions": target | {"workflow_execution_options": {}, "update_mask": {}},
        "PollWorkflowExecutionUpdate": {"update_ref": target | {"update_id": "u"}},
        "PauseWorkflowExecution": execution,
        "UnpauseWorkflowExecution": execution,
        "DescribeWorkflowExecution": {"execution": execution},
        "GetWorkflowExecutionHistory": {"execution": execution},
        "GetWorkflowExecutionHistoryReverse": {"execution": execution},
        "QueryWorkflow": {"execution": execution, "query": {"query_type": "q"}},
        "ResetStickyTaskQueue": {"execution": execution},
        "RecordActivityTaskHeartbeatById": by_id,
        "RespondActivityTaskCompletedById": by_id,
        "RespondActivityTaskFailedById": by_id | {"failure": failure("f")},
        "RespondActivityTaskCanceledById": by_id,
        "PauseActivity": activity,
        "UnpauseActivity": activity,
        "ResetActivity": activity,
        "UpdateActivityOptions": activity | options,
        "RecordActivityTaskHeartbeat": token,
        "RespondActivityTaskCompleted": token,
        "RespondWorkflowTaskCompleted": token,
        "RespondQueryTaskCompleted": token,
        "RespondNexusTaskCompleted": token,
        "StartActivityExecution": standalone | queue | {"activity_type": {"name": "A"}, "start_to_close_timeout": HOUR},
        "DescribeActivityExecution": standalone,
        "RequestCancelActivityExecution": standalone,
        "TerminateActivityExecution": standalone,
        "DescribeTaskQueue": queue,
        "ListTaskQueuePartitions": queue,
        "UpdateTaskQueueConfig": {"task_queue": name, "task_queue_type": 2, "update_queue_rate_limit": rate_limit},
        "ListWorkflowExecutions": nothing,
        "CountWorkflowExecutions": nothing,
        "ListOpenWorkflowExecutions": {"execution_filter": {"workflow_id": f"{name}-missing"}},
        "ListClosedWorkflowExecutions": {"type_filter": {"name": "missing"}},
        "DescribeWorkflowRule": {"rule_id": name},
        "DeleteWorkflowRule": {"rule_id": name},
        "GetNexusEndpoint": {"id": MISSING_ID},
        "DeleteNexusEndpoint": {"id": MISSING_ID, "version": 1},
        "UpdateNexusEndpoint": {"id": MISSING_ID, "version": 1, "spec": endpoint},
        "CreateSchedule": {"schedule_id": name, "schedule": schedule},
        "UpdateSchedule": {"schedule_id": name, "schedule": schedule},
        "DescribeSchedule": {"schedule_id": name},
        "ListScheduleMatchingTimes": {"schedule_id": name, "start_time": {}, "end_time": {}},
        "PatchSchedule": {"schedule_id": name, "patch": {}},
        "DeleteSchedule": {"schedule_id": name},
        "DescribeBatchOperation": {"job_id": name},
        "StopBatchOperation": {"job_id": name, "reason": "r"},
        "DescribeWorkerDeployment": deployment,
        "DescribeWorkerDeploymentVersion": version,
        "SetWorkerDeploymentCurrentVersion": deployment | {"build_id": "1"},
        "SetWorkerDeploymentRampingVersion": deployment | {"build_id": "1", "percentage": 5},
        "SetWorkerDeploymentManager": deployment | {"self": True},
        "DeleteWorkerDeployment": deployment,
        "DeleteWorkerDeploymentVersion": version,
        "UpdateWorkerDeploymentVersionMetadata": version | {"remove_entries": ["k"]},
    }


def commands(name):
    """Returns a valid command of each type."""
    other = f"{name}-other"
    fields = {"Color": payload("red")}
    return {
        "activity": schedule_activity("a", name, retry_policy={}, priority={}),
        "timer": command("start_timer", timer_id="t", start_to_fire_timeout=HOUR),
        "marker": command("record_marker", marker_name="m"),
        "child": command("start_child_workflow_execution", retry_policy={}, **start_fields(other)),
        "signal": command("signal_external_workflow_execution", execution={"workflow_id": other}, signal_name="s"),
        "cancel": command("request_cancel_external_workflow_execution", workflow_id=other),
        "continue": command("continue_as_new_workflow_execution", task_queue={"name": name}, input=payloads(1)),
        "fail": command("fail_workflow_execution", failure=failure("f")),
        "complete": complete(),
        "cancel-timer": command("cancel_timer", timer_id="t"),
        "cancel-activity": command("request_cancel_activity_task", scheduled_event_id=1),
        "upsert": command("upsert_workflow_search_attributes", search_attributes={"indexed_fields": fields}),
        "memo": command("modify_workflow_properties", upserted_memo={"fields": fields}),
    }


@pytest.mark.parametrize("rpc", requests(""))
async def test_request(servers, comparison, rpc):
    async def script(s):
        place = await create_namespace(s) if rpc in WITH_OWN_NAMESPACE else {}
        build = lambda number: s.request(rpc, **place, **requests(f"{s.name}-{number}")[rpc])  # noqa: E731
        for label, request in mutants(build):
            s.note(rpc, await s.attempt(rpc, request), label)

    await comparison.run(servers, f"invalid-{rpc}", script)


@pytest.mark.parametrize("kind", commands(""))
async def test_command(servers, comparison, kind):
    async def script(s):
        build = lambda number: Command(**commands(f"{s.name}-{number}")[kind])  # noqa: E731
        for number, (label, mutant) in enumerate(mutants(build)):
            workflow = Workflow(s, f"-{number}")
            await s.peek("StartWorkflowExecution", **start_fields(workflow.id))
            task = await s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id})
            request = s.request("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[mutant])
            label = label.replace("_command_attributes", "")
            s.note("RespondWorkflowTaskCompleted", await s.attempt("RespondWorkflowTaskCompleted", request), label)
            response = await s.peek("GetWorkflowExecutionHistory", execution=task.workflow_execution)
            # Keep the task's outcome and the command's own event. The events after them depend on timing.
            del response.history.events[5:], response.history.events[:3]
            s.note("GetWorkflowExecutionHistory", response, label)

    await comparison.run(servers, f"invalid-{kind}", script)


async def create_namespace(s):
    """Creates a namespace with an open and a closed workflow, and returns the fields that select it."""
    place = {"namespace": s.name}
    await s.call("RegisterNamespace", workflow_execution_retention_period=24 * HOUR, **place)
    for workflow_id in ["open", "closed"]:
        await s.wait("StartWorkflowExecution", lambda _: True, **start_fields(workflow_id), **place)
    await s.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": "closed"}, **place)
    await s.wait("ListClosedWorkflowExecutions", lambda page: page.executions, **place)
    await s.wait("ListOpenWorkflowExecutions", lambda page: page.executions, **place)
    return place


def mutants(build):
    """Yields a label and a message for each mutation. `build` returns a valid message with numbered ids."""
    for number, (path, name, change) in enumerate(mutations(build(0), ())):
        parent = message = build(number)
        for step in path[:-1]:
            parent = getattr(parent, step)
        change(parent, path[-1])
        yield f"{'.'.join(path)}={name}", message


def mutations(message, path):
    present = {field.name for field, _ in message.ListFields()}
    for field in message.DESCRIPTOR.fields:
        place = (*path, field.name)
        if field.name in present:
            yield place, "unset", lambda parent, name: parent.ClearField(name)
        if field.is_repeated:
            continue
        if field.type == FieldDescriptor.TYPE_STRING:
            yield place, "long", assign(TOO_LONG)
        elif field.type == FieldDescriptor.TYPE_ENUM:
            yield place, "unknown", assign(99)
        elif field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_FLOAT, FieldDescriptor.TYPE_DOUBLE):
            yield place, "negative", assign(-1)
        elif field.message_type and field.message_type.name == "Duration":
            yield place, "negative", lambda parent, name: getattr(parent, name).FromSeconds(-1)
        elif field.message_type and field.name in present and len(place) < DEPTH_MAX:
            yield from mutations(getattr(message, field.name), place)


def assign(value):
    return lambda parent, name: setattr(parent, name, value)
