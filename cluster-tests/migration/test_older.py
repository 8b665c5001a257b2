"""Migrations from older releases of Temporal, whose stored state and API lack some fields.

Each scenario brings a namespace into a state, and returns a function that checks it after the cutover.
"""

import asyncio
import json
import time
from datetime import datetime, timedelta

import pytest
from temporalio.api.enums.v1 import EventType, ParentClosePolicy
from temporalio.client import ScheduleOverlapPolicy

from calls import CROSS_NAMESPACE, FAILURE, Calls, activity, attributes, child, command, finish, payloads
from harness import until
from harness.proxy import proxy
from harness.temporal import older_releases, older_server, upgraded_server
from servers import SETTINGS, has
from test_blockers import signals_from_another_namespace
from test_defaults import EAGER, inherited, starts_eagerly
from test_lifecycle import Migration, begin, worker
from test_source import CUTOVER, plan

pytestmark = pytest.mark.older
with_each_api = pytest.mark.parametrize("flags", [[], ["--public-api"]], ids=["admin", "public"])

ATTRIBUTES = {"Customer": "Keyword", "Amount": "Int"}
SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)


async def start_times(old, release):
    runs = [(id, (await old.start(id)).run_id) for id in ("open", "closed", "continued", "reset")]
    await old.complete("closed", finish())
    await old.complete("continued", command("continue_as_new_workflow_execution"))
    await reset(old, await old.complete("reset"))
    runs += [("continued", ""), ("reset", "")]

    async def times(side):
        infos = [(await side.describe(*run)).workflow_execution_info for run in runs]
        return [(it.execution, it.status, it.start_time.ToMilliseconds(), it.close_time.seconds) for it in infos]

    before = await times(old)

    async def check(new):
        assert await times(new) == before
        assert (await new.client.count_workflows("StartTime < '2020-01-01T00:00:00Z'")).count == 0

    return check


async def retried_start(old, release):
    started = await old.start("retried")

    async def check(new):
        assert (await new.start("retried")).run_id == started.run_id

    return check


async def retrying_activities(old, release):
    waits, timeout = {"running": 3 * SECOND, "waiting": HOUR}, 2 * HOUR
    await old.start("retries")
    await old.complete("retries", *(activity(*it, schedule_to_close_timeout=timeout) for it in waits.items()))
    deadline = (await old.events("retries"))[-1].event_time.ToMilliseconds() / 1000 + timeout.total_seconds()
    for queue in waits:
        first = await old.PollActivityTaskQueue(task_queue={"name": queue})
        await old.RespondActivityTaskFailed(task_token=first.task_token, failure=FAILURE)
    second = await old.PollActivityTaskQueue(task_queue={"name": "running"})
    await old.RecordActivityTaskHeartbeat(task_token=second.task_token, details=payloads(7))

    async def check(new):
        async def pending():
            return {it.activity_id: it for it in (await new.describe("retries")).pending_activities}

        async def retry(task, delay):
            failure = FAILURE | {"application_failure_info": {"next_retry_delay": delay}}
            await new.RespondActivityTaskFailed(task_token=task.task_token, failure=failure)

        moved = await pending()
        for it in moved["running"], moved["waiting"]:
            assert (it.attempt, it.last_failure.message) == (2, FAILURE["message"])
            assert it.expiration_time.ToMilliseconds() / 1000 == pytest.approx(deadline, abs=0.5)
        backoff = moved["waiting"].next_attempt_schedule_time.seconds - first.started_time.seconds
        assert backoff == pytest.approx(HOUR.total_seconds(), abs=10)

        await retry(second, SECOND / 1000)
        third = await new.PollActivityTaskQueue(task_queue={"name": "running"})
        assert (third.attempt, third.heartbeat_details.payloads[0].data) == (3, b"7")
        assert third.scheduled_time.ToMilliseconds() == second.scheduled_time.ToMilliseconds()
        # This retry would still fit if the deadline counted from the second attempt.
        await retry(third, (deadline + 1 - time.time()) * SECOND)
        assert list(await pending()) == ["waiting"]

    return check


async def reset_parent(old, release):
    async def family(parent):
        await old.start(parent)
        policy = {"parent_close_policy": ParentClosePolicy.PARENT_CLOSE_POLICY_TERMINATE}
        if has(release, "resets with pending children"):
            await old.complete(parent, child(f"{parent}-child", **policy))
            await reset(old, await old.complete(parent))
        else:
            first = await old.complete(parent, child(f"{parent}-discarded", **policy))
            await old.complete(parent)
            await reset(old, first)
            await old.complete(parent, child(f"{parent}-child", **policy))
        await old.complete(parent)

    return await like_a_twin(old, "reset-parent", family)


async def reset_child(old, release):
    async def family(parent):
        await old.start(parent)
        await old.complete(parent, child(f"{parent}-child"))
        await old.complete(parent)
        await reset(old, await old.complete(f"{parent}-child"))

    return await like_a_twin(old, "parent", family)


async def like_a_twin(old, parent, family):
    """Creates two families. One child finishes in Temporal, the other here, and their parents must see the same."""

    async def outcome(side, parent):
        await side.complete(f"{parent}-child", finish("paid"))
        events = (await side.poll(parent)).history.events
        results = [it.child_workflow_execution_completed_event_attributes.result.payloads for it in events]
        assert [json.loads(it[0].data) for it in results if it] == ["paid"]
        await side.TerminateWorkflowExecution(workflow_execution={"workflow_id": parent})
        return [EventType.Name(it.event_type) for it in events]

    for id in parent, f"{parent}-twin":
        await family(id)
    expected = await outcome(old, f"{parent}-twin")

    async def check(new):
        assert await outcome(new, parent) == expected

    return check


async def frequent_schedule(old, release):
    await old.schedule("often", SECOND, ScheduleOverlapPolicy.ALLOW_ALL)
    first = scheduled_time((await old.complete("often", finish())).workflow_execution.workflow_id)

    async def check(new):
        now = time.time()

        async def has_caught_up():
            runs = new.client.list_workflows("TemporalScheduledById = 'often'")
            times = sorted([scheduled_time(it.id) async for it in runs])
            assert times[0] <= first and times == list(range(times[0], times[-1] + 1))
            return times[-1] > now

        await until(has_caught_up, "each scheduled time, once")
        await new.DeleteSchedule(schedule_id="often")

    return check


async def buffering_schedule(old, release):
    await old.schedule("queued", SECOND, ScheduleOverlapPolicy.BUFFER_ALL)
    last = scheduled_time((await old.complete("queued", finish())).workflow_execution.workflow_id)
    await until(lambda: time.time() > last + 4, "buffered actions")

    async def check(new):
        for expected in range(last + 1, int(time.time()) + 2):
            assert scheduled_time((await new.complete("queued", finish())).workflow_execution.workflow_id) == expected
        await new.DeleteSchedule(schedule_id="queued")

    return check


async def search_attributes(old, release):
    upsert = command("upsert_workflow_search_attributes", search_attributes=attributes(Amount=7))
    for id, commands in ("tagged", [upsert]), ("tagged-closed", [upsert, finish()]):
        await old.start(id, search_attributes=attributes(Customer="ann"))
        await old.complete(id, *commands)
    await old.listed(2, "Amount = 7")
    before = await old.events("tagged")

    async def check(new):
        await new.listed(2, "Customer = 'ann' AND Amount = 7")
        names = (await new.describe("tagged")).workflow_execution_info.search_attributes.indexed_fields
        assert set(names) - {"BuildIds"} == set(ATTRIBUTES)
        assert await new.events("tagged") == before

    return check


SCENARIOS = [
    start_times,
    retried_start,
    retrying_activities,
    reset_parent,
    reset_child,
    search_attributes,
    frequent_schedule,
    buffering_schedule,
]


@pytest.fixture(scope="module", params=older_releases(), ids=str)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def older(release):
    settings = SETTINGS | {"frontend.enableUpdateWorkflowExecution": False, CROSS_NAMESPACE: True}
    with older_server(release, settings) as server:
        yield server


@with_each_api
async def test_state_moves(release, older, cluster, flags):
    namespace = older.create_namespace("older", **ATTRIBUTES)
    old, hides_starts = Calls(await older.connect(namespace)), flags and not has(release, "public request ids")
    # The plan warns of that.
    checks = [await it(old, release) for it in SCENARIOS if not (it is retried_start and hides_starts)]

    new = await move(older, cluster, namespace, flags)
    for check in checks:
        await check(new)


@with_each_api
async def test_state_that_the_oldest_release_wrote_moves_after_an_upgrade(cluster, tmp_path, flags):
    oldest, database = older_releases()[0], tmp_path / "temporal.db"
    with older_server(oldest, SETTINGS, database=database) as temporal:
        namespace = temporal.create_namespace("upgraded", **ATTRIBUTES)
        old = Calls(await temporal.connect(namespace))
        checks = [await scenario(old, oldest) for scenario in SCENARIOS]

    with upgraded_server(database, SETTINGS) as temporal:
        new = await move(temporal, cluster, namespace, flags)
        for check in checks:
            await check(new)


async def test_the_plan_warns_of_changes_and_the_namespace_keeps_defaults(release, older, cluster):
    namespace = older.create_namespace("older")
    assert not await starts_eagerly(Calls(await older.connect(namespace)))
    changes = plan(namespace, older.address)["changes"]
    is_kept = {row["key"]: row["is_kept"] for row in changes if row["key"]}
    assert is_kept.get("system.enableCrossNamespaceCommands") == (False if release.minor < 30 else None)
    assert is_kept.get("system.enableEagerWorkflowStart") == (True if release.minor < 29 else None)
    assert any("backfill includes" in row["effect"] for row in changes) == (release.minor < 24)

    new = await move(older, cluster, namespace, [])
    assert inherited(cluster, namespace).keys() == {key for key, kept in is_kept.items() if kept} >= {EAGER}
    assert not await starts_eagerly(new)
    # The SDK's client would clear the flag, because it has no worker that could take the task.
    fields = {"workflowId": "asks", "workflowType": {"name": "Order"}, "taskQueue": {"name": "asks"}}
    started = cluster.rpc("StartWorkflowExecution", namespace=namespace, requestEagerExecution=True, **fields)
    assert ("eagerWorkflowTask" in started) == (release.minor >= 29)


async def test_signals_from_another_namespace_are_told_from_its_own(release, older, cluster):
    await signals_from_another_namespace(older, cluster, has(release, "senders of signals"))


async def test_an_sdk_that_has_this_clusters_capabilities_works_through_the_proxy(older, cluster):
    migrate = Migration(cluster, older, older.create_namespace("older"))
    await migrate.start()
    client = await cluster.connect(migrate.namespace)
    async with worker(client):
        early, late = await begin(client, "early", count=1), await begin(client, "late")
        await asyncio.gather(early.signal("add", "forwarded"), late.signal("add", "forwarded"))
        assert await early.result() == ["forwarded"]
        assert (await migrate("cutover", "--max-pause=60s", "--watch-for=0s"))["findings"] == []
        await late.signal("add", "local")
        assert await late.result() == ["forwarded", "local"]
    assert (await migrate.until(lambda status: status["phase"] == "completed", "the watch"))["findings"] == []

    address = f"--temporal-address={older.address}"
    await migrate("abort", address, "--yes")
    async with worker(client):
        await late.signal("add", "returned")
        assert await late.result() == ["forwarded", "returned"]
    await migrate.start()
    await migrate("cutover", "--max-pause=60s", "--watch-for=0s")
    assert (await migrate("lock", address, "--yes"))["lock"]["failure"] == ""


async def move(temporal, cluster, namespace, flags):
    """Plans, copies, verifies and cuts over. Returns the `Calls` of the namespace here."""
    old = Calls(await temporal.connect(namespace))
    # Temporal lists runs with a delay.
    await old.start("last")
    await old.listed(1, "WorkflowId = 'last'")
    with proxy(temporal, is_admin_closed=bool(flags)) as source:
        report = plan(namespace, source.address, "--thorough", *flags)
        assert report["open_runs"]["count"] > 0 and not any(it["is_blocking"] for it in report["findings"])
        cluster.migrate("start", namespace, "--temporal-address", source.address, "--wait", "--rate=5000", *flags)
        cluster.migrate("verify", namespace)
        cluster.migrate("cutover", namespace, *CUTOVER)

        def has_ended():
            [status] = json.loads(cluster.migrate("status", namespace, "-o", "json"))["migrations"]
            return status["phase"] == "completed"

        await until(has_ended, "the migration to end")
    return Calls(await cluster.connect(namespace))


async def reset(calls, task):
    """Resets a run, so that it repeats a workflow task that it has completed."""
    run, point = task.workflow_execution, task.started_event_id + 1
    await calls.ResetWorkflowExecution(
        workflow_execution=run, workflow_task_finish_event_id=point, request_id=run.run_id
    )


def scheduled_time(workflow_id):
    return int(datetime.fromisoformat(workflow_id.split("-", 1)[1]).timestamp())
