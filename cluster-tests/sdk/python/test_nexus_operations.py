"""Nexus operations from workflows and standalone, with handlers in workers and behind a URL."""

import asyncio
import contextlib
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlparse

import nexusrpc
import pytest
from nexusrpc.handler import StartOperationContext, service_handler, sync_operation
from temporalio import nexus, workflow
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import EventType, NexusOperationWaitStage, PendingNexusOperationState
from temporalio.api.nexus.v1 import EndpointSpec, EndpointTarget
from temporalio.api.operatorservice.v1 import (
    CreateNexusEndpointRequest,
    DeleteNexusEndpointRequest,
    ListNexusEndpointsRequest,
    UpdateNexusEndpointRequest,
)
from temporalio.api.workflowservice.v1 import (
    DeleteNexusOperationExecutionRequest,
    DescribeNexusOperationExecutionRequest,
    PollNexusOperationExecutionRequest,
    ResetWorkflowExecutionRequest,
)
from temporalio.client import NexusOperationFailureError, WorkflowFailureError
from temporalio.exceptions import ApplicationError, CancelledError, NexusOperationError, TerminatedError
from temporalio.service import RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import rpc_error, tolerating, until
from harness import TIMEOUT, free_port
from test_settings import server


@nexusrpc.service
class Shop:
    echo: nexusrpc.Operation[str, str]
    order: nexusrpc.Operation[str, str]


@workflow.defn
class Order:
    def __init__(self):
        self.result = None

    @workflow.run
    async def run(self) -> str:
        await workflow.wait_condition(lambda: self.result is not None)
        return self.result

    @workflow.signal
    def ship(self, result: str):
        self.result = result


@service_handler(service=Shop)
class ShopHandler:
    def __init__(self):
        self.seen = set()

    @sync_operation
    async def echo(self, ctx: StartOperationContext, text: str) -> str:
        is_first = ctx.request_id not in self.seen
        self.seen.add(ctx.request_id)
        if text == "flaky" and is_first:
            raise nexusrpc.HandlerError("try again", type=nexusrpc.HandlerErrorType.UNAVAILABLE)
        if text == "bad":
            raise nexusrpc.HandlerError("never valid", type=nexusrpc.HandlerErrorType.BAD_REQUEST)
        if text == "declined":
            raise nexusrpc.OperationError("card declined", state=nexusrpc.OperationErrorState.FAILED)
        return text + ctx.headers.get("suffix", "")

    @nexus.workflow_run_operation
    async def order(self, ctx: nexus.WorkflowRunOperationContext, order_id: str) -> nexus.WorkflowHandle[str]:
        return await ctx.start_workflow(Order.run, id=order_id)


@workflow.defn
class Caller:
    @workflow.run
    async def run(self, endpoint: str, operation: str, argument: str) -> str:
        shop = workflow.create_nexus_client(service="Shop", endpoint=endpoint)
        return await shop.execute_operation(operation, argument, output_type=str, headers={"Suffix": "!"})


@workflow.defn
class Shipper:
    @workflow.run
    async def run(self, order_id: str) -> None:
        queue = workflow.info().task_queue
        await workflow.signal_with_start_workflow(
            "Order", id=order_id, task_queue=queue, signal="ship", signal_args=["by signal"]
        )


def shop_worker(client, queue):
    return Worker(
        client,
        task_queue=queue,
        workflows=[Caller, Order, Shipper],
        nexus_service_handlers=[ShopHandler()],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )


async def create_endpoint(client, spec):
    """Creates an endpoint and returns it, even if an election interrupts the call."""
    operators = client.operator_service
    creation = operators.create_nexus_endpoint(CreateNexusEndpointRequest(spec=spec), retry=True)
    await tolerating(RPCStatusCode.ALREADY_EXISTS, creation)
    request = ListNexusEndpointsRequest(name=spec.name)

    async def found():
        return (await operators.list_nexus_endpoints(request, retry=True)).endpoints

    return (await until(found))[0]


async def delete_endpoint(client, endpoint_id):
    request = DeleteNexusEndpointRequest(id=endpoint_id, version=1)
    await tolerating(RPCStatusCode.NOT_FOUND, client.operator_service.delete_nexus_endpoint(request, retry=True))


@contextlib.asynccontextmanager
async def endpoint(client, name, target):
    """Creates an endpoint for the duration of a test, and yields its name."""
    created = await create_endpoint(client, EndpointSpec(name=f"e-{name}", target=target))
    try:
        yield created.spec.name
    finally:
        await delete_endpoint(client, created.id)


@pytest.fixture
async def shop(client, worker_client, name):
    """The name of an endpoint whose worker also runs the callers."""
    target = EndpointTarget(worker=EndpointTarget.Worker(namespace=client.namespace, task_queue=name))
    async with endpoint(client, name, target) as created, shop_worker(worker_client, name):
        yield created


def call(client, name, endpoint_name, operation, argument):
    args = [endpoint_name, operation, argument]
    return client.start_workflow(Caller.run, args=args, id=f"caller-{name}-{argument}", task_queue=name)


async def cause_of(handle):
    """Returns the cause of the operation's failure that failed the workflow."""
    with pytest.raises(WorkflowFailureError) as error:
        await handle.result()
    assert isinstance(error.value.cause, NexusOperationError)
    return error.value.cause.__cause__


def external(port):
    return EndpointTarget(external=EndpointTarget.External(url=f"http://127.0.0.1:{port}/nexus"))


async def pending(handle):
    return (await handle.describe()).raw_description.pending_nexus_operations


async def until_state(handle, state):
    async def has_state():
        return [operation.state for operation in await pending(handle)] == [state]

    await until(has_state)


async def until_started(handle):
    await until_state(handle, PendingNexusOperationState.PENDING_NEXUS_OPERATION_STATE_STARTED)


async def events_of(handle, event_type):
    return [event for event in (await handle.fetch_history()).events if event.event_type == event_type]


async def test_synchronous_results_retries_and_failures(client, name, shop):
    texts = ["hello", "flaky", "bad", "declined"]
    hello, flaky, bad, declined = [await call(client, name, shop, "echo", text) for text in texts]
    assert (await hello.result(), await flaky.result()) == ("hello!", "flaky!")
    handler_error = await cause_of(bad)
    assert isinstance(handler_error, nexusrpc.HandlerError)
    assert handler_error.type == nexusrpc.HandlerErrorType.BAD_REQUEST
    failure = await cause_of(declined)
    assert isinstance(failure, ApplicationError) and "card declined" in failure.message


async def test_asynchronous_operation_is_linked_and_survives_a_reset(client, name, shop):
    caller = await call(client, name, shop, "order", name)
    await until_started(caller)
    order = client.get_workflow_handle(name)
    [started] = await events_of(caller, EventType.EVENT_TYPE_NEXUS_OPERATION_STARTED)
    assert [link.workflow_event.workflow_id for link in started.links] == [name]
    [first] = await events_of(order, EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED)
    [callback] = first.workflow_execution_started_event_attributes.completion_callbacks
    assert [link.workflow_event.workflow_id for link in callback.links] == [caller.id]

    def task_completions():
        return events_of(caller, EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED)

    async def has_seen_start():
        return (await task_completions())[-1].event_id > started.event_id

    await until(has_seen_start)
    reset = ResetWorkflowExecutionRequest(
        namespace=client.namespace,
        workflow_execution=WorkflowExecution(workflow_id=caller.id),
        workflow_task_finish_event_id=(await task_completions())[-1].event_id,
        request_id=name,
    )
    run_id = (await client.workflow_service.reset_workflow_execution(reset, retry=True)).run_id
    await order.signal("ship", "shipped")
    assert await client.get_workflow_handle(caller.id, run_id=run_id).result() == "shipped"


async def test_cancellation_reaches_the_handler(client, name, shop):
    caller = await call(client, name, shop, "order", name)
    await until_started(caller)
    await caller.cancel()
    for handle in [client.get_workflow_handle(name), caller]:
        with pytest.raises(WorkflowFailureError) as error:
            await handle.result()
        assert isinstance(error.value.cause, CancelledError)
    assert len(await events_of(caller, EventType.EVENT_TYPE_NEXUS_OPERATION_CANCELED)) == 1


async def test_each_attempt_resolves_the_endpoint(client, name, shop):
    async def stuck_call(text):
        """Calls an external endpoint, which cannot work because the cluster has no callback URL."""
        spec = EndpointSpec(name=f"{text}-{name}", target=external(1))
        created = await create_endpoint(client, spec)
        caller = await call(client, name, spec.name, "echo", text)

        async def says_why():
            return any('template" is unset' in it.last_attempt_failure.message for it in await pending(caller))

        await until(says_why)
        return created, caller

    (moved, redirected), (deleted, orphaned) = await asyncio.gather(stuck_call("moved"), stuck_call("deleted"))
    moved.spec.target.worker.namespace, moved.spec.target.worker.task_queue = client.namespace, name
    move = UpdateNexusEndpointRequest(id=moved.id, version=1, spec=moved.spec)
    await tolerating(RPCStatusCode.FAILED_PRECONDITION, client.operator_service.update_nexus_endpoint(move, retry=True))
    await delete_endpoint(client, deleted.id)
    assert await redirected.result() == "moved!"
    assert (await cause_of(orphaned)).type == nexusrpc.HandlerErrorType.NOT_FOUND
    await delete_endpoint(client, moved.id)


async def test_system_endpoint_signals_with_start(client, name, shop):
    await client.execute_workflow(Shipper.run, name, id=f"shipper-{name}", task_queue=name)
    assert await client.get_workflow_handle(name).result() == "by signal"


async def test_standalone_operations(client, name, shop):
    operations, service = client.create_nexus_client(service=Shop, endpoint=shop), client.workflow_service
    assert await operations.execute_operation(Shop.echo, "hello", id=f"{name}-echo") == "hello"
    ids = {"namespace": client.namespace, "operation_id": name}
    order = await operations.start_operation(Shop.order, name, id=name)
    stage = NexusOperationWaitStage.NEXUS_OPERATION_WAIT_STAGE_STARTED
    poll = PollNexusOperationExecutionRequest(**ids, wait_stage=stage)
    # A long poll that times out has no stage.
    while not (polled := await service.poll_nexus_operation_execution(poll, retry=True)).wait_stage:
        pass
    assert (polled.wait_stage, bool(polled.operation_token)) == (stage, True)

    describe = DescribeNexusOperationExecutionRequest(**ids, run_id=polled.run_id)
    describe.long_poll_token = (await service.describe_nexus_operation_execution(describe, retry=True)).long_poll_token
    change = asyncio.create_task(service.describe_nexus_operation_execution(describe, retry=True))
    await order.cancel(reason="not needed")
    changed = (await change).info
    assert changed.cancellation_info.reason == "not needed"
    with pytest.raises(NexusOperationFailureError) as error:
        await order.result()
    assert isinstance(error.value.cause, CancelledError)

    terminated = await operations.start_operation(Shop.order, f"{name}-2", id=f"{name}-2")
    await terminated.terminate(reason="stop")
    with pytest.raises(NexusOperationFailureError) as error:
        await terminated.result()
    assert isinstance(error.value.cause, TerminatedError)

    query = f"Endpoint = '{shop}' AND Service = 'Shop' AND Operation = 'order' AND OperationId STARTS_WITH '{name}'"
    found = client.list_nexus_operations(query)
    listed = [(it.operation_id, it.endpoint, it.service, it.operation) async for it in found]
    assert sorted(listed) == [(name, shop, "Shop", "order"), (f"{name}-2", shop, "Shop", "order")]
    assert (await client.count_nexus_operations(f"Endpoint = '{shop}' AND ExecutionStatus = 'Completed'")).count == 1
    query = f"RunId = '{polled.run_id}' AND RequestId = '{changed.request_id}' AND CloseTime IS NOT NULL"
    assert (await client.count_nexus_operations(query)).count == 1
    deletion = service.delete_nexus_operation_execution(DeleteNexusOperationExecutionRequest(**ids), retry=True)
    await tolerating(RPCStatusCode.NOT_FOUND, deletion)
    gone = service.describe_nexus_operation_execution(DescribeNexusOperationExecutionRequest(**ids), retry=True)
    assert await rpc_error(gone) == (RPCStatusCode.NOT_FOUND, f"operation not found for ID: {name}")


class ExternalShop(BaseHTTPRequestHandler):
    """Answers `echo` synchronously, and `down` with 503. For `order`, sends the completion before its response."""

    def do_POST(self):
        url, body = urlparse(self.path), self.rfile.read(int(self.headers["content-length"]))
        if url.path == "/nexus/Shop/echo":
            return self.respond(200, body)
        if url.path == "/nexus/Shop/down":
            return self.respond(503, b"{}")
        headers = {
            "content-type": "application/json",
            "nexus-operation-state": "succeeded",
            "nexus-operation-token": "token",
            "temporal-callback-token": self.headers["nexus-callback-temporal-callback-token"],
        }
        [callback] = parse_qs(url.query)["callback"]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(urllib.request.Request(callback, b'"early"', headers), timeout=TIMEOUT).close()
        self.respond(201, json.dumps({"token": "token", "state": "running"}).encode())

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


async def test_external_handler_completes_over_http(name):
    with ThreadingHTTPServer(("127.0.0.1", 0), ExternalShop) as handler:
        threading.Thread(target=handler.serve_forever, args=[0.05], daemon=True).start()
        target = external(handler.server_port)
        flags = [f"--http-port={free_port()}"]
        try:
            async with server("nexusoperation.enableStandalone=false", flags=flags) as (client, _):
                assert (await rpc_error(client.count_nexus_operations()))[0] == RPCStatusCode.UNIMPLEMENTED
                async with endpoint(client, name, target) as shop, shop_worker(client, name):
                    assert await (await call(client, name, shop, "echo", "hello")).result() == "hello"
                    order = await call(client, name, shop, "order", "1")
                    assert await order.result() == "early"
                    [started] = await events_of(order, EventType.EVENT_TYPE_NEXUS_OPERATION_STARTED)
                    assert started.nexus_operation_started_event_attributes.operation_token == "token"
                    # More failures in a row than the circuit breaker allows.
                    down = [await call(client, name, shop, "down", f"down-{n}") for n in range(8)]
                    await until_state(down[-1], PendingNexusOperationState.PENDING_NEXUS_OPERATION_STATE_BLOCKED)
        finally:
            handler.shutdown()
