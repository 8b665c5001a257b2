"""Idle schedules, starts that have to wait, and what lists say about both."""

import asyncio
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from temporalio.api.workflowservice.v1 import UpdateNamespaceRequest
from temporalio.client import (
    Schedule,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleState,
    ScheduleUpdate,
)
from temporalio.service import RPCStatusCode

from conftest import rpc_error, until
from harness import PROGRAM, TIMEOUT, free_port
from test_schedules import every, greeting, wait_for_actions
from test_settings import counter, server

pytestmark = pytest.mark.long

ALLOW_ALL = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)
SOFT_DELETION = "namespace soft-delete -n default --yes", "namespace undelete -n default"


async def listed(client, query):
    return {entry.id: entry async for entry in await client.list_schedules(query)}


async def until_info(handle, condition):
    async def holds():
        return condition((await handle.describe()).raw_description.info)

    await until(holds)


async def until_past(time):
    async def is_past():
        return datetime.now(UTC) > time

    await until(is_past)


async def test_an_idle_schedule_is_removed_after_the_configured_period(name):
    port = free_port()
    async with server('scheduler.tweakables={"IdleTime": "1s"}', flags=[f"--metrics-port={port}"]) as (client, _):
        manual = Schedule(greeting(name), ScheduleSpec(), ALLOW_ALL)
        await client.create_schedule("running", manual, trigger_immediately=True)
        await client.create_schedule("paused", Schedule(manual.action, manual.spec, state=ScheduleState(paused=True)))
        idle = await client.create_schedule("idle", manual)

        async def is_counted():
            return counter(port, "schedule_idle_removals") == 1

        await until(is_counted)
        assert (await rpc_error(idle.describe()))[0] == RPCStatusCode.NOT_FOUND
        assert set(await listed(client, "")) == {"running", "paused"}


async def test_schedules_are_found_by_their_progress(client, name):
    async def found(condition):
        entries = await listed(client, f"ScheduleId STARTS_WITH '{name}' AND {condition}")
        return {id.removeprefix(name): entry for id, entry in entries.items()}

    manual = Schedule(greeting(name), ScheduleSpec(), SchedulePolicy(overlap=ScheduleOverlapPolicy.BUFFER_ALL))
    idle = await client.create_schedule(f"{name}idle", manual)
    due = await client.create_schedule(f"{name}due", Schedule(greeting(name), every(10**8)))
    busy = await client.create_schedule(f"{name}busy", manual, trigger_immediately=True)
    await wait_for_actions(busy, 1)
    await busy.trigger()
    assert set(await found("ScheduleNextActionTime > NOW()")) == {"due"}
    assert set(await found("ScheduleRunningWorkflowCount = 1 AND ScheduleBufferedStartsCount = 1")) == {"busy"}
    assert set(await found("ScheduleRunningWorkflowCount = 0")) == {"idle", "due"}
    [entry] = (await found("ScheduleIdleCloseTime IS NOT NULL")).values()
    [attribute] = entry.typed_search_attributes
    removal = (await idle.describe()).info.created_at + timedelta(days=7)
    assert (entry.id, attribute.key.name, attribute.value) == (idle.id, "ScheduleIdleCloseTime", removal)
    await asyncio.gather(idle.delete(), due.delete(), busy.delete())


async def test_responses_follow_the_newer_scheduler(client, name):
    policy = SchedulePolicy(catchup_window=timedelta(0))
    handle = await client.create_schedule(name, Schedule(greeting(name), every(1), policy, ScheduleState(paused=True)))
    described = await handle.describe()
    assert described.schedule.policy.catchup_window == timedelta(days=365)
    assert described.raw_description.info.state_size_bytes > 0
    await until_past(first := described.info.next_action_times[0])
    times = (await listed(client, f"ScheduleId = '{name}'"))[name].info.next_action_times
    assert len(times) == 5 and times[0] > first
    await handle.delete()


async def test_starts_that_a_quota_blocks_obey_their_schedule(name):
    settings = ["bristlecone.maxOpenWorkflows=1", 'scheduler.tweakables={"MinCatchupWindow": "1s"}']
    async with server(*settings) as (client, _):
        blocker = await client.start_workflow("Idle", id=name, task_queue=name)
        short = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL, catchup_window=timedelta(seconds=1))
        paused, deleted, late = [
            await client.create_schedule(id, Schedule(greeting(id), every(1), policy))
            for id, policy in [("paused", ALLOW_ALL), ("deleted", ALLOW_ALL), ("late", short)]
        ]
        for handle in paused, deleted:
            await until_info(handle, lambda info: info.buffer_size >= 2)
        [stuck] = (await listed(client, "ScheduleBufferedStartsCount >= 2"))["paused"].typed_search_attributes
        assert "maxOpenWorkflows" in stuck.value[0]
        await until_info(late, lambda info: info.missed_catchup_window > 0)
        await deleted.delete()
        for handle in paused, late:
            await handle.pause()
            await until_info(handle, lambda info: info.buffer_size == 0)

        # A trigger waits through a pause. It would not get the only place if an aborted start took that.
        await paused.trigger()
        await until_info(paused, lambda info: info.buffer_size == 1)
        await blocker.terminate()
        await until_info(paused, lambda info: (info.action_count, info.buffer_size) == (1, 0))
        assert (await client.count_workflows()).count == 2


@pytest.mark.parametrize("cause", ["rate limit", "hold"])
async def test_a_pause_drops_the_actions_that_wait_for(cause, name):
    rate = 1e-8 if cause == "rate limit" else 0
    async with server(f"worker.schedulerNamespaceStartWorkflowRPS={rate}") as (client, process):

        def cluster(verb):
            if cause == "hold":
                subprocess.run([PROGRAM, "cluster", verb, f"--address={process.address}"], check=True, timeout=TIMEOUT)

        schedule = Schedule(greeting(name), every(1), ALLOW_ALL, ScheduleState(paused=True))
        handle = await client.create_schedule(name, schedule)
        cluster("hold")
        await handle.unpause()
        await until_past(datetime.now(UTC) + timedelta(seconds=1))
        if rate:
            await until(lambda: listed(client, "ScheduleBufferedStartsCount > 0"))
        await handle.pause()
        cluster("resume")
        await until_info(handle, lambda info: info.buffer_size == 0)
        assert (await client.count_workflows()).count == 0


@pytest.mark.parametrize("stop, resume", [("cluster hold", "cluster resume"), SOFT_DELETION])
async def test_an_idle_period_that_ends_during_a_stop_starts_again(stop, resume, name):
    settings = ['scheduler.tweakables={"IdleTime": "1s"}', 'bristlecone.resumeGracePeriod="1h"']
    async with server(*settings) as (client, process):

        def run(command):
            subprocess.run([PROGRAM, *command.split(), f"--address={process.address}"], check=True, timeout=TIMEOUT)

        # The grace period of this first stop keeps the schedule until the second one, however slow the machine is.
        run(stop)
        run(resume)
        await client.create_schedule(name, Schedule(greeting(name), ScheduleSpec()))
        run(stop)
        await until_past(ended := datetime.now(UTC) + timedelta(seconds=1))
        run(resume)
        await until(lambda: listed(client, f"ScheduleIdleCloseTime > '{ended.isoformat()}'"))


async def test_blocked_starts_follow_a_new_limit_or_overlap_policy(name):
    async with server("bristlecone.maxOpenWorkflows=1") as (client, _):
        await client.start_workflow("Idle", id=name, task_queue=name)

        async def check(id, policy, state, waiting):
            handle = await client.create_schedule(id, Schedule(greeting(id), every(1), ALLOW_ALL))
            await until_info(handle, lambda info: info.buffer_size >= 2)
            await handle.update(lambda _: ScheduleUpdate(Schedule(greeting(id), ScheduleSpec(), policy, state)))

            async def has_settled():
                described = (await handle.describe()).raw_description
                return (described.info.buffer_size, described.schedule.state.remaining_actions) == (waiting, 0)

            await until(has_settled)

        await asyncio.gather(
            check("none", ALLOW_ALL, ScheduleState(limited_actions=True), 0),
            check("one", ALLOW_ALL, ScheduleState(limited_actions=True, remaining_actions=1), 1),
            check("skip", SchedulePolicy(), ScheduleState(), 1),
        )


@pytest.mark.parametrize("cause", ["paused", "deprecated"])
async def test_an_action_that_cannot_start_terminates_nothing(cause, name):
    async with server() as (client, _):
        schedule = Schedule(greeting(name), every(1), SchedulePolicy(overlap=ScheduleOverlapPolicy.BUFFER_ALL))
        handle = await client.create_schedule(name, schedule, trigger_immediately=True)
        await until_info(handle, lambda info: info.running_workflows and info.buffer_size)
        if cause == "deprecated":
            state = {"state": "NAMESPACE_STATE_DEPRECATED"}
            request = UpdateNamespaceRequest(namespace=client.namespace, update_info=state)
            await client.workflow_service.update_namespace(request)
        schedule.policy.overlap, schedule.state.paused = ScheduleOverlapPolicy.TERMINATE_OTHER, cause == "paused"
        await handle.update(lambda _: ScheduleUpdate(schedule))
        await until_past(datetime.now(UTC) + timedelta(seconds=1))
        assert [run.status.name async for run in client.list_workflows()] == ["RUNNING"]
