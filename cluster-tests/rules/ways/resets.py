"""Resets in one step and in stages, and the requests that they send again."""

from functools import partial

from cell import Attempt
from harness import eventually
from runs import ITEM, Workflow, command
from server import CHUNK_EVENTS
from ways.calls import SIGNALED

RPC = "ResetWorkflowExecution"
SMALL, STAGED = [], [command("record_marker", marker_name=ITEM)] * CHUNK_EVENTS


def reset_point(run, *commands):
    """Completes two workflow tasks. Returns the end of the second, at which the first one's commands are unanswered."""
    task = run.next_task(*commands)
    run.client.RespondWorkflowTaskCompleted(task_token=task.task_token)
    return task.started_event_id + 1


def resending(c, sender, point, has_effect):
    """Returns the reset of a run that then sends a request again."""
    return Attempt(RPC, sender.reset_to(c.unless_invalid(point, 1000)), has_effect, caller=sender.client)


def reset(c, padding, is_closed=False):
    point = reset_point(c.subject.start(), *padding)
    if is_closed:
        c.subject.terminate()
    return Attempt(RPC, c.subject.reset_to(c.unless_invalid(point, 1000)), c.subject.has_new_run)


def resend(c, padding):
    run, sender = c.subject.start(), Workflow(c.home).start()
    signal = {"namespace": c.namespace.name, "execution": run.execution, "signal_name": "paid"}
    point = reset_point(sender, command("signal_external_workflow_execution", **signal), *padding)
    eventually(sender.gets("external_workflow_execution_signaled"), "the first signal")
    return resending(c, sender, point, lambda: len(run.events(SIGNALED)) > 1)


def bad_binary(c):
    """The run's next change makes the server reset it."""
    c.subject.start().complete(binary_checksum="bad")
    c.namespace.UpdateNamespace(config={"bad_binaries": {"binaries": {"bad": {"reason": "test"}}}})
    fields = {"workflow_execution": c.execution(), "signal_name": "paid"}
    return Attempt("SignalWorkflowExecution", fields, c.subject.has_new_run)


WAYS = {"SignalWorkflowExecution/bad_binary": bad_binary}
for _size, _padding in ("small", SMALL), ("staged", STAGED):
    WAYS[f"{RPC}/{_size}"] = partial(reset, padding=_padding)
    WAYS[f"{RPC}/{_size}_closed"] = partial(reset, padding=_padding, is_closed=True)
    WAYS[f"{RPC}/{_size}_resend"] = partial(resend, padding=_padding)
