"""The outcomes of Nexus operations, whose handler is in another namespace, and the system endpoint."""

from functools import partial

from cell import Attempt, HttpAttempt
from harness import eventually
from runs import Workflow, command, operation_of, start_of
from server import SERVICES, enum_name
from ways.calls import REPLACE
from ways.commands import RPC, outward

COMPLETED, FAILED = "nexus_operation_completed", "nexus_operation_failed"


def handler_endpoint(c):
    """Returns an endpoint that only the subject's namespace may call. Its task queue is the subject's id."""
    target = {"worker": {"namespace": c.server.handler.name, "task_queue": c.id}}
    return c.server.endpoint(target, namespaces=[c.namespace.name])


def start_task(c):
    c.subject.start().complete(command("schedule_nexus_operation", **operation_of(handler_endpoint(c))))
    return Workflow(c.server.handler, c.id).poll("PollNexusTaskQueue")


def callback_header(c):
    """Starts an asynchronous operation of the subject, and returns the header that its completion needs."""
    task, started = start_task(c), {"start_operation": {"async_success": {"operation_token": "token"}}}
    c.server.handler.RespondNexusTaskCompleted(task_token=task.task_token, response=started)
    eventually(c.subject.gets("nexus_operation_started"), "the operation's start")
    header = task.request.start_operation.callback_header
    return {name: c.unless_invalid(token, token[1:]) for name, token in header.items()}


def succeed(c):
    fields = {"response": {"start_operation": {"sync_success": {"payload": c.payload}}}}
    return respond(c, "RespondNexusTaskCompleted", fields, COMPLETED)


def fail(c):
    error = {"error_type": "BAD_REQUEST", "failure": {"message": "declined"}}
    return respond(c, "RespondNexusTaskFailed", {"error": error}, FAILED)


def respond(c, rpc, fields, event):
    fields["task_token"], caller = c.token(start_task(c)), c.scene.intruder or c.server.handler
    return Attempt(rpc, fields, c.subject.gets(event), c.subject.gets(FAILED), caller=caller)


def complete_by_http(c):
    headers = callback_header(c) | {"Nexus-Operation-State": "succeeded", "Content-Type": "application/json"}
    return HttpAttempt("nexus/callback", {"headers": headers, "data": c.payload["data"]}, c.subject.gets(COMPLETED))


def complete_by_callback(c):
    callback = {"nexus": {"url": "temporal://system", "header": callback_header(c)}}
    handler = Workflow(c.scene.intruder or c.server.handler).start(completion_callbacks=[callback])
    commands = [command("complete_workflow_execution", result=c.payloads)]

    def has_ended():
        return enum_name(handler.describe().callbacks[0], "state").endswith("FAILED")

    fields = {"task_token": handler.poll().task_token, "commands": commands}
    return Attempt(RPC, fields, c.subject.gets(COMPLETED), has_ended, caller=handler.client)


def system_operation(c, **fields):
    """Returns the attributes of an operation that signals the subject, and starts it."""
    fields |= start_of(c.id, c.queue) | {"namespace": c.namespace.name, "signal_name": "paid", "input": c.payloads}
    operation = "SignalWithStartWorkflowExecution"
    request = c.server.api.message(f"temporal.api.workflowservice.v1.{operation}Request", **fields)
    input = {"metadata": {"encoding": b"binary/protobuf"}, "data": request.SerializeToString()}
    return {"endpoint": "__temporal_system", "service": SERVICES[0], "operation": operation, "input": input}


def signal_with_start(c, **fields):
    if fields:
        c.subject.start()
    return outward(c, "schedule_nexus_operation", c.subject.has_new_run, **system_operation(c, **fields))


WAYS = {
    "RespondNexusTaskCompleted": succeed,
    "RespondNexusTaskFailed": fail,
    "CompleteNexusOperation": complete_by_http,
    "CompleteNexusOperation/callback": complete_by_callback,
    "command:schedule_nexus_operation/system": signal_with_start,
    "command:schedule_nexus_operation/system_replace": partial(signal_with_start, **REPLACE),
}
