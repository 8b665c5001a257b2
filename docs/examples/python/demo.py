"""Runs the workflow of hello.py, and prints its result and its link in the console. `scripts/cluster demo` calls this.

usage: demo.py CONSOLE_URL
"""

import asyncio
import os
import sys
import uuid

from temporalio.client import Client
from temporalio.envconfig import ClientConfig
from temporalio.worker import Worker

from hello import Greeting, greet

TIMEOUT_SECONDS = 120


async def main(console_url: str) -> None:
    client = await Client.connect(**ClientConfig.load_client_connect_config(disable_file=True))
    name = f"demo-{uuid.uuid4().hex[:8]}"
    async with Worker(client, task_queue=name, workflows=[Greeting], activities=[greet]):
        handle = await client.start_workflow(Greeting.run, "Python", id=name, task_queue=name)
        print("Result: ", await asyncio.wait_for(handle.result(), TIMEOUT_SECONDS))
    link = f"{console_url}/namespaces/{client.namespace}/workflows/{handle.id}/{handle.result_run_id}"
    print("Console:", link, flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1]))
    # Skip finalization: it aborts the process if one of the SDK's native threads is still inside a callback.
    os._exit(0)
