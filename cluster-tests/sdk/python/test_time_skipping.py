"""Time skipping: the test service, launched by the SDK's test environment, and the settings of a single workflow."""

import asyncio
import contextlib
import functools
from datetime import UTC, datetime, timedelta

import nexusrpc
import pytest
from google.protobuf.empty_pb2 import Empty
from nexusrpc.handler import service_handler
from temporalio import activity, common, nexus, workflow
from temporalio.api.common.v1 import FastForwardConfig, TimeSkippingConfig, WorkflowExecution
from temporalio.api.enums.v1 import FastForwardPollingResult
from temporalio.api.nexus.v1 import EndpointTarget
from temporalio.api.testservice.v1 import SleepRequest, SleepUntilRequest, UnlockTimeSkippingRequest
from temporalio.api.workflowservice.v1 import (
    PollWorkflowExecutionTimeSkippingRequest,
    StartWorkflowExecutionRequest,
    UpdateWorkflowExecutionOptionsRequest,
)
from temporalio.client import Schedule, ScheduleActionStartWorkflow, ScheduleIntervalSpec, ScheduleSpec
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError
from temporalio.service import RPCStatusCode
from temporalio.testing import TimeSkipper, WorkflowEnvironment
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import rpc_error, until
from harness import PROGRAM, free_port, launch_environment
from test_nexus_operations import endpoint
from test_settings import counter, server

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
DAILY_RETRY = RetryPolicy(initial_interval=DAY, backoff_coefficient=1)


@activity.defn
async def succeed_on_third_attempt() -> None:
    if activity.info().attempt < 3:
        raise ApplicationError("not yet")


@workflow.defn
class Sleeps:
    """Sleeps for a number of days, and returns the whole days that have passed."""

    @workflow.run
    async def run(self, days: int) -> int:
        began = workflow.now()
        await workflow.sleep(days * DAY)
        return (workflow.now() - began).days


@workflow.defn
class Subscription:
    """Waits 30 days for a timer, 2 for retries and 7 for a child. Returns the days on its clock and on the child's."""

    @workflow.run
    async def run(self) -> list[int]:
        began = workflow.now()
        await workflow.sleep(30 * DAY)
        await workflow.execute_activity(succeed_on_third_attempt, start_to_close_timeout=HOUR, retry_policy=DAILY_RETRY)
        child = await workflow.execute_child_workflow(Sleeps.run, 7)
        return [(workflow.now() - began).days, child]


@workflow.defn
class Calls:
    """Runs the named activity, and returns its result."""

    @workflow.run
    async def run(self, name: str) -> int:
        return await workflow.execute_activity(name, start_to_close_timeout=HOUR, result_type=int)


@workflow.defn
class Abandons:
    """Ends while an activity waits for a worker and a child sleeps."""

    @workflow.run
    async def run(self) -> None:
        workflow.start_activity("missing", task_queue="unpolled", start_to_close_timeout=1000 * DAY)
        await workflow.start_child_workflow(Sleeps.run, 1, parent_close_policy=workflow.ParentClosePolicy.ABANDON)


@workflow.defn
class Outwaits:
    """Abandons a child without a worker, and returns the hours until an activity without a worker times out."""

    @workflow.run
    async def run(self) -> int:
        began, abandon = workflow.now(), dict(parent_close_policy=workflow.ParentClosePolicy.ABANDON)
        await workflow.start_child_workflow(Sleeps.run, 1, id="orphan", task_queue="nobody", **abandon)
        timeouts = dict(schedule_to_start_timeout=HOUR, start_to_close_timeout=HOUR)
        with contextlib.suppress(ActivityError):
            await workflow.execute_activity("missing", task_queue="nobody", **timeouts)
        await workflow.sleep(DAY)
        return (workflow.now() - began) // HOUR


@service_handler
class Naps:
    """A Nexus service whose operation fails once, and then starts a workflow that sleeps."""

    def __init__(self):
        self.seen = set()

    @nexus.workflow_run_operation
    async def nap(self, ctx: nexus.WorkflowRunOperationContext, days: int) -> nexus.WorkflowHandle[int]:
        if ctx.request_id not in self.seen:
            self.seen.add(ctx.request_id)
            raise nexusrpc.HandlerError("try again", type=nexusrpc.HandlerErrorType.UNAVAILABLE)
        return await ctx.start_workflow(Sleeps.run, days, id=ctx.request_id)


@workflow.defn
class CallsNexus:
    """Sleeps for 30 days, calls `nap` beside a long timer, and returns the days on its clock and on the handler's."""

    @workflow.run
    async def run(self, endpoint: str, days: int) -> list[int]:
        began = workflow.now()
        await workflow.sleep(30 * DAY)
        naps = workflow.create_nexus_client(service="Naps", endpoint=endpoint)
        call = naps.execute_operation("nap", days, output_type=int, schedule_to_close_timeout=20 * DAY)
        slept = await asyncio.wait_for(call, (10 * DAY).total_seconds())
        return [(workflow.now() - began).days, slept]


def make_worker(client, queue, *activities):
    return Worker(
        client,
        task_queue=queue,
        workflows=[Sleeps, Subscription, Calls, Abandons, CallsNexus, Outwaits],
        nexus_service_handlers=[Naps()],
        activities=[succeed_on_third_attempt, *activities],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )


@pytest.fixture
async def env():
    settings = [f"component.nexusoperations.retryPolicy.{key}Interval=12h" for key in ["initial", "max"]]
    settings.append("history.retentionTimerJitterDuration=250ms")
    start = functools.partial(
        WorkflowEnvironment.start_time_skipping,
        test_server_existing_path=PROGRAM,
        test_server_extra_args=[f"--dynamic-config-value={setting}" for setting in settings],
    )
    async with await launch_environment(start) as env:
        yield env


def naps_endpoint(client, name):
    return endpoint(client, name, EndpointTarget(worker={"namespace": "default", "task_queue": name}))


async def start_skipping(client, name, workflow_type, **fields):
    """Starts a workflow that skips time."""
    fields.setdefault("time_skipping_config", TimeSkippingConfig(enabled=True))
    fields.update(workflow_type={"name": workflow_type}, task_queue={"name": name})
    request = StartWorkflowExecutionRequest(namespace="default", workflow_id=name, request_id=name, **fields)
    await client.workflow_service.start_workflow_execution(request, retry=True)


async def days_skipped(env):
    return round((await env.get_current_time() - datetime.now(UTC)) / DAY)


async def completed(client, workflow_id):
    query = f"WorkflowId STARTS_WITH '{workflow_id}' AND ExecutionStatus = 'Completed'"
    return (await client.count_workflows(query)).count


async def test_test_server_skips_timers_retries_and_children(env, name):
    async with make_worker(env.client, name):
        handle = await env.client.start_workflow(Subscription.run, id=name, task_queue=name, run_timeout=3650 * DAY)
        assert await days_skipped(env) == 0
        assert await handle.result() == [39, 7]
        # The clock does not go on to the timeout of the closed run.
        assert await days_skipped(env) == 39
        # The SDK unlocks once for each result that it waits for.
        start = functools.partial(env.client.execute_workflow, Sleeps.run, task_queue=name)
        assert await asyncio.gather(*(start(days, id=f"{name}-{days}") for days in [1, 2, 3])) == [1, 2, 3]
        async with naps_endpoint(env.client, name) as naps:
            days = await env.client.execute_workflow(CallsNexus.run, args=[naps, 5], id="nexus", task_queue=name)
        assert days == [35, 5]
        # The first run closed more than a month ago on the server's clock, and retention has not removed it.
        assert (await handle.describe()).close_time < await env.get_current_time() - 35 * DAY


async def test_test_server_sleeps_through_cron_and_schedules(env, name):
    async with make_worker(env.client, name):
        await env.client.start_workflow(Sleeps.run, 0, id="cron", task_queue=name, cron_schedule="@every 24h")
        now = await env.get_current_time()
        # The first action is in twelve hours.
        offset = (now + 12 * HOUR - datetime.fromtimestamp(0, UTC)) % DAY
        spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=DAY, offset=timedelta(seconds=offset.seconds))])
        action = ScheduleActionStartWorkflow(Sleeps.run, 0, id="scheduled", task_queue=name)
        await env.client.create_schedule(name, Schedule(action=action, spec=spec))
        await env.sleep(5 * DAY + HOUR)
        assert [await completed(env.client, id) for id in ["cron", "scheduled"]] == [5, 5]
        assert await days_skipped(env) == 5


async def test_test_server_is_not_held_back_by_work_that_has_ended(env, name):
    service = env.client.test_service
    await service.unlock_time_skipping(UnlockTimeSkippingRequest())
    status, _ = await rpc_error(service.unlock_time_skipping(UnlockTimeSkippingRequest()))
    assert status == RPCStatusCode.FAILED_PRECONDITION
    await service.sleep(SleepRequest(duration=DAY))
    await service.sleep_until(SleepUntilRequest(timestamp=await env.get_current_time() + DAY))
    await service.sleep_until(SleepUntilRequest(timestamp=datetime.now(UTC)))
    assert await days_skipped(env) == 2

    @activity.defn
    async def oversleep() -> int:
        # The sleep outlasts the attempt.
        if activity.info().attempt == 1:
            await env.sleep(HOUR + timedelta(minutes=1))
        return activity.info().attempt

    async with make_worker(env.client, name, oversleep):
        assert await env.client.execute_workflow(Calls.run, "oversleep", id=name, task_queue=name) == 2
        await env.client.execute_workflow(Abandons.run, id=f"{name}-abandons", task_queue=name)
        stuck = await env.client.start_workflow(Sleeps.run, 1, id=f"{name}-stuck", task_queue="unpolled")
        await stuck.terminate()
        await env.sleep(10 * DAY)
        assert await days_skipped(env) >= 12


async def test_test_server_goes_on_without_tasks_that_nobody_polls(name, capfd):
    start = functools.partial(WorkflowEnvironment.start_time_skipping, test_server_existing_path=PROGRAM)
    async with await launch_environment(start) as env, make_worker(env.client, name):
        assert await env.client.execute_workflow(Outwaits.run, id=name, task_queue=name) == 25
    warnings = [line for line in capfd.readouterr().err.splitlines() if "no worker takes this task" in line]
    assert [sum(id in line and "nobody" in line for line in warnings) for id in [name, "orphan"]] == [1, 1], warnings


async def test_sdk_fast_forwards_workflows_and_schedules_on_a_development_server(name):
    start = functools.partial(WorkflowEnvironment.start_time_skipping_v2, dev_server_existing_path=PROGRAM)
    async with await launch_environment(start) as env, make_worker(env.client, name):
        with env.with_time_skipping_disabled():
            handle = await env.client.start_workflow(Sleeps.run, 30, id=name, task_queue=name)
        assert await env.fast_forward(handle, 10 * DAY)
        assert round((await env.get_current_time(handle) - datetime.now(UTC)) / DAY) == 10
        await env.fast_forward(handle)
        assert await handle.result() == 30

        # The first action is in twelve hours. Each workflow sleeps for a week on its own clock, and so skips none.
        offset = (datetime.now(UTC) + 12 * HOUR - datetime.fromtimestamp(0, UTC)) % DAY
        spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=DAY, offset=timedelta(seconds=offset.seconds))])
        action = ScheduleActionStartWorkflow(Sleeps.run, 7, id="scheduled", task_queue=name)
        schedule = await env.client.create_schedule(name, Schedule(action=action, spec=spec))
        status, _ = await rpc_error(env.set_schedule_time_skipping_config(schedule, common.TimeSkippingConfig()))
        assert status == RPCStatusCode.INVALID_ARGUMENT, "a schedule has no end to skip to"
        for step, days in [(3, 3), (2, 5)]:
            assert await env.fast_forward_schedule(schedule, step * DAY)
            info = (await schedule.describe()).info
            assert info.num_actions == await completed(env.client, "scheduled") == days
            assert round((info.time_skipping_info.current_time - datetime.now(UTC)) / DAY) == days
        starts = sorted([run.start_time async for run in env.client.list_workflows("WorkflowId STARTS_WITH 'sched'")])
        assert [round((start - starts[0]) / DAY) for start in starts] == [0, 1, 2, 3, 4]

        # A schedule without actions is not removed on the way.
        empty = await env.client.create_schedule("empty", Schedule(action=action, spec=ScheduleSpec()))
        assert await env.fast_forward_schedule(empty, 30 * DAY)


async def test_schedules_skip_no_time_on_a_cluster_by_default(client, name):
    action = ScheduleActionStartWorkflow(Sleeps.run, 0, id=name, task_queue=name)
    schedule = await client.create_schedule(name, Schedule(action=action, spec=ScheduleSpec()))
    status, _ = await rpc_error(TimeSkipper(client).fast_forward_schedule(schedule, DAY))
    assert status == RPCStatusCode.PERMISSION_DENIED
    await schedule.delete()


async def test_cluster_has_no_test_service(client):
    status, _ = await rpc_error(client.test_service.get_current_time(Empty()))
    assert status == RPCStatusCode.UNIMPLEMENTED


async def test_workflow_skips_time_on_a_cluster(client, worker_client, name):
    service, execution = client.workflow_service, WorkflowExecution(workflow_id=name)
    results = FastForwardPollingResult

    async def poll(id):
        request = PollWorkflowExecutionTimeSkippingRequest(
            namespace="default", workflow_execution=execution, fast_forward_id=id
        )
        while True:
            response = await service.poll_workflow_execution_time_skipping(request, retry=True)
            if response.fast_forward_polling_result != results.FAST_FORWARD_POLLING_RESULT_POLL_TIMEOUT:
                return response

    def fast_forward(id, days):
        return TimeSkippingConfig(enabled=True, fast_forward_config=FastForwardConfig(id=id, duration=days * DAY))

    await start_skipping(client, name, "Subscription", time_skipping_config=fast_forward("first", 10))
    handle = client.get_workflow_handle(name)
    # No worker is polling yet, so this has to wait.
    first = asyncio.create_task(poll("first"))
    assert "does not match" in (await poll("other")).failed_reason
    async with make_worker(worker_client, name):
        assert (await first).fast_forward_polling_result == results.FAST_FORWARD_POLLING_RESULT_FAST_FORWARD_COMPLETED
        info = (await handle.describe()).raw_description.workflow_extended_info.time_skipping_info
        assert round((info.current_time.ToDatetime(UTC) - datetime.now(UTC)) / DAY) == 10
        assert not info.effective_config.enabled

        update = UpdateWorkflowExecutionOptionsRequest(
            namespace="default",
            workflow_execution=execution,
            workflow_execution_options={"time_skipping_config": fast_forward("second", 100)},
            update_mask={"paths": ["time_skipping_config"]},
        )
        await service.update_workflow_execution_options(update, retry=True)
        assert (await poll("second")).failed_reason == "the execution ended before the fast-forward completed"
        # The child's days pass on its own clock only.
        assert await handle.result() == [32, 7]


async def test_newer_name_of_the_setting_applies(name):
    async with server("system.workflowTimeSkippingEnabled=false") as (client, _):
        assert (await rpc_error(start_skipping(client, name, "Sleeps")))[0] == RPCStatusCode.UNIMPLEMENTED


async def test_metrics_count_skips(name):
    port = free_port()
    async with server(flags=[f"--metrics-port={port}"]) as (client, _):
        await start_skipping(client, name, "Sleeps", workflow_start_delay=DAY)
        metric = "execution_time_skipping_transitioned_count"
        await until(lambda: counter(port, metric))
        assert counter(port, metric) == 1


async def test_nexus_operation_holds_back_the_clock_of_its_caller(client, worker_client, name):
    async with naps_endpoint(client, name) as naps, make_worker(worker_client, name):
        await start_skipping(client, name, "CallsNexus", input=await client.data_converter.encode_wrapper([naps, 0]))
        assert await client.get_workflow_handle(name).result() == [30, 0]
