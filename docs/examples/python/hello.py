"""Runs a worker and one workflow. The TEMPORAL_* variables say where the server is, and how to authenticate."""

import asyncio
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.envconfig import ClientConfig
from temporalio.worker import Worker


@activity.defn
async def greet(name: str) -> str:
    return f"Hello, {name}!"


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return await workflow.execute_activity(greet, name, start_to_close_timeout=timedelta(minutes=1))


async def main() -> None:
    options = ClientConfig.load_client_connect_config()
    options.setdefault("target_host", "127.0.0.1:7233")
    client = await Client.connect(**options)
    queue = "hello-python"
    async with Worker(client, task_queue=queue, workflows=[Greeting], activities=[greet]):
        result = await client.execute_workflow(Greeting.run, "Python", id=str(uuid.uuid4()), task_queue=queue)
        print(result, flush=True)


if __name__ == "__main__":
    asyncio.run(main())
