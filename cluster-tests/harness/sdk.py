"""The Python SDK for tests that are not asynchronous."""

import asyncio
import threading

from temporalio.client import Client, RetryConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from harness.wait import TIMEOUT

# For a `Worker` or a `Replayer`. Outside debug mode, the SDK takes a stall of 2 s for a deadlock, and fails the task.
WORKFLOW_OPTIONS = {"workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}


class BlockingClient:
    """Runs the asynchronous SDK on its own thread, because Playwright occupies the main thread's event loop.

    `sdk` is a client of the `default` namespace: `handle = client.run(client.sdk.start_workflow(...))`.
    """

    def __init__(self, cluster):
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.workers = []
        # By default, the SDK gives up after 10 s, which a stall and the election after it can exceed.
        retries = RetryConfig(max_interval_millis=1000, max_elapsed_time_millis=TIMEOUT * 1000, max_retries=TIMEOUT)
        self.sdk = self.run(cluster.connect(retry_config=retries))

    def run(self, coroutine):
        """Waits for a coroutine, and returns its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(TIMEOUT)

    def start_worker(self, task_queue, namespace="default", **options):
        """Runs a worker until the session ends. `options` are those of `Worker`, such as `workflows`."""
        if "deployment_config" not in options:
            # By default, the SDK hashes all loaded modules for this, which is slow.
            options.setdefault("build_id", "test")

        async def start():
            sdk = Client(**{**self.sdk.config(), "namespace": namespace})
            worker = Worker(sdk, task_queue=task_queue, **WORKFLOW_OPTIONS, **options)
            self.workers.append((worker, asyncio.create_task(worker.run())))

        self.run(start())

    def close(self):
        async def stop():
            stopping = [asyncio.create_task(worker.shutdown()) for worker, _ in self.workers]
            if stopping:
                # A worker cannot finish its shutdown if a failed test has left the cluster without a quorum.
                await asyncio.wait(stopping, timeout=TIMEOUT / 2)
            # A thread that is still making calls would delay the exit once the cluster is gone.
            await self.loop.shutdown_default_executor()

        self.run(stop())
