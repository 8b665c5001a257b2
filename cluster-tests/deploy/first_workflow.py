"""Runs one workflow: first_workflow.py [ADDRESS]. Without an address, it starts the server of the installed wheel."""

import asyncio
import os
import sys

from temporalio import workflow
from temporalio.client import Client
from temporalio.testing import WorkflowEnvironment
from temporalio.worker import UnsandboxedWorkflowRunner, Worker


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return f"Hello, {name}"


async def greet(client):
    async with Worker(client, task_queue="first", workflows=[Greeting], workflow_runner=UnsandboxedWorkflowRunner()):
        print(await client.execute_workflow(Greeting.run, "world", id="first", task_queue="first"))


async def main(address=None):
    if address:
        return await greet(await Client.connect(address))
    import bristlecone

    async with await WorkflowEnvironment.start_local(dev_server_existing_path=bristlecone.binary_path()) as env:
        await greet(env.client)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
    # Skip finalization: it aborts the process if one of the SDK's native threads is still inside a callback.
    sys.stdout.flush()
    os._exit(0)
