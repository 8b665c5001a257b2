"""Routing by worker deployment version, with real SDK workers. The details are in the state machine's scripts."""

import asyncio
import contextlib
import json
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.enums.v1 import DescribeTaskQueueMode, TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue, TaskQueueVersionSelection
from temporalio.api.workflowservice.v1 import (
    DescribeTaskQueueRequest,
    DescribeWorkerDeploymentVersionRequest,
    SetWorkerDeploymentCurrentVersionRequest,
)
from temporalio.common import VersioningBehavior, WorkerDeploymentVersion
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig

from conftest import NODES, until
from harness import PROGRAM

TIMEOUT = timedelta(seconds=20)


class Steps:
    """Runs an activity, waits for a signal, and runs another. Returns the builds that ran the two."""

    def __init__(self):
        self.builds = []
        self.released = False

    async def steps(self):
        self.builds.append(await workflow.execute_activity("build", start_to_close_timeout=TIMEOUT))
        await workflow.wait_condition(lambda: self.released)
        self.builds.append(await workflow.execute_activity("build", start_to_close_timeout=TIMEOUT))
        return self.builds

    @workflow.signal
    def release(self):
        self.released = True

    @workflow.query
    def done(self):
        return self.builds


@workflow.defn(versioning_behavior=VersioningBehavior.PINNED)
class Pinned(Steps):
    @workflow.run
    async def run(self):
        return await self.steps()


@workflow.defn(versioning_behavior=VersioningBehavior.AUTO_UPGRADE)
class Upgrading(Steps):
    @workflow.run
    async def run(self):
        return await self.steps()


def versioned_worker(client, name, build_id):
    @activity.defn
    async def build():
        return build_id

    config = WorkerDeploymentConfig(version=WorkerDeploymentVersion(name, build_id), use_worker_versioning=True)
    return Worker(
        client,
        task_queue=name,
        workflows=[Pinned, Upgrading],
        activities=[build],
        deployment_config=config,
        workflow_runner=UnsandboxedWorkflowRunner(),
    )


async def has_first_step(handle):
    # A query is lost if its shard or its broker moves.
    with contextlib.suppress(RPCError):
        return await handle.query(Steps.done) == ["1"]


async def describe(client, name, **fields):
    request = DescribeTaskQueueRequest(namespace=client.namespace, task_queue=TaskQueue(name=name), **fields)
    return await client.workflow_service.describe_task_queue(request, retry=True)


async def by_version(client, name):
    described = await describe(
        client,
        name,
        api_mode=DescribeTaskQueueMode.DESCRIBE_TASK_QUEUE_MODE_ENHANCED,
        versions=TaskQueueVersionSelection(all_active=True),
        report_pollers=True,
        report_stats=True,
    )
    return described.versions_info


async def make_current(client, name, build_id):
    async def has_both_queues():
        info = (await by_version(client, name)).get(f"{name}:{build_id}")
        return info and sum(bool(of_type.pollers) for of_type in info.types_info.values()) == 2

    await until(has_both_queues)
    request = SetWorkerDeploymentCurrentVersionRequest(
        namespace=client.namespace, deployment_name=name, build_id=build_id, identity="test"
    )
    await client.workflow_service.set_worker_deployment_current_version(request, retry=True)
    assert (await describe(client, name)).versioning_info.current_deployment_version.build_id == build_id


async def test_pinned_workflows_wait_for_their_version_while_others_upgrade(client, worker_client, name):
    async with versioned_worker(worker_client, name, "1"):
        await make_current(client, name, "1")
        pinned = await client.start_workflow(Pinned.run, id=f"{name}-pinned", task_queue=name)
        upgrading = await client.start_workflow(Upgrading.run, id=f"{name}-upgrading", task_queue=name)
        for handle in (pinned, upgrading):
            await until(lambda handle=handle: has_first_step(handle))

    async with versioned_worker(worker_client, name, "2"):
        await make_current(client, name, "2")
        await until(lambda: has_first_step(upgrading))
        for handle in (pinned, upgrading):
            await handle.signal(Steps.release)
        assert await upgrading.result() == ["1", "2"]

        async def old_version_has_a_backlog():
            workflow_queue = (await by_version(client, name))[f"{name}:1"].types_info
            return workflow_queue[TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW].stats.approximate_backlog_count > 0

        await until(old_version_has_a_backlog)
        async with versioned_worker(worker_client, name, "1"):
            assert await pinned.result() == ["1", "1"]

    query = f"TemporalWorkerDeploymentVersion = '{name}:1' AND TemporalWorkflowVersioningBehavior = 'Pinned'"
    assert [found.id async for found in client.list_workflows(query)] == [pinned.id]
    query = f"TemporalUsedWorkerDeploymentVersions = '{name}:2'"
    assert [found.id async for found in client.list_workflows(query)] == [upgrading.id]


async def test_bench_runs_versioned_workers():
    options = ["--versioned=pinned", "--no-eager", "--count=10", "--warmup=0", "--pollers=2", "--quiet"]
    command = [PROGRAM, "bench", "activity", f"--address={','.join(NODES)}", "--output=json", *options]
    bench = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    report, _ = await bench.communicate()
    assert bench.returncode == 0, json.loads(report or "null")


async def test_an_eager_start_runs_on_a_versioned_worker_if_no_version_is_current(client, name):
    async with versioned_worker(client, name, "1"):

        async def is_registered():
            with contextlib.suppress(RPCError):
                version = {"deployment_name": name, "build_id": "1"}
                request = DescribeWorkerDeploymentVersionRequest(namespace=client.namespace, deployment_version=version)
                described = await client.workflow_service.describe_worker_deployment_version(request)
                return len(described.version_task_queues) == 2

        await until(is_registered)
        handle = await client.start_workflow(Pinned.run, id=name, task_queue=name, request_eager_start=True)
        await handle.signal(Steps.release)
        assert await handle.result() == ["1", "1"]
