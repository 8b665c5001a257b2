"""Workflow activities: results, retries, timeouts, heartbeats, cancellation and asynchronous completion."""

import pytest
from temporalio.client import WorkflowFailureError
from temporalio.exceptions import ActivityError, ApplicationError

import activities
from conftest import until
from workflows import AwaitsAsyncCompletion, CancelsActivity, FanOut, Greeting, Retries, Timeouts


async def test_runs_a_workflow_with_one_activity(client, worker, name):
    assert await client.execute_workflow(Greeting.run, "World", id=name, task_queue=name) == "Hello, World!"


async def test_retries_heartbeats_and_failures(client, worker, name):
    result = await client.execute_workflow(Retries.run, id=name, task_queue=name)
    assert result == [
        3,
        2,
        [6, 10],
        ["MAXIMUM_ATTEMPTS_REACHED", "not yet", 2],
        ["NON_RETRYABLE_FAILURE", "Permanent", 42],
    ]


async def test_all_four_activity_timeouts_fire(client, worker, name):
    result = await client.execute_workflow(Timeouts.run, id=name, task_queue=name)
    assert result == ["START_TO_CLOSE", "SCHEDULE_TO_CLOSE", "SCHEDULE_TO_START", "HEARTBEAT"]


@pytest.mark.parametrize("kind", ["TRY_CANCEL", "WAIT_CANCELLATION_COMPLETED", "ABANDON"])
async def test_cancelling_an_activity(client, worker, name, kind):
    assert await client.execute_workflow(CancelsActivity.run, kind, id=name, task_queue=name) == "CancelledError"
    if kind == "WAIT_CANCELLATION_COMPLETED":
        assert activities.hang_states[name] == "cancelled"


async def test_completion_by_token(client, worker, name):
    handle = await client.start_workflow(AwaitsAsyncCompletion.run, name, id=name, task_queue=name)
    await until(lambda: name in activities.waiting)
    activity_handle = client.get_async_activity_handle(task_token=activities.waiting[name])
    await activity_handle.heartbeat("still there")
    await activity_handle.complete("done")
    assert await handle.result() == "done"


async def test_completion_by_id(client, worker, name):
    handle = await client.start_workflow(AwaitsAsyncCompletion.run, name, id=name, task_queue=name)
    await until(lambda: name in activities.waiting)
    activity_handle = client.get_async_activity_handle(workflow_id=name, run_id=handle.result_run_id, activity_id=name)
    await activity_handle.heartbeat("still there")
    description = await handle.describe()
    assert description.raw_description.pending_activities[0].activity_id == name
    await activity_handle.complete("by id")
    assert await handle.result() == "by id"


async def test_asynchronous_failure_fails_the_activity(client, worker, name):
    handle = await client.start_workflow(AwaitsAsyncCompletion.run, name, id=name, task_queue=name)
    await until(lambda: name in activities.waiting)
    activity_handle = client.get_async_activity_handle(workflow_id=name, run_id=handle.result_run_id, activity_id=name)
    await activity_handle.fail(ApplicationError("from outside", non_retryable=True))
    with pytest.raises(WorkflowFailureError) as failure:
        await handle.result()
    assert isinstance(failure.value.cause, ActivityError)
    assert failure.value.cause.cause.message == "from outside"


async def test_many_concurrent_activities(client, worker, name):
    assert await client.execute_workflow(FanOut.run, 100, id=name, task_queue=name) == 100
