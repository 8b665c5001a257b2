"""Worker for the fault tests' load: load_worker.py ADDRESS QUEUE. Exits when its standard input is closed."""

import asyncio
import os
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker


@activity.defn
async def double(number: int) -> int:
    return number * 2


@workflow.defn
class Doubles:
    """Equivalent to the Go workflow of the same name."""

    def __init__(self) -> None:
        self.inbox: list[int] = []

    @workflow.run
    async def run(self, expected: int) -> list[int]:
        doubled: list[int] = []
        while len(doubled) < expected:
            await workflow.wait_condition(lambda: len(self.inbox) > len(doubled))
            number = self.inbox[len(doubled)]
            doubled.append(await workflow.execute_activity(double, number, start_to_close_timeout=timedelta(seconds=5)))
            await asyncio.sleep(0.02)
        return doubled

    @workflow.signal
    def add(self, number: int) -> None:
        self.inbox.append(number)


async def main(address: str, queue: str) -> None:
    async with Worker(
        await Client.connect(address),
        task_queue=queue,
        workflows=[Doubles],
        activities=[double],
        workflow_runner=UnsandboxedWorkflowRunner(),
        # A replay mismatch must fail the workflow, and thereby the test.
        workflow_failure_exception_types=[workflow.NondeterminismError],
    ):
        print("reply: ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
