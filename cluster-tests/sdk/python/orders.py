"""An application that must not notice a switchover. It has the SDK's default options, except for those that
docs/operate/standby.md asks for.

`orders.py ADDRESS` runs a worker and clients. Each line on standard input is a command. Nothing ignores duplicates, and
no wait for a result is repeated.
"""

import asyncio
import contextlib
import itertools
import sys
import time
from collections import Counter
from collections.abc import Callable
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client, WorkflowHandle
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "orders"
CUSTOMERS = 4
LOCAL_STEPS = "reserve", "charge", "confirm"
REMOTE_STEP = "ship"
# Long enough that some step is running at any moment.
STEP_SECONDS = 0.4
STEP_TIMEOUT = timedelta(minutes=1)
PAUSE_SECONDS = 0.2
# The step of the journal that runs from the first command to the last.
LONG_STEP = "journal", "haul"
HEARTBEAT_TIMEOUT = timedelta(seconds=15)
HEARTBEAT_INTERVAL = timedelta(seconds=5)

# How often each step of each order has begun.
performed: Counter[tuple[str, str]] = Counter()
long_step_may_end = asyncio.Event()


@activity.defn
async def perform(order: str, step: str) -> None:
    performed[order, step] += 1
    await asyncio.sleep(STEP_SECONDS)


@activity.defn
async def haul() -> None:
    performed[LONG_STEP] += 1
    while not long_step_may_end.is_set():
        activity.heartbeat()
        await asyncio.sleep(PAUSE_SECONDS)


@workflow.defn
class Order:
    @workflow.run
    async def run(self, order: str) -> str:
        for step in LOCAL_STEPS:
            await workflow.execute_local_activity(perform, args=[order, step], start_to_close_timeout=STEP_TIMEOUT)
        await workflow.execute_activity(perform, args=[order, REMOTE_STEP], start_to_close_timeout=STEP_TIMEOUT)
        return order


@workflow.defn
class Journal:
    """Stays open from the first command to the last, and returns the numbers that it was sent."""

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.is_closed = False

    @workflow.run
    async def run(self) -> list[int]:
        await workflow.execute_activity(
            haul, start_to_close_timeout=timedelta(hours=1), heartbeat_timeout=HEARTBEAT_TIMEOUT
        )
        await workflow.wait_condition(lambda: self.is_closed and workflow.all_handlers_finished())
        return self.numbers

    @workflow.update
    async def await_closing(self) -> None:
        await workflow.wait_condition(lambda: self.is_closed)

    @workflow.signal
    def add(self, number: int) -> None:
        self.numbers.append(number)

    @workflow.signal
    def close(self) -> None:
        self.is_closed = True


class Shop:
    def __init__(self, client: Client, journal: WorkflowHandle) -> None:
        self.client = client
        self.journal = journal
        self.is_open = True
        self.completed: list[str] = []
        self.acknowledged: list[int] = []
        # The longest time between two acknowledged signals, in seconds.
        self.longest_pause = 0.0
        self.failed_signals = 0
        self.journal_result = asyncio.create_task(journal.result())
        self.update_result = asyncio.create_task(journal.execute_update(Journal.await_closing))
        self.clients = [asyncio.create_task(self.place_orders(customer)) for customer in range(CUSTOMERS)]
        self.clients.append(asyncio.create_task(self.send_signals()))

    async def wait(self, count: str) -> str:
        """Waits for `count` more results and signals. Raises the error of any wait for a result that has failed."""
        orders = len(self.completed) + int(count)
        signals = len(self.acknowledged) + int(count)
        return await self.until(
            lambda: len(self.completed) >= orders and len(self.acknowledged) >= signals and LONG_STEP in performed
        )

    async def stall(self) -> str:
        """Waits until the SDK has given up retrying two signals in turn, which is longer than the heartbeat timeout."""
        failed = self.failed_signals + 2
        return await self.until(lambda: self.failed_signals >= failed)

    async def until(self, condition: Callable[[], bool]) -> str:
        while not condition():
            for task in [self.journal_result, self.update_result, *self.clients]:
                assert not task.done(), task.result()
            await asyncio.sleep(PAUSE_SECONDS)
        return "ok"

    async def pause(self) -> str:
        """Returns the longest pause of writes since the previous call."""
        seconds = self.longest_pause
        self.longest_pause = 0.0
        return f"{seconds:.1f} s"

    async def audit(self) -> str:
        """Lets the clients finish, and checks that every step and every acknowledged signal took effect once."""
        self.is_open = False
        await asyncio.gather(*self.clients)
        long_step_may_end.set()
        await self.journal.signal(Journal.close)
        await self.update_result
        received = Counter(await self.journal_result)

        lost = set(self.acknowledged) - set(received)
        assert not lost, f"lost signals: {lost}"
        assert set(received.values()) == {1}, f"doubled signals: {received.most_common(5)}"
        expected = Counter(itertools.product(self.completed, [*LOCAL_STEPS, REMOTE_STEP]))
        expected[LONG_STEP] = 1
        assert performed == expected, f"doubled steps: {performed - expected}, lost steps: {expected - performed}"
        return f"{len(self.completed)} orders and {len(received)} signals"

    async def place_orders(self, customer: int) -> None:
        for number in itertools.count():
            if not self.is_open:
                return
            order = f"order-{customer}-{number}"
            await self.start(order)
            assert await self.client.get_workflow_handle(order).result() == order
            self.completed.append(order)

    async def start(self, order: str) -> None:
        """Starts the order once. On a busy machine, writes may pause for longer than the SDK retries them."""
        options = {"id": order, "task_queue": QUEUE, "id_reuse_policy": WorkflowIDReusePolicy.REJECT_DUPLICATE}
        while True:
            try:
                with contextlib.suppress(WorkflowAlreadyStartedError):
                    await self.client.start_workflow(Order.run, order, **options)
                return
            except RPCError as error:
                print(f"starting {order} again after: {error}", file=sys.stderr)
                await asyncio.sleep(PAUSE_SECONDS)

    async def send_signals(self) -> None:
        previous = time.monotonic()
        for number in itertools.count():
            if not self.is_open:
                return
            try:
                await self.journal.signal(Journal.add, number)
            except RPCError as error:
                self.failed_signals += 1
                print(f"the outcome of signal {number} is unknown: {error}", file=sys.stderr)
            else:
                self.acknowledged.append(number)
                self.longest_pause = max(self.longest_pause, time.monotonic() - previous)
                previous = time.monotonic()
            await asyncio.sleep(PAUSE_SECONDS)


async def main(address: str) -> None:
    client = await Client.connect(address)
    runner = UnsandboxedWorkflowRunner()
    async with Worker(
        client,
        task_queue=QUEUE,
        workflows=[Order, Journal],
        activities=[perform, haul],
        workflow_runner=runner,
        max_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
    ):
        shop = Shop(client, await client.start_workflow(Journal.run, id="journal", task_queue=QUEUE))
        commands = {"wait": shop.wait, "stall": shop.stall, "pause": shop.pause, "audit": shop.audit}
        while words := (await asyncio.to_thread(sys.stdin.readline)).split():
            print("reply:", await commands[words[0]](*words[1:]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
