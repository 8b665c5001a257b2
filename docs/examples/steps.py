"""A workflow that adds the numbers from 1 to COUNT, running one activity per number.

usage: steps.py worker ADDRESS
       steps.py client ADDRESS [COUNT]
"""

import asyncio
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import Worker


@activity.defn
async def step(number: int) -> int:
    print("step", number, flush=True)
    return number


@workflow.defn
class Steps:
    @workflow.run
    async def run(self, count: int) -> int:
        total = 0
        for number in range(1, count + 1):
            total += await workflow.execute_activity(step, number, start_to_close_timeout=timedelta(seconds=5))
            await asyncio.sleep(0.5)
        return total


async def main(role: str, address: str, count: str = "60") -> None:
    client = await Client.connect(address)
    if role == "worker":
        await Worker(client, task_queue="steps", workflows=[Steps], activities=[step]).run()
    else:
        print(await client.execute_workflow(Steps.run, int(count), id="steps", task_queue="steps"))


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4) or sys.argv[1] not in ("worker", "client"):
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
