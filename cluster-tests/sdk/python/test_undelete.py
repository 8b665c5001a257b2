"""Restoring a namespace after a soft deletion, or during its deletion delay."""

import asyncio
import secrets
import subprocess
from datetime import UTC, datetime, timedelta

from google.protobuf.duration_pb2 import Duration
from temporalio.api.enums.v1 import EventType, NamespaceRestoreState, NamespaceState
from temporalio.api.operatorservice.v1 import (
    DeleteNamespaceRequest,
    DescribeNamespaceRestoreRequest,
    RestoreNamespaceRequest,
    SoftDeleteNamespaceRequest,
)
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest, RegisterNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCStatusCode

from conftest import NODES, make_worker, rpc_error
from harness import PROGRAM, TIMEOUT
from test_operations import events_of, of_type, register, wait_for_namespace_removal
from test_settings import server
from workflows import Greeting


async def delete(client, namespace, seconds):
    request = DeleteNamespaceRequest(namespace=namespace, namespace_delete_delay=Duration(seconds=seconds))
    return (await client.operator_service.delete_namespace(request)).deleted_namespace


async def undelete(namespace, verb="undelete"):
    """Runs `namespace undelete` and returns its error output, which is empty on success."""
    command = [PROGRAM, "namespace", verb, "--namespace", namespace, "--address", NODES[1]]
    command += ["--yes"] if verb == "soft-delete" else []
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT)
    errors = "\n".join(line for line in done.stderr.splitlines() if "This stops namespace" not in line)
    assert done.returncode == (1 if errors else 0)
    return errors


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


async def info(client, namespace):
    request = DescribeNamespaceRequest(namespace=namespace)
    return (await client.workflow_service.describe_namespace(request, retry=True)).namespace_info


async def test_soft_deletion_stops_a_namespace_until_it_is_restored(client, worker, name):
    await register(client, name)
    operator, ns_client = client.operator_service, await Client.connect(NODES[2], namespace=name)
    describe = DescribeNamespaceRestoreRequest(namespace=name)
    assert (await rpc_error(operator.describe_namespace_restore(describe, retry=True)))[0] == RPCStatusCode.NOT_FOUND
    delay = timedelta(seconds=2)
    queued = await ns_client.start_workflow(Greeting.run, "queued", id="queued", task_queue=name)
    delayed = await ns_client.start_workflow(Greeting.run, "delayed", id="delayed", task_queue=name, start_delay=delay)
    waiting = asyncio.create_task(rpc_error(queued.result()))
    for _ in range(2):
        await operator.soft_delete_namespace(SoftDeleteNamespaceRequest(namespace=name), retry=True)
    stopped = datetime.now(UTC)

    assert (await info(client, name)).state == NamespaceState.NAMESPACE_STATE_SOFT_DELETED
    for status, message in [await waiting, await rpc_error(queued.signal("any"))]:
        assert status == RPCStatusCode.FAILED_PRECONDITION and "SoftDeleted" in message
    again = RegisterNamespaceRequest(namespace=name, workflow_execution_retention_period=Duration(seconds=86400))
    assert (await rpc_error(client.workflow_service.register_namespace(again)))[0] == RPCStatusCode.ALREADY_EXISTS
    # The same delay passes in another namespace.
    await client.execute_workflow(Greeting.run, "other", id=name, task_queue=name, start_delay=delay)

    resumed, by_id = datetime.now(UTC), RestoreNamespaceRequest(namespace_id=(await info(client, name)).id)
    for _ in range(2):
        await operator.restore_namespace(by_id, retry=True)
    restore = await operator.describe_namespace_restore(describe, retry=True)
    assert restore.state == NamespaceRestoreState.NAMESPACE_RESTORE_STATE_COMPLETED
    assert restore.start_time.ToDatetime(UTC) >= resumed
    async with make_worker(ns_client, name):
        assert [await queued.result(), await delayed.result()] == ["Hello, queued!", "Hello, delayed!"]
    first_task = of_type(await events_of(ns_client, "delayed"), EventType.EVENT_TYPE_WORKFLOW_TASK_SCHEDULED)[0]
    assert not stopped < first_task.event_time.ToDatetime(UTC) < resumed


async def test_soft_deleted_namespace_can_be_undeleted_or_deleted(client, name):
    assert "system namespace" in await undelete("temporal-system", "soft-delete")
    await register(client, name)
    assert not await undelete(name, "soft-delete") and not await undelete(name)
    assert (await info(client, name)).state == NamespaceState.NAMESPACE_STATE_REGISTERED

    assert not await undelete(name, "soft-delete")
    deleted = await delete(client, name, 3600)
    await client.operator_service.restore_namespace(RestoreNamespaceRequest(namespace=deleted), retry=True)
    assert (await info(client, name)).state == NamespaceState.NAMESPACE_STATE_REGISTERED

    await (await Client.connect(NODES[1], namespace=name)).start_workflow("Idle", id=name, task_queue=name)
    assert not await undelete(name, "soft-delete")
    await wait_for_namespace_removal(client, 60, namespace=await delete(client, name, 0))


async def test_the_admin_of_a_namespace_sees_and_undoes_its_soft_deletion(tmp_path):
    (tmp_path / "key").write_text(root := secrets.token_hex(32))
    async with server(flags=[f"--admin-key-file={tmp_path / 'key'}"]) as (client, _):

        async def run(key, *arguments):
            address = client.service_client.config.target_host
            command = [PROGRAM, *arguments, f"--address={address}", f"--api-key={key}", "--tls=false"]
            return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT)

        key = (await run(root, "auth", "key", "create", "team", "--role=admin", "--namespace=default")).stdout.strip()
        (await run(key, "namespace", "soft-delete", "--namespace=default", "--yes")).check_returncode()
        for command in ["task-queue"], ["workflow", "limit"]:
            assert "SoftDeleted" in (await run(key, *command, "list")).stderr
        (await run(key, "namespace", "undelete", "--namespace=default")).check_returncode()
        (await run(key, "task-queue", "list")).check_returncode()
