"""The Nexus HTTP routes and Nexus tasks.

Requests go to node 3, polls to node 1 and results to node 2, so every task crosses the cluster.
"""

import asyncio
import http.client
import json
import re
from dataclasses import dataclass
from datetime import timedelta

import pytest
from temporalio import workflow
from temporalio.api.common.v1 import Payload
from temporalio.api.deployment.v1 import WorkerDeploymentOptions
from temporalio.api.enums.v1 import EventType, NexusHandlerErrorRetryBehavior, TaskQueueType, WorkerVersioningMode
from temporalio.api.failure.v1 import ApplicationFailureInfo, CanceledFailureInfo, Failure, NexusHandlerFailureInfo
from temporalio.api.nexus import v1 as nexus
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice import v1 as service
from temporalio.client import WorkflowFailureError
from temporalio.service import RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import HTTP_ADDRESS, rpc_error, until
from harness import TIMEOUT, free_port
from test_deployments import Api
from test_nexus_endpoints import UNKNOWN, to_queue, to_url
from test_nexus_operations import create_endpoint, delete_endpoint
from test_settings import counter, server

JSON = {"content-type": "application/json"}
NEW_FAILURES = {"temporal-nexus-failure-support": "true"}
LINK_URL = "temporal:///namespaces/n/workflows/w/r/history?eventType=TimerFired&referenceType=EventReference"
LINK_TYPE = "temporal.api.common.v1.Link.WorkflowEvent"
LINK = f'<{LINK_URL}>; type="{LINK_TYPE}"'
Started = nexus.StartOperationResponse


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def error(self):
        return self.status, json.loads(self.body)["message"]


async def post(path, body=b"", headers=None, method="POST", address=HTTP_ADDRESS):
    """Sends a request, and repeats it while an election makes the node unavailable."""

    def send():
        connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
        try:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())
        finally:
            connection.close()

    def final_reply():
        reply = send()
        return reply.status != 503 and reply

    return await until(final_reply)


class Handler:
    """A worker that makes the RPCs itself."""

    def __init__(self, clients, queue):
        self.polls, self.results, self.queue = clients[0].workflow_service, clients[1].workflow_service, queue
        self.path = f"/namespaces/default/task-queues/{queue}/nexus-services/shop/ship"

    async def poll(self, **options):
        request = service.PollNexusTaskQueueRequest(
            namespace="default", task_queue=TaskQueue(name=self.queue), identity="handler", **options
        )
        timeout = timedelta(seconds=70)
        while not (task := await self.polls.poll_nexus_task_queue(request, retry=True, timeout=timeout)).task_token:
            pass
        return task

    def complete(self, task, **start):
        response = nexus.Response(start_operation=Started(**start))
        request = service.RespondNexusTaskCompletedRequest(task_token=task.task_token, response=response)
        return self.results.respond_nexus_task_completed(request)

    def fail(self, task, **error):
        request = service.RespondNexusTaskFailedRequest(task_token=task.task_token, **error)
        return self.results.respond_nexus_task_failed(request)

    async def exchange(self, call, respond, **result):
        """Serves one HTTP request, and returns the request as the worker saw it, and the reply."""
        reply = asyncio.create_task(call)
        task = await self.poll()
        await respond(task, **result)
        return task.request, await reply


@pytest.fixture
def handler(clients, name):
    return Handler(clients, name)


async def test_starts_and_cancels_operations(handler, client, name):
    headers = JSON | NEW_FAILURES | {"Nexus-Request-Id": "r", "Nexus-Callback-Key": "v", "Nexus-Link": LINK}
    headers |= {"Tenant": "a", "Request-Timeout": "50s", "Operation-Timeout": "2m", "X-Forwarded-For": "10.0.0.1"}
    result = Started.Sync(payload=Payload(metadata={"encoding": b"binary/plain"}, data=b"\xff"))
    call = post(f"{handler.path}%2Fnow?callback=http%3A%2F%2Fa.test", b"[1]", headers)
    request, reply = await handler.exchange(call, handler.complete, sync_success=result)
    assert (reply.status, reply.headers["content-type"], reply.body) == (200, "application/octet-stream", b"\xff")
    assert request.start_operation == nexus.StartOperationRequest(
        service="shop",
        operation="ship/now",
        request_id="r",
        callback="http://a.test",
        callback_header={"key": "v"},
        payload=Payload(metadata={"encoding": b"json/plain"}, data=b"[1]"),
        links=[nexus.Link(url=LINK_URL, type=LINK_TYPE)],
    )
    assert request.header["tenant"] == "a" and request.capabilities.temporal_failure_responses
    assert not {"x-forwarded-for", "content-type", *NEW_FAILURES} & set(request.header)
    for header, longest in [("request-timeout", 49_000), ("operation-timeout", 120_000)]:
        assert 0 < int(re.fullmatch(r"(\d+)ms", request.header[header])[1]) <= longest

    endpoint = await create_endpoint(client, to_queue(f"e-{name}", name))
    path = f"{endpoint.url_prefix}/shop/ship"
    started = Started.Async(operation_token="t", links=[nexus.Link(url=LINK_URL, type=LINK_TYPE)])
    request, reply = await handler.exchange(post(path), handler.complete, async_success=started)
    assert (request.endpoint, request.start_operation.payload.metadata["encoding"]) == (f"e-{name}", b"binary/null")
    assert (reply.status, json.loads(reply.body)) == (201, {"token": "t", "state": "running"})
    assert reply.headers["nexus-link"] == LINK
    for suffix, headers in [("/cancel", {"nexus-operation-token": "t"}), ("/cancel?token=t", {}), ("/t/cancel", {})]:
        request, reply = await handler.exchange(post(path + suffix, headers=headers), handler.complete)
        assert (reply.status, request.cancel_operation.operation_token) == (202, "t")
    await delete_endpoint(client, endpoint.id)

    kind = TaskQueueType.TASK_QUEUE_TYPE_NEXUS
    describe = service.DescribeTaskQueueRequest(
        namespace="default", task_queue=TaskQueue(name=name), task_queue_type=kind, report_stats=True
    )

    async def is_described():
        # A broker that has moved knows nothing about earlier tasks.
        await handler.exchange(post(handler.path), handler.complete, sync_success=result)
        described = await client.workflow_service.describe_task_queue(describe, retry=True)
        return [poller.identity for poller in described.pollers] == ["handler"] and described.stats.tasks_add_rate > 0

    await until(is_described)


async def test_reports_failures_to_new_and_old_callers(handler):
    cause = Failure(message="why", application_failure_info=ApplicationFailureInfo(type="T"))
    retryable = NexusHandlerErrorRetryBehavior.NEXUS_HANDLER_ERROR_RETRY_BEHAVIOR_RETRYABLE
    info = NexusHandlerFailureInfo(type="NOT_FOUND", retry_behavior=retryable)
    failure = Failure(message="no", nexus_handler_failure_info=info, cause=cause)
    for headers, message in [(NEW_FAILURES, "no"), ({}, "why")]:
        _, reply = await handler.exchange(post(handler.path, headers=headers), handler.fail, failure=failure)
        assert reply.error() == (404, message)
        assert reply.headers["nexus-request-retryable"] == "true"
        assert reply.headers["temporal-nexus-failure-source"] == "worker"

    older = nexus.Failure(message="old", metadata={"k": "v"}, details=b'"d"')
    error = nexus.HandlerError(error_type="BAD_REQUEST", failure=older)
    _, reply = await handler.exchange(post(handler.path), handler.fail, error=error)
    assert (reply.status, json.loads(reply.body)) == (400, {"message": "old", "metadata": {"k": "v"}, "details": "d"})

    unsuccessful = nexus.UnsuccessfulOperationError(operation_state="failed", failure=older)
    for start, state, message in [
        ({"failure": cause}, "failed", "why"),
        ({"failure": Failure(message="stop", canceled_failure_info=CanceledFailureInfo())}, "canceled", "stop"),
        ({"operation_error": unsuccessful}, "failed", "old"),
    ]:
        _, reply = await handler.exchange(post(handler.path), handler.complete, **start)
        assert (reply.error(), reply.headers["nexus-operation-state"]) == ((424, message), state)


async def test_rejects_invalid_results_and_keeps_the_task(handler):
    reply = asyncio.create_task(post(handler.path))
    task = await handler.poll()
    not_json = nexus.HandlerError(error_type="INTERNAL", failure=nexus.Failure(details=b"{"))
    for call, message in [
        (handler.complete(task, async_success=Started.Async()), "missing opration token in response"),
        (
            handler.complete(task, async_success=Started.Async(operation_token="t" * 4097)),
            "limit (4097/4096)",
        ),
        (handler.fail(task), "request must contain error or failure"),
        (handler.fail(task, error=not_json), "failure details must be JSON serializable"),
        (handler.fail(task, failure=Failure(message="m")), "failure with NexusHandlerFailureInfo"),
    ]:
        status, text = await rpc_error(call)
        assert status == RPCStatusCode.INVALID_ARGUMENT and text.endswith(message)
    await handler.complete(task)
    assert (await reply).error() == (500, "empty outcome")
    expired = (RPCStatusCode.NOT_FOUND, "Nexus task not found or already expired")
    assert await rpc_error(handler.complete(task)) == expired


async def test_rejects_invalid_requests(handler, client, name):
    external = await create_endpoint(client, to_url(f"e-{name}"))
    path = handler.path
    for call, expected in [
        (post(path.replace("default", "void")), (404, 'namespace not found: "void"')),
        (
            post(path.replace("default", "n" * 1001)),
            (400, "Namespace length exceeds limit."),
        ),
        (post(f"/nexus/endpoints/{UNKNOWN}/services/s/o"), (404, "nexus endpoint not found")),
        (post(f"{external.url_prefix}/s/o"), (400, "invalid endpoint target")),
        (post(path, method="GET"), (400, 'invalid request method: expected POST, got "GET"')),
        (post(f"{path}/result"), (404, "not found")),
        (post(f"{path}/cancel"), (400, "missing operation token")),
        (post(path, headers={"request-timeout": "1h"}), (400, "invalid request timeout header")),
        (post(path, headers={"nexus-link": "a"}), (400, 'invalid "nexus-link" header')),
        (post(path, b"\xff", {"content-type": "application/x-temporal-payload"}), (400, "invalid input")),
        (post(path, b"1" * (2 << 20), JSON), (400, "input exceeds size limit")),
    ]:
        assert (await call).error() == expected
    assert (await post(path, headers={"request-timeout": "1100ms"})).status == 520
    await delete_endpoint(client, external.id)


async def test_tasks_follow_the_current_and_the_ramping_version(handler, client, name):
    def poll(build_id):
        mode = WorkerVersioningMode.WORKER_VERSIONING_MODE_VERSIONED
        options = WorkerDeploymentOptions(deployment_name=name, build_id=build_id, worker_versioning_mode=mode)
        return asyncio.create_task(handler.poll(deployment_options=options))

    api, reply, other, current = Api(client, name), asyncio.create_task(post(handler.path)), poll("1"), poll("2")
    for build_id in "12":
        await api.until_registered(build_id, name)
    await api.set_current("2")
    await handler.complete(await current, sync_success=Started.Sync())
    assert (await reply).status == 200 and not other.done()

    await api.ramp("1", 50)
    polls, served = {other: "1", poll("2"): "2"}, set()
    while served != {"1", "2"}:
        reply = asyncio.create_task(post(handler.path))
        [polled], _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
        served.add(build_id := polls.pop(polled))
        polls[poll(build_id)] = build_id
        await handler.complete(polled.result(), sync_success=Started.Sync())
        await reply
    for waiting in polls:
        waiting.cancel()


async def test_applies_settings_and_counts_requests(name):
    http_port, metrics_port = free_port(), free_port()
    settings = ['frontend.nexusRequestHeadersBlacklist=["secret-*"]', "frontend.namespaceCount=1"]
    async with server(*settings, flags=[f"--http-port={http_port}", f"--metrics-port={metrics_port}"]) as (client, _):
        handler, address = Handler([client, client], name), f"127.0.0.1:{http_port}"
        reply = asyncio.create_task(post(handler.path, headers={"Secret-Key": "s", "Tenant": "a"}, address=address))
        task = await handler.poll()
        assert "tenant" in task.request.header and "secret-key" not in task.request.header
        assert (await post(handler.path, address=address)).error() == (429, "resource exhausted")
        await handler.complete(task, sync_success=Started.Sync())
        assert (await reply).status == 200
        labels = 'namespace="default",outcome="sync_success",method="StartNexusOperation",nexus_endpoint=""'
        assert counter(metrics_port, "nexus_requests", labels) == 1

        # A caller that disconnects takes its task with it, and frees its place under the limit.
        _, caller = await asyncio.open_connection("127.0.0.1", http_port)
        caller.write(f"POST {handler.path} HTTP/1.1\r\nhost: {address}\r\n\r\n".encode())
        task = await handler.poll()
        caller.close()

        async def has_room():
            reply = await post(handler.path, headers={"request-timeout": "1s"}, address=address)
            return reply.error() == (520, "upstream timeout")

        await until(has_room)
        assert (await rpc_error(handler.complete(task)))[0] == RPCStatusCode.NOT_FOUND


@workflow.defn
class Caller:
    @workflow.run
    async def run(self, endpoint: str) -> str:
        shop = workflow.create_nexus_client(service="shop", endpoint=endpoint)
        return await shop.execute_operation("ship", "order", output_type=str)


async def test_completes_operations_through_the_callback_routes(handler, client, name):
    endpoint = await create_endpoint(client, to_queue(f"e-{name}", name))

    async def start(workflow_id):
        """Leaves the start without a reply, so that the completion overtakes it."""
        handle = await client.start_workflow(Caller.run, endpoint.spec.name, id=workflow_id, task_queue=name)
        while workflow_id not in (request := (await handler.poll()).request.start_operation).links[0].url:
            pass
        return handle, dict(request.callback_header) | JSON | {"nexus-operation-token": "t", "nexus-link": LINK}

    async with Worker(client, task_queue=name, workflows=[Caller], workflow_runner=UnsandboxedWorkflowRunner()):
        handle, headers = await start(f"{name}-done")
        headers["nexus-operation-state"] = "succeeded"
        for path, changed, message in [
            ("/namespaces/other/nexus/callback", {}, "invalid callback token"),
            ("/nexus/callback", {"temporal-callback-token": '{"v":1,"d":""}'}, "invalid callback token"),
            ("/nexus/callback", {"nexus-operation-state": "running"}, 'invalid request operation state: "running"'),
            ("/nexus/callback", {"nexus-operation-start-time": "x"}, "failed to parse operation start time header"),
        ]:
            assert (await post(path, b'"sent"', headers | changed)).error() == (400, message)
        # A repetition after an election finds the operation closed.
        assert (await post("/namespaces/default/nexus/callback", b'"sent"', headers)).status in (200, 404)
        assert await handle.result() == "sent"
        assert (await post("/nexus/callback", b'"again"', headers)).status == 404
        events = (await handle.fetch_history()).events
        [started] = [event for event in events if event.event_type == EventType.EVENT_TYPE_NEXUS_OPERATION_STARTED]
        assert [link.workflow_event.workflow_id for link in started.links] == ["w"]

        handle, headers = await start(f"{name}-failed")
        await post("/nexus/callback", b'{"message":"lost"}', headers | {"nexus-operation-state": "failed"})
        with pytest.raises(WorkflowFailureError) as error:
            await handle.result()
        assert error.value.cause.cause.message == "lost"
    await delete_endpoint(client, endpoint.id)
