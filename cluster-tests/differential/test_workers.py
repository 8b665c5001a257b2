"""Scripted sequences for workers' heartbeats, commands and shutdowns, and for task queues."""

import asyncio
from datetime import timedelta

import pytest
from temporalio.api.nexusservices.workerservice.v1 import ExecuteCommandsRequest

from comparison import compared
from messages import Workflow, command, schedule_activity, start_fields


@compared
async def test_heartbeats(s):
    heartbeat = {"worker_instance_key": s.name, "worker_identity": "w", "task_queue": s.name, "sdk_name": "test"}
    heartbeat |= {"status": "WORKER_STATUS_RUNNING", "host_info": {"host_name": "h"}, "start_time": {"seconds": 1}}
    query = f"TaskQueue = '{s.name}'"
    await s.call("RecordWorkerHeartbeat", worker_heartbeat=[heartbeat])
    await s.eventually("ListWorkers", lambda page: page.workers, query=query)
    await s.call("ListWorkers", query=f"{query} AND SdkName = 'other'")
    await s.call("DescribeWorker", worker_instance_key=s.name)
    await s.call("DescribeWorker", worker_instance_key="missing")
    await s.call("ShutdownWorker", worker_heartbeat=heartbeat | {"status": "WORKER_STATUS_SHUTDOWN"})
    await s.eventually("ListWorkers", lambda page: not page.workers, query=query)


@pytest.mark.newer
@compared
async def test_count(s):
    heartbeats = [{"worker_instance_key": f"{s.name}-{number}", "task_queue": s.name} for number in range(2)]
    await s.call("RecordWorkerHeartbeat", worker_heartbeat=heartbeats)
    await s.eventually("CountWorkers", lambda found: found.count == 2, query=f"TaskQueue = '{s.name}'")
    await s.call("CountWorkers", query="Missing = 1")


@compared
async def test_shutdown_ends_polls(s):
    queue, worker = {"task_queue": {"name": s.name}}, {"worker_instance_key": s.name}
    polls = [
        asyncio.create_task(s.peek(f"Poll{kind}TaskQueue", **queue, **worker)) for kind in ["Workflow", "Activity"]
    ]
    for kind in [1, 2]:
        await s.eventually("DescribeTaskQueue", lambda found: found.pollers, task_queue_type=kind, **queue)
    await s.call("ShutdownWorker", task_queue=s.name, task_queue_types=[1, 2], reason="done", **worker)
    s.record("Polls", [poll and poll.task_token for poll in await asyncio.gather(*polls)])


@pytest.mark.newer
@compared
async def test_commands_cancel_activities(s):
    for ending in ["canceled", "terminated"]:
        workflow = Workflow(s, f"-{ending}")
        control = {
            "name": f"temporal-sys/worker-commands/default/{workflow.id}",
            "kind": "TASK_QUEUE_KIND_WORKER_COMMANDS",
        }
        await workflow.start()
        await workflow.decide(schedule_activity("a", workflow.id))
        activity = await workflow.poll_activity(
            worker_instance_key=workflow.id, worker_control_task_queue=control["name"]
        )
        poll = asyncio.create_task(s.peek("PollNexusTaskQueue", task_queue=control))
        if ending == "canceled":
            await workflow.signal()
            await workflow.decide(command("request_cancel_activity_task", scheduled_event_id=5))
        else:
            await workflow.call("TerminateWorkflowExecution")
        task = await poll
        start = task.request.start_operation
        commands = ExecuteCommandsRequest.FromString(start.payload.data).commands
        s.record("Commands", [each.cancel_activity.task_token == activity.task_token for each in commands])
        start.payload.ClearField("data")
        s.note("PollNexusTaskQueue", task, "commands")
        await s.call(
            "RespondNexusTaskCompleted", task_token=task.task_token, response={"start_operation": {"sync_success": {}}}
        )
        await s.call("RecordActivityTaskHeartbeat", task_token=activity.task_token)


@pytest.mark.newer
@compared
async def test_an_old_backlog_asks_for_more_pollers(s):
    queue = {"task_queue": {"name": s.name}}
    for number in range(5):
        await s.call("StartWorkflowExecution", **start_fields(f"{s.name}-{number}", **queue))
    is_old = lambda found: found.stats.approximate_backlog_age.seconds >= 1  # noqa: E731
    described = await s.wait("DescribeTaskQueue", is_old, report_stats=True, **queue)
    task = await s.peek("PollWorkflowTaskQueue", **queue)
    delta = task.poller_scaling_decision.poll_request_delta_suggestion
    s.record("Backlog", {"count": described.stats.approximate_backlog_count, "delta": delta})


@compared
async def test_queue_configuration(s):
    queue = {"task_queue": s.name, "task_queue_type": "TASK_QUEUE_TYPE_ACTIVITY"}
    limit = {"rate_limit": {"requests_per_second": 5}, "reason": "why"}
    await s.call(
        "UpdateTaskQueueConfig", update_queue_rate_limit=limit, set_fairness_weight_overrides={"k": 2}, **queue
    )
    await s.call("UpdateTaskQueueConfig", update_fairness_key_rate_limit_default=limit, **queue)
    described = queue | {"task_queue": {"name": s.name}, "report_config": True}
    await s.eventually(
        "DescribeTaskQueue", lambda found: found.effective_rate_limit.requests_per_second == 5, **described
    )
    await s.call("UpdateTaskQueueConfig", update_queue_rate_limit={}, unset_fairness_weight_overrides=["k"], **queue)
    await s.call("UpdateTaskQueueConfig", set_fairness_weight_overrides={"k": -1}, **queue)
    await s.call("UpdateTaskQueueConfig", update_queue_rate_limit=limit, **queue | {"task_queue_type": 1})


@pytest.mark.newer
@compared
async def test_a_waiting_poll_keeps_its_access_time(s):
    queue, clock = {"task_queue": {"name": s.name}}, Workflow(s, "-clock")
    poll = asyncio.create_task(s.peek("PollWorkflowTaskQueue", **queue))
    first = await s.wait("DescribeTaskQueue", lambda found: found.pollers, **queue)
    # Longer than the interval at which a node repeats its polls to the broker.
    await clock.start(workflow_start_delay=timedelta(seconds=11))
    await clock.poll()
    s.record("Unchanged", (await s.peek("DescribeTaskQueue", **queue)).pollers == first.pollers)
    poll.cancel()
