"""The handler in the Nexus failover test: nexus_handler.py ADDRESS...

Creates its namespace and endpoint, and runs one worker per node until it is killed. The caller is sdk/go/nexus.
"""

import asyncio
import sys
from datetime import timedelta

import nexusrpc
from google.protobuf.duration_pb2 import Duration
from nexusrpc.handler import StartOperationContext, service_handler, sync_operation
from temporalio import nexus, workflow
from temporalio.api.nexus.v1 import EndpointSpec, EndpointTarget
from temporalio.api.operatorservice.v1 import CreateNexusEndpointRequest
from temporalio.api.workflowservice.v1 import RegisterNamespaceRequest
from temporalio.client import Client
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

NAME = "warehouse"
# Short, so that the test does not wait long for a task that was lost with its node.
TASK_TIMEOUT = timedelta(seconds=3)


@workflow.defn
class Job:
    @workflow.run
    async def run(self, outcome: str) -> str:
        await asyncio.sleep(0.2)
        if outcome.startswith("declined"):
            raise ApplicationError(outcome)
        return outcome


@nexusrpc.service
class Warehouse:
    quote: nexusrpc.Operation[str, str]
    ship: nexusrpc.Operation[str, str]
    refund: nexusrpc.Operation[str, str]


@service_handler(service=Warehouse)
class Handler:
    @sync_operation
    async def quote(self, _: StartOperationContext, order: str) -> str:
        return f"quoted {order}"

    @nexus.workflow_run_operation
    async def ship(self, ctx: nexus.WorkflowRunOperationContext, order: str) -> nexus.WorkflowHandle[str]:
        return await ctx.start_workflow(Job.run, f"shipped {order}", id=f"ship-{order}", task_timeout=TASK_TIMEOUT)

    @nexus.workflow_run_operation
    async def refund(self, ctx: nexus.WorkflowRunOperationContext, order: str) -> nexus.WorkflowHandle[str]:
        return await ctx.start_workflow(Job.run, f"declined {order}", id=f"refund-{order}", task_timeout=TASK_TIMEOUT)


async def create(call) -> None:
    try:
        await call
    except RPCError as error:
        # A retry after an election can find that the first attempt succeeded.
        if error.status != RPCStatusCode.ALREADY_EXISTS:
            raise


async def main() -> None:
    clients = [await Client.connect(address, namespace=NAME) for address in sys.argv[1:]]
    namespace = RegisterNamespaceRequest(namespace=NAME, workflow_execution_retention_period=Duration(seconds=86_400))
    await create(clients[0].workflow_service.register_namespace(namespace, retry=True))
    spec = EndpointSpec(name=NAME, target=EndpointTarget(worker=EndpointTarget.Worker(namespace=NAME, task_queue=NAME)))
    await create(clients[0].operator_service.create_nexus_endpoint(CreateNexusEndpointRequest(spec=spec), retry=True))
    workers = [
        Worker(
            client,
            task_queue=NAME,
            workflows=[Job],
            nexus_service_handlers=[Handler()],
            workflow_runner=UnsandboxedWorkflowRunner(),
            sticky_queue_schedule_to_start_timeout=timedelta(seconds=1),
        )
        for client in clients
    ]
    print("reply: ready", flush=True)
    await asyncio.gather(*(worker.run() for worker in workers))


if __name__ == "__main__":
    asyncio.run(main())
