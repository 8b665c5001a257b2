"""Standalone activities, and task queue rate limits, priorities and fairness."""

import asyncio
from datetime import timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from temporalio.api.common.v1 import ActivityType, Link, OnConflictOptions, WorkflowExecution
from temporalio.api.enums.v1 import ActivityIdConflictPolicy, PendingActivityState, TaskQueueType
from temporalio.api.taskqueue.v1 import RateLimit, TaskQueue
from temporalio.api.workflowservice.v1 import (
    DeleteActivityExecutionRequest,
    DescribeActivityExecutionRequest,
    DescribeTaskQueueRequest,
    DescribeWorkflowExecutionRequest,
    StartActivityExecutionRequest,
    UpdateTaskQueueConfigRequest,
)
from temporalio.client import ActivityExecutionStatus, ActivityFailureError
from temporalio.common import ActivityIDConflictPolicy, ActivityIDReusePolicy, Priority, RetryPolicy
from temporalio.exceptions import ActivityAlreadyStartedError, ApplicationError, TerminatedError, TimeoutError
from temporalio.service import RPCError, RPCStatusCode

import activities
from conftest import make_worker, rpc_error, settled_terms, until, wait_until_settled

TIMEOUT = timedelta(seconds=10)


def start(client, activity, *args, name, suffix="", **options):
    options.setdefault("start_to_close_timeout", TIMEOUT)
    return client.start_activity(activity, args=args, id=name + suffix, task_queue=name, **options)


async def test_completes_and_is_described_on_every_node(client, clients, worker, name):
    handle = await start(client, activities.greet, "World", name=name, summary="says hello")
    assert await handle.result() == "Hello, World!"
    for other in clients:
        description = await other.get_activity_handle(name, run_id=handle.run_id).describe()
        assert description.status == ActivityExecutionStatus.COMPLETED
        assert (description.activity_type, description.attempt) == ("greet", 1)
        assert description.close_time is not None and description.last_worker_identity


async def test_attempts_and_failures(client, worker, name):
    policy = RetryPolicy(initial_interval=timedelta(milliseconds=50))
    assert (
        await (
            await start(client, activities.fail_until, 3, name=name, suffix="-retries", retry_policy=policy)
        ).result()
        == 3
    )
    assert await (
        await start(client, activities.count_with_heartbeats, 10, name=name, suffix="-beats", retry_policy=policy)
    ).result() == [6, 10]
    with pytest.raises(ActivityFailureError) as failure:
        await (await start(client, activities.fail_permanently, "never", name=name, suffix="-fails")).result()
    assert isinstance(failure.value.cause, ApplicationError) and failure.value.cause.type == "Permanent"


async def test_timeouts(client, worker, name):
    short = timedelta(milliseconds=400)
    once = RetryPolicy(maximum_attempts=1)
    kinds = {
        "START_TO_CLOSE": dict(start_to_close_timeout=short, retry_policy=once),
        "HEARTBEAT": dict(heartbeat_timeout=short, retry_policy=once),
        "SCHEDULE_TO_CLOSE": dict(schedule_to_close_timeout=short, start_to_close_timeout=None),
    }
    for kind, options in kinds.items():
        handle = await start(client, activities.hang, False, name=name, suffix=kind, **options)
        with pytest.raises(ActivityFailureError) as failure:
            await handle.result()
        assert isinstance(failure.value.cause, TimeoutError), kind
        assert (await handle.describe()).status == ActivityExecutionStatus.TIMED_OUT
    unpolled = await client.start_activity(
        activities.greet,
        "x",
        id=name,
        task_queue=name + "-unpolled",
        start_to_close_timeout=TIMEOUT,
        schedule_to_start_timeout=short,
    )
    with pytest.raises(ActivityFailureError):
        await unpolled.result()


async def test_cancel_and_terminate(client, worker, name):
    handle = await start(client, activities.hang, True, name=name, heartbeat_timeout=TIMEOUT)

    async def started():
        return (await handle.describe()).last_started_time is not None

    await until(started)
    await handle.cancel(reason="enough")
    with pytest.raises(ActivityFailureError):
        await handle.result()
    description = await handle.describe()
    assert (description.status, description.canceled_reason) == (ActivityExecutionStatus.CANCELED, "enough")

    handle = await start(client, activities.hang, True, name=name, suffix="-2", heartbeat_timeout=TIMEOUT)
    await handle.terminate(reason="now")
    with pytest.raises(ActivityFailureError) as failure:
        await handle.result()
    assert isinstance(failure.value.cause, TerminatedError) and "now" in str(failure.value.cause)


async def test_ids_and_policies(client, worker, name):
    first = await start(client, activities.hang, True, name=name, heartbeat_timeout=TIMEOUT)
    with pytest.raises(ActivityAlreadyStartedError):
        await start(client, activities.greet, "x", name=name)
    same = await start(
        client, activities.greet, "x", name=name, id_conflict_policy=ActivityIDConflictPolicy.USE_EXISTING
    )
    assert same.run_id == first.run_id
    await first.terminate()
    again = await start(
        client, activities.greet, "x", name=name, id_reuse_policy=ActivityIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY
    )
    assert again.run_id != first.run_id and await again.result() == "Hello, x!"
    with pytest.raises(ActivityAlreadyStartedError):
        await start(
            client, activities.greet, "x", name=name, id_reuse_policy=ActivityIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY
        )
    assert (await first.describe()).status == ActivityExecutionStatus.TERMINATED


async def test_second_start_attaches_its_request_id_and_links(client, clients, name):
    """No worker runs, so the first run stays open. An attached request id resolves to it on every node."""

    def send_start(via, request_id, **options):
        request = StartActivityExecutionRequest(
            namespace=client.namespace,
            request_id=request_id,
            activity_id=name,
            activity_type=ActivityType(name="greet"),
            task_queue=TaskQueue(name=name),
            start_to_close_timeout=Duration(seconds=10),
            **options,
        )
        return via.workflow_service.start_activity_execution(request)

    use = dict(id_conflict_policy=ActivityIdConflictPolicy.ACTIVITY_ID_CONFLICT_POLICY_USE_EXISTING)
    first = await send_start(client, "first")
    link = Link(batch_job=Link.BatchJob(job_id="job"))
    attach = OnConflictOptions(attach_request_id=True, attach_links=True)
    second = await send_start(client, "second", links=[link], on_conflict_options=attach, **use)
    assert (first.started, second.started, second.run_id) == (True, False, first.run_id)
    assert (await send_start(clients[0], "second")).run_id == first.run_id
    request = DescribeActivityExecutionRequest(namespace=client.namespace, activity_id=name)
    assert list((await clients[2].workflow_service.describe_activity_execution(request)).info.links) == [link]
    status, message = await rpc_error(send_start(client, "third"))
    assert (status.name, message) == ("ALREADY_EXISTS", "activity execution already started")
    only_callbacks = OnConflictOptions(attach_completion_callbacks=True)
    status, message = await rpc_error(send_start(client, "third", on_conflict_options=only_callbacks, **use))
    assert status.name == "INVALID_ARGUMENT" and "requires attach_request_id" in message
    await client.get_activity_handle(name).terminate()


async def test_visibility_separates_activities_from_workflows(client, worker, name):
    handles = [await start(client, activities.greet, str(n), name=name, suffix=f"-{n}") for n in range(3)]
    await asyncio.gather(*[handle.result() for handle in handles])
    waiting = await start(client, activities.greet, "later", name=name, suffix="-later", start_delay=timedelta(hours=1))
    query = f"TaskQueue = '{name}'"
    listed = [execution async for execution in client.list_activities(query)]
    assert sorted(e.activity_id for e in listed) == sorted(h.id for h in [*handles, waiting])
    assert [e.activity_id async for e in client.list_activities(f"ActivityId = '{name}-1'")] == [f"{name}-1"]
    assert (
        await client.count_activities(f"{query} AND ExecutionStatus = 'Completed' AND ActivityType = 'greet'")
    ).count == 3
    groups = (await client.count_activities(f"{query} GROUP BY ExecutionStatus")).groups
    assert {group.group_values[0]: group.count for group in groups} == {"Completed": 3, "Running": 1}
    assert (await client.count_workflows(query)).count == 0
    with pytest.raises(RPCError) as error:
        await client.workflow_service.describe_workflow_execution(
            DescribeWorkflowExecutionRequest(
                namespace=client.namespace, execution=WorkflowExecution(workflow_id=f"temporal-sys-activity:{name}-1")
            )
        )
    assert error.value.status == RPCStatusCode.INVALID_ARGUMENT
    delete = DeleteActivityExecutionRequest(namespace=client.namespace, activity_id=waiting.id)
    await client.workflow_service.delete_activity_execution(delete)
    assert (await client.count_activities(query)).count == 3
    with pytest.raises(RPCError) as not_found:
        await waiting.describe()
    assert not_found.value.status == RPCStatusCode.NOT_FOUND


@pytest.mark.long
async def test_deletion_wakes_a_waiting_caller(client, name):
    """A waiting caller sees the deletion as a termination. Repeats if the deletion arrives before the long poll."""

    async def sees_termination():
        handle = await start(client, activities.greet, "x", name=name)
        waiting = asyncio.create_task(handle.result())
        await asyncio.sleep(0.1)
        delete = DeleteActivityExecutionRequest(namespace=client.namespace, activity_id=handle.id)
        await client.workflow_service.delete_activity_execution(delete)
        try:
            await asyncio.wait_for(waiting, 20)
        except ActivityFailureError as failure:
            return isinstance(failure.cause, TerminatedError)
        except RPCError as not_found:
            assert not_found.status == RPCStatusCode.NOT_FOUND
        return False

    await until(sees_termination)


async def test_pause_and_unpause(client, worker_client, name):
    handle = await start(client, activities.greet, "World", name=name)
    await handle.pause(reason="wait")
    async with make_worker(worker_client, name):
        request = DescribeActivityExecutionRequest(namespace=client.namespace, activity_id=handle.id)
        described = await client.workflow_service.describe_activity_execution(request)
        assert described.info.run_state == PendingActivityState.PENDING_ACTIVITY_STATE_PAUSED
        await handle.unpause()
        assert await handle.result() == "Hello, World!"


@pytest.mark.long
async def test_activities_complete_after_a_node_is_killed(cluster, client, clients, name):
    """Kills and restarts node 1 while activities are in various states. Every activity must still complete."""
    policy = RetryPolicy(initial_interval=timedelta(milliseconds=50))
    handles = [
        await start(client, activities.fail_until, 2, name=name, suffix=f"-{n}", retry_policy=policy) for n in range(10)
    ]
    async with make_worker(clients[2], name):
        results = asyncio.gather(*[handle.result() for handle in handles])
        await asyncio.to_thread(cluster.kill, 1)
        try:
            handles = [await start(client, activities.greet, str(n), name=name, suffix=f"-late-{n}") for n in range(10)]
            assert await asyncio.gather(*[handle.result() for handle in handles]) == [f"Hello, {n}!" for n in range(10)]
            # An attempt that was recorded but never reached a worker times out, so there may be more than two.
            assert all(attempt >= 2 for attempt in await results)
        finally:
            await asyncio.to_thread(cluster.restart, 1)


async def describe_queue(client, name):
    return await client.workflow_service.describe_task_queue(
        DescribeTaskQueueRequest(
            namespace=client.namespace,
            task_queue=TaskQueue(name=name),
            task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY,
            report_stats=True,
            report_config=True,
        )
    )


def update_queue_config(client, name, **changes):
    return client.workflow_service.update_task_queue_config(
        UpdateTaskQueueConfigRequest(
            namespace=client.namespace,
            identity="operator",
            task_queue=name,
            task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY,
            **changes,
        )
    )


async def test_queue_rate_limit_blocks_dispatch_until_removed(client, clients, name):
    update = UpdateTaskQueueConfigRequest.RateLimitUpdate(rate_limit=RateLimit(requests_per_second=0), reason="stop")
    response = await update_queue_config(client, name, update_queue_rate_limit=update)
    assert response.config.queue_rate_limit.metadata.update_identity == "operator"
    handle = await start(client, activities.greet, "World", name=name)
    async with make_worker(clients[2], name):

        async def is_throttled():
            described = await describe_queue(clients[0], name)
            return described.stats.rate_limiting_active and described.stats.approximate_backlog_count == 1

        await until(is_throttled)
        described = await describe_queue(clients[0], name)
        assert described.config.queue_rate_limit.metadata.reason == "stop"
        assert described.effective_rate_limit.requests_per_second == 0
        assert (await handle.describe()).last_started_time is None
        await update_queue_config(client, name, update_queue_rate_limit=UpdateTaskQueueConfigRequest.RateLimitUpdate())
        assert await handle.result() == "Hello, World!"


async def dispatch_order(client, worker_client, queue):
    """Queues activities of mixed priority and fairness key, runs them serially, and returns their labels in order."""
    await update_queue_config(client, queue, set_fairness_weight_overrides={"heavy": 3})
    tasks = [
        *[("many", Priority(fairness_key="heavy"))] * 40,
        *[("few", Priority(fairness_key="light"))] * 12,
        ("last", Priority(priority_key=5)),
        ("first", Priority(priority_key=1)),
    ]
    handles = [
        await start(client, activities.greet, label, name=queue, suffix=f"-{n}-{label}", priority=priority)
        for n, (label, priority) in enumerate(tasks)
    ]

    async def all_are_queued():
        by_priority = (await describe_queue(client, queue)).stats_by_priority_key
        return {level: stats.approximate_backlog_count for level, stats in by_priority.items()} == {1: 1, 3: 52, 5: 1}

    await until(all_are_queued)
    async with make_worker(worker_client, queue, max_concurrent_activities=1, max_concurrent_activity_task_polls=1):
        results = await asyncio.gather(*[handle.result() for handle in handles])
    assert results == [f"Hello, {label}!" for label, _ in tasks]
    closed = [(e.close_time, e.activity_id) async for e in client.list_activities(f"TaskQueue = '{queue}'")]
    return [activity_id.rsplit("-", 1)[1] for _, activity_id in sorted(closed)]


@pytest.mark.long
async def test_priorities_are_strict_and_keys_are_fair(client, worker_client, name):
    # Order is strict only while leaders stay in place: a task that is claimed during a leadership transfer is retried
    # after a pause, and other tasks overtake it. CPU starvation can cause a transfer, so such a run is repeated.
    for attempt in range(3):
        terms = await asyncio.to_thread(wait_until_settled)
        order = await dispatch_order(client, worker_client, f"{name}-{attempt}")
        if await asyncio.to_thread(settled_terms) == terms:
            break
    assert (order[0], order[-1]) == ("first", "last"), order
    assert 8 <= order[1:41].count("few") <= 12, "the light key gets a quarter of the dispatches"


@pytest.mark.long
async def test_fairness_key_is_not_blocked_by_another_keys_backlog(client, clients, name):
    """One key has more tasks than the shards can offer and is rate limited. A later key must not wait behind it."""
    flood = 2_400
    limit = UpdateTaskQueueConfigRequest.RateLimitUpdate(rate_limit=RateLimit(requests_per_second=1))
    await update_queue_config(client, name, update_fairness_key_rate_limit_default=limit)

    def enqueue(key, number, priority_key=3):
        priority = Priority(priority_key=priority_key, fairness_key=key)
        return start(client, activities.greet, key, name=name, suffix=f"-{key}-{number}", priority=priority)

    for first in range(0, flood, 100):
        await asyncio.gather(*(enqueue("flood", number) for number in range(first, first + 100)))
    late = await enqueue("late", 0)
    await enqueue("last", 0, priority_key=5)

    async def all_are_counted():
        by_priority = (await describe_queue(client, name)).stats_by_priority_key
        return {level: stats.approximate_backlog_count for level, stats in by_priority.items()} == {3: flood + 1, 5: 1}

    await until(all_are_counted)
    async with make_worker(clients[2], name):
        assert await late.result() == "Hello, late!"
    assert (await client.count_activities(f"TaskQueue = '{name}' AND ExecutionStatus = 'Completed'")).count < 100
