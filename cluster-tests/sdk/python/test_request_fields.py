"""Request fields that the server does not know or does not honor are rejected, or counted and logged."""

import asyncio
import json
import re
import urllib.error
import urllib.request

import grpc
import pytest
from temporalio.api.command.v1 import Command
from temporalio.api.common.v1 import TimeSkippingStatePropagation
from temporalio.api.enums.v1 import CommandType, TaskQueueType
from temporalio.api.workflowservice.v1 import (
    DescribeTaskQueueRequest,
    ExecuteMultiOperationRequest,
    PollWorkflowTaskQueueRequest,
    RespondWorkflowTaskCompletedRequest,
    StartWorkflowExecutionRequest,
    UpdateNamespaceRequest,
    UpdateTaskQueueConfigRequest,
)
from temporalio.service import RPCStatusCode

from conftest import NODES, make_worker, rpc_error
from harness import TIMEOUT, free_port
from test_settings import server
from workflows import Greeting

# The field number 999, as the number 1 and as an empty message.
UNKNOWN, UNKNOWN_EMPTY = b"\xb8\x3e\x01", b"\xba\x3e\x00"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


async def send(address, method, request, service="temporal.api.workflowservice.v1.WorkflowService"):
    """Sends encoded bytes, from which the SDK would remove unknown fields. Returns the error's message, if any."""
    async with grpc.aio.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        try:
            await channel.unary_unary(f"/{service}/{method}")(request, timeout=TIMEOUT)
        except grpc.aio.AioRpcError as error:
            assert error.code() == grpc.StatusCode.INVALID_ARGUMENT, error
            return error.details()


def start(name, **fields):
    fields.update(workflow_type={"name": "Idle"}, task_queue={"name": name})
    return StartWorkflowExecutionRequest(namespace="default", workflow_id=name, request_id=name, **fields)


def rate_limit(queue, extra):
    """Returns an encoded request that limits a queue, with `extra` bytes two levels down."""
    activity = TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
    request = UpdateTaskQueueConfigRequest(namespace="default", task_queue=queue, task_queue_type=activity)
    request.update_queue_rate_limit.rate_limit.requests_per_second = 5
    request.update_queue_rate_limit.rate_limit.MergeFromString(extra)
    return request.SerializeToString()


def counts(port):
    page = OPENER.open(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT).read().decode()
    found = re.findall(r'^service_fields_not_honored\{field="(.*)",treatment="(.*)"\} (\d+)', page, re.MULTILINE)
    return {(field, treatment): int(count) for field, treatment, count in found}


async def test_configuration_with_an_unknown_field_is_rejected(client, name):
    error = await send(NODES[0], "UpdateTaskQueueConfig", rate_limit(name, UNKNOWN))
    assert "RateLimit has the field number 999" in error
    describe = DescribeTaskQueueRequest(namespace="default", task_queue={"name": name}, report_config=True)
    describe.task_queue_type = TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
    assert not (await client.workflow_service.describe_task_queue(describe, retry=True)).HasField("config")
    assert not await send(NODES[0], "UpdateTaskQueueConfig", rate_limit(name, UNKNOWN_EMPTY))

    admin = "bristlecone.admin.v1.AdminService"
    assert "field number 999" in await send(NODES[0], "UndeleteNamespace", UNKNOWN, admin)
    assert not await send(NODES[0], "UpgradeStatus", UNKNOWN, admin)


async def test_fields_that_would_mislead_are_rejected_at_any_depth(client, name):
    service = client.workflow_service

    async def rejection(call):
        status, message = await rpc_error(call)
        assert status == RPCStatusCode.INVALID_ARGUMENT, message
        return message

    skipped = start(name, time_skipping_state_propagation=TimeSkippingStatePropagation(initial_skip_count=1))
    nested = ExecuteMultiOperationRequest(namespace="default", operations=[{"start_workflow": skipped}])
    assert "only the server may set it" in await rejection(service.start_workflow_execution(skipped, retry=True))
    assert "only the server may set it" in await rejection(service.execute_multi_operation(nested, retry=True))

    poll = PollWorkflowTaskQueueRequest(namespace="default", task_queue={"name": name})
    poll.session_options.multi_session.SetInParent()
    assert "session_options is not supported" in await rejection(service.poll_workflow_task_queue(poll, retry=True))

    command = Command(command_type=CommandType.COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK)
    command.schedule_activity_task_command_attributes.session_options.workflow_session.SetInParent()
    completion = RespondWorkflowTaskCompletedRequest(namespace="default", commands=[command])
    assert "workflow_session is not supported" in await rejection(service.respond_workflow_task_completed(completion))


async def test_other_fields_are_counted_and_logged_once_and_workers_cause_no_warning(name, capfd):
    metrics, http = free_port(), free_port()
    flags = [f"--metrics-port={metrics}", f"--http-port={http}"]
    async with server("bristlecone.rejectUnknownFields=false", flags=flags) as (client, process):
        address = client.service_client.config.target_host
        async with make_worker(client, name):
            await client.execute_workflow(Greeting.run, "x", id=f"{name}-greeting", task_queue=name)
        assert {treatment for _, treatment in counts(metrics)} == {"hint"}

        for _ in range(3):
            assert not await send(address, "StartWorkflowExecution", start(name).SerializeToString() + UNKNOWN)
        assert not await send(address, "UpdateTaskQueueConfig", rate_limit(name, UNKNOWN))
        await client.workflow_service.update_namespace(UpdateNamespaceRequest(namespace="default", security_token="x"))

        url = f"http://127.0.0.1:{http}/api/v1/namespaces/default/workflows"
        for query in ["pretty&pageSize=1", "pagesize=1"]:
            await asyncio.to_thread(OPENER.open, f"{url}?{query}", timeout=TIMEOUT)
        for body in [{"noSuchField": 1}, {"timeSkippingStatePropagation": {}}]:
            with pytest.raises(urllib.error.HTTPError, match="400"):
                await asyncio.to_thread(OPENER.open, f"{url}/{name}", json.dumps(body).encode(), timeout=TIMEOUT)

        assert {key: count for key, count in counts(metrics).items() if key[1] != "hint"} == {
            ("StartWorkflowExecutionRequest", "unknown"): 3,
            ("RateLimit", "unknown"): 1,
            ("UpdateNamespaceRequest.security_token", "ignored"): 1,
            ("query string", "unknown"): 1,
            ("StartWorkflowExecutionRequest.time_skipping_state_propagation", "rejected"): 1,
        }
        process.terminate()
        await asyncio.to_thread(process.wait, 60)
    warnings = [line for line in capfd.readouterr().err.splitlines() if "request field" in line]
    assert len(warnings) == 4 and "999" in warnings[0] and "pagesize" in warnings[3], warnings
