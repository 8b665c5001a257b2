"""The development server, launched through the SDK's test environment."""

import asyncio
from datetime import timedelta

import pytest
from temporalio import activity, workflow
from temporalio.worker import Worker

from conftest import make_worker
from harness import start_dev_server
from test_updates import completed_tasks, reset
from workflows import Account

pytestmark = pytest.mark.long


@activity.defn
async def echo(text: str) -> str:
    return text


@workflow.defn
class TwoLargePayloads:
    @workflow.run
    async def run(self, length: int) -> int:
        texts = [f"{number}" * length for number in range(2)]
        calls = (workflow.execute_activity(echo, text, start_to_close_timeout=timedelta(seconds=20)) for text in texts)
        return sum(len(text) for text in await asyncio.gather(*calls))


async def test_accepts_requests_near_the_size_limits(name):
    # Close to both the blob size limit (2 MiB) and the request size limit (4 MiB).
    length = 1_900_000
    async with await start_dev_server() as env:
        async with Worker(env.client, task_queue=name, workflows=[TwoLargePayloads], activities=[echo]):
            total = await env.client.execute_workflow(TwoLargePayloads.run, length, id=name, task_queue=name)
    assert total == 2 * length


async def test_resets_a_history_too_large_for_one_entry(name):
    async with await start_dev_server() as env, make_worker(env.client, name):
        handle = await env.client.start_workflow(Account.run, id=name, task_queue=name)
        for _ in range(9):
            await handle.signal(Account.note, "x" * 1_900_000)
            # The query makes each signal get its own workflow task.
            assert await handle.query(Account.balance) == 0
        await reset(env.client, handle, (await completed_tasks(handle))[-1])
        # The worker replays the copy.
        current = env.client.get_workflow_handle(name)
        assert await current.execute_update(Account.deposit, 3) == 3
        assert (await current.describe()).run_id != handle.result_run_id
