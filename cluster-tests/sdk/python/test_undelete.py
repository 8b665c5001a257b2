"""A namespace whose deletion is delayed can be brought back."""

import asyncio
import subprocess

from google.protobuf.duration_pb2 import Duration
from temporalio.api.operatorservice.v1 import DeleteNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCStatusCode

from conftest import NODES, PROGRAM, make_worker
from test_operations import refused, register, wait_gone
from workflows import Greeting


async def delete(client, namespace, seconds):
    request = DeleteNamespaceRequest(namespace=namespace, namespace_delete_delay=Duration(seconds=seconds))
    return (await client.operator_service.delete_namespace(request)).deleted_namespace


async def undelete(namespace):
    """Why not; nothing when it is done."""
    command = [PROGRAM, "cluster", "undelete", namespace, "--address", NODES[1]]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=30)
    assert done.returncode == (1 if done.stderr else 0)
    return done.stderr


async def test_a_namespace_comes_back_with_its_workflows(client, name):
    await register(client, name)
    theirs = await Client.connect(NODES[1], namespace=name)
    handle = await theirs.start_workflow(Greeting.run, "again", id=name, task_queue=name)
    first = await delete(client, name, 3600)
    assert (await refused(handle.describe()))[0] == RPCStatusCode.NOT_FOUND

    await register(client, name)
    assert "another namespace has the name" in await undelete(first)
    second = await delete(client, name, 3600)
    assert second in await undelete(name)
    # While this one goes, there is time for the first to be removed by mistake.
    assert await delete(client, second, 1) == second
    await wait_gone(client, 30, namespace=second)

    assert not await undelete(name)
    async with make_worker(theirs, name):
        assert await handle.result() == "Hello, again!"


async def test_without_a_delay_there_is_no_way_back(client, name):
    await register(client, name)
    deleted = await delete(client, name, 0)
    assert await undelete(deleted)
    await wait_gone(client, 30, namespace=deleted)
