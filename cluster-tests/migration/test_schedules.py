"""Schedules keep their times, limits and pauses through rollbacks, cutovers and exports."""

import time
from datetime import datetime, timedelta
from functools import partial

import pytest
from temporalio.api.workflowservice.v1 import DescribeScheduleResponse
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleState,
    ScheduleUpdate,
)

from calls import Calls
from harness import until
from harness.proxy import proxy
from servers import temporal_server
from test_export import export
from test_lifecycle import PATIENT, Migration, worker

pytestmark = pytest.mark.long

CHASM = {
    "history.enableChasm": True,
    "history.enableCHASMSchedulerCreation": True,
    "history.chasmSchedulerCreationRolloutPercent": 100,
}
SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)


async def create(client, name, every, overlap, *, lasts=None, offset=None, jitter=None, window=HOUR, **state):
    """Creates a schedule whose runs end only by the timeout `lasts`."""
    action = ScheduleActionStartWorkflow("Report", id=name, task_queue="nobody", execution_timeout=lasts)
    spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every, offset)], jitter=jitter)
    policy = SchedulePolicy(ScheduleOverlapPolicy[overlap], window)
    return await client.create_schedule(name, Schedule(action, spec, policy, ScheduleState(**state)))


async def create_delayed(client, name, **options):
    """Creates an hourly schedule, and waits until a time is due that jitter delays. Returns that time."""
    due = int(time.time()) + 4
    # Each run ends at once, so that it cannot hide a second one.
    options |= {"lasts": SECOND / 1000, "offset": due % 3600 * SECOND, "jitter": HOUR}
    await create(client, name, HOUR, "ALLOW_ALL", **options)
    await until(lambda: time.time() > due, "the scheduled time")
    return due


async def times_of(client, name):
    """Returns the times of a schedule's runs, without their jitter."""
    ids = [it.id async for it in client.list_workflows(f"WorkflowId STARTS_WITH '{name}-'")]
    return sorted(int(datetime.fromisoformat(it.removeprefix(f"{name}-")).timestamp()) for it in ids)


async def has_times(client, name, expected):
    async def check():
        assert await times_of(client, name) == expected
        return True

    await until(check, f"the runs of {name}", interval=0.5)


async def roll_back(migrate):
    assert "--max-pause" in await migrate("cutover", "--max-pause=1ms", "--quiet-for=0s", succeeds=False)


async def test_an_export_keeps_limits_pauses_and_delayed_times(cluster, temporal):
    name = cluster.create_namespace("orders")
    here = await cluster.connect(name)
    await create(here, "three", SECOND, "BUFFER_ALL", limited_actions=True, remaining_actions=3, note="mine")
    halted = await create(here, "halted", SECOND, "BUFFER_ALL")
    due = await create_delayed(here, "delayed", window=10 * SECOND)
    await until(lambda: time.time() > due + 10, "the catchup window to pass")
    await halted.pause(note="incident")
    assert (await halted.describe()).raw_description.info.buffer_size > 0

    status = await export(cluster, name, temporal)
    assert any(it["subject"].startswith("buffered actions of paused schedules") for it in status["findings"])
    there = await temporal.connect(name)

    async def has_used_its_actions():
        async for run in there.list_workflows("WorkflowId STARTS_WITH 'three-' AND ExecutionStatus = 'Running'"):
            await there.get_workflow_handle(run.id).terminate()
        described = await there.get_schedule_handle("three").describe()
        assert (described.schedule.state.remaining_actions, described.schedule.state.note) == (0, "mine")
        assert (described.raw_description.info.buffer_size, described.info.num_actions) == (0, 2)
        return len(await times_of(there, "three")) == 3

    await until(has_used_its_actions, "three runs", interval=0.3)
    await has_times(there, "delayed", [due])
    described = await there.get_schedule_handle("halted").describe()
    assert (described.schedule.state.note, described.info.num_actions) == ("incident", 0)


async def test_a_time_that_a_rollback_took_early_is_not_taken_again(cluster, temporal, namespace):
    source, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
    due = await create_delayed(source, "delayed")
    await migrate.start()
    await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
    for _ in range(2):
        await roll_back(migrate)
        await has_times(source, "delayed", [due])
    await migrate("cutover", *PATIENT)

    here = await cluster.connect(namespace)
    info = (await here.get_schedule_handle("delayed").describe()).info
    assert info.num_actions == 1 and info.next_action_times[0].timestamp() >= due + 3600
    assert await times_of(here, "delayed") == [due]


async def test_a_long_cutover_loses_no_time_to_jitter_the_catchup_window_or_an_overlap(cluster, temporal, namespace):
    source, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
    jittery = await create(source, "jittery", HOUR, "SKIP", jitter=HOUR)
    # The pause below lasts for two of these times, and ends more than the window after the first.
    await create(source, "brief", 8 * SECOND, "SKIP", lasts=SECOND / 1000, window=10 * SECOND)
    # Its delayed runs together take longer than its interval.
    await create(source, "busy", 6 * SECOND, "SKIP", lasts=2.5 * SECOND)
    with proxy(temporal) as slow:
        await migrate.start(via=slow)
        await migrate.until(lambda status: status["schedules_copied"] == 3, "the schedules")
        planned = (await jittery.describe()).info.next_action_times
        slow.rewrite["PatchSchedule"] = lambda response: time.sleep(18.5) or response
        began = time.time()
        await migrate("cutover", *PATIENT, "--watch-for=0s")
    here = await cluster.connect(namespace)
    ended = time.time()
    assert planned[1] in (await here.get_schedule_handle("jittery").describe()).info.next_action_times
    delayed = set(range(int(began) // 8 * 8 + 8, int(began) + 19, 8))

    async def have_run():
        times = await times_of(here, "brief")
        assert delayed <= set(times) and len(times) == len(set(times)), times
        times = [it for it in await times_of(here, "busy") if it > began]
        # A time from just before the cutover may have been delayed too, and its run comes first.
        if not times:
            return False
        assert times == list(range(times[0], times[-1] + 1, 6))
        return times[-1] > ended

    await until(have_run, "the delayed times", interval=0.5)
    for name in "brief", "busy":
        await here.get_schedule_handle(name).delete()


async def test_an_update_that_spans_a_rollback_does_not_pause_its_schedule(cluster, temporal, namespace):
    source, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
    original, seen = await create(source, "hourly", HOUR, "SKIP", jitter=SECOND, note="mine"), {}
    before, new = (await original.describe()).schedule, Calls(await cluster.connect(namespace))

    def remember(response):
        schedule = DescribeScheduleResponse.FromString(response).schedule
        seen[schedule.state.notes] = schedule
        return response

    with proxy(temporal) as watching:
        watching.rewrite["DescribeSchedule"] = remember
        await migrate.start(via=watching)
        await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
        await roll_back(migrate)
        assert len(seen) > 2 and (await migrate("status"))["findings"] == []
        for schedule in list(seen.values()):
            await new.UpdateSchedule(schedule_id="hourly", schedule=schedule)
            after = (await original.describe()).schedule
            assert (after.state, after.spec) == (before.state, before.spec)
        await migrate("abort", "--yes")


async def test_an_update_that_spans_the_cutover_does_not_pause_its_schedule(cluster, temporal, namespace):
    source, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
    original = await create(source, "hourly", HOUR, "SKIP", note="mine")
    await migrate.start()
    await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
    await migrate("cutover", *PATIENT)

    # Temporal still shows what a client has read during the cutover.
    read = (await original.describe()).schedule
    assert read.state.paused
    schedule = (await cluster.connect(namespace)).get_schedule_handle("hourly")
    await schedule.update(lambda _: ScheduleUpdate(read))
    state = (await schedule.describe()).schedule.state
    assert (state.paused, state.note) == (False, "mine")


async def test_chasm_schedules_with_jitter_survive_a_rollback_and_are_refused_by_an_export(cluster):
    with temporal_server(settings=CHASM) as temporal:
        namespace = temporal.create_namespace("shop")
        source, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
        await create(source, "often", 10 * SECOND, "ALLOW_ALL", lasts=SECOND / 1000, jitter=10 * SECOND)
        await migrate.start()
        await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
        await until(partial(times_of, source, "often"), "the first run")
        async with worker(await cluster.connect(namespace), "idle"):
            await roll_back(migrate)
        now = time.time()

        async def has_gone_on():
            times = await times_of(source, "often")
            return times[-1] > now + 10 and times

        times = await until(has_gone_on, "two more times")
        assert times == list(range(times[0], times[-1] + 1, 10))
        assert (await source.get_schedule_handle("often").describe()).schedule.spec.jitter == 10 * SECOND

        await migrate("cutover", *PATIENT, "--watch-for=1s")
        await migrate.until(lambda status: status["phase"] == "completed", "the end of the watch")
        output = await export(cluster, namespace, temporal, "--temporal-namespace=back", succeeds=False)
        assert "would skip its next time" in output and "keeps the closed runs" in output
        await (await cluster.connect(namespace)).get_schedule_handle("often").delete()
