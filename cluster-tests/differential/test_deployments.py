"""Scripted sequences for worker deployments."""

import asyncio

import pytest

from comparison import compared
from messages import Workflow, command, complete, schedule_activity

PINNED = "VERSIONING_BEHAVIOR_PINNED"
AUTO_UPGRADE = "VERSIONING_BEHAVIOR_AUTO_UPGRADE"
PROPAGATED = 2
DRAINED = 5


class Deployment:
    """A deployment that is named after the script, as is its task queue."""

    def __init__(self, session):
        self.session = session
        self.name = session.name

    def worker(self, build_id):
        """Returns the fields with which a worker of this version polls and responds."""
        options = {"deployment_name": self.name, "build_id": build_id}
        return {"deployment_options": options | {"worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}}

    def version(self, build_id):
        return {"deployment_name": self.name, "build_id": build_id}

    async def register(self, build_id, rpc="PollWorkflowTaskQueue", queues=1):
        """Starts a poll, and returns it once the version has that many task queues."""
        poll = self.session.peek(rpc, task_queue={"name": self.name}, **self.worker(build_id))
        poll = asyncio.create_task(poll)
        await self.session.wait(
            "DescribeWorkerDeploymentVersion",
            lambda found: len(found.version_task_queues) == queues,
            deployment_version=self.version(build_id),
        )
        await self.wait(lambda info: build_id in [each.deployment_version.build_id for each in info.version_summaries])
        return poll

    async def promote(self, build_id):
        """Sets the current version, and waits until the change has taken effect."""
        await self.call("SetWorkerDeploymentCurrentVersion", build_id=build_id)
        await self.wait(lambda info: info.routing_config_update_state == PROPAGATED)

    async def call(self, rpc, **fields):
        return await self.session.call(rpc, deployment_name=self.name, **fields)

    async def wait(self, condition):
        await self.session.wait(
            "DescribeWorkerDeployment", lambda found: condition(found.worker_deployment_info), deployment_name=self.name
        )


@compared
async def test_pinned_and_auto_upgrade(s):
    deployment, workflow = Deployment(s), Workflow(s)
    first = await deployment.register("1")
    await deployment.promote("1")
    await workflow.start()
    await workflow.respond(await first, versioning_behavior=AUTO_UPGRADE, **deployment.worker("1"))
    await workflow.describe()

    second = await deployment.register("2")
    await deployment.promote("2")
    await workflow.signal()
    task = await second
    await workflow.describe()
    activity = await deployment.register("2", "PollActivityTaskQueue", queues=2)
    await workflow.respond(task, schedule_activity("a", s.name), versioning_behavior=PINNED, **deployment.worker("2"))
    await s.call("RespondActivityTaskCompleted", task_token=(await activity).task_token, **deployment.worker("2"))
    task = await workflow.poll(**deployment.worker("2"))
    again = command("continue_as_new_workflow_execution")
    await workflow.respond(task, again, versioning_behavior=PINNED, **deployment.worker("2"))
    await workflow.inspect()

    for build_id in ["missing", "1"]:
        pinned = {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": deployment.version(build_id)}
        options = {"workflow_execution_options": {"versioning_override": {"pinned": pinned}}}
        await workflow.call("UpdateWorkflowExecutionOptions", update_mask={"paths": ["versioning_override"]}, **options)
    task = await workflow.poll(**deployment.worker("1"))
    await workflow.respond(task, complete(), versioning_behavior=PINNED, **deployment.worker("1"))
    await workflow.inspect()


@compared
async def test_routing_and_deletion_rules(s):
    deployment = Deployment(s)
    # Temporal's response varies when this call also creates the deployment.
    await s.peek("SetWorkerDeploymentCurrentVersion", deployment_name=s.name, build_id="1", allow_no_pollers=True)
    await deployment.call("SetWorkerDeploymentRampingVersion", build_id="1", percentage=10)
    await deployment.call("SetWorkerDeploymentRampingVersion", build_id="missing", percentage=10)
    await deployment.call("SetWorkerDeploymentRampingVersion", build_id="2", percentage=10, allow_no_pollers=True)
    described = await deployment.call("DescribeWorkerDeployment")
    await s.call("DeleteWorkerDeploymentVersion", deployment_version=deployment.version("2"))
    await deployment.call("DeleteWorkerDeployment")

    await deployment.call("SetWorkerDeploymentManager", manager_identity="manager")
    await deployment.call("SetWorkerDeploymentCurrentVersion", build_id="2")
    await deployment.call("SetWorkerDeploymentManager", manager_identity="")
    await deployment.call("SetWorkerDeploymentCurrentVersion", build_id="2", conflict_token=described.conflict_token)
    await deployment.call("SetWorkerDeploymentCurrentVersion", build_id="2")

    old = {"deployment_version": deployment.version("1")}
    await s.call("UpdateWorkerDeploymentVersionMetadata", upsert_entries={"k": {"data": b"v"}}, **old)
    is_drained = lambda found: found.worker_deployment_version_info.status == DRAINED  # noqa: E731
    await s.eventually("DescribeWorkerDeploymentVersion", is_drained, **old)
    await s.call("DeleteWorkerDeploymentVersion", **old)
    await s.call("DescribeWorkerDeploymentVersion", **old)


@compared
async def test_eager_start_without_a_current_version(s):
    deployment, workflow = Deployment(s), Workflow(s)
    worker = deployment.worker("1")
    started = await workflow.start(
        request_eager_execution=True, eager_worker_deployment_options=worker["deployment_options"]
    )
    activity = schedule_activity("a", s.name, request_eager_execution=True)
    await workflow.respond(started.eager_workflow_task, activity, versioning_behavior=PINNED, **worker)
    await workflow.history()


@pytest.mark.newer
@compared
async def test_one_time_override(s):
    deployment, workflow = Deployment(s), Workflow(s)
    poll = await deployment.register("1")
    await workflow.start(versioning_override={"one_time": {"target_deployment_version": deployment.version("1")}})
    task = await poll
    await workflow.describe()
    await workflow.respond(task, versioning_behavior=AUTO_UPGRADE, **deployment.worker("1"))
    await workflow.inspect()


@pytest.mark.newer
@compared
async def test_explicit_creation(s):
    deployment = Deployment(s)
    version = {"deployment_version": deployment.version("1")}
    await s.call("CreateWorkerDeploymentVersion", **version)
    for request_id in ["first", "first", "second"]:
        await deployment.call("CreateWorkerDeployment", request_id=request_id)
    for request_id in ["third", "third", "fourth"]:
        await s.call("CreateWorkerDeploymentVersion", request_id=request_id, **version)
    await deployment.call("DescribeWorkerDeployment")
    await s.call("DescribeWorkerDeploymentVersion", **version)
