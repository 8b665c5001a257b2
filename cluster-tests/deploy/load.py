"""A Python SDK client and worker that run workflows in the background."""

import asyncio
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client, TLSConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from support import TIMEOUT, eventually


@activity.defn
async def greet(name: str) -> str:
    return f"Hello, {name}"


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return await workflow.execute_activity(greet, name, start_to_close_timeout=timedelta(seconds=5))


class Load:
    """Runs one workflow after another during a `with` block, and then checks that none is lost.

    Any error that the SDK does not retry fails the test. `ca` is the PEM text of the CA to trust, or None for no TLS.
    `completed` names earlier workflows, which must not be lost either.
    """

    def __init__(self, address, ca=None, api_key=None, completed=()):
        self.address, self.api_key = address, api_key
        self.tls = TLSConfig(server_root_ca_cert=ca.encode()) if ca else False
        self.completed = list(completed)

    def __enter__(self):
        self.is_stopping = False
        # A Service gets its backends a moment after the pods become ready.
        eventually(lambda: socket.create_connection(tuple(self.address.split(":")), 5), "the port is open").close()
        self.loop = ThreadPoolExecutor(1).submit(asyncio.run, self.run())
        self.wait_for_progress()
        return self

    def __exit__(self, error, *_):
        if not error:
            self.wait_for_progress()
        self.is_stopping = True
        if not error:
            self.loop.result(TIMEOUT)

    def wait_for_progress(self):
        """Waits for a workflow that starts after this call."""
        count = len(self.completed) + 2
        eventually(
            lambda: self.loop.result() if self.loop.done() else len(self.completed) >= count, "a workflow completes"
        )

    async def run(self):
        client = await Client.connect(self.address, tls=self.tls, api_key=self.api_key)
        runner = UnsandboxedWorkflowRunner()
        async with Worker(
            client, task_queue="deploy", workflows=[Greeting], activities=[greet], workflow_runner=runner
        ):
            while not self.is_stopping:
                name = str(uuid.uuid4())
                await client.start_workflow(Greeting.run, name, id=name, task_queue="deploy")
                await check_result(client, name)
                self.completed.append(name)
                await asyncio.sleep(0.2)
        for name in self.completed:
            await check_result(client, name)


async def check_result(client, name):
    assert await client.get_workflow_handle(name).result() == f"Hello, {name}"
