"""Waits in every way that the SDK offers, with default retries: waiters.py ADDRESS API_KEY ENDPOINT.

It creates the Nexus endpoint. Once its standard input is closed, it lets the executions finish. Any error ends it.
"""

import asyncio
import os
import sys
import traceback
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.operatorservice.v1 import CreateNexusEndpointRequest
from temporalio.client import Client, NexusOperationFailureError, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.envconfig import ClientConfig
from temporalio.exceptions import TerminatedError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

# Each is a task queue and a workflow id. The second has no worker until the end, so its updates are not accepted.
SERVED, UNSERVED = "python-served", "python-unserved"


@activity.defn
async def answer() -> int:
    return 42


@workflow.defn
class Gate:
    """Holds its updates until it receives "open", and completes with "end"."""

    def __init__(self) -> None:
        self.received: set[str] = set()

    @workflow.run
    async def run(self) -> int:
        await workflow.wait_condition(lambda: "end" in self.received)
        return 42

    @workflow.update
    async def enter(self) -> int:
        await workflow.wait_condition(lambda: "open" in self.received)
        return 42

    @workflow.signal
    def receive(self, word: str) -> None:
        self.received.add(word)


def expect(expected, waiting) -> asyncio.Task:
    async def check():
        try:
            assert await waiting == expected
        except BaseException:
            traceback.print_exc()
            os._exit(1)

    return asyncio.create_task(check())


def serve(client: Client, queue: str) -> asyncio.Task:
    runner = UnsandboxedWorkflowRunner()
    worker = Worker(client, task_queue=queue, workflows=[Gate], activities=[answer], workflow_runner=runner)
    return expect("no end", worker.run())


async def follows_whole_history(handle) -> bool:
    followed = [event.event_id async for event in handle.fetch_history_events(wait_new_event=True)]
    return followed == [event.event_id async for event in handle.fetch_history_events()]


async def failure_type(operation) -> type | None:
    try:
        await operation.result()
    except NexusOperationFailureError as error:
        return type(error.cause)


async def main(address: str, key: str, endpoint: str) -> None:
    config = ClientConfig.load_client_connect_config(disable_file=True)
    client = await Client.connect(**config | {"target_host": address, "api_key": key})
    spec = {"name": endpoint, "target": {"worker": {"namespace": client.namespace, "task_queue": "nobody"}}}
    await client.operator_service.create_nexus_endpoint(CreateNexusEndpointRequest(spec=spec), retry=True)
    workers, handles, results, others = [serve(client, SERVED)], [], [], []
    for name in SERVED, UNSERVED:
        options = {"id": name, "task_queue": name, "id_conflict_policy": WorkflowIDConflictPolicy.USE_EXISTING}
        handles.append(handle := await client.start_workflow(Gate.run, **options))
        results += [expect(42, handle.result()), expect(42, client.get_workflow_handle(name).result())]
        results.append(expect(True, follows_whole_history(handle)))
        start = WithStartWorkflowOperation(Gate.run, **options)
        others.append(expect(42, handle.execute_update(Gate.enter)))
        others.append(expect(42, client.execute_update_with_start_workflow(Gate.enter, start_workflow_operation=start)))
    timeout = timedelta(seconds=10)
    standalone = await client.start_activity(answer, id=UNSERVED, task_queue=UNSERVED, start_to_close_timeout=timeout)
    operations = client.create_nexus_client(service="none", endpoint=endpoint)
    operation = await operations.start_operation("none", 0, id=UNSERVED)
    others += [expect(42, standalone.result()), expect(TerminatedError, failure_type(operation))]
    print("reply: ready", flush=True)

    # Each line starts further waits, whose first call may find no quorum.
    while await asyncio.to_thread(sys.stdin.readline):
        late = client.get_workflow_handle(SERVED)
        results += [expect(42, late.result()), expect(True, follows_whole_history(late))]
        others.append(expect(42, late.execute_update(Gate.enter)))
        print("reply: waiting", flush=True)

    workers.append(serve(client, UNSERVED))
    await operation.terminate()
    for word, waits in ("open", others), ("end", results):
        await asyncio.gather(*(handle.signal(Gate.receive, word) for handle in handles), *waits)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
