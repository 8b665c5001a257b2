"""The application whose workflows are open in the frozen sets.

Their histories must replay, so never change what these workflows do. A later set may add others.
"""

import asyncio
import contextlib
from datetime import timedelta

import nexusrpc
from nexusrpc.handler import StartOperationContext, service_handler, sync_operation
from temporalio import activity, nexus, workflow
from temporalio.common import Priority, VersioningBehavior, WorkerDeploymentVersion
from temporalio.worker import Worker, WorkerDeploymentConfig

from harness import WORKFLOW_OPTIONS

# Workers poll these two queues while a set is made.
MAIN = "main"
VERSIONED = "versioned"
# Tasks wait in these two until a set is opened. The second one has a concurrency limit.
LATER = "later"
LIMITED = "limited"
VERSION = WorkerDeploymentVersion("shop", "1")
CENTURY = timedelta(days=36_500)
HOUR = timedelta(hours=1)


@activity.defn
async def echo(text: str) -> str:
    return f"{text}, attempt {activity.info().attempt}"


@workflow.defn
class Echo:
    @workflow.run
    async def run(self, text: str) -> str:
        return await workflow.execute_activity(echo, text, start_to_close_timeout=HOUR)


@workflow.defn
class Collector:
    """Returns the items that it was sent, once it is told to finish."""

    def __init__(self) -> None:
        self.items = []
        self.is_finished = False

    @workflow.run
    async def run(self) -> list[str]:
        await workflow.wait_condition(lambda: self.is_finished, timeout=CENTURY)
        await workflow.wait_condition(workflow.all_handlers_finished)
        return self.items

    @workflow.signal
    def add(self, item: str) -> None:
        self.items.append(item)

    @workflow.update
    def append(self, item: str) -> int:
        self.items.append(item)
        return len(self.items)

    @workflow.update
    async def count_at_the_end(self) -> int:
        await workflow.wait_condition(lambda: self.is_finished)
        return len(self.items)

    @workflow.signal
    def finish(self) -> None:
        self.is_finished = True


@nexusrpc.service
class Warehouse:
    quote: nexusrpc.Operation[str, str]
    collect: nexusrpc.Operation[str, list[str]]


@service_handler(service=Warehouse)
class WarehouseHandler:
    @sync_operation
    async def quote(self, _: StartOperationContext, item: str) -> str:
        return f"quoted {item}"

    @nexus.workflow_run_operation
    async def collect(self, context: nexus.WorkflowRunOperationContext, id: str) -> nexus.WorkflowHandle[list[str]]:
        return await context.start_workflow(Collector.run, id=id)


@workflow.defn
class Order:
    """Waits for one of everything that a workflow can wait for. Each endpoint has the name of its task queue."""

    def __init__(self) -> None:
        self.is_waiting = False

    @workflow.run
    async def run(self) -> list:
        id = workflow.info().workflow_id
        child = await workflow.start_child_workflow(Collector.run, id=f"{id}-child")
        await child.signal(Collector.add, "from the parent")
        canceled = await workflow.start_child_workflow(Collector.run, id=f"{id}-canceled")
        await workflow.get_external_workflow_handle(canceled.id).cancel()
        with contextlib.suppress(Exception):
            await canceled

        served = workflow.create_nexus_client(service=Warehouse, endpoint=MAIN)
        finished = await served.start_operation(Warehouse.collect, f"{id}-finished")
        await workflow.get_external_workflow_handle(f"{id}-finished").signal(Collector.finish)
        await finished
        started = await served.start_operation(Warehouse.collect, f"{id}-operation")
        unserved = workflow.create_nexus_client(service=Warehouse, endpoint=LATER)
        options = {"start_to_close_timeout": HOUR, "priority": Priority(priority_key=2, fairness_key="ada")}
        results = asyncio.gather(
            workflow.execute_activity(echo, "waiting", task_queue=LATER, **options),
            workflow.execute_activity(echo, "running", task_queue=LIMITED, **options),
            unserved.execute_operation(Warehouse.quote, "tea"),
            workflow.sleep(timedelta(days=30)),
            child,
            started,
        )
        self.is_waiting = True
        return await results

    @workflow.query
    def waits(self) -> bool:
        return self.is_waiting


@contextlib.asynccontextmanager
async def workers(client, *queues):
    """Runs a worker on each of the task queues."""
    async with contextlib.AsyncExitStack() as stack:
        for queue in queues:
            if queue == VERSIONED:
                pinned = WorkerDeploymentConfig(VERSION, True, VersioningBehavior.PINNED)
                options = {"deployment_config": pinned}
            else:
                options = {"build_id": "test", "activities": [echo], "nexus_service_handlers": [WarehouseHandler()]}
            worker = Worker(client, task_queue=queue, workflows=[Collector, Echo, Order], **WORKFLOW_OPTIONS, **options)
            await stack.enter_async_context(worker)
        yield


def create_endpoints(cluster):
    """Creates the Nexus endpoints that `Order` calls."""
    for queue in MAIN, LATER:
        target = {"worker": {"namespace": "default", "taskQueue": queue}}
        cluster.create("CreateNexusEndpoint", spec={"name": queue, "target": target})
