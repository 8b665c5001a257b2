"""Nexus with a codec that has a key per endpoint, callbacks to handlers, and batch jobs on standalone operations."""

import asyncio
import dataclasses
from datetime import timedelta

import nexusrpc
import pytest
from nexusrpc.handler import StartOperationContext, service_handler, sync_operation
from temporalio import activity, nexus, workflow
from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import CallbackState, ExecutionType
from temporalio.api.nexus.v1 import EndpointTarget
from temporalio.api.workflowservice.v1 import DescribeNexusOperationExecutionRequest
from temporalio.client import Client, WorkflowUpdateStage
from temporalio.converter import DataConverter, NexusSerializationContext, PayloadCodec, WithSerializationContext
from temporalio.nexus import TemporalNexusClient, TemporalOperationResult
from temporalio.nexus.notifications import OnCompleteRequest, OnCompleteResponse
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import NODES, until
from test_nexus_operations import Order, Shipper, endpoint
from test_settings import server
from test_standalone_operators import run_job


class KeyedCodec(PayloadCodec, WithSerializationContext):
    """Wraps payloads, and refuses to decode one that it did not encode, or that it encoded with another key."""

    def __init__(self, by_endpoint, key=""):
        self.by_endpoint, self.key = by_endpoint, key

    def with_context(self, context):
        has_key = self.by_endpoint and isinstance(context, NexusSerializationContext)
        return KeyedCodec(self.by_endpoint, context.endpoint if has_key else "")

    async def encode(self, payloads):
        metadata = {"encoding": b"keyed", "key": self.key.encode()}
        return [Payload(metadata=metadata, data=payload.SerializeToString()) for payload in payloads]

    async def decode(self, payloads):
        assert all(dict(it.metadata) == {"encoding": b"keyed", "key": self.key.encode()} for it in payloads), payloads
        return [Payload.FromString(payload.data) for payload in payloads]


@workflow.defn
class Relay:
    """Returns its argument from its second run."""

    @workflow.run
    async def run(self, text: str, is_last: bool) -> str:
        return text if is_last else workflow.continue_as_new(args=[text, True])


@workflow.defn
class Desk:
    def __init__(self):
        self.is_open = False

    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)

    @workflow.signal
    def open(self):
        self.is_open = True

    @workflow.update
    async def ask(self) -> str:
        await workflow.wait_condition(lambda: self.is_open)
        return "answer"


@workflow.defn
class Impatient:
    """Completes once its operation has started."""

    @workflow.run
    async def run(self, endpoint_name: str, order_id: str) -> None:
        await workflow.create_nexus_client(service="Office", endpoint=endpoint_name).start_operation("order", order_id)


@activity.defn
async def shout(text: str) -> str:
    return text.upper()


@service_handler
class Office:
    def __init__(self):
        self.notifications = asyncio.Queue()

    @nexus.workflow_run_operation
    async def relay(self, ctx: nexus.WorkflowRunOperationContext, name: str) -> nexus.WorkflowHandle[str]:
        return await ctx.start_workflow(Relay.run, args=[name, False], id=name)

    @nexus.workflow_run_operation
    async def order(self, ctx: nexus.WorkflowRunOperationContext, name: str) -> nexus.WorkflowHandle[str]:
        return await ctx.start_workflow(Order.run, id=name)

    @nexus.temporal_operation
    async def ask(self, client: TemporalNexusClient, name: str) -> TemporalOperationResult[str]:
        accepted = WorkflowUpdateStage.ACCEPTED
        return await client.start_workflow_update(name, Desk.ask, update_id="u", wait_for_stage=accepted)

    @nexus.temporal_operation
    async def shout(self, client: TemporalNexusClient, name: str) -> TemporalOperationResult[str]:
        return await client.start_activity(shout, name, id=name, start_to_close_timeout=timedelta(minutes=1))

    @sync_operation
    async def echo(self, _: StartOperationContext, text: str) -> str:
        if text == "declined":
            raise nexusrpc.OperationError(text, state=nexusrpc.OperationErrorState.FAILED)
        return text

    @sync_operation
    async def notify(self, _: StartOperationContext, request: OnCompleteRequest[str, str]) -> OnCompleteResponse:
        self.notifications.put_nowait(request)
        return OnCompleteResponse()


@dataclasses.dataclass
class Setup:
    client: Client
    endpoint: str
    handler: Office

    def start(self, operation, argument, **options):
        caller = self.client.create_nexus_client(service="Office", endpoint=self.endpoint)
        return caller.start_operation(operation, argument, id=f"{self.endpoint}-{argument}", **options)


def target(queue):
    return EndpointTarget(worker=EndpointTarget.Worker(namespace="default", task_queue=queue))


@pytest.fixture
async def office(request, name):
    """A client and a worker with a codec. Its key depends on the endpoint, unless the parameter is False."""
    converter = DataConverter(payload_codec=KeyedCodec(getattr(request, "param", True)))
    client, worker_client = [await Client.connect(node, data_converter=converter) for node in NODES[1:]]
    worker = Worker(
        worker_client,
        task_queue=name,
        workflows=[Relay, Desk, Impatient, Order, Shipper],
        activities=[shout],
        nexus_service_handlers=[handler := Office()],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )
    async with endpoint(client, name, target(name)) as created, worker:
        yield Setup(client, created, handler)


async def test_result_of_a_workflow_uses_the_key_of_its_endpoint(office, name):
    operation = await office.start("relay", name)
    assert await operation.result() == name
    assert await office.client.get_nexus_operation_handle(operation.operation_id).result() == name
    handle = office.client.get_workflow_handle(name)
    assert await handle.result() == name
    described = (await handle.describe()).raw_description.workflow_extended_info
    assert described.propagated_nexus_serialization_context.endpoint == office.endpoint


async def test_result_of_an_update_uses_the_key_of_its_endpoint(office, name):
    desk = await office.client.start_workflow(Desk.run, id=name, task_queue=name)
    operation = await office.start("ask", name)

    async def has_started():
        return (await operation.describe()).operation_token

    await until(has_started)
    await desk.signal(Desk.open)
    assert await operation.result() == "answer"
    assert await desk.get_update_handle("u").result() == "answer"
    assert await desk.execute_update(Desk.ask, id="u") == "answer"
    assert await desk.execute_update(Desk.ask, id="direct") == "answer"
    await desk.terminate()


async def test_result_of_an_activity_uses_the_key_of_its_endpoint(office, name):
    assert await (await office.start("shout", name)).result() == name.upper()
    handle = office.client.get_activity_handle(name)
    assert await handle.result() == name.upper()
    assert await (await handle.describe(include_outcome=True)).result() == name.upper()


@pytest.mark.parametrize("office", [False], indirect=True)
async def test_completion_callback_reaches_a_handler(office, name):
    callback = nexus.create_completion_callback(
        service="Office", operation="notify", task_queue=name, source_context="mine"
    )
    operation = await office.start("echo", "hello", completion_callbacks=[callback])
    notification = await office.handler.notifications.get()
    assert (notification.result.value, notification.source_context) == ("hello", "mine")
    request = DescribeNexusOperationExecutionRequest(namespace="default", operation_id=operation.operation_id)

    async def is_delivered():
        described = await office.client.workflow_service.describe_nexus_operation_execution(request, retry=True)
        return described.completion_callbacks[0].info.state == CallbackState.CALLBACK_STATE_SUCCEEDED

    await until(is_delivered)
    await office.start("echo", "declined", completion_callbacks=[callback])
    while (notification := await office.handler.notifications.get()).result.value == "hello":
        pass
    assert "declined" in str(notification.result.value)


@pytest.mark.parametrize("office", [False], indirect=True)
async def test_codec_does_not_get_the_result_of_the_system_endpoint(office, name):
    await office.client.execute_workflow(Shipper.run, name, id=f"{name}-shipper", task_queue=name)
    assert await office.client.get_workflow_handle(name).result() == "by signal"


async def test_failed_callback_says_that_its_caller_has_closed(office, name):
    await office.client.execute_workflow(Impatient.run, args=[office.endpoint, name], id=f"{name}-c", task_queue=name)
    order = office.client.get_workflow_handle(name)
    await order.signal(Order.ship, "late")

    async def failure():
        return (await order.describe()).raw_description.callbacks[0].last_attempt_failure.message

    await until(failure)
    assert "workflow execution already completed" in await failure()


async def test_batch_jobs_end_standalone_operations(name):
    async with server() as (client, _), endpoint(client, name, target(name)) as created:
        setup = Setup(client, created, Office())
        operations = [await setup.start("echo", str(number)) for number in range(3)]
        await operations[0].cancel(reason="first")
        query = f"Endpoint = '{created}'"
        job = await run_job(client, "c", visibility_query=query, cancel_nexus_operations_operation={"reason": "job"})
        assert (job.complete_operation_count, job.failure_operation_count) == (3, 0)
        assert [(await it.describe()).cancellation_info.reason for it in operations] == ["first", "job", "job"]
        first = {"type": ExecutionType.EXECUTION_TYPE_NEXUS_OPERATION, "business_id": operations[0].operation_id}
        job = await run_job(client, "t", target_executions=[first], terminate_nexus_operations_operation={})
        assert [(it.type, it.business_id) for it in job.executions] == [tuple(first.values())]
        assert (await client.count_nexus_operations("ExecutionStatus = 'Terminated'")).count == 1
        job = await run_job(client, "d", visibility_query=query, delete_nexus_operations_operation={})
        assert (job.complete_operation_count, (await client.count_nexus_operations(query)).count) == (3, 0)
