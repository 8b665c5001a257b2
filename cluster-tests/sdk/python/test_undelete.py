"""Restoring a namespace during its deletion delay."""

import asyncio
import subprocess

from google.protobuf.duration_pb2 import Duration
from temporalio.api.operatorservice.v1 import DeleteNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCStatusCode

from conftest import NODES, PROGRAM, make_worker, rpc_error
from test_operations import register, wait_for_namespace_removal
from workflows import Greeting


async def delete(client, namespace, seconds):
    request = DeleteNamespaceRequest(namespace=namespace, namespace_delete_delay=Duration(seconds=seconds))
    return (await client.operator_service.delete_namespace(request)).deleted_namespace


async def undelete(namespace):
    """Runs `cluster undelete` and returns its error output, which is empty on success."""
    command = [PROGRAM, "cluster", "undelete", namespace, "--address", NODES[1]]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=30)
    assert done.returncode == (1 if done.stderr else 0)
    return done.stderr


async def test_undelete_restores_a_namespace_and_its_workflows(client, name):
    await register(client, name)
    ns_client = await Client.connect(NODES[1], namespace=name)
    handle = await ns_client.start_workflow(Greeting.run, "again", id=name, task_queue=name)
    first = await delete(client, name, 3600)
    assert (await rpc_error(handle.describe()))[0] == RPCStatusCode.NOT_FOUND

    await register(client, name)
    assert "another namespace has the name" in await undelete(first)
    second = await delete(client, name, 3600)
    assert second in await undelete(name)
    # Waiting for this deletion also gives the server time to remove the first namespace by mistake.
    assert await delete(client, second, 1) == second
    await wait_for_namespace_removal(client, 60, namespace=second)

    assert not await undelete(name)
    async with make_worker(ns_client, name):
        assert await handle.result() == "Hello, again!"


async def test_undelete_fails_without_a_deletion_delay(client, name):
    await register(client, name)
    deleted = await delete(client, name, 0)
    assert await undelete(deleted)
    await wait_for_namespace_removal(client, 60, namespace=deleted)
