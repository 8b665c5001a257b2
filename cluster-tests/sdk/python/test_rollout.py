"""A rollout with a ramp and a rollback, by the `temporal` CLI, while nodes are killed."""

import asyncio
import contextlib
import shutil
import uuid
from datetime import timedelta

import pytest
from temporalio import activity, workflow
from temporalio.api.enums.v1 import RoutingConfigUpdateState
from temporalio.api.workflowservice.v1 import DescribeWorkerDeploymentRequest, DescribeWorkerDeploymentVersionRequest
from temporalio.client import WorkflowUpdateRPCTimeoutOrCancelledError
from temporalio.common import RetryPolicy, VersioningBehavior, WorkerDeploymentVersion
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig

from conftest import NODES, tolerating, until

pytestmark = pytest.mark.long

# Activities and sticky tasks that are lost with a node are retried after this time. A started workflow task keeps its
# default timeout: a busy worker needs seconds for 50 of them, and repeated timeouts make a workflow refuse updates.
TASK_TIMEOUT = timedelta(seconds=2)


@workflow.defn(versioning_behavior=VersioningBehavior.PINNED)
class Pinned:
    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)

    @workflow.update
    async def step(self) -> str:
        retry = RetryPolicy(initial_interval=timedelta(milliseconds=100), backoff_coefficient=1)
        return await workflow.execute_activity("build", start_to_close_timeout=TASK_TIMEOUT, retry_policy=retry)


@workflow.defn(versioning_behavior=VersioningBehavior.AUTO_UPGRADE)
class Upgrading(Pinned):
    @workflow.run
    async def run(self) -> None:
        await super().run()


def versioned_worker(client, name, build_id):
    """Returns a worker of the deployment `name` on the queue `name`. Its identity starts with its build id."""

    @activity.defn
    async def build() -> str:
        return build_id

    return Worker(
        client,
        task_queue=name,
        identity=f"{build_id}@{client.service_client.config.target_host}",
        workflows=[Pinned, Upgrading],
        activities=[build],
        workflow_runner=UnsandboxedWorkflowRunner(),
        sticky_queue_schedule_to_start_timeout=TASK_TIMEOUT,
        deployment_config=WorkerDeploymentConfig(WorkerDeploymentVersion(name, build_id), use_worker_versioning=True),
    )


async def queues_of(client, name, build_id):
    version = {"deployment_name": name, "build_id": build_id}
    request = DescribeWorkerDeploymentVersionRequest(namespace="default", deployment_version=version)
    return (await client.workflow_service.describe_worker_deployment_version(request)).version_task_queues


async def take_step(handle):
    """Runs one update. The SDK stops retrying after 10 s, which a failover on a busy machine can exceed."""
    update_id = uuid.uuid4().hex
    while True:
        try:
            return await handle.execute_update("step", id=update_id)
        except WorkflowUpdateRPCTimeoutOrCancelledError:
            # The SDK also raises this when the test's timeout cancels the task.
            if asyncio.current_task().cancelling():
                raise
        except RPCError as error:
            if error.status not in (RPCStatusCode.UNAVAILABLE, RPCStatusCode.ABORTED):
                raise


async def builds_that_started_tasks(handle):
    identities = set()
    async for event in handle.fetch_history_events():
        identities.add(event.workflow_task_started_event_attributes.identity)
        identities.add(event.activity_task_started_event_attributes.identity)
    return {identity.partition("@")[0] for identity in identities if identity}


async def test_rollout_and_rollback_send_no_task_to_a_wrong_version(cluster, client, clients, name):
    if not shutil.which("temporal"):
        pytest.skip("the temporal CLI is missing: install it, or micromamba")
    pinned, upgrading = {}, []

    async def route(command):
        """Runs a CLI command until it succeeds, and waits until every shard has the change."""

        async def succeeds():
            arguments = [*command.split(), f"--deployment-name={name}", "--yes", f"--address={NODES[1]}"]
            process = await asyncio.create_subprocess_exec("temporal", "worker", "deployment", *arguments)
            return await process.wait() == 0

        async def is_propagated():
            request = DescribeWorkerDeploymentRequest(namespace="default", deployment_name=name)
            response = await client.workflow_service.describe_worker_deployment(request, retry=True)
            state = response.worker_deployment_info.routing_config_update_state
            return state == RoutingConfigUpdateState.ROUTING_CONFIG_UPDATE_STATE_COMPLETED

        await until(succeeds)
        await until(is_propagated)

    async def step(handles):
        return await asyncio.gather(*map(take_step, handles))

    async def start(kind, phase, count):
        """Starts workflows, and returns the build that ran the first step of each."""
        starts = (client.start_workflow(kind, id=f"{name}-{kind}-{phase}-{n}", task_queue=name) for n in range(count))
        handles = await asyncio.gather(*starts)
        return dict(zip(handles, await step(handles), strict=True))

    async def route_while_killing(node, command):
        await asyncio.gather(step([*pinned, *upgrading]), asyncio.to_thread(cluster.kill, node), route(command))

    async def check(phase, builds, count=2):
        """Checks that exactly `builds` get new and auto-upgrading workflows, and that pinned workflows stay."""
        started, more = await asyncio.gather(start("Pinned", phase, count), start("Upgrading", phase, 2))
        pinned.update(started)
        upgrading.extend(more)
        stayed, moved = await asyncio.gather(step(pinned), step(upgrading))
        assert stayed == list(pinned.values())
        assert {*started.values(), *more.values(), *moved} == builds
        for handle, build in more.items():
            assert await builds_that_started_tasks(handle) == {build}

    async with contextlib.AsyncExitStack() as stack:
        for connection in clients[1:]:
            for build_id in ["v1", "v2"]:
                await stack.enter_async_context(versioned_worker(connection, name, build_id))

        async def has_all_queues():
            with contextlib.suppress(RPCError):
                return all([len(await queues_of(client, name, build_id)) == 2 for build_id in ["v1", "v2"]])

        await until(has_all_queues)
        await route("set-current-version --build-id=v1")
        await check("first", {"v1"})
        try:
            await route_while_killing(3, "set-ramping-version --build-id=v2 --percentage=50")
            # All 24 workflow ids fall on one side of the ramp once in eight million runs.
            await check("ramp", {"v1", "v2"}, count=20)
        finally:
            await asyncio.to_thread(cluster.restart, 3)
        await route("set-current-version --build-id=v2")
        await check("promoted", {"v2"})
        try:
            await route_while_killing(1, "set-current-version --build-id=v1")
            await check("rolled-back", {"v1"})
        finally:
            await asyncio.to_thread(cluster.restart, 1)
        for handle, build in pinned.items():
            assert await builds_that_started_tasks(handle) == {build}
        # Leaders are moving back to the restarted node.
        await asyncio.gather(*(tolerating(RPCStatusCode.NOT_FOUND, it.terminate()) for it in [*pinned, *upgrading]))
