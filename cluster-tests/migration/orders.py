"""A small application for the tests of exports and restores, and helpers that bring it into a known state."""

import asyncio
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.enums.v1 import EventType
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError
from temporalio.worker import Worker

from harness import WORKFLOW_OPTIONS, until

QUEUE = "orders"
# No worker polls it until a test wants its activities to finish.
SLOW_QUEUE = "slow"


@workflow.defn
class Part:
    """Returns the value of its first signal."""

    value = None

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: self.value is not None)
        return self.value

    @workflow.signal
    def deliver(self, value):
        self.value = value


@workflow.defn
class Order:
    """Rests with an open child, a timer and a pending activity, until it is told to ship."""

    def __init__(self):
        self.notes, self.is_shipped = [], False

    @workflow.run
    async def run(self):
        name = workflow.info().workflow_id
        early = await workflow.start_child_workflow(Part.run, id=f"{name}-early")
        await early.signal(Part.deliver, "early")
        results = [await early]
        late = await workflow.start_child_workflow(Part.run, id=f"{name}-late")
        options = {"task_queue": SLOW_QUEUE, "activity_id": "pack", "start_to_close_timeout": timedelta(hours=1)}
        packed = workflow.start_activity(pack, **options)
        await workflow.wait_condition(lambda: self.is_shipped, timeout=timedelta(days=1))
        await late.signal(Part.deliver, "late")
        results += [await late, await packed]
        await workflow.wait_condition(workflow.all_handlers_finished)
        return results + self.notes

    @workflow.signal
    def note(self, text):
        self.notes.append(text)

    @workflow.signal
    def ship(self):
        self.is_shipped = True

    @workflow.update
    async def track(self):
        await workflow.wait_condition(lambda: self.is_shipped)
        return "shipped"


@workflow.defn
class Counter:
    """Continues as new with each signal, and ends at a negative one."""

    def __init__(self):
        self.amounts = []

    @workflow.run
    async def run(self, total):
        await workflow.wait_condition(lambda: self.amounts)
        if self.amounts[-1] < 0:
            return total + sum(self.amounts[:-1])
        workflow.continue_as_new(total + sum(self.amounts))

    @workflow.signal
    def add(self, amount):
        self.amounts.append(amount)


@workflow.defn
class Nap:
    @workflow.run
    async def run(self, seconds):
        await asyncio.sleep(seconds)
        return "rested"


@workflow.defn
class Invoice:
    """Fails while the worker's `is_broken` is set: its activity, or with `in_task` its workflow task."""

    is_broken = True

    @workflow.run
    async def run(self, in_task):
        if in_task and Invoice.is_broken:
            raise RuntimeError("a bug")
        options = {"start_to_close_timeout": timedelta(seconds=30), "retry_policy": RetryPolicy(maximum_attempts=1)}
        return await workflow.execute_activity(bill, **options)


@activity.defn
async def pack():
    return "packed"


@activity.defn
async def bill():
    if Invoice.is_broken:
        raise ApplicationError("the printer is broken")
    return "billed"


WORKFLOWS = [Part, Order, Counter, Nap, Invoice]


def worker(client, queue=QUEUE):
    options = {"workflows": WORKFLOWS, "activities": [pack, bill], "build_id": "test"}
    # Without a cache, the next worker need not wait for this one's sticky queue.
    return Worker(client, task_queue=queue, max_cached_workflows=0, **options, **WORKFLOW_OPTIONS)


async def resting_order(client, workflow_id, **options):
    """Starts an `Order`, and waits until it rests. It needs a worker."""
    handle = await client.start_workflow(Order.run, id=workflow_id, task_queue=QUEUE, **options)

    async def rests():
        return (await handle.describe()).raw_description.pending_activities

    await until(rests, "the order to rest")
    return handle


async def counted(client, workflow_id, amounts):
    """Starts a `Counter`, and gives it a closed run for each amount. It needs a worker."""
    await client.start_workflow(Counter.run, 0, id=workflow_id, task_queue=QUEUE)
    handle = client.get_workflow_handle(workflow_id)
    for amount in amounts:
        before = (await handle.describe()).run_id
        await handle.signal(Counter.add, amount)

        async def has_continued(before=before):
            return (await handle.describe()).run_id != before

        await until(has_continued, "the next run")

    async def is_resting():
        return (await handle.describe()).history_length >= 4

    # A run that continues as new within a second gets its first task only after a backoff.
    await until(is_resting, "the last run's first task")
    return handle


async def first_task_end(handle):
    """Returns the id of the event that completed the first workflow task, to which a run can be reset."""
    events = (await handle.fetch_history()).events
    return next(it.event_id for it in events if it.event_type == EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED)


async def events_of(client, workflow_id, run_id=None):
    """Returns what must be the same in a copy of a run, whatever its namespace."""
    history = await client.get_workflow_handle(workflow_id, run_id=run_id).fetch_history()
    return [(event.event_id, event.event_type, event.event_time) for event in history.events]
