"""Moves a namespace with runs in every state that we can think of, and compares it with its original.

A case brings its workflows into a state on Temporal, and returns a function that continues them. After the cutover,
that function runs on both servers, and must return the same.
"""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import MessageToDict
from temporalio.api.enums.v1 import EventType, IndexedValueType, ParentClosePolicy
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, RemoveSearchAttributesRequest
from temporalio.api.update import v1 as update
from temporalio.client import ScheduleBackfill, ScheduleOverlapPolicy
from temporalio.service import RPCError, RPCStatusCode

from calls import (
    FAILURE,
    HOUR,
    OPTIONAL_FEATURES,
    Calls,
    activity,
    attributes,
    child,
    command,
    fail,
    finish,
    nested,
    payloads,
    start_of,
)
from harness import until

pytestmark = pytest.mark.long

CASES = []
VALUES = {"Text": "two words", "Keyword": "a'b", "Int": 2**53 + 1, "Double": 0.5, "Bool": True}
VALUES |= {"Datetime": "2030-01-02T03:04:05Z", "KeywordList": ["x", "y"]}
NULL = {"metadata": {"encoding": b"binary/null"}}
# Each server counts these in its own way, or takes them from its clock instead of from an event.
APPROXIMATE = {"historySizeBytes", "currentRetryInterval", "createTime", "expireTime", "lastResetTime"}
APPROXIMATE |= {"originalScheduledTime"}


def case(function):
    CASES.append(function)
    return function


def of(id, run_id=""):
    return {"workflow_id": id, "run_id": run_id}


async def kinds(calls, id):
    return [EventType.Name(it.event_type).removeprefix("EVENT_TYPE_") for it in await calls.events(id)]


async def has_event(calls, id, kind, count=1):
    async def has():
        return (await kinds(calls, id)).count(kind) >= count

    await until(has, f"{kind} in {id}")


async def info(calls, id):
    return (await calls.describe(id)).workflow_execution_info


async def outcome(call):
    """Returns the code of a call's error, or None."""
    try:
        await call
    except RPCError as error:
        return error.status


async def parent_of(calls, id, *children):
    """Starts a workflow, and leaves it idle after its children have started. Returns its last task."""
    await calls.start(id)
    await calls.complete(id, *children)
    await has_event(calls, id, "CHILD_WORKFLOW_EXECUTION_STARTED", len(children))
    return await calls.complete(id)


async def reset(calls, id, task, request_id="reset"):
    """Resets the current run to a workflow task."""
    point = {"workflow_task_finish_event_id": task.started_event_id + 1, "request_id": request_id, "reason": "test"}
    return await calls.ResetWorkflowExecution(
        workflow_execution=of(id, (await info(calls, id)).execution.run_id), **point
    )


async def delete(calls, id, run_id):
    await calls.DeleteWorkflowExecution(workflow_execution=of(id, run_id))

    async def is_gone():
        is_listed = (await calls.client.count_workflows(f"RunId = '{run_id}'")).count
        return not is_listed and await outcome(calls.describe(id, run_id)) == RPCStatusCode.NOT_FOUND

    await until(is_gone, f"the deletion of {id}")


def request_update(calls, id, update_id, stage=2):
    request = {"meta": {"update_id": update_id}, "input": {"name": "track"}}
    return calls.UpdateWorkflowExecution(
        workflow_execution=of(id), request=request, wait_policy={"lifecycle_stage": stage}
    )


def message(update_id, body):
    packed = Any()
    packed.Pack(body)
    return {"id": f"{update_id}/{body.DESCRIPTOR.name}", "protocol_instance_id": update_id, "body": packed}


def acceptance(request):
    accepted = {"accepted_request_message_id": request.id, "accepted_request_sequencing_event_id": request.event_id}
    body = update.Acceptance(accepted_request=update.Request.FromString(request.body.value), **accepted)
    return message(request.protocol_instance_id, body)


def result(update_id):
    return message(update_id, update.Response(meta={"update_id": update_id}, outcome={"success": payloads(update_id)}))


@case
async def relatives_that_are_gone(old):
    await parent_of(old, "deleted", child("orphan", parent_close_policy=2))
    base = await old.start("branch")
    await reset(old, "branch", await old.complete("branch"))
    await old.start("sender")
    await old.start("receiver")
    signal, cancel = "signal_external_workflow_execution", "request_cancel_external_workflow_execution"
    commands = [command(signal, execution=of(it), signal_name="a") for it in ("receiver", "nobody")]
    await old.complete("sender", *commands, *[command(cancel, workflow_id=it) for it in ("receiver", "nobody")])
    await asyncio.gather(
        delete(old, "deleted", (await info(old, "deleted")).execution.run_id), delete(old, "branch", base.run_id)
    )

    async def go_on(calls):
        for id in "orphan", "branch", "sender":
            await calls.complete(id, finish())
        return [await kinds(calls, id) for id in ("orphan", "branch", "sender")]

    return go_on


@case
async def runs_that_wait_for_their_first_task(old):
    await old.start("delayed", workflow_start_delay=HOUR)
    await old.start("yearly", cron_schedule="0 0 1 1 *")
    await old.start("retried", retry_policy={"initial_interval": HOUR}, workflow_execution_timeout={"seconds": 86400})
    await old.complete("retried", fail())

    async def go_on(calls):
        for id in "delayed", "yearly", "retried":
            await calls.signal(id, "early")
        return [await kinds(calls, id) for id in ("delayed", "yearly", "retried")]

    return go_on


@case
async def chains_of_runs(old):
    await old.start("cron", cron_schedule="@every 1s")
    await old.complete("cron", finish("first"))
    await has_event(old, "cron", "WORKFLOW_TASK_SCHEDULED")
    await old.start("retry", retry_policy={"initial_interval": {"nanos": 1000}, "maximum_attempts": 3})
    await old.complete("retry", fail())
    await has_event(old, "retry", "WORKFLOW_TASK_SCHEDULED")
    first = await old.start("continued", memo={"fields": {"a": payloads(1)["payloads"][0]}})
    await old.complete("continued", command("continue_as_new_workflow_execution"))

    async def go_on(calls):
        await calls.complete("cron", fail())
        await calls.complete("retry", fail())
        started = [(await calls.events(id))[0].workflow_execution_started_event_attributes for id in ("cron", "retry")]
        await calls.complete("retry", fail())
        await calls.TerminateWorkflowExecution(workflow_execution=of("continued"), first_execution_run_id=first.run_id)
        carried = [
            (it.attempt, it.last_completion_result, it.continued_failure, it.first_execution_run_id) for it in started
        ]
        return carried, await kinds(calls, "retry"), await kinds(calls, "continued")

    return go_on


@case
async def every_way_to_close(old):
    for id in "completed", "deep", "canceled", "terminated":
        await old.start(id)
    await old.start("timed-out", workflow_run_timeout={"seconds": 1})
    await old.complete(
        "completed", activity("dropped"), command("start_timer", timer_id="a", start_to_fire_timeout=HOUR), finish()
    )
    task = await old.complete("deep", fail(nested(70)))
    await old.RequestCancelWorkflowExecution(workflow_execution=of("canceled"), request_id="cancel")
    await old.complete("canceled", command("cancel_workflow_execution"))
    await old.poll("terminated")
    await old.signal("terminated", "buffered")
    await old.TerminateWorkflowExecution(workflow_execution=of("terminated"))
    await has_event(old, "timed-out", "WORKFLOW_EXECUTION_TIMED_OUT")

    async def go_on(calls):
        seen = [(await calls.start("completed")).run_id]
        for id in "completed", "canceled":
            for policy in 3, 2:
                seen.append(await outcome(calls.start(id, request_id=str(policy), workflow_id_reuse_policy=policy)))
        await reset(calls, "deep", task)
        return seen, await kinds(calls, "deep"), await outcome(calls.signal("terminated", "late"))

    return go_on


@case
async def failing_and_sticky_workflow_tasks(old):
    for id in "failing", "retrying", "interrupted", "sticky":
        await old.start(id)
    for id in ["failing"] * 6 + ["retrying", "interrupted"]:
        await old.RespondWorkflowTaskFailed(task_token=(await old.poll(id)).task_token, cause=14, failure=FAILURE)
    await old.signal("interrupted", "between")
    started = await old.poll("retrying")
    await old.signal("retrying", "buffered")
    sticky = {
        "worker_task_queue": {"name": "gone", "kind": 2, "normal_name": "sticky"},
        "schedule_to_start_timeout": HOUR,
    }
    await old.complete("sticky", sticky_attributes=sticky)
    await old.signal("sticky", "wake")

    async def go_on(calls):
        ids = "failing", "interrupted", "sticky"
        attempts = [(await calls.complete(id)).attempt for id in ids]
        await calls.respond(started)
        return attempts, [await kinds(calls, id) for id in (*ids, "retrying")]

    return go_on


@case
async def updates(old):
    await old.start("updated")
    first = await old.complete("updated")
    for update_id in "done", "accepted":
        call = asyncio.create_task(request_update(old, "updated", update_id))
        task = await old.poll("updated")
        await old.respond(task, messages=[acceptance(task.messages[0]), *[result(update_id)] * (update_id == "done")])
        await call
    # A reset admits an update again.
    await old.start("readmitted")
    await old.complete("readmitted")
    call = asyncio.create_task(request_update(old, "readmitted", "again"))
    task = await old.poll("readmitted")
    await old.respond(task, messages=[acceptance(task.messages[0])])
    await call
    await reset(old, "readmitted", first)

    async def go_on(calls):
        await calls.signal("updated", "wake")
        await calls.complete("updated", messages=[result("accepted")])
        outcomes = [(await request_update(calls, "updated", it, 3)).outcome for it in ("done", "accepted")]
        accepted = update.Acceptance(accepted_request_message_id="again", accepted_request_sequencing_event_id=5)
        await calls.complete("readmitted", messages=[message("again", accepted), result("again")])
        outcomes.append((await request_update(calls, "readmitted", "again", 3)).outcome)
        return outcomes, await kinds(calls, "updated"), await kinds(calls, "readmitted")

    return go_on


@case
async def requests_that_are_repeated(old):
    def with_update(calls):
        start = start_of("with-update") | {"request_id": "start", "workflow_id_conflict_policy": 2}
        request = {"meta": {"update_id": "first"}, "input": {"name": "track"}}
        request = {"workflow_execution": of("with-update"), "request": request, "wait_policy": {"lifecycle_stage": 3}}
        named = {"namespace": calls.client.namespace}
        return calls.ExecuteMultiOperation(
            operations=[{"start_workflow": start | named}, {"update_workflow": request | named}]
        )

    async def send(calls):
        signaled = await calls.SignalWithStartWorkflowExecution(signal_name="a", request_id="a", **start_of("repeated"))
        attach = {"workflow_id_conflict_policy": 2, "on_conflict_options": {"attach_request_id": True}}
        attached = await calls.start("repeated", request_id="attach", **attach)
        await calls.signal("repeated", "b")
        await calls.RequestCancelWorkflowExecution(workflow_execution=of("repeated"), request_id="cancel")
        return signaled.run_id, attached.run_id, await kinds(calls, "repeated")

    sent = await send(old)
    call = asyncio.create_task(with_update(old))
    task = await old.poll("with-update")
    await old.respond(task, messages=[acceptance(task.messages[0]), result("first")])
    await call
    await old.TerminateWorkflowExecution(workflow_execution=of("with-update"))

    async def go_on(calls):
        assert await send(calls) == sent
        started, updated = (await with_update(calls)).responses
        return started.start_workflow.run_id, updated.update_workflow.outcome

    return go_on


@case
async def activities_and_markers(old):
    await old.start("busy")
    task, marker = (
        await old.poll("busy"),
        command("record_marker", marker_name="LocalActivity", details={"a": payloads(1)}),
    )
    commands = activity("eager", request_eager_execution=True), activity("unwanted"), activity("changed"), marker
    eager = (await old.respond(task, *commands)).activity_tasks
    eager = eager[0] if eager else await old.PollActivityTaskQueue(task_queue={"name": "eager"})
    unwanted = await old.PollActivityTaskQueue(task_queue={"name": "unwanted"})
    options = {"activity_options": {"task_queue": {"name": "other"}}, "update_mask": {"paths": ["task_queue.name"]}}
    await old.UpdateActivityOptions(execution=of("busy"), id="changed", **options)
    await old.signal("busy", "wake")
    await old.complete("busy", command("request_cancel_activity_task", scheduled_event_id=task.started_event_id + 3))

    async def go_on(calls):
        heartbeat = await calls.RecordActivityTaskHeartbeat(task_token=unwanted.task_token)
        await calls.RespondActivityTaskCanceled(task_token=unwanted.task_token)
        await calls.RespondActivityTaskCompleted(task_token=eager.task_token)
        restored = await calls.UpdateActivityOptions(execution=of("busy"), id="changed", restore_original=True)
        return heartbeat.cancel_requested, restored.activity_options.task_queue.name, await kinds(calls, "busy")

    return go_on


@case
async def a_paused_workflow(old):
    await old.start("paused")
    await old.complete("paused", activity("held"))
    await old.PauseWorkflowExecution(workflow_id="paused", reason="audit", request_id="pause")
    await old.signal("paused", "meanwhile")

    async def go_on(calls):
        await calls.UnpauseWorkflowExecution(workflow_id="paused", request_id="unpause")
        await calls.complete("paused")
        return (await calls.PollActivityTaskQueue(task_queue={"name": "held"})).attempt, await kinds(calls, "paused")

    return go_on


@case
async def children_with_each_close_policy(old):
    policies = dict(zip(["ended", "left", "asked"], ParentClosePolicy.values()[1:], strict=True))
    for parent in "open", "closed":
        await parent_of(old, parent, *[child(f"{parent}-{it}", parent_close_policy=policies[it]) for it in policies])
    await old.complete("open-ended", command("continue_as_new_workflow_execution"))

    async def close(calls, parent):
        await calls.TerminateWorkflowExecution(workflow_execution=of(parent))
        await has_event(calls, f"{parent}-ended", "WORKFLOW_EXECUTION_TERMINATED")
        await has_event(calls, f"{parent}-asked", "WORKFLOW_EXECUTION_CANCEL_REQUESTED")

    await close(old, "closed")

    async def go_on(calls):
        await close(calls, "open")
        await calls.complete("closed-left", finish())
        return [(await info(calls, f"{parent}-{it}")).status for parent in ("open", "closed") for it in policies]

    return go_on


@case
async def parents_that_were_reset(old):
    # The first's child reports to the second of two resets.
    task = await parent_of(old, "twice", child("twice-child"))
    await reset(old, "twice", task)
    await reset(old, "twice", task, "second")
    # Temporal never applies the second's close policy to the child that it has inherited.
    await reset(old, "heir", await parent_of(old, "heir", child("heir-child")))
    await old.TerminateWorkflowExecution(workflow_execution=of("heir"))
    # It never tells the third that its child has closed.
    task = await parent_of(old, "revived", child("revived-child"))
    await old.TerminateWorkflowExecution(workflow_execution=of("revived"))
    await has_event(old, "revived-child", "WORKFLOW_EXECUTION_TERMINATED")
    await reset(old, "revived", task)

    async def go_on(calls):
        await calls.complete("twice-child", finish())
        await has_event(calls, "twice", "CHILD_WORKFLOW_EXECUTION_COMPLETED")
        return await kinds(calls, "twice"), (await info(calls, "heir-child")).status

    return go_on


@case
async def search_attributes_and_other_fields(old):
    link = {
        "workflow_event": {
            "namespace": "other",
            "workflow_id": "a",
            "run_id": "b",
            "event_ref": {"event_id": 1, "event_type": 1},
        }
    }
    fields = {"priority": {"priority_key": 2, "fairness_key": "ann", "fairness_weight": 3}, "links": [link]}
    fields |= {"user_metadata": {"summary": payloads("s")["payloads"][0]}, "header": {"fields": {"trace": NULL}}}
    fields |= {"memo": {"fields": attributes(a=1, b=2)["indexed_fields"]}}
    values = {f"My{kind}": value for kind, value in VALUES.items()}
    await old.start("rich", search_attributes=attributes(**values | {"MyInt": 1, "Unset": "a"}), **fields)
    upserted = attributes(MyInt=VALUES["Int"], TemporalChangeVersion=["v-1"])
    upserted["indexed_fields"]["Unset"] = NULL
    memo = {"fields": {"a": NULL} | attributes(c=3)["indexed_fields"]}
    upsert = command("upsert_workflow_search_attributes", search_attributes=upserted)
    await old.complete("rich", upsert, command("modify_workflow_properties", upserted_memo=memo), binary_checksum="one")

    async def go_on(calls):
        queries = "MyText = 'words'", 'MyKeyword = "a\'b"', f"MyInt = {VALUES['Int']}", "MyDouble < 1", "MyBool = true"
        queries += "MyDatetime > '2030-01-01T00:00:00Z'", "MyKeywordList = 'y'", "TemporalChangeVersion = 'v-1'"
        return [(await calls.client.count_workflows(it)).count for it in (*queries, "Unset IS NOT NULL")]

    return go_on


async def a_removed_attribute(old):
    """Always precedes the migration, since runs that were copied before a removal keep the attribute's name."""
    await old.start("outdated", search_attributes=attributes(Removed="a", MyKeyword="b"))
    await old.start("only-outdated", search_attributes=attributes(Removed="a"), cron_schedule="@every 1s")
    await has_event(old, "only-outdated", "WORKFLOW_TASK_SCHEDULED")
    await old.listed(2, "Removed = 'a'")
    removal = RemoveSearchAttributesRequest(namespace=old.client.namespace, search_attributes=["Removed"])
    await old.client.operator_service.remove_search_attributes(removal)

    async def go_on(calls):
        await calls.complete("only-outdated", finish())
        return (await info(calls, "only-outdated")).status

    return go_on


@case
async def versioned_workflows(old):
    options = {"deployment_name": "shop", "build_id": "v1", "worker_versioning_mode": 2}

    async def complete(calls, behavior):
        task = await calls.poll("versioned", deployment_options=options)
        await calls.respond(task, deployment_options=options, versioning_behavior=behavior)
        return task.workflow_execution.workflow_id

    first = asyncio.create_task(complete(old, 1))

    async def is_current():
        return await old.SetWorkerDeploymentCurrentVersion(deployment_name="shop", build_id="v1")

    await until(is_current, "the version")
    queue = {"task_queue": {"name": "versioned"}}
    await old.start("pinned", **queue)
    await first
    for id, fields in ("upgrading", {}), ("overridden", {"versioning_override": {"auto_upgrade": True}}):
        await old.start(id, **queue, **fields)
        await complete(old, 1 if fields else 2)

    async def go_on(calls):
        seen = []
        for id in "pinned", "upgrading", "overridden":
            await calls.signal(id, "wake")
            seen.append(await complete(calls, 1))
        return seen

    return go_on


@case
async def odd_ids_and_large_histories(old):
    ids = ["ünï 😀/'\"\\%_", " spaces ", "x" * 255, "temporal-sys-mine"]
    for id in ids:
        await old.start(id, task_queue={"name": "odd"})
    await old.start("large")
    await old.complete("large", *[command("record_marker", marker_name="m")] * 2500)
    for n in range(2):
        await old.signal("large", str(n), "x" * 1_900_000)

    async def go_on(calls):
        await calls.complete("large", finish())
        return [await outcome(calls.signal(id, "wake")) for id in ids], (await info(calls, "large")).history_length

    return go_on


@case
async def buffered_triggers_and_backfills(old):
    handle = await old.schedule("report", timedelta(days=365), ScheduleOverlapPolicy.BUFFER_ALL)
    await handle.trigger()
    running = (await old.complete("report")).workflow_execution
    # Temporal takes ten of the backfill's times at once.
    await handle.backfill(ScheduleBackfill(*[datetime(it, 1, 1, tzinfo=UTC) for it in (1990, 2020)]))

    async def is_buffered():
        return (await old.DescribeSchedule(schedule_id="report")).info.buffer_size

    await until(is_buffered, "the backfill")
    await handle.trigger()

    async def go_on(calls):
        await calls.TerminateWorkflowExecution(workflow_execution=running)
        ids = [(await calls.complete("report", finish())).workflow_execution.workflow_id for _ in range(12)]
        await calls.DeleteSchedule(schedule_id="report")
        return ids

    return go_on


@case
async def rules_and_bad_binaries(old):
    rule = {
        "id": "hold",
        "activity_start": {"predicate": "ActivityType = 'Other'"},
        "actions": [{"activity_pause": {}}],
    }
    await old.CreateWorkflowRule(spec=rule, description="for now")
    await old.UpdateNamespace(config={"bad_binaries": {"binaries": {"broken": {"reason": "a bug"}}}})

    async def go_on(calls):
        return (await calls.ListWorkflowRules()).rules, (await calls.DescribeNamespace()).config.bad_binaries

    return go_on


async def state_of(calls, execution):
    """Returns all that the API shows of a run."""
    described = MessageToDict(await calls.describe(execution.workflow_id, execution.run_id))
    for name, key in ("pendingActivities", "activityId"), ("pendingChildren", "workflowId"):
        described[name] = {it[key]: it for it in described.get(name, [])}
    return {"events": list(map(MessageToDict, await calls.events(execution.workflow_id, execution.run_id)))} | described


def differences(old, new, path):
    if isinstance(old, list) and isinstance(new, list):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if isinstance(old, dict) and isinstance(new, dict):
        keys = (old | new).keys() - APPROXIMATE - ({"taskId"} - old.keys())
        return [it for key in keys for it in differences(old.get(key), new.get(key), f"{path}.{key}")]
    return [] if (old or None) == (new or None) else [f"{path}: {str(old)[:300]} became {str(new)[:300]}"]


async def run_all(functions, calls):
    # An overloaded Temporal loses tasks; see `NO_SYNC_MATCH`.
    turns = asyncio.Semaphore(3)

    async def run(function):
        async with turns:
            return await function(calls)

    return await asyncio.gather(*map(run, functions))


async def runs_of(calls):
    return {it.run_id: it.raw_info.execution async for it in calls.client.list_workflows()}


@pytest.mark.parametrize("is_followed", [False, True], ids=["before", "during"])
async def test_every_kind_of_run_moves_and_continues_as_it_would_have(temporal, cluster, namespace, is_followed):
    cluster.dynamic_config.write_text(json.dumps({key: [{"value": it}] for key, it in OPTIONAL_FEATURES.items()}))
    old, new = Calls(await temporal.connect(namespace)), Calls(await cluster.connect(namespace))
    names = {f"My{it}": it.replace("List", "_List").upper() for it in VALUES} | {
        "Unset": "KEYWORD",
        "Removed": "KEYWORD",
    }
    types = {name: IndexedValueType.Value(f"INDEXED_VALUE_TYPE_{it}") for name, it in names.items()}
    request = AddSearchAttributesRequest(namespace=namespace, search_attributes=types)
    await old.client.operator_service.add_search_attributes(request)
    await old.listed(0, "Removed = 'a'")
    start = "start", namespace, "--temporal-address", temporal.address, "--wait", "--rate=5000"

    continuations = [await a_removed_attribute(old)]
    if is_followed:
        cluster.migrate(*start)
    continuations += await run_all(CASES, new if is_followed else old)
    if not is_followed:
        cluster.migrate(*start)
    cluster.migrate("verify", namespace)
    # One run has a link to another namespace.
    flags = "--watch-for=1s", "--max-pause=60s", "--ignore-direct-workers", "--allow-cross-namespace"
    cluster.migrate("cutover", namespace, *flags)

    runs = await runs_of(old)
    assert await runs_of(new) == runs
    found = []
    for it in runs.values():
        found += differences(*await asyncio.gather(state_of(old, it), state_of(new, it)), it.workflow_id[:20])
    for it, theirs, ours in zip(
        continuations, await run_all(continuations, old), await run_all(continuations, new), strict=True
    ):
        if theirs != ours:
            found.append(f"{it.__qualname__}: {theirs} became {ours}")
    assert not found, "\n".join(found)
