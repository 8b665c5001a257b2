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
from uuid import uuid4

from temporalio import activity, workflow
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DescribeTaskQueueRequest,
    PollActivityTaskQueueRequest,
    SignalWorkflowExecutionRequest,
)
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
PLAIN_CALL_INTERVAL = 0.1
SIGNALS_PER_INBOX = 1000
# How the SDK's HTTP/2 client fails a call that races with a GOAWAY. The node must not have executed such a call.
GOAWAY_RACES = {
    # The client had not yet opened a stream for the call.
    (RPCStatusCode.CANCELLED, "operation was canceled"),
    # It had, but it acknowledges the GOAWAY's ping before it sends queued requests. The stream then arrives too late.
    (RPCStatusCode.INTERNAL, "h2 protocol error: http2 error"),
}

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
            # The metrics cannot distinguish an interrupted call from one that was never sent. The plain calls can.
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


async def call_once(rpc: Callable[..., Awaitable[object]], request: object) -> bool:
    """Makes a call without the SDK's retries. Returns False if it failed, which only a race with a GOAWAY excuses."""
    try:
        await rpc(request, retry=False, timeout=STALL_TIMEOUT)
    except RPCError as error:
        if (error.status, error.message) in GOAWAY_RACES:
            counts["plain calls that raced with a GOAWAY"] += 1
        else:
            fail(f"{type(request).__name__} failed: {error.status.name}: {error.message}")
        return False
    return True


async def run_plain_polls(client: Client, name: str) -> None:
    """Keeps a long poll on the connection, and checks that a poll that failed had not reached its queue."""
    service = client.workflow_service
    queue = {"namespace": client.namespace, "task_queue": TaskQueue(name="empty")}
    describe = DescribeTaskQueueRequest(**queue, task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY)
    for number in itertools.count():
        poll = PollActivityTaskQueueRequest(**queue, identity=f"{name}-{number}")
        if not await call_once(service.poll_activity_task_queue, poll):
            description = await service.describe_task_queue(describe, retry=True)
            if any(poller.identity == poll.identity for poller in description.pollers):
                fail(f"the poll {poll.identity} was interrupted")
        await asyncio.sleep(PLAIN_CALL_INTERVAL)


async def run_plain_signals(client: Client, name: str, finishing: asyncio.Future[str]) -> None:
    """Keeps short calls on the connection, and checks that exactly the successful ones were executed."""
    while not finishing.done():
        inbox = await client.start_workflow("Inbox", id=f"{name}-{uuid4()}", task_queue="empty")
        acknowledged = []
        for number in range(SIGNALS_PER_INBOX):
            if finishing.done():
                break
            signal = SignalWorkflowExecutionRequest(
                namespace=client.namespace,
                workflow_execution=WorkflowExecution(workflow_id=inbox.id),
                signal_name=str(number),
                request_id=str(uuid4()),
            )
            if await call_once(client.workflow_service.signal_workflow_execution, signal):
                acknowledged.append(signal.signal_name)
            await asyncio.sleep(PLAIN_CALL_INTERVAL)

        history = await inbox.fetch_history()
        names = [event.workflow_execution_signaled_event_attributes.signal_name for event in history.events]
        executed = list(filter(None, names))
        if executed != acknowledged:
            fail(f"the signals {acknowledged} succeeded, but {executed} were executed")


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
        workers.append(asyncio.create_task(run_plain_polls(client, name)))
        loads.append(asyncio.create_task(run_plain_signals(client, name, finishing)))
    while not all(load.done() for load in loads):
        await asyncio.wait(loads, timeout=0.2)
        count_attempts(metrics)
    for load in loads:
        if error := load.exception():
            fail(repr(error))
    if any(worker.done() for worker in workers) or not counts["gRPC attempts"]:
        fail("a worker has ended, or the SDK reports no attempts")
    print("Python:", ", ".join(f"{count} {name}" for name, count in counts.items()), flush=True)
    # Exit without shutting down the workers, which would only add cancelled calls.
    os._exit(1 if counts["failures"] else 0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
