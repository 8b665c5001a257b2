"""Concurrency limits, as workers with an unmodified SDK experience them."""

import asyncio
import json
import subprocess
from collections import Counter
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.workflowservice.v1 import DescribeTaskQueueRequest, UpdateTaskQueueConfigRequest
from temporalio.common import Priority
from temporalio.service import RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import NODES, rpc_error, until
from harness import PROGRAM, TIMEOUT


class Meter:
    """Records the highest number of attempts that ran at once, for each fairness key and in total."""

    def __init__(self):
        self.running, self.peak = Counter(), Counter()

    @activity.defn(name="measured")
    async def measured(self):
        names = Counter([activity.info().priority.fairness_key, "total"])
        self.running += names
        self.peak |= self.running
        await asyncio.sleep(0.03)
        self.running -= names


@workflow.defn
class FanOut:
    """Schedules a flood of urgent activities that may never start, and waits for less urgent ones with other keys."""

    @workflow.run
    async def run(self, flood: int, keys: list[str]):
        def start(priority, key):
            priority = Priority(priority_key=priority, fairness_key=key)
            return workflow.start_activity("measured", start_to_close_timeout=timedelta(seconds=20), priority=priority)

        for _ in range(flood):
            start(1, "stopped")
        await asyncio.gather(*[start(5, key) for key in keys])


async def limit(*arguments):
    """Runs `task-queue limit` and returns its JSON output, or None if it fails."""
    command = [PROGRAM, "task-queue", "limit", *arguments, "--output=json", f"--address={NODES[0]}"]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=TIMEOUT)
    return json.loads(done.stdout) if done.returncode == 0 else None


async def test_workers_stay_within_the_limits_and_a_stopped_key_blocks_no_other(clients, name):
    await until(lambda: limit("set", "-t", name, "--max=3", "--per-key=2", "--key=stopped=0"))
    meter = Meter()
    # These workers ask for eager starts, because the activities are on the workflows' own queue.
    options = dict(workflows=[FanOut], activities=[meter.measured], workflow_runner=UnsandboxedWorkflowRunner())
    async with Worker(clients[1], task_queue=name, **options), Worker(clients[2], task_queue=name, **options):
        # The flood exceeds the number of tasks that a shard offers at once.
        plans = [(600, ["a"] * 4), (0, ["a"] * 6 + ["b"] * 4), (0, ["b"] * 4 + ["c"] * 4)]
        runs = [
            clients[0].execute_workflow(FanOut.run, args=plan, id=f"{name}-{number}", task_queue=name)
            for number, plan in enumerate(plans)
        ]
        await asyncio.gather(*runs)
    assert meter.peak.pop("total") <= 3
    assert meter.peak.keys() == {"a", "b", "c"} and max(meter.peak.values()) <= 2

    async def all_permits_are_free():
        described = await limit("describe", "-t", name, "--key=stopped", "--key=a")
        holds = described and [key["throttled_by"] for key in described["status"]["keys"]]
        return holds == ["key-limit", None] and described["status"]["running"] == 0

    await until(all_permits_are_free)
    await until(lambda: limit("unset", "-t", name, "--all"))


async def test_task_queue_config_sets_and_shows_the_limit_of_the_whole_queue(client, name):
    service, activities = client.workflow_service, TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY

    async def update(tasks, kind=activities):
        request = UpdateTaskQueueConfigRequest(namespace="default", task_queue=name, task_queue_type=kind)
        request.identity = "me"
        request.update_queue_concurrency_limit.reason = "the database"
        if tasks is not None:
            request.update_queue_concurrency_limit.concurrency_limit.concurrent_tasks = tasks
        return (await service.update_task_queue_config(request, retry=True)).config.queue_concurrency_limit

    async def described():
        request = DescribeTaskQueueRequest(namespace="default", task_queue={"name": name}, report_config=True)
        request.task_queue_type = activities
        return (await service.describe_task_queue(request, retry=True)).config.queue_concurrency_limit

    await until(lambda: limit("set", "-t", name, "--max=7", "--key=stopped=0"))
    assert (await described()).concurrency_limit.concurrent_tasks == 7
    config = await update(2)
    assert (config.metadata.update_identity, config.metadata.reason) == ("me", "the database")
    for invalid in [update(-1), update(2**31 - 1), update(1, TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW)]:
        assert (await rpc_error(invalid))[0] == RPCStatusCode.INVALID_ARGUMENT
    await update(None, TaskQueueType.TASK_QUEUE_TYPE_NEXUS)
    assert await described() == config and config.concurrency_limit.concurrent_tasks == 2

    meter = Meter()
    options = dict(workflows=[FanOut], activities=[meter.measured], workflow_runner=UnsandboxedWorkflowRunner())
    async with Worker(client, task_queue=name, **options):
        await client.execute_workflow(FanOut.run, args=[1, ["a"] * 12], id=name, task_queue=name)
    assert meter.peak["total"] <= 2 and "stopped" not in meter.peak

    assert not (await update(None)).HasField("concurrency_limit")
    assert not (await described()).HasField("concurrency_limit")
    await until(lambda: limit("unset", "-t", name, "--all"))
