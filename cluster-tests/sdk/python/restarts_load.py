"""Load for the rolling-restart test: restarts_load.py ADDRESS.

Runs workflows until its standard input is closed. Exits with an error if a workflow failed or stalled, or if a gRPC
attempt failed, even one that the SDK then retried.
"""

import asyncio
import itertools
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta

from temporalio import activity, workflow
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest, PollActivityTaskQueueRequest
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.runtime import MetricBuffer, Runtime, TelemetryConfig
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "restarts-python"
# Each worker has its own connection, which gives the load balancer several to distribute.
WORKERS = 3
STEPS = 3
# A workflow that takes longer has stalled. A lost task is not retried within this time.
STALL_TIMEOUT = timedelta(minutes=1)

counts: Counter[str] = Counter()


@activity.defn
async def step(number: int) -> int:
    await asyncio.sleep(0.1)
    return number + 1


@workflow.defn
class Steps:
    @workflow.run
    async def run(self) -> int:
        number = 0
        for _ in range(STEPS):
            number = await workflow.execute_activity(
                step, number, start_to_close_timeout=timedelta(hours=1), retry_policy=RetryPolicy(maximum_attempts=1)
            )
        return number


def fail(what: str) -> None:
    counts["failures"] += 1
    print(f"{datetime.now(UTC):%T.%f} Python: {what}", file=sys.stderr)


def count_attempts(metrics: MetricBuffer) -> None:
    for update in metrics.retrieve_updates():
        if update.metric.name in ("temporal_request", "temporal_long_request"):
            counts["gRPC attempts"] += int(update.value)
        elif update.metric.name in ("temporal_request_failure", "temporal_long_request_failure"):
            # The metrics cannot distinguish an interrupted call from one that was never sent. run_plain_calls can.
            if update.attributes["status_code"] == "TRANSPORT_ERROR":
                counts["attempts without a response"] += int(update.value)
            else:
                fail(f"{update.attributes['operation']} failed: {update.attributes['status_code']}")


async def run_workflows(client: Client, name: str, finishing: asyncio.Future[str]) -> None:
    for count in itertools.takewhile(lambda _: not finishing.done(), itertools.count()):
        workflow_id = f"{name}-{count}"
        execution = client.execute_workflow(Steps.run, id=workflow_id, task_queue=QUEUE, task_timeout=2 * STALL_TIMEOUT)
        try:
            assert await asyncio.wait_for(execution, STALL_TIMEOUT.total_seconds()) == STEPS
            counts["workflows"] += 1
        except Exception as error:
            fail(f"workflow {workflow_id} failed: {error!r}")


async def run_plain_calls(client: Client, name: str) -> None:
    """Keeps a long poll and a series of short calls on the connection, without the SDK's retries."""

    async def repeat(rpc: Callable[..., Awaitable[object]], request: object) -> None:
        while True:
            try:
                await rpc(request, retry=False, timeout=STALL_TIMEOUT)
            except RPCError as error:
                # The SDK's HTTP/2 client notices a GOAWAY only with its next calls, which it fails without sending.
                if error.status == RPCStatusCode.CANCELLED and "operation was canceled" in error.message:
                    counts["plain calls not sent"] += 1
                else:
                    fail(f"{type(request).__name__} failed: {error.status.name}: {error.message}")
            await asyncio.sleep(0.05)

    service = client.workflow_service
    poll = PollActivityTaskQueueRequest(namespace=client.namespace, task_queue=TaskQueue(name="empty"), identity=name)
    describe = DescribeNamespaceRequest(namespace=client.namespace)
    await asyncio.gather(repeat(service.poll_activity_task_queue, poll), repeat(service.describe_namespace, describe))


async def main(address: str) -> None:
    metrics = MetricBuffer(100_000)
    runtime = Runtime(telemetry=TelemetryConfig(metrics=metrics))
    finishing = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    workers, loads = [], []
    for number in range(WORKERS):
        name = f"python-{number}"
        client = await Client.connect(address, runtime=runtime, identity=name)
        worker = Worker(
            client,
            task_queue=QUEUE,
            workflows=[Steps],
            activities=[step],
            workflow_runner=UnsandboxedWorkflowRunner(),
            # Activities must go through polls, which a stopping node has to withdraw.
            disable_eager_activity_execution=True,
        )
        workers.append(asyncio.create_task(worker.run()))
        loads.append(asyncio.create_task(run_workflows(client, name, finishing)))
        workers.append(asyncio.create_task(run_plain_calls(client, name)))
    while not all(load.done() for load in loads):
        await asyncio.wait(loads, timeout=0.2)
        count_attempts(metrics)
    if any(worker.done() for worker in workers) or not counts["gRPC attempts"]:
        fail("a worker has ended, or the SDK reports no attempts")
    print("Python:", ", ".join(f"{count} {name}" for name, count in counts.items()), flush=True)
    # Exit without shutting down the workers, which would only add cancelled calls.
    os._exit(1 if counts["failures"] else 0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
