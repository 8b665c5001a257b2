"""Fills a namespace with something for every page of Temporal's Web UI: official_ui_data.py NAMESPACE

Connects as the TEMPORAL_* variables say. Prints the ids of what it has created as one line of JSON, and then runs its
workers until it is killed.
"""

import asyncio
import contextlib
import json
import sys
from datetime import timedelta

import nexusrpc
from nexusrpc.handler import service_handler
from temporalio import activity, nexus, workflow
from temporalio.api.enums.v1 import ArchivalState, IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, CreateNexusEndpointRequest
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client, Schedule, ScheduleActionStartWorkflow, ScheduleIntervalSpec, ScheduleSpec
from temporalio.common import (
    RetryPolicy,
    SearchAttributeKey,
    SearchAttributePair,
    TypedSearchAttributes,
    VersioningBehavior,
    WorkerDeploymentVersion,
)
from temporalio.envconfig import ClientConfig
from temporalio.exceptions import ApplicationError
from temporalio.runtime import Runtime, TelemetryConfig
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig

from harness import until

QUEUE = "orders"
ENDPOINT = "warehouse"
DEPLOYMENT = "billing"
CUSTOMER = SearchAttributeKey.for_keyword("Customer")
TIMEOUT = timedelta(seconds=10)


@activity.defn
async def greet(name: str) -> str:
    return f"Hello, {name}"


@activity.defn
async def charge() -> None:
    activity.heartbeat("contacting the bank")
    raise ApplicationError("the card was declined")


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return await workflow.execute_activity(greet, name, start_to_close_timeout=TIMEOUT)


@workflow.defn
class Waiting:
    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)


@workflow.defn(versioning_behavior=VersioningBehavior.PINNED)
class Invoice:
    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)


@nexusrpc.service
class Warehouse:
    ship: nexusrpc.Operation[str, None]


@service_handler(service=Warehouse)
class WarehouseHandler:
    @nexus.workflow_run_operation
    async def ship(self, ctx: nexus.WorkflowRunOperationContext, order: str) -> nexus.WorkflowHandle[None]:
        return await ctx.start_workflow(Waiting.run, id=f"ship-{order}")


@workflow.defn
class Order:
    """Stays open with a child, a timer, a Nexus operation and a failing activity."""

    def __init__(self) -> None:
        self.notes: list[str] = []

    @workflow.run
    async def run(self) -> None:
        workflow.set_current_details("Waiting for the payment")
        await workflow.execute_activity(greet, "Ada", start_to_close_timeout=TIMEOUT, summary="greets the customer")
        await workflow.start_child_workflow(Waiting.run, id="packing")
        await workflow.create_nexus_client(service=Warehouse, endpoint=ENDPOINT).start_operation(Warehouse.ship, "1")
        retry = RetryPolicy(initial_interval=timedelta(hours=1))
        await asyncio.gather(
            workflow.execute_activity(charge, start_to_close_timeout=TIMEOUT, retry_policy=retry),
            workflow.sleep(timedelta(days=1)),
        )

    @workflow.signal
    def note(self, text: str = "empty") -> None:
        self.notes.append(text)

    @workflow.update
    def count(self) -> int:
        return len(self.notes)

    @workflow.query
    def status(self) -> str:
        return f"unpaid with {len(self.notes)} notes"


async def create(call):
    """Awaits a call that creates something. A retry can find that the first attempt succeeded."""
    try:
        await call
    except RPCError as error:
        if error.status != RPCStatusCode.ALREADY_EXISTS:
            raise


async def register(client):
    namespace, archived = client.namespace, ArchivalState.ARCHIVAL_STATE_ENABLED
    request = api.RegisterNamespaceRequest(
        namespace=namespace,
        workflow_execution_retention_period={"seconds": 86_400},
        history_archival_state=archived,
        visibility_archival_state=archived,
    )
    await create(client.workflow_service.register_namespace(request, retry=True))
    attributes = {CUSTOMER.name: IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD}
    request = AddSearchAttributesRequest(namespace=namespace, search_attributes=attributes)
    await create(client.operator_service.add_search_attributes(request, retry=True))
    spec = {"name": ENDPOINT, "target": {"worker": {"namespace": namespace, "task_queue": QUEUE}}}
    await create(client.operator_service.create_nexus_endpoint(CreateNexusEndpointRequest(spec=spec), retry=True))


def workers(client):
    def worker(queue, **options):
        return Worker(client, task_queue=queue, workflow_runner=UnsandboxedWorkflowRunner(), **options)

    def versioned(build_id):
        config = WorkerDeploymentConfig(WorkerDeploymentVersion(DEPLOYMENT, build_id), use_worker_versioning=True)
        return worker(DEPLOYMENT, workflows=[Invoice], deployment_config=config)

    handlers = [WarehouseHandler()]
    plain = {"workflows": [Greeting, Waiting, Order], "activities": [greet, charge], "nexus_service_handlers": handlers}
    return [worker(QUEUE, **plain), versioned("v1"), versioned("v2")]


async def start_workflows(client):
    """Returns the run id of each workflow that a test opens, by workflow id."""
    order = await client.start_workflow(
        Order.run,
        id="order/1",
        task_queue=QUEUE,
        memo={"gift": "wrap it"},
        search_attributes=TypedSearchAttributes([SearchAttributePair(CUSTOMER, "ada")]),
        static_summary="An order of books",
    )
    greeting = await client.start_workflow(Greeting.run, "Bob", id="greeting", task_queue=QUEUE)
    idle = [
        await client.start_workflow(Waiting.run, id=id, task_queue=QUEUE)
        for id in ["to-cancel", "to-terminate", "to-reset", "bulk-1", "bulk-2", "odd a/b:c@d'e|f&g é"]
    ]
    invoice = await client.start_workflow(Invoice.run, id="invoice", task_queue=DEPLOYMENT)
    await greeting.result()

    async def has_failed_once():
        return any(pending.attempt > 1 for pending in (await order.describe()).raw_description.pending_activities)

    await until(has_failed_once)
    runs = {handle.id: handle.result_run_id for handle in [order, greeting, invoice, *idle]}
    return runs | {id: (await client.get_workflow_handle(id).describe()).run_id for id in ["packing", "ship-1"]}


async def archive_a_workflow(client):
    """Leaves a run that exists only in the archive."""
    service, namespace = client.workflow_service, client.namespace
    await client.execute_workflow(Greeting.run, "Dan", id="purged", task_queue=QUEUE)

    async def is_archived():
        request = api.ListArchivedWorkflowExecutionsRequest(namespace=namespace, query="WorkflowId = 'purged'")
        return (await service.list_archived_workflow_executions(request)).executions

    async def is_purged():
        request = api.DeleteWorkflowExecutionRequest(namespace=namespace, workflow_execution={"workflow_id": "purged"})
        with contextlib.suppress(RPCError):
            await service.delete_workflow_execution(request)
        return (await client.count_workflows("WorkflowId = 'purged'")).count == 0

    await until(is_archived)
    await until(is_purged)


async def populate(client):
    service, namespace = client.workflow_service, client.namespace
    version = {"deployment_name": DEPLOYMENT, "build_id": "v1"}
    current = api.SetWorkerDeploymentCurrentVersionRequest(namespace=namespace, **version)
    await until(lambda: service.set_worker_deployment_current_version(current))
    runs = await start_workflows(client)
    action = ScheduleActionStartWorkflow(Greeting.run, "Eve", id="report", task_queue=QUEUE)
    schedule = Schedule(action, ScheduleSpec(intervals=[ScheduleIntervalSpec(timedelta(hours=6))]))
    await client.create_schedule("nightly", schedule, trigger_immediately=True)
    options = {"task_queue": QUEUE, "start_to_close_timeout": TIMEOUT}
    standalone = await client.start_activity(greet, "Cy", id="hello", **options)
    await standalone.result()
    operation = api.StartNexusOperationExecutionRequest(
        namespace=namespace,
        operation_id="shipment",
        request_id="shipment",
        endpoint=ENDPOINT,
        service="Warehouse",
        operation="ship",
        input=client.data_converter.payload_converter.to_payloads(["2"])[0],
    )
    operation = await service.start_nexus_operation_execution(operation, retry=True)

    async def heartbeats():
        return (await service.list_workers(api.ListWorkersRequest(namespace=namespace))).workers_info

    await archive_a_workflow(client)
    worker = (await until(heartbeats))[0].worker_heartbeat.worker_instance_key
    return {"runs": runs, "activity": standalone.run_id, "operation": operation.run_id, "worker": worker}


async def main():
    runtime = Runtime(telemetry=TelemetryConfig(), worker_heartbeat_interval=timedelta(seconds=1))
    options = ClientConfig.load_client_connect_config() | {"namespace": sys.argv[1], "runtime": runtime}
    client = await Client.connect(**options)
    await register(client)
    running = asyncio.gather(*(worker.run() for worker in workers(client)))
    print(json.dumps(await populate(client)), flush=True)
    await running


if __name__ == "__main__":
    asyncio.run(main())
