"""Counts how often local activities run: local_activities.py CLIENT_ADDRESS WORKER_ADDRESS...

The command `hold` starts workflows, and replies once each is in a local activity: half of them in their first task,
and half in the task of an update. `release` lets them finish, and replies with the problems as a JSON list.
"""

import asyncio
import collections
import contextlib
import json
import os
import sys
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

COUNT = 12
QUEUE = "local-activities"
TIMEOUT = timedelta(minutes=2)
executions = collections.Counter()
released = asyncio.Event()


@activity.defn
async def wait_for_release() -> None:
    executions[activity.info().workflow_id] += 1
    await released.wait()


@workflow.defn
class Held:
    is_done = False

    @workflow.run
    async def run(self, waits_for_update: bool) -> None:
        if not waits_for_update:
            await self.work()
        await workflow.wait_condition(lambda: self.is_done and workflow.all_handlers_finished())

    @workflow.update
    async def work(self) -> None:
        await workflow.execute_local_activity(wait_for_release, start_to_close_timeout=TIMEOUT)
        self.is_done = True


async def hold(client, waits_for_update):
    """Returns the handle of a workflow whose local activity is running, and the updates in flight."""
    handle = await client.start_workflow(
        Held.run, waits_for_update, id=str(uuid.uuid4()), task_queue=QUEUE, task_timeout=TIMEOUT
    )
    updates = []
    if waits_for_update:
        # An update gets a speculative task only if no other is pending.
        while (await handle.describe()).raw_description.HasField("pending_workflow_task"):
            await asyncio.sleep(0.05)
        updates.append(asyncio.create_task(handle.execute_update(Held.work)))
    while not executions[handle.id]:
        await asyncio.sleep(0.01)
    return handle, updates


async def problems(handle, updates):
    await asyncio.gather(handle.result(), *updates)
    if executions[handle.id] != 1:
        yield f"the local activity of {'an update' if updates else 'a workflow'} ran {executions[handle.id]} times"
    async for event in handle.fetch_history_events():
        kind = event.WhichOneof("attributes")
        if kind.startswith(("workflow_task_failed", "workflow_task_timed_out")):
            yield str(event)


async def main(client_address, *worker_addresses):
    client, held = await Client.connect(client_address), []
    async with contextlib.AsyncExitStack() as workers:
        for address in worker_addresses:
            worker = Worker(
                await Client.connect(address, identity=address),
                task_queue=QUEUE,
                workflows=[Held],
                activities=[wait_for_release],
                workflow_runner=UnsandboxedWorkflowRunner(),
                # On a busy machine, the deadlock detector would fail tasks.
                debug_mode=True,
            )
            await workers.enter_async_context(worker)
        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            found = []
            if command == "hold":
                released.clear()
                for waits_for_update in True, False:
                    held += await asyncio.gather(*(hold(client, waits_for_update) for _ in range(COUNT)))
            else:
                released.set()
                found, held = [problem for each in held async for problem in problems(*each)], []
            print("reply:", json.dumps(found), flush=True)
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
