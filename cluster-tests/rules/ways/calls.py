"""The calls of clients and workers."""

from functools import partial

from cell import Attempt
from harness import eventually, unique
from runs import FIRST_COMMAND, ITEM, Workflow, activity_of, command, operation_of, start_of
from server import enum_name

SIGNALED, TERMINATED = "workflow_execution_signaled", "workflow_execution_terminated"
CANCEL_REQUESTED = "workflow_execution_cancel_requested"
REPLACE = {"workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING"}
NEW_PRIORITY = {"workflow_execution_options": {"priority": {"priority_key": 1}}, "update_mask": {"paths": ["priority"]}}


def update_of(c, payloads=None):
    request = {"meta": {"update_id": ITEM}, "input": {"name": "change", "args": payloads}}
    return {"workflow_execution": {"workflow_id": c.id}, "request": request}


def has_update(c):
    reference = {"workflow_execution": {"workflow_id": c.id}, "update_id": ITEM}
    return c.namespace.find("PollWorkflowExecutionUpdate", update_ref=reference)


def start(c, rpc, replaces=False, **fields):
    fields |= start_of(c.id, c.queue) | {"input": c.payloads, "request_id": unique("r")}
    if replaces:
        c.subject.start()
        fields |= REPLACE
    if rpc != "ExecuteMultiOperation":
        return Attempt(rpc, fields, c.subject.has_new_run)
    named = {"namespace": c.namespace.name}
    operations = [{"start_workflow": fields | named}, {"update_workflow": update_of(c) | named}]
    return Attempt(rpc, {"operations": operations}, c.subject.has_new_run, is_long=True)


def change(c, rpc, event, **fields):
    c.subject.start()
    return Attempt(rpc, {"workflow_execution": c.execution()} | fields, c.subject.gets(event))


def delete(c, rpc):
    c.subject.start()
    return Attempt(rpc, {"workflow_execution": c.execution()}, lambda: not c.subject.describe())


def terminate_parent(c, rpc):
    parent = Workflow(c.namespace).start()
    parent.complete(command("start_child_workflow_execution", **start_of(c.id)))
    eventually(parent.gets("child_workflow_execution_started"), "the child")
    execution = {"workflow_id": parent.id, "run_id": c.run_id(parent)}
    return Attempt(rpc, {"workflow_execution": execution}, c.subject.gets(TERMINATED))


def update(c, rpc):
    c.subject.start()
    fields = update_of(c, c.payloads) | {"workflow_execution": c.execution()}
    return Attempt(rpc, fields, partial(has_update, c), is_long=True)


def pause(c, rpc, event):
    c.subject.start()
    if rpc.startswith("Unpause"):
        c.namespace.PauseWorkflowExecution(workflow_id=c.id, request_id=unique("r"))
    return Attempt(rpc, c.execution() | {"request_id": unique("r")}, c.subject.gets(event))


def poll(c, rpc):
    def has_started():
        is_activity = "Activity" in rpc
        task = c.subject.activity() if is_activity else c.subject.describe().pending_workflow_task
        return enum_name(task, "state").endswith("STARTED")

    c.subject.start()
    if "Activity" in rpc:
        c.subject.complete(command("schedule_activity_task", **activity_of(c.id)))
    return Attempt(rpc, {"task_queue": {"name": c.queue}, "identity": "worker"}, has_started, is_long=True)


def failure_of(c):
    return {"message": "declined", "application_failure_info": {"details": c.payloads}}


def has_whole_failure(c, event):
    """A failure above the size limit is recorded too, but without its details."""
    return lambda: any(it.failure.application_failure_info.details.payloads for it in c.subject.events(event))


def fail_task(c, rpc):
    fields = {"task_token": c.token(c.subject.start().poll()), "failure": failure_of(c)}
    return Attempt(rpc, fields, has_whole_failure(c, "workflow_task_failed"))


def retry_task(c, rpc):
    def next_attempt():
        return c.namespace.DescribeWorkflowProblems(
            execution=c.subject.execution
        ).problems.next_task_attempt_time.seconds

    c.namespace.RespondWorkflowTaskFailed(task_token=c.subject.start().poll().task_token)
    c.subject.poll()
    planned = next_attempt()
    return Attempt(rpc, {"execution": c.execution()}, lambda: next_attempt() < planned)


def report(c, rpc):
    """A worker reports on an activity."""
    run, schedule = c.subject.start(), command("schedule_activity_task", **activity_of(c.id))
    run.complete(schedule, force_create_new_workflow_task="Canceled" in rpc)
    task = run.poll("PollActivityTaskQueue")
    if "Canceled" in rpc:
        run.complete(command("request_cancel_activity_task", scheduled_event_id=FIRST_COMMAND))

    def has_heartbeat():
        return any(it.heartbeat_details.payloads for it in run.describe().pending_activities)

    fields, has_effect = {
        "RecordActivityTaskHeartbeat": ({"details": c.payloads}, has_heartbeat),
        "RespondActivityTaskCompleted": ({"result": c.payloads}, run.gets("activity_task_completed")),
        "RespondActivityTaskFailed": ({"failure": failure_of(c)}, has_whole_failure(c, "activity_task_failed")),
        "RespondActivityTaskCanceled": ({"details": c.payloads}, run.gets("activity_task_canceled")),
    }[rpc.removesuffix("ById")]
    ids = c.execution() | {"activity_id": ITEM} if rpc.endswith("ById") else {"task_token": c.token(task)}
    return Attempt(rpc, fields | ids, has_effect)


def pending_activity(c, verb):
    """Gives the subject an activity. Returns the fields of an operator's change, and the test of its effect."""
    run = c.subject.start()
    run.complete(command("schedule_activity_task", **activity_of(c.id)))
    if verb == "Update":
        options = {"task_queue": {"name": c.unless_invalid("moved", c.queue)}}
        fields = {"activity_options": options, "update_mask": {"paths": ["task_queue.name"]}}
        return fields, lambda: run.activity().activity_options.task_queue.name != c.id
    if verb == "Pause":
        return {}, lambda: run.activity().paused
    # A reset unpauses too.
    c.namespace.PauseActivity(execution=run.execution, id=ITEM)
    return {}, lambda: not run.activity().paused


def operate(c, rpc):
    fields, has_effect = pending_activity(c, rpc.partition("Activity")[0])
    execution = c.subject.execution if fields else c.execution()
    ids = execution | {"activity_id": ITEM} if "Execution" in rpc else {"execution": execution, "id": ITEM}
    return Attempt(rpc, fields | ids, has_effect)


class Standalone:
    """The subject as a standalone run. `kind` is `Activity` or `NexusOperation`."""

    def __init__(self, c, kind):
        self.c, self.kind = c, kind
        self.ids = {"activity_id" if kind == "Activity" else "operation_id": c.id}
        self.fields = (activity_of(c.id) if kind == "Activity" else operation_of(c.server.idle_endpoint)) | self.ids

    def start(self):
        self.run_id = self.c.namespace.call(f"Start{self.kind}Execution", **self.fields).run_id
        return self

    def describe(self):
        return self.c.namespace.find(f"Describe{self.kind}Execution", **self.ids)

    def shows(self, verb):
        found = self.describe()
        if verb == "Delete":
            return not found
        has_closed = not enum_name(found.info, "status").endswith("RUNNING")
        return has_closed or (self.kind == "NexusOperation" and found.info.HasField("cancellation_info"))


def start_standalone(c, rpc, kind):
    run = Standalone(c, kind)
    activity = {"input": c.payloads, "task_queue": {"name": c.queue}}
    operation = {"input": c.payload, "service": c.unless_invalid("Shop", "")}
    # Temporal 1.31 has no standalone Nexus operations, so it cannot be asked for one.
    is_possible = kind == "Activity" or not c.namespace.is_temporals
    return Attempt(
        rpc, run.fields | (activity if kind == "Activity" else operation), lambda: is_possible and run.describe()
    )


def end_standalone(c, rpc, kind, verb):
    run = Standalone(c, kind).start()
    return Attempt(rpc, run.ids | {"run_id": c.run_id(run)}, partial(run.shows, verb))


_WAYS = {
    "StartWorkflowExecution": start,
    "StartWorkflowExecution/replace": partial(start, replaces=True),
    "SignalWithStartWorkflowExecution": partial(start, signal_name="paid"),
    "SignalWithStartWorkflowExecution/replace": partial(start, signal_name="paid", replaces=True),
    "ExecuteMultiOperation": start,
    "ExecuteMultiOperation/replace": partial(start, replaces=True),
    "SignalWorkflowExecution": lambda c, rpc: change(c, rpc, SIGNALED, signal_name="paid", input=c.payloads),
    "UpdateWorkflowExecution": update,
    "RequestCancelWorkflowExecution": partial(change, event=CANCEL_REQUESTED),
    "TerminateWorkflowExecution": lambda c, rpc: change(c, rpc, TERMINATED, details=c.payloads),
    "TerminateWorkflowExecution/parent": terminate_parent,
    "DeleteWorkflowExecution": delete,
    "PauseWorkflowExecution": partial(pause, event="workflow_execution_paused"),
    "UnpauseWorkflowExecution": partial(pause, event="workflow_execution_unpaused"),
    "UpdateWorkflowExecutionOptions": partial(change, event="workflow_execution_options_updated", **NEW_PRIORITY),
    "PollWorkflowTaskQueue": poll,
    "PollActivityTaskQueue": poll,
    "RespondWorkflowTaskFailed": fail_task,
    "RetryWorkflowTask": retry_task,
}
for _suffix in "", "ById":
    _WAYS[f"RecordActivityTaskHeartbeat{_suffix}"] = report
    _WAYS |= {f"RespondActivityTask{outcome}{_suffix}": report for outcome in ("Completed", "Failed", "Canceled")}
for _noun in "Activity", "ActivityExecution":
    _WAYS |= dict.fromkeys([f"Pause{_noun}", f"Unpause{_noun}", f"Reset{_noun}", f"Update{_noun}Options"], operate)
for _kind in "Activity", "NexusOperation":
    _WAYS[f"Start{_kind}Execution"] = partial(start_standalone, kind=_kind)
    for _verb in "RequestCancel", "Terminate", "Delete":
        _WAYS[f"{_verb}{_kind}Execution"] = partial(end_standalone, kind=_kind, verb=_verb)
WAYS = {name: partial(way, rpc=name.partition("/")[0]) for name, way in _WAYS.items()}
