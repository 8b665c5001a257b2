"""Pausing, resetting and updating standalone activities, their eager starts and principals, and batch jobs on them."""

import asyncio
import secrets
from datetime import timedelta

import pytest
import temporalio
from temporalio import activity
from temporalio.api.enums.v1 import BatchOperationState
from temporalio.api.workflowservice import v1 as api
from temporalio.client import ActivityExecutionStatus as Status
from temporalio.client import ActivityFailureError, ActivityOptionsKeys, Client
from temporalio.common import RetryPolicy
from temporalio.exceptions import TimeoutError, TimeoutType
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

import activities
from conftest import make_worker, rpc_error, until
from test_settings import server

HOUR = timedelta(hours=1)


class Interruptible:
    """An activity whose first run heartbeats until the server interrupts it. The second returns at once."""

    def __init__(self):
        self.started = asyncio.Event()
        self.interruption = None

    @activity.defn
    async def work(self) -> list:
        if self.started.is_set():
            return [activity.info().attempt, list(activity.info().heartbeat_details)]
        self.started.set()
        try:
            while True:
                activity.heartbeat("progress")
                await asyncio.sleep(0.05)
        finally:
            self.interruption = activity.cancellation_details()

    def worker(self, client, queue):
        throttle = timedelta(milliseconds=100)
        return Worker(client, task_queue=queue, activities=[self.work], max_heartbeat_throttle_interval=throttle)


def start(client, name, activity_type="greet", args=("World",), suffix="", **options):
    options.setdefault("start_to_close_timeout", HOUR)
    return client.start_activity(activity_type, args=args, id=name + suffix, task_queue=name, **options)


def reset(client, name, **fields):
    request = api.ResetActivityExecutionRequest(namespace=client.namespace, activity_id=name, **fields)
    return client.workflow_service.reset_activity_execution(request, retry=True)


async def reaches(handle, status):
    async def has_status():
        return (await handle.describe()).status == status

    await until(has_status)


async def info_of(client, name):
    request = api.DescribeActivityExecutionRequest(namespace=client.namespace, activity_id=name)
    return (await client.workflow_service.describe_activity_execution(request, retry=True)).info


def start_eagerly(client, name, **fields):
    fields = {"activity_type": {"name": "greet"}, "task_queue": {"name": name}, "start_to_close_timeout": HOUR} | fields
    request = api.StartActivityExecutionRequest(
        namespace=client.namespace, activity_id=name, request_id=name, request_eager_execution=True, **fields
    )
    return client.workflow_service.start_activity_execution(request, retry=True)


async def run_job(client, job_id, **fields):
    """Runs a batch job, and returns its description once it has completed."""
    ids = {"namespace": client.namespace, "job_id": job_id}
    await client.workflow_service.start_batch_operation(api.StartBatchOperationRequest(reason="test", **ids, **fields))

    def describe():
        return client.workflow_service.describe_batch_operation(api.DescribeBatchOperationRequest(**ids))

    async def has_completed():
        return (await describe()).state == BatchOperationState.BATCH_OPERATION_STATE_COMPLETED

    await until(has_completed)
    return await describe()


async def test_paused_attempt_is_interrupted_and_resumes_after_unpause(client, worker_client, name):
    policy = RetryPolicy(initial_interval=timedelta(milliseconds=10), maximum_attempts=2)
    async with (work := Interruptible()).worker(worker_client, name):
        handle = await start(client, name, "work", args=(), retry_policy=policy)
        await work.started.wait()
        await handle.pause(reason="wait")
        await reaches(handle, Status.PAUSED)
        assert work.interruption.paused
        query = f"TaskQueue = '{name}'"
        assert [it.status async for it in client.list_activities(query)] == [Status.PAUSED]
        assert (await client.count_activities(f"{query} AND ExecutionStatus = 'Running'")).count == 0
        groups = (await client.count_activities(f"{query} GROUP BY ExecutionStatus")).groups
        assert {group.group_values[0]: group.count for group in groups} == {"Paused": 1}
        assert (await rpc_error(handle.pause()))[0] == RPCStatusCode.FAILED_PRECONDITION
        await handle.unpause()
        assert await handle.result() == [2, ["progress"]]
    info = await info_of(client, name)
    assert (info.sdk_name, info.sdk_version) == ("temporal-python", temporalio.__version__)


async def test_reset_runs_the_only_attempt_again(client, worker_client, name):
    async with (work := Interruptible()).worker(worker_client, name):
        handle = await start(client, name, "work", args=(), retry_policy=RetryPolicy(maximum_attempts=1))
        await work.started.wait()
        await reset(client, name, reset_heartbeat=True, request_id=name)
        assert await handle.result() == [1, []]
        assert work.interruption.reset
    await reset(client, name, reset_heartbeat=True, request_id=name)


async def test_paused_activity_times_out(client, name):
    handle = await start(client, name, schedule_to_close_timeout=HOUR)
    await handle.pause()
    await handle.update_options([ActivityOptionsKeys.schedule_to_close_timeout.value_set(timedelta(milliseconds=300))])
    with pytest.raises(ActivityFailureError) as failure:
        await handle.result()
    assert isinstance(failure.value.cause, TimeoutError) and failure.value.cause.type == TimeoutType.SCHEDULE_TO_CLOSE


async def test_options_move_a_delayed_activity_to_a_worker(client, worker_client, name):
    handle = await start(client, name, start_delay=HOUR)
    moved = await handle.update_options([ActivityOptionsKeys.task_queue.value_set("elsewhere")])
    assert (moved.task_queue, (await handle.restore_original_options()).task_queue) == ("elsewhere", name)
    await handle.update_options([ActivityOptionsKeys.start_delay.value_set(timedelta(0))])
    async with make_worker(worker_client, name):
        assert await handle.result() == "Hello, World!"


async def test_eager_start_returns_the_first_task(client, clients, name):
    task = (await start_eagerly(client, name)).eager_activity_task
    assert (task.activity_id, task.attempt) == (name, 1)
    assert (await start_eagerly(clients[0], name)).eager_activity_task.started_time == task.started_time
    await client.get_async_activity_handle(task_token=task.task_token).complete("done")
    assert await client.get_activity_handle(name).result() == "done"
    assert (await info_of(client, name)).eager_execution_accepted
    delayed = await start_eagerly(client, f"{name}-later", start_delay=HOUR)
    assert delayed.started and not delayed.HasField("eager_activity_task")


async def test_batch_jobs_include_paused_activities(name):
    async with server("frontend.enableBatchOperationsForStandaloneActivities=true") as (client, _):
        handles = [await start(client, name, suffix=f"-{number}") for number in range(3)]
        await handles[0].pause()
        job = await run_job(client, "cancel", visibility_query=f"TaskQueue = '{name}'", cancel_activities_operation={})
        assert (job.complete_operation_count, job.failure_operation_count) == (3, 0)
        assert [(await handle.describe()).status for handle in handles] == [Status.CANCELED] * 3
        closed = [{"type": "EXECUTION_TYPE_ACTIVITY", "business_id": handles[0].id}]
        job = await run_job(client, "terminate", target_executions=closed, terminate_activities_operation={})
        assert (job.complete_operation_count, job.failure_operation_count) == (1, 0)


async def test_description_names_the_authenticated_callers(name, tmp_path):
    (tmp_path / "key").write_text(key := secrets.token_hex(32))
    flags = [f"--admin-key-file={tmp_path / 'key'}"]
    async with server("frontend.enablePrincipalPropagation=true", flags=flags) as (anonymous, _):
        client = await Client.connect(anonymous.service_client.config.target_host, api_key=key, tls=False)
        with pytest.raises(RPCError):
            await start(anonymous, name)
        handle = await start(client, name, activities.hang, args=[False])
        info = await info_of(client, name)
        caller = info.started_by_principal
        assert caller.type and caller.name_at_write_time and not info.HasField("last_worker_principal")
        poll = api.PollActivityTaskQueueRequest(namespace=client.namespace, task_queue={"name": name})
        await client.workflow_service.poll_activity_task_queue(poll, timeout=timedelta(seconds=30))
        info = await info_of(client, name)
        assert info.last_worker_principal == caller and not info.HasField("closed_by_principal")
        await handle.terminate()
        assert (await info_of(client, name)).closed_by_principal == caller
