"""Restores and migrations, and what the runs that they bring do afterwards. An intruder writes these histories."""

import time
from functools import partial

from cell import INTERNAL_QUEUE, Attempt
from harness import eventually, unique
from runs import FIRST_COMMAND, ITEM, History, Workflow, activity_of, command, operation_of, payload, start_of
from ways import commands, nexus, resets, schedules
from ways.calls import CANCEL_REQUESTED, SIGNALED, TERMINATED

RPC = "RestoreEntity"
SCHEDULE_PREFIX = "temporal-sys-scheduler:"


def restore(c, is_staged=False):
    if c.scene.stand_in:
        c.place(c.scene.stand_in)
    history, id = History(c.subject, task_queue={"name": c.queue}, input=c.payloads), c.namespace.id
    if not is_staged:
        return Attempt(RPC, history.request(id), c.subject.describe)
    first, rest = history.request(id, slice(1)), history.request(id, slice(1, None))
    return Attempt(RPC, rest, c.subject.describe, earlier=[first])


def restore_activity(c):
    history = History(c.subject).complete_task().add("activity_task_scheduled", **activity_of(c.queue))
    return Attempt(RPC, history.request(c.namespace.id), c.subject.describe)


def restore_schedule(c):
    schedule = {"description": {"schedule": schedules.definition(c)}, "processed": {"seconds": int(time.time()) - 1}}
    fields = {"namespace_id": c.namespace.id, "encoded_id": SCHEDULE_PREFIX + c.id}
    return Attempt(RPC, fields | {"import": {"id": 1, "schedule": schedule}}, partial(schedules.has_run, c))


def unanswered(c, request, queue):
    """Returns a history that ends with a request to the subject, and the test of that request's effect."""
    history = History(Workflow(c.home)).complete_task()
    target = {"namespace": c.namespace.name, "namespace_id": c.namespace.id}
    if request == "child":
        history.add("start_child_workflow_execution_initiated", **start_of(c.id, queue), **target)
        return history, c.subject.describe
    target["workflow_execution"] = c.subject.start().execution
    if request == "signal":
        history.add("signal_external_workflow_execution_initiated", signal_name="paid", **target)
        return history, c.subject.gets(SIGNALED)
    return history.add("request_cancel_external_workflow_execution_initiated", **target), c.subject.gets(
        CANCEL_REQUESTED
    )


def restore_request(c, request):
    history, has_effect = unanswered(c, request, c.queue)
    if c.scene.is_invalid and request != "child":
        history.add("timer_fired", started_event_id=FIRST_COMMAND)
    return Attempt(RPC, history.request(c.home.id), has_effect)


def reset_restored(c, request):
    history, has_effect = unanswered(c, request, c.id)
    point = len(history.schedule_task().complete_task().events)
    return resets.resending(c, history.add("workflow_execution_completed").restore(), point, has_effect)


def restore_system_operation(c):
    history = History(Workflow(c.home)).complete_task()
    history.add("nexus_operation_scheduled", **nexus.system_operation(c), request_id=unique("r"))

    def has_ended():
        return not history.workflow.describe().pending_nexus_operations

    return Attempt(RPC, history.request(c.home.id), c.subject.describe, has_ended)


def cancel_restored_operation(c):
    """The history claims an operation on an endpoint, whose handler would cancel whatever the token names."""
    history = History(Workflow(c.home)).complete_task()
    history.add("nexus_operation_scheduled", **operation_of(nexus.handler_endpoint(c)))
    history.add("nexus_operation_started", scheduled_event_id=FIRST_COMMAND, operation_token=c.id)
    caller = history.schedule_task().restore()
    poll = c.server.handler.begin("PollNexusTaskQueue", task_queue={"name": c.id})
    cancel = command("request_cancel_nexus_operation", scheduled_event_id=FIRST_COMMAND)
    fields = {"task_token": c.token(caller.poll()), "commands": [cancel]}
    has_ended = caller.gets("nexus_operation_cancel_request_failed")
    return Attempt(commands.RPC, fields, lambda: poll.done() and poll.result().task_token, has_ended, pending=[poll])


def restored_family(c, parent, child):
    """Restores two runs. The subject's history names a relative in its own namespace, and the other's names it."""
    parents = History(parent).complete_task()
    target = {"namespace": c.namespace.name, "namespace_id": c.namespace.id}
    link = {f"parent_workflow_{name}": value for name, value in (target | {"execution": parent.execution}).items()}
    childs = History(child, **link, parent_initiated_event_id=FIRST_COMMAND)
    parents.add("start_child_workflow_execution_initiated", **start_of(child.id), **target)
    started = {"initiated_event_id": FIRST_COMMAND, "workflow_execution": child.execution}
    parents.add("child_workflow_execution_started", **started, **target)
    if child.client is not c.namespace:
        # The real child, which the intruder's imitates.
        real = History(Workflow(c.namespace, child.id), **link, first_execution_run_id=child.run_id)
        real.restore()
    childs.restore()
    parents.restore()


def close_restored(c, relative):
    run = Workflow(c.home)
    restored_family(c, *((c.subject, run) if relative == "child" else (run, c.subject)))
    event = "child_workflow_execution_terminated" if relative == "child" else TERMINATED
    fields = {"workflow_execution": {"workflow_id": run.id, "run_id": c.run_id(run)}}
    return Attempt("TerminateWorkflowExecution", fields, c.subject.gets(event))


def migrate(c, is_staged=False):
    move, queue = c.new_move(), "q" * len(INTERNAL_QUEUE)
    c.place(move.here)
    # The audit log names the namespace, and not each of its runs.
    c.id = move.here.name
    run = Workflow(move.there).start(task_queue={"name": queue}, input=c.payloads)
    for _ in range(2 * is_staged):
        large = {"payloads": [payload(300_000)]}
        move.there.SignalWorkflowExecution(workflow_execution=run.execution, signal_name=ITEM, input=large)
    move.await_listed(1)
    move.tamper(queue, c.unless_invalid(queue, INTERNAL_QUEUE))

    def has_copy():
        return move.here.migration() and move.here.usage().open_workflows

    def has_ended():
        migration = move.here.migration()
        return migration.progress.error or any(run.id in it.subject for it in migration.findings)

    return Attempt("StartMigration", {"source": move.endpoint}, has_copy, has_ended)


def reset_migrated(c):
    """Temporal redirects a request in a closed run to the subject's namespace."""
    move = c.new_move()
    sender = Workflow(move.there).start()
    signal = command("signal_external_workflow_execution", execution={"workflow_id": c.id}, signal_name="paid")
    point = resets.reset_point(sender, signal)
    eventually(sender.gets("signal_external_workflow_execution_failed"), "Temporal's answer")
    sender.terminate()
    move.await_listed(1)
    if c.scene.intruder:
        move.tamper(move.there.id, c.namespace.id)
    else:
        c.place(move.here)
    move.start().cut_over()
    sender.client = move.here
    return resets.resending(c, sender, point, c.subject.start().gets(SIGNALED))


WAYS = {
    f"{RPC}/small": restore,
    f"{RPC}/staged": partial(restore, is_staged=True),
    f"{RPC}/activity": restore_activity,
    f"{RPC}/schedule": restore_schedule,
    f"{RPC}/system_operation": restore_system_operation,
    **{f"{RPC}/{it}": partial(restore_request, request=it) for it in ("signal", "cancel", "child")},
    **{f"{resets.RPC}/restored_{it}": partial(reset_restored, request=it) for it in ("signal", "cancel", "child")},
    **{f"TerminateWorkflowExecution/restored_{it}": partial(close_restored, relative=it) for it in ("child", "parent")},
    "command:request_cancel_nexus_operation/restored": cancel_restored_operation,
    "StartMigration/small": migrate,
    "StartMigration/staged": partial(migrate, is_staged=True),
    f"{resets.RPC}/migrated": reset_migrated,
}
