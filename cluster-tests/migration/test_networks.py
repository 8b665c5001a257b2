"""Migrations from a Temporal that is behind a proxy."""

import asyncio
from datetime import timedelta

import pytest
from temporalio.api.workflowservice.v1 import PollActivityTaskQueueRequest

from calls import Calls, activity
from harness import until
from harness.nginx import nginx

pytestmark = pytest.mark.long

QUEUES = [f"queue-{n}" for n in range(20)]
POLLS_PER_QUEUE = 50
# The Go SDK's timeouts for a poll, and for any other call.
POLL_TIMEOUT = timedelta(seconds=70)
CALL_SECONDS = 10


async def test_idle_polls_beyond_the_stream_limit_of_a_proxy_delay_no_call(temporal, cluster, namespace):
    old, received = Calls(await temporal.connect(namespace)), asyncio.Queue()

    async def poll(worker, queue, identity):
        request = PollActivityTaskQueueRequest(namespace=namespace, task_queue={"name": queue}, identity=identity)
        while True:
            task = await worker.workflow_service.poll_activity_task_queue(request, retry=True, timeout=POLL_TIMEOUT)
            if task.task_token:
                received.put_nowait((task.workflow_execution.workflow_id, queue))

    async def has_all_polls():
        described = [await old.DescribeTaskQueue(task_queue={"name": queue}, task_queue_type=2) for queue in QUEUES]
        count = sum(len(it.pollers) for it in described)
        assert count == len(QUEUES) * POLLS_PER_QUEUE
        return True

    async def order(id):
        """Starts and signals a workflow, and has it send a task to each queue."""
        await asyncio.wait_for(new.start(id), CALL_SECONDS)
        for n in range(5):
            await asyncio.wait_for(new.signal(id, str(n)), CALL_SECONDS)
        await asyncio.wait_for(new.complete(id, *map(activity, QUEUES)), CALL_SECONDS)
        async with asyncio.timeout(CALL_SECONDS):
            assert {await received.get() for _ in QUEUES} == {(id, queue) for queue in QUEUES}

    with nginx(temporal) as proxy:
        cluster.migrate("start", namespace, "--temporal-address", proxy.address, "--wait", "--rate=5000")
        # All connect to node 1.
        new = Calls(await cluster.connect(namespace))
        workers = {queue: await cluster.connect(namespace) for queue in QUEUES}
        async with asyncio.TaskGroup() as group:
            polls = [
                group.create_task(poll(worker, queue, f"{queue}-{n}"))
                for queue, worker in workers.items()
                for n in range(POLLS_PER_QUEUE)
            ]
            # Temporal also lists pollers that have left, so all must arrive before the first poll ends, after a minute.
            await until(has_all_polls, "all polls to reach Temporal", seconds=45, interval=0.5)
            await order("before")
            await asyncio.to_thread(cluster.migrate, "cutover", namespace, "--watch-for=1s", "--max-pause=60s")
            await order("after")
            for each in polls:
                each.cancel()
