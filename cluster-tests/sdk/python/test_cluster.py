"""Every node serves every request, and the cluster survives the loss of any one node."""

import asyncio
from datetime import timedelta

import pytest
from temporalio.client import Client
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner

import workflows
from conftest import NODES, make_worker, until
from workflows import Greeting, LocalActivities, Parent, Sequence, Timers


async def test_every_node_returns_the_same_history(client, clients, worker, name):
    handle = await client.start_workflow(Parent.run, name, id=name, task_queue=name)
    await handle.result()
    histories = [
        (await other.get_workflow_handle(name, run_id=handle.result_run_id).fetch_history()).to_json()
        for other in clients
    ]
    assert histories[0] == histories[1] == histories[2]


async def test_histories_replay(client, worker, name):
    """The SDK's replayer accepts the histories that the server wrote."""
    replayer = Replayer(workflows=workflows.ALL, workflow_runner=UnsandboxedWorkflowRunner())
    for workflow, args in [(Greeting, ["World"]), (Timers, []), (LocalActivities, []), (Parent, [name])]:
        workflow_id = f"{name}-{workflow.__name__}"
        handle = await client.start_workflow(workflow.run, args=args, id=workflow_id, task_queue=name)
        await handle.result()
        await replayer.replay_workflow(await handle.fetch_history())


async def test_each_node_serves_clients_and_workers(clients, name):
    for index, client in enumerate(clients):
        queue = f"{name}-{index}"
        async with make_worker(clients[(index + 1) % 3], queue):
            result = await client.execute_workflow(Greeting.run, str(index), id=queue, task_queue=queue)
            assert result == f"Hello, {index}!"


@pytest.mark.long
async def test_worker_reconnects_after_its_node_is_killed(cluster, client, name):
    """Kills and restarts node 3, the worker's only address. Meanwhile a second worker on node 1 takes over."""
    expected = [f"Hello, {n}!" for n in range(30)]
    async with make_worker(await Client.connect(NODES[2]), name):
        handles = [
            await client.start_workflow(
                Sequence.run, 30, id=f"{name}-{n}", task_queue=name, task_timeout=timedelta(seconds=2)
            )
            for n in range(10)
        ]

        async def in_progress():
            histories = await asyncio.gather(*[handle.fetch_history() for handle in handles])
            return all(len(history.events) > 20 for history in histories)

        await until(in_progress)
        await asyncio.to_thread(cluster.kill, 3)
        try:
            async with make_worker(await Client.connect(NODES[0]), name):
                late = await client.start_workflow(Sequence.run, 5, id=f"{name}-late", task_queue=name)
                assert await late.result() == expected[:5]
        finally:
            await asyncio.to_thread(cluster.restart, 3)
        # Only the worker on node 3 is left, so progress proves that it has reconnected.
        assert await asyncio.gather(*[handle.result() for handle in handles]) == [expected] * 10
        after = await client.execute_workflow(Greeting.run, "after", id=f"{name}-after", task_queue=name)
        assert after == "Hello, after!"
