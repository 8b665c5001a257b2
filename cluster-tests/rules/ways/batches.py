"""The operations of a batch job."""

from functools import partial

from cell import Attempt
from harness import unique
from server import enum_name
from ways.calls import CANCEL_REQUESTED, NEW_PRIORITY, SIGNALED, TERMINATED, Standalone, pending_activity


def has_ended(namespace, job_id):
    return not enum_name(namespace.DescribeBatchOperation(job_id=job_id), "state").endswith("RUNNING")


def job(c, name, has_effect, run_id=None, **operation):
    execution = {"workflow_id": c.id, "run_id": run_id or c.run_id(c.subject)}
    fields = {"job_id": unique("job"), "reason": "test", "executions": [execution], f"{name}_operation": operation}
    return Attempt("StartBatchOperation", fields, has_effect, partial(has_ended, c.home, fields["job_id"]))


def change(c, name, event, **operation):
    return job(c, name, c.subject.start().gets(event), **operation)


def delete(c, name):
    c.subject.start()
    return job(c, name, lambda: not c.subject.describe())


def reset(c, name):
    c.subject.start().complete()
    return job(c, name, c.subject.has_new_run, options={"first_workflow_task": {}})


def operate(c, name):
    fields, has_effect = pending_activity(c, name.partition("_")[0].title())
    return job(c, name, has_effect, fields and c.subject.run_id, match_all=True, **fields)


def end_standalone(c, name):
    run = Standalone(c, "Activity" if name.endswith("activities") else "NexusOperation").start()
    return job(c, name, partial(run.shows, name.partition("_")[0].title()), c.run_id(run))


def stop(c):
    executions = [{"workflow_id": f"absent-{n}"} for n in range(100)]
    slow = {"executions": executions, "max_operations_per_second": 0.1, "cancellation_operation": {}}
    c.namespace.StartBatchOperation(job_id=c.id, reason="test", **slow)
    fields = {"job_id": c.id, "reason": c.unless_invalid("test", "")}
    return Attempt("StopBatchOperation", fields, partial(has_ended, c.namespace, c.id))


_WAYS = {
    "signal": lambda c, name: change(c, name, SIGNALED, signal="paid", input=c.payloads),
    "cancellation": partial(change, event=CANCEL_REQUESTED),
    "termination": partial(change, event=TERMINATED),
    "deletion": delete,
    "reset": reset,
    "update_workflow_options": partial(change, event="workflow_execution_options_updated", **NEW_PRIORITY),
    "unpause_activities": operate,
    "reset_activities": operate,
    "update_activity_options": operate,
}
for _kind in "activities", "nexus_operations":
    _WAYS |= {f"{verb}_{_kind}": end_standalone for verb in ("cancel", "terminate", "delete")}
WAYS = {f"batch:{name}": partial(way, name=name) for name, way in _WAYS.items()} | {"StopBatchOperation": stop}
