"""Test workflows that together exercise the commands a worker can send."""

import asyncio
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, ChildWorkflowError, TimeoutError
from temporalio.workflow import ActivityCancellationType, ChildWorkflowCancellationType, ParentClosePolicy

with workflow.unsafe.imports_passed_through():
    import activities

SHORT = timedelta(milliseconds=500)
LONG = timedelta(seconds=60)
FAST_RETRY = RetryPolicy(initial_interval=timedelta(milliseconds=50), maximum_interval=timedelta(milliseconds=200))
NO_RETRY = RetryPolicy(maximum_attempts=1)


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return await workflow.execute_activity(activities.greet, name, start_to_close_timeout=LONG)


@workflow.defn
class Retries:
    @workflow.run
    async def run(self) -> list:
        third = await workflow.execute_activity(
            activities.fail_until, 3, start_to_close_timeout=LONG, retry_policy=FAST_RETRY
        )
        delayed = await workflow.execute_activity(activities.back_off, start_to_close_timeout=LONG)
        resumed = await workflow.execute_activity(
            activities.count_with_heartbeats,
            10,
            start_to_close_timeout=LONG,
            heartbeat_timeout=LONG,
            retry_policy=FAST_RETRY,
        )
        try:
            await workflow.execute_activity(
                activities.fail_until,
                9,
                start_to_close_timeout=LONG,
                retry_policy=RetryPolicy(initial_interval=timedelta(milliseconds=10), maximum_attempts=2),
            )
            exhausted = None
        except ActivityError as error:
            exhausted = [error.retry_state.name, error.cause.message, error.cause.details[0]]
        try:
            await workflow.execute_activity(activities.fail_permanently, "broken", start_to_close_timeout=LONG)
            permanent = None
        except ActivityError as error:
            permanent = [error.retry_state.name, error.cause.type, error.cause.details[0]]
        return [third, delayed, resumed, exhausted, permanent]


@workflow.defn
class Timeouts:
    """Triggers each of the four activity timeouts and returns their types."""

    @workflow.run
    async def run(self) -> list[str]:
        async def caught(activity, *args, **options) -> str:
            try:
                await workflow.execute_activity(activity, *args, **options)
                return "none"
            except ActivityError as error:
                return error.cause.type.name if isinstance(error.cause, TimeoutError) else repr(error.cause)

        return await asyncio.gather(
            caught(activities.hang, False, start_to_close_timeout=SHORT, retry_policy=NO_RETRY),
            # Long enough for a busy worker to start the activity, so that no other timeout applies.
            caught(activities.hang, False, schedule_to_close_timeout=timedelta(seconds=5)),
            caught(
                activities.greet,
                "missing",
                task_queue="unpolled",
                schedule_to_start_timeout=SHORT,
                schedule_to_close_timeout=LONG,
            ),
            caught(activities.hang, False, start_to_close_timeout=LONG, heartbeat_timeout=SHORT, retry_policy=NO_RETRY),
        )


@workflow.defn
class CancelsActivity:
    """Cancels an activity once it is running, and returns how it ended."""

    @workflow.run
    async def run(self, kind: str) -> str:
        handle = workflow.start_activity(
            activities.hang,
            True,
            start_to_close_timeout=LONG,
            heartbeat_timeout=LONG,
            cancellation_type=ActivityCancellationType[kind],
        )
        await workflow.execute_activity(activities.wait_for_hang, start_to_close_timeout=LONG)
        handle.cancel()
        try:
            await handle
            return "ended"
        except ActivityError as error:
            return type(error.cause).__name__


@workflow.defn
class AwaitsAsyncCompletion:
    @workflow.run
    async def run(self, activity_id: str) -> str:
        return await workflow.execute_activity(
            activities.complete_async,
            activity_id=activity_id,
            start_to_close_timeout=LONG,
            heartbeat_timeout=LONG,
            retry_policy=NO_RETRY,
        )


@workflow.defn
class Timers:
    @workflow.run
    async def run(self) -> float:
        started = workflow.time()
        long_timer = asyncio.create_task(asyncio.sleep(3600))
        await asyncio.gather(asyncio.sleep(0.2), asyncio.sleep(0.4), asyncio.sleep(0.6))
        long_timer.cancel()
        return workflow.time() - started


@workflow.defn
class Inbox:
    """Collects signals until it receives "done". A query returns those received so far."""

    def __init__(self) -> None:
        self.items: list[str] = []

    @workflow.run
    async def run(self) -> list[str]:
        await workflow.wait_condition(lambda: "done" in self.items)
        return self.items

    @workflow.signal
    def put(self, item: str) -> None:
        self.items.append(item)

    @workflow.query
    def seen(self) -> list[str]:
        return self.items

    @workflow.query
    def broken(self) -> None:
        raise ApplicationError("no answer")


@workflow.defn
class Parent:
    """Runs a child, signals one, cancels one, awaits one that fails, and signals a missing workflow."""

    @workflow.run
    async def run(self, prefix: str) -> list:
        greeting = await workflow.execute_child_workflow(Greeting.run, "child", id=f"{prefix}-greeting")
        inbox = await workflow.start_child_workflow(Inbox.run, id=f"{prefix}-inbox")
        await inbox.signal(Inbox.put, "one")
        await workflow.get_external_workflow_handle(f"{prefix}-inbox").signal(Inbox.put, "done")
        items = await inbox
        sleeper = await workflow.start_child_workflow(
            Sleeper.run,
            id=f"{prefix}-sleeper",
            cancellation_type=ChildWorkflowCancellationType.WAIT_CANCELLATION_COMPLETED,
        )
        sleeper.cancel()
        try:
            await sleeper
            cancelled = "ended"
        except ChildWorkflowError as error:
            cancelled = type(error.cause).__name__
        try:
            await workflow.execute_child_workflow(Fails.run, "child", id=f"{prefix}-fails")
            failed = "ended"
        except ChildWorkflowError as error:
            failed = error.cause.message
        try:
            await workflow.get_external_workflow_handle(f"{prefix}-missing").signal("put", "x")
            missing = "delivered"
        except ApplicationError as error:
            missing = error.type or "ApplicationError"
        return [greeting, items, cancelled, failed, missing]


@workflow.defn
class LeavesChildren:
    """Starts one child per parent close policy, then completes."""

    @workflow.run
    async def run(self, prefix: str) -> None:
        for policy in (ParentClosePolicy.ABANDON, ParentClosePolicy.TERMINATE, ParentClosePolicy.REQUEST_CANCEL):
            await workflow.start_child_workflow(Sleeper.run, id=f"{prefix}-{policy.name}", parent_close_policy=policy)


@workflow.defn
class Sleeper:
    @workflow.run
    async def run(self) -> str:
        await asyncio.sleep(3600)
        return "slept"


@workflow.defn
class Fails:
    @workflow.run
    async def run(self, who: str) -> None:
        raise ApplicationError(f"{who} fails", non_retryable=True)


@workflow.defn
class FailsOnce:
    """Fails on the first attempt and succeeds when retried."""

    @workflow.run
    async def run(self) -> int:
        if workflow.info().attempt == 1:
            raise ApplicationError("once")
        return workflow.info().attempt


@workflow.defn
class CancelsOther:
    @workflow.run
    async def run(self, other: str) -> str:
        await workflow.get_external_workflow_handle(other).cancel()
        return "asked"


@workflow.defn
class CountsDown:
    @workflow.run
    async def run(self, left: int) -> str:
        if left > 0:
            workflow.continue_as_new(left - 1)
        return workflow.info().continued_run_id or ""


@workflow.defn
class LocalActivities:
    @workflow.run
    async def run(self) -> list:
        greeting = await workflow.execute_local_activity(activities.greet, "local", start_to_close_timeout=LONG)
        third = await workflow.execute_local_activity(
            activities.fail_until, 3, start_to_close_timeout=LONG, retry_policy=FAST_RETRY
        )
        greetings = await asyncio.gather(
            *[workflow.execute_local_activity(activities.greet, str(n), start_to_close_timeout=LONG) for n in range(5)]
        )
        try:
            await workflow.execute_local_activity(activities.fail_permanently, "local", start_to_close_timeout=LONG)
            failed = "ended"
        except ApplicationError as error:
            failed = error.type
        patched = workflow.patched("a-marker")
        return [greeting, third, greetings, failed, patched]


@workflow.defn
class CleansUp:
    """Runs a cleanup activity after it is cancelled."""

    @workflow.run
    async def run(self) -> str:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            return await workflow.execute_activity(activities.greet, "cleanup", start_to_close_timeout=LONG)
        return "slept"


@workflow.defn
class FanOut:
    """Runs many activities concurrently."""

    @workflow.run
    async def run(self, width: int) -> int:
        greetings = await asyncio.gather(
            *[workflow.execute_activity(activities.greet, str(n), start_to_close_timeout=LONG) for n in range(width)]
        )
        return len(set(greetings))


@workflow.defn
class Sequence:
    """Runs a series of activities, as background work while nodes are killed."""

    @workflow.run
    async def run(self, steps: int) -> list[str]:
        done = []
        for step in range(steps):
            done.append(
                await workflow.execute_activity(
                    activities.greet, str(step), start_to_close_timeout=timedelta(seconds=5)
                )
            )
            await asyncio.sleep(0.1)
        return done


@workflow.defn
class Account:
    """Accepts deposits by update until it is closed, then returns the balance."""

    def __init__(self) -> None:
        self.total = 0
        self.closed = False
        self.saved_notes: list[str] = []

    @workflow.run
    async def run(self) -> int:
        await workflow.wait_condition(lambda: self.closed and workflow.all_handlers_finished())
        return self.total

    @workflow.update
    def deposit(self, amount: int) -> int:
        self.total += amount
        return self.total

    @deposit.validator
    def check_deposit(self, amount: int) -> None:
        if amount <= 0:
            raise ApplicationError("nothing to deposit")

    @workflow.update
    async def settle(self) -> int:
        await workflow.wait_condition(lambda: self.closed)
        return self.total

    @workflow.signal
    def note(self, text: str) -> None:
        self.saved_notes.append(text)

    @workflow.signal
    def close(self) -> None:
        self.closed = True

    @workflow.query
    def balance(self) -> int:
        return self.total

    @workflow.query
    def notes(self) -> list[str]:
        return self.saved_notes


@workflow.defn
class ContinuesAfterUpdate:
    """Continues as new after every update."""

    def __init__(self) -> None:
        self.updated = False

    @workflow.run
    async def run(self, left: int) -> None:
        await workflow.wait_condition(lambda: self.updated and workflow.all_handlers_finished())
        workflow.continue_as_new(left - 1)

    @workflow.update
    def hop(self) -> None:
        self.updated = True


@workflow.defn
class Waiting:
    def __init__(self) -> None:
        self.released = False

    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: self.released)

    @workflow.signal
    def go(self) -> None:
        self.released = True


@workflow.defn
class LastResult:
    """Returns the previous scheduled run's result plus one."""

    @workflow.run
    async def run(self) -> int:
        return (workflow.get_last_completion_result(int) or 0) + 1


@workflow.defn
class Failing:
    @workflow.run
    async def run(self, message: str) -> None:
        raise ApplicationError(message)


ALL = [
    Failing,
    LastResult,
    Waiting,
    Account,
    ContinuesAfterUpdate,
    Greeting,
    Retries,
    Timeouts,
    CancelsActivity,
    AwaitsAsyncCompletion,
    Timers,
    Inbox,
    Parent,
    LeavesChildren,
    Sleeper,
    Fails,
    FailsOnce,
    CancelsOther,
    CountsDown,
    LocalActivities,
    CleansUp,
    FanOut,
    Sequence,
]
