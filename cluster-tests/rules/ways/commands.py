"""The commands of a workflow."""

from functools import partial

from cell import Attempt
from harness import eventually
from runs import FIRST_COMMAND, ITEM, Workflow, activity_of, command, operation_of, start_of
from server import DAY
from ways.calls import CANCEL_REQUESTED, SIGNALED, failure_of, has_update, update_of

RPC = "RespondWorkflowTaskCompleted"


def own(c, name, has_effect, after=None, **fields):
    """A command that acts on its own run, `after` another. `has_effect` may be the name of an event."""
    run = c.subject if c.subject.run_id else c.subject.start()
    task = run.next_task(after) if after else run.poll()
    sent = command(name, **fields)
    if "task_queue" not in fields:
        sent = c.unless_invalid(sent, {"command_type": sent["command_type"]})
    has_effect = run.gets(has_effect) if isinstance(has_effect, str) else has_effect
    return Attempt(RPC, {"task_token": task.task_token, "commands": [sent]}, has_effect)


def outward(c, name, has_effect, **fields):
    """A command with which another workflow acts on the subject. Any answer gives that workflow a task."""
    sender = Workflow(c.home).start()
    fields = {"task_token": sender.poll().task_token, "commands": [command(name, **fields)]}
    return Attempt(RPC, fields, has_effect, lambda: len(sender.events("workflow_task_scheduled")) > 1)


def external(c, name):
    run, namespace = c.subject.start(), c.namespace.name
    if "cancel" in name:
        return outward(c, name, run.gets(CANCEL_REQUESTED), namespace=namespace, **c.execution())
    signal = {"execution": c.execution(), "signal_name": "paid", "input": c.payloads}
    return outward(c, name, run.gets(SIGNALED), namespace=namespace, **signal)


def child(c, name, replaces=False):
    fields = start_of(c.id, c.queue) | {"namespace": c.namespace.name, "input": c.payloads}
    if replaces:
        c.subject.start()
        fields["workflow_id_reuse_policy"] = "WORKFLOW_ID_REUSE_POLICY_TERMINATE_IF_RUNNING"
    return outward(c, name, c.subject.has_new_run, **fields)


def retry(c, name):
    c.subject.start(retry_policy={"initial_interval": {"nanos": 1_000_000}})
    return own(c, name, c.subject.has_new_run, failure=failure_of(c))


def upsert(c, name):
    value = c.payload | {"data": b'["v1"]'}
    attributes = {"indexed_fields": {"TemporalChangeVersion": value}}
    return own(c, name, "upsert_workflow_search_attributes", search_attributes=attributes)


def accept_update(c, name):
    run = c.subject.start()
    call = c.namespace.begin("UpdateWorkflowExecution", **update_of(c))
    eventually(partial(has_update, c), "the update")
    task, kind = run.poll(), "temporal.api.update.v1.Acceptance"
    [asked] = task.messages
    ids = {"accepted_request_message_id": asked.id, "accepted_request_sequencing_event_id": asked.event_id}
    body = c.server.api.message(kind, accepted_request=update_of(c)["request"], **ids).SerializeToString()
    message = {
        "id": ITEM,
        "protocol_instance_id": ITEM,
        "body": {"type_url": f"type.googleapis.com/{kind}", "value": body},
    }
    commands = [command(name, message_id=c.unless_invalid(ITEM, "unknown"))]
    fields = {"task_token": task.task_token, "commands": commands, "messages": [message]}
    return Attempt(RPC, fields, run.gets("workflow_execution_update_accepted"), pending=[call])


def cancel_activity(c, name):
    scheduled = command("schedule_activity_task", **activity_of(c.id))
    return own(c, name, "activity_task_cancel_requested", scheduled, scheduled_event_id=FIRST_COMMAND)


def cancel_operation(c, name):
    scheduled = command("schedule_nexus_operation", **operation_of(c.server.idle_endpoint))
    return own(c, name, "nexus_operation_cancel_requested", scheduled, scheduled_event_id=FIRST_COMMAND)


_TIMER = {"timer_id": ITEM, "start_to_fire_timeout": DAY}
_WAYS = {
    "schedule_activity_task": lambda c, name: own(
        c, name, "activity_task_scheduled", **activity_of(c.queue), input=c.payloads
    ),
    "request_cancel_activity_task": cancel_activity,
    "start_timer": lambda c, name: own(c, name, "timer_started", **_TIMER),
    "cancel_timer": lambda c, name: own(c, name, "timer_canceled", command("start_timer", **_TIMER), timer_id=ITEM),
    "record_marker": lambda c, name: own(c, name, "marker_recorded", marker_name=ITEM, details={ITEM: c.payloads}),
    "upsert_workflow_search_attributes": upsert,
    "modify_workflow_properties": lambda c, name: own(
        c, name, "workflow_properties_modified", upserted_memo={"fields": {ITEM: c.payload}}
    ),
    "protocol_message": accept_update,
    "complete_workflow_execution": lambda c, name: own(c, name, "workflow_execution_completed", result=c.payloads),
    "fail_workflow_execution": lambda c, name: own(c, name, "workflow_execution_failed", failure=failure_of(c)),
    "fail_workflow_execution/retry": retry,
    "cancel_workflow_execution": lambda c, name: own(c, name, "workflow_execution_canceled", details=c.payloads),
    "continue_as_new_workflow_execution": lambda c, name: own(
        c, name, c.subject.has_new_run, task_queue={"name": c.queue}, input=c.payloads
    ),
    "start_child_workflow_execution": child,
    "start_child_workflow_execution/replace": partial(child, replaces=True),
    "signal_external_workflow_execution": external,
    "request_cancel_external_workflow_execution": external,
    "schedule_nexus_operation": lambda c, name: own(
        c, name, "nexus_operation_scheduled", **operation_of(c.server.idle_endpoint), input=c.payload
    ),
    "request_cancel_nexus_operation": cancel_operation,
}
WAYS = {f"command:{name}": partial(way, name=name.partition("/")[0]) for name, way in _WAYS.items()}
