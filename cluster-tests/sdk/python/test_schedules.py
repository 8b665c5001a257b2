"""Schedules start each workflow on time and exactly once, even when nodes fail."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from temporalio.api.workflowservice.v1 import (
    CountSchedulesRequest,
    CreateScheduleRequest,
    DescribeScheduleRequest,
    ListScheduleMatchingTimesRequest,
    UpdateScheduleRequest,
)
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleBackfill,
    ScheduleCalendarSpec,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleRange,
    ScheduleSpec,
    ScheduleState,
    ScheduleUpdate,
    WorkflowExecutionStatus,
)
from temporalio.service import RPCError, RPCStatusCode

from conftest import until, wait_until_settled
from workflows import Failing, Greeting, LastResult, Waiting

pytestmark = pytest.mark.long


def greeting(name, workflow=Greeting.run, args=("you",), **options):
    return ScheduleActionStartWorkflow(workflow, args=list(args), id=name, task_queue=name, **options)


def every(seconds):
    return ScheduleSpec(intervals=[ScheduleIntervalSpec(every=timedelta(seconds=seconds))])


async def actions(handle):
    return (await handle.describe()).info.num_actions


async def wait_for_actions(handle, count, skipped=0):
    """Waits until the schedule has taken `count` actions and skipped `skipped` for overlap, and returns its info."""

    async def reached():
        info = (await handle.describe()).info
        return info.num_actions >= count and info.num_actions_skipped_overlap >= skipped

    await until(reached)
    return (await handle.describe()).info


async def test_starts_a_workflow_at_each_scheduled_time(client, worker, name):
    handle = await client.create_schedule(name, Schedule(action=greeting(name), spec=every(1)))
    await wait_for_actions(handle, 3)

    async def was_punctual():
        # A busy machine can delay any single action, so require only one to be on time.
        recent = (await handle.describe()).info.recent_actions
        return any(action.started_at - action.scheduled_at < timedelta(seconds=1) for action in recent)

    await until(was_punctual)
    info = (await handle.describe()).info
    await handle.delete()
    for action in info.recent_actions:
        assert action.started_at >= action.scheduled_at
        assert action.action.workflow_id == f"{name}-{action.scheduled_at:%Y-%m-%dT%H:%M:%SZ}"
    first = client.get_workflow_handle(info.recent_actions[0].action.workflow_id)
    assert await first.result() == "Hello, you!"
    attributes = (await first.describe()).search_attributes
    assert attributes["TemporalScheduledById"] == [name]
    assert attributes["TemporalScheduledStartTime"] == [info.recent_actions[0].scheduled_at]


async def test_describe_returns_the_created_schedule(client, name):
    all_day = dict(second=[ScheduleRange(0, 59)], minute=[ScheduleRange(0, 59)], hour=[ScheduleRange(0, 23)])
    schedule = Schedule(
        action=greeting(name, memo={"of": "the workflow"}, execution_timeout=timedelta(minutes=5)),
        spec=ScheduleSpec(
            calendars=[
                ScheduleCalendarSpec(hour=[ScheduleRange(8, 18, 2)], day_of_week=[ScheduleRange(1, 5)], comment="work")
            ],
            cron_expressions=["30 4 1 * *"],
            skip=[ScheduleCalendarSpec(month=[ScheduleRange(8)], **all_day)],
            jitter=timedelta(seconds=30),
            time_zone_name="Europe/Berlin",
        ),
        policy=SchedulePolicy(
            overlap=ScheduleOverlapPolicy.BUFFER_ONE, catchup_window=timedelta(hours=1), pause_on_failure=True
        ),
        state=ScheduleState(note="for now", paused=True, limited_actions=True, remaining_actions=7),
    )
    handle = await client.create_schedule(name, schedule, memo={"of": "the schedule"})
    with pytest.raises(ScheduleAlreadyRunningError):
        await client.create_schedule(name, schedule)
    described = await handle.describe()
    spec = described.schedule.spec
    assert (spec.time_zone_name, spec.jitter, spec.cron_expressions) == ("Europe/Berlin", timedelta(seconds=30), [])
    assert [calendar.comment for calendar in spec.calendars] == ["work", None]
    assert described.schedule.policy == schedule.policy
    assert described.schedule.state == schedule.state
    assert await described.memo_value("of") == "the schedule"
    # One time per remaining action, and none in the skipped month.
    times = described.info.next_action_times
    assert len(times) == 7 and times == sorted(times) and all(time.month != 8 for time in times)
    await handle.delete()
    with pytest.raises(RPCError) as missing:
        await handle.describe()
    assert missing.value.status == RPCStatusCode.NOT_FOUND


async def test_triggers_and_backfills(client, worker, name):
    paused = Schedule(action=greeting(name), spec=every(60), state=ScheduleState(paused=True))
    handle = await client.create_schedule(name, paused, trigger_immediately=True)
    assert (await wait_for_actions(handle, 1)).num_actions == 1
    start = datetime(2026, 1, 1, 12, 0, tzinfo=UTC)
    await handle.backfill(
        ScheduleBackfill(start_at=start, end_at=start + timedelta(minutes=300), overlap=ScheduleOverlapPolicy.ALLOW_ALL)
    )
    assert (await wait_for_actions(handle, 302)).num_actions == 302
    for minute in (0, 150, 300):
        backfilled = client.get_workflow_handle(f"{name}-{start + timedelta(minutes=minute):%Y-%m-%dT%H:%M:%SZ}")
        assert await backfilled.result() == "Hello, you!"
    await handle.delete()


async def test_pausing_and_limited_actions(client, worker, name):
    limited = ScheduleState(paused=True, limited_actions=True, remaining_actions=2)
    handle = await client.create_schedule(name, Schedule(action=greeting(name), spec=every(1), state=limited))
    await handle.unpause(note="go")
    await wait_for_actions(handle, 2)
    await trigger_next_second(handle, ScheduleOverlapPolicy.ALLOW_ALL)
    await wait_for_actions(handle, 3)
    described = await handle.describe()
    assert (described.info.num_actions, described.schedule.state.remaining_actions) == (3, 0)
    assert (described.info.next_action_times, described.schedule.state.note) == ([], "go")
    await handle.pause(note="stop")
    state = (await handle.describe()).schedule.state
    assert (state.paused, state.note) == (True, "stop")
    await handle.delete()


async def running_ids(handle):
    return [execution.workflow_id for execution in (await handle.describe()).info.running_actions]


async def trigger_next_second(handle, overlap=None):
    """Waits a second before triggering, because workflow ids include the time in whole seconds."""
    await asyncio.sleep(1.0)
    await handle.trigger(overlap=overlap)


async def test_overlap_policies(client, worker, name):
    waiting = greeting(name, Waiting.run, ())
    handle = await client.create_schedule(name, Schedule(action=waiting, spec=ScheduleSpec()))
    await handle.trigger()
    await wait_for_actions(handle, 1)
    [first] = await running_ids(handle)

    await trigger_next_second(handle)
    info = await wait_for_actions(handle, 1, skipped=1)
    assert (info.num_actions, info.num_actions_skipped_overlap) == (1, 1)

    for _ in range(2):
        await trigger_next_second(handle, ScheduleOverlapPolicy.BUFFER_ONE)
    info = await wait_for_actions(handle, 1, skipped=2)
    assert (info.num_actions, info.num_actions_skipped_overlap) == (1, 2)
    await client.get_workflow_handle(first).signal(Waiting.go)

    async def is_replaced(previous):
        running = await running_ids(handle)
        return len(running) == 1 and running[0] != previous

    await until(lambda: is_replaced(first))
    [second] = await running_ids(handle)

    await trigger_next_second(handle, ScheduleOverlapPolicy.CANCEL_OTHER)
    await until(lambda: is_replaced(second))
    assert (await client.get_workflow_handle(second).describe()).status == WorkflowExecutionStatus.CANCELED
    [third] = await running_ids(handle)

    await trigger_next_second(handle, ScheduleOverlapPolicy.TERMINATE_OTHER)
    await until(lambda: is_replaced(third))
    assert (await client.get_workflow_handle(third).describe()).status == WorkflowExecutionStatus.TERMINATED
    [fourth] = await running_ids(handle)

    await trigger_next_second(handle, ScheduleOverlapPolicy.ALLOW_ALL)
    await wait_for_actions(handle, 5)
    assert await running_ids(handle) == [fourth]

    for _ in range(3):
        await trigger_next_second(handle, ScheduleOverlapPolicy.BUFFER_ALL)
    for count in range(6, 9):
        for running in await running_ids(handle):
            await client.get_workflow_handle(running).signal(Waiting.go)
        await wait_for_actions(handle, count)
    await handle.delete()


async def test_passes_on_the_last_result_and_pauses_on_failure(client, worker, name):
    handle = await client.create_schedule(
        name, Schedule(action=greeting(name, LastResult.run, ()), spec=ScheduleSpec())
    )
    for expected in (1, 2, 3):
        await handle.trigger()
        recent = (await wait_for_actions(handle, expected)).recent_actions
        assert len(recent) == expected
        last = client.get_workflow_handle(
            recent[-1].action.workflow_id, run_id=recent[-1].action.first_execution_run_id
        )
        assert await last.result() == expected
    await handle.delete()

    failing = Schedule(
        action=greeting(f"{name}-f", Failing.run, ("broken",), retry_policy=None),
        spec=ScheduleSpec(),
        policy=SchedulePolicy(pause_on_failure=True),
    )
    failing.action.task_queue = name
    handle = await client.create_schedule(f"{name}-f", failing)
    await handle.trigger()

    async def is_paused():
        return (await handle.describe()).schedule.state.paused

    await until(is_paused)
    note = (await handle.describe()).schedule.state.note
    assert note.startswith(f"paused due to workflow failure: {name}-f-") and note.endswith(": broken"), note
    await handle.delete()


async def test_lists_and_filters_schedules(client, clients, name):
    ids = [f"{name}-{n}" for n in range(5)]
    for n, schedule_id in enumerate(ids):
        state = ScheduleState(paused=n % 2 == 0, note="listed")
        await client.create_schedule(schedule_id, Schedule(action=greeting(name), spec=every(3600), state=state))

    async def listed(client, query=None):
        entries = [entry async for entry in await client.list_schedules(query, page_size=2)]
        return sorted(entry.id for entry in entries if entry.id.startswith(name))

    for other in clients:
        assert await listed(other) == ids
        assert await listed(other, "TemporalSchedulePaused = false") == [ids[1], ids[3]]
        assert await listed(other, f"ScheduleId = '{ids[2]}'") == [ids[2]]
    with pytest.raises(RPCError) as error:
        await listed(client, "WorkflowId = 'x'")
    assert "cannot filter on" in str(error.value)
    workflows = [run async for run in client.list_workflows("WorkflowId STARTS_WITH 'temporal-sys-scheduler'")]
    assert workflows == [], "schedules must not be listed as workflows"
    for schedule_id in ids:
        await client.get_schedule_handle(schedule_id).delete()
    assert await listed(client) == []


async def test_normalizes_cron_and_calendar_strings(client, name):
    """Sends the raw requests of `temporal schedule create --cron/--calendar/--interval`, then lists matching times."""
    request = CreateScheduleRequest(namespace=client.namespace, schedule_id=name, request_id=name)
    spec = request.schedule.spec
    spec.cron_string.extend(["0 30 9 * * mon-fri * # stand-up", "@every 36h/12h"])
    spec.calendar.add(hour="17", day_of_week="Fri")
    request.schedule.state.paused = True
    created = await client.workflow_service.create_schedule(request)
    described = await client.workflow_service.describe_schedule(
        DescribeScheduleRequest(namespace=client.namespace, schedule_id=name)
    )
    assert described.conflict_token == created.conflict_token
    spec = described.schedule.spec
    assert (list(spec.cron_string), list(spec.calendar)) == ([], [])
    friday, standup = spec.structured_calendar
    assert (standup.comment, [(r.start, r.end, r.step) for r in standup.day_of_week]) == ("stand-up", [(1, 5, 1)])
    assert [(r.start, r.end, r.step) for r in friday.hour] == [(17, 17, 1)]
    assert [(i.interval.ToSeconds(), i.phase.ToSeconds()) for i in spec.interval] == [(36 * 3600, 12 * 3600)]

    matching = ListScheduleMatchingTimesRequest(namespace=client.namespace, schedule_id=name)
    matching.start_time.FromDatetime(datetime(2026, 1, 1))
    matching.end_time.FromDatetime(datetime(2026, 1, 4))
    times = await client.workflow_service.list_schedule_matching_times(matching)
    assert [f"{time.ToDatetime():%d %H:%M}" for time in times.start_time] == [
        "01 09:30",
        "01 12:00",
        "02 09:30",
        "02 17:00",
        "03 00:00",
    ]

    stale = UpdateScheduleRequest(
        namespace=client.namespace, schedule_id=name, conflict_token=b"\0" * 7 + b"\x09", request_id="u"
    )
    with pytest.raises(RPCError) as error:
        await client.workflow_service.update_schedule(stale)
    assert error.value.status == RPCStatusCode.FAILED_PRECONDITION

    count = await client.workflow_service.count_schedules(
        CountSchedulesRequest(namespace=client.namespace, query=f"ScheduleId = '{name}'")
    )
    assert count.count == 1
    await client.get_schedule_handle(name).delete()

    request.schedule.spec.cron_string.append("TZ=Nowhere/Land @daily")
    with pytest.raises(RPCError) as error:
        await client.workflow_service.create_schedule(request)
    assert error.value.message == "Invalid schedule spec: conflicting timezone names"


async def test_update_changes_future_actions(client, worker, name):
    handle = await client.create_schedule(name, Schedule(action=greeting(name), spec=every(3600)))

    def faster(input):
        schedule = input.description.schedule
        schedule.spec = every(1)
        return ScheduleUpdate(schedule)

    await handle.update(faster)
    described = await handle.describe()
    assert described.info.last_updated_at is not None
    await wait_for_actions(handle, 2)
    await handle.delete()


async def test_actions_run_exactly_once_when_leaders_are_killed(cluster, client, name):
    """Kills nodes 1 and 3 in turn while schedules run. Counting the starts needs no worker."""
    spec = every(1)
    options = {"policy": SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)}
    handles = [
        await client.create_schedule(f"{name}-{n}", Schedule(action=greeting(f"{name}-{n}"), spec=spec, **options))
        for n in range(6)
    ]
    try:
        for node in (1, 3):
            await asyncio.to_thread(cluster.kill, node)
            before = await actions(handles[0])
            await wait_for_actions(handles[0], before + 3)
            await asyncio.to_thread(cluster.restart, node)
        # A leadership transfer could keep a start in flight after the pause, and the counts below would differ.
        await asyncio.to_thread(wait_until_settled)
        for n, handle in enumerate(handles):
            await handle.pause()
            described = await handle.describe()
            count = described.info.num_actions
            assert (described.info.num_actions_missed_catchup_window, described.info.num_actions_skipped_overlap) == (
                0,
                0,
            )
            runs = [run async for run in client.list_workflows(f"TemporalScheduledById = '{name}-{n}'")]
            seconds = Counter(run.search_attributes["TemporalScheduledStartTime"][0] for run in runs)
            assert set(seconds.values()) == {1}, "a scheduled time ran twice"
            assert len(runs) == count
            first, last = min(seconds), max(seconds)
            assert (last - first).total_seconds() + 1 == count, "a scheduled time was skipped"
    finally:
        for handle in handles:
            await handle.delete()
