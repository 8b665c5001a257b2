"""Test activities whose behaviour is controlled by their input."""

import asyncio
from datetime import timedelta

from temporalio import activity
from temporalio.exceptions import ApplicationError

# Task tokens of activities that await asynchronous completion, by activity id.
waiting = {}
# The state of each workflow's `hang` activity ("running" or "cancelled"), by workflow id.
hang_states = {}


@activity.defn
async def greet(name: str) -> str:
    return f"Hello, {name}!"


@activity.defn
async def fail_until(attempt: int) -> int:
    """Fails every attempt before number `attempt`, then returns the attempt number."""
    if activity.info().attempt < attempt:
        raise ApplicationError("not yet", activity.info().attempt)
    return activity.info().attempt


@activity.defn
async def fail_permanently(message: str) -> None:
    raise ApplicationError(message, 42, type="Permanent", non_retryable=True)


@activity.defn
async def back_off() -> int:
    """Fails once and overrides the delay before the retry."""
    if activity.info().attempt == 1:
        raise ApplicationError("later", next_retry_delay=timedelta(milliseconds=300))
    return activity.info().attempt


@activity.defn
async def count_with_heartbeats(steps: int) -> list[int]:
    """Counts to `steps`, failing halfway on the first attempt and resuming from the heartbeat details.

    Returns [first step of the successful attempt, steps].
    """
    details = activity.info().heartbeat_details
    first = details[0] if details else 0
    for step in range(first, steps):
        activity.heartbeat(step + 1)
        await asyncio.sleep(0.05)
        if step == steps // 2 and activity.info().attempt == 1:
            raise ApplicationError("died")
    return [first, steps]


@activity.defn
async def hang(heartbeats: bool) -> None:
    """Runs until it is cancelled."""
    hang_states[activity.info().workflow_id] = "running"
    try:
        while True:
            if heartbeats:
                activity.heartbeat()
            await asyncio.sleep(0.05)
    except asyncio.CancelledError:
        hang_states[activity.info().workflow_id] = "cancelled"
        raise


@activity.defn
async def wait_for_hang() -> None:
    """Returns once this workflow's `hang` activity has started."""
    while activity.info().workflow_id not in hang_states:
        await asyncio.sleep(0.05)


@activity.defn
async def complete_async() -> str:
    info = activity.info()
    waiting[info.activity_id] = info.task_token
    activity.raise_complete_async()


@activity.defn
async def blob(size: int) -> str:
    return "x" * size


ALL = [greet, fail_until, fail_permanently, back_off, count_with_heartbeats, hang, wait_for_hang, complete_async, blob]
