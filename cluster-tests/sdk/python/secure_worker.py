"""Runs a worker with the TLS settings and credentials in the TEMPORAL_* variables.

The SDK runs one workflow on it, and the `temporal` CLI, which reads the same variables, runs another.
"""

import asyncio
import json
import os
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.envconfig import ClientConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker


@activity.defn
async def greet(name: str) -> str:
    activity.heartbeat()
    return f"Hello, {name}!"


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return await workflow.execute_activity(greet, name, start_to_close_timeout=timedelta(seconds=10))


async def execute_with_cli(queue: str) -> str:
    arguments = ["workflow", "execute", "--type", "Greeting", "--task-queue", queue, "--input", '"CLI"', "-o", "json"]
    process = await asyncio.create_subprocess_exec("temporal", *arguments, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, output
    return json.loads(output)["result"]


async def main() -> None:
    client = await Client.connect(**ClientConfig.load_client_connect_config(disable_file=True))
    queue = str(uuid.uuid4())
    runner = UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue=queue, workflows=[Greeting], activities=[greet], workflow_runner=runner):
        from_sdk = await client.execute_workflow(Greeting.run, "Python", id=queue, task_queue=queue)
        greetings = [from_sdk, await execute_with_cli(queue)]
    assert greetings == ["Hello, Python!", "Hello, CLI!"], greetings
    print(*greetings, sep="\n", flush=True)


if __name__ == "__main__":
    asyncio.run(asyncio.wait_for(main(), 90))
    # Skip finalization: it aborts the process if one of the SDK's native threads is still inside a callback.
    os._exit(0)
