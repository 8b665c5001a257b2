"""Raw calls, with which a test plays both the clients and the workers of a namespace."""

import json
from datetime import timedelta

from temporalio.api.enums.v1 import CommandType
from temporalio.api.workflowservice import v1 as api
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
)

from harness import until

OPTIONAL_FEATURES = {"frontend.workflowRulesAPIsEnabled": True, "frontend.WorkflowPauseEnabled": True}
CROSS_NAMESPACE = "system.enableCrossNamespaceCommands"
# The settings of a Temporal on which every call of these tests is allowed.
ALL_FEATURES = OPTIONAL_FEATURES | {CROSS_NAMESPACE: True}
HOUR = {"seconds": 3600}
# A test may hold a workflow task while a migration starts and cuts over.
TASK_TIMEOUT = timedelta(minutes=2)
FAILURE = {"message": "declined", "application_failure_info": {}}


def payloads(value):
    return {"payloads": [{"metadata": {"encoding": b"json/plain"}, "data": json.dumps(value).encode()}]}


def attributes(**values):
    return {"indexed_fields": {name: payloads(value)["payloads"][0] for name, value in values.items()}}


class Calls:
    """Raw calls in one namespace, such as `calls.ListSchedules()`. A workflow's id is also its task queue."""

    def __init__(self, client):
        self.client = client

    def __getattr__(self, name):
        method = getattr(self.client.workflow_service, "".join(f"_{c.lower()}" if c.isupper() else c for c in name)[1:])
        request = getattr(api, f"{name}Request")
        return lambda **fields: method(request(namespace=self.client.namespace, **fields), retry=True)

    async def start(self, id, **fields):
        return await self.StartWorkflowExecution(**start_of(id) | {"request_id": f"start-{id[:99]}"} | fields)

    async def poll(self, queue, **fields):
        return await self.PollWorkflowTaskQueue(task_queue={"name": queue}, identity="worker", **fields)

    async def complete(self, queue, *commands, **fields):
        task = await self.poll(queue)
        assert task.task_token, f"no workflow task arrived on {queue}"
        await self.respond(task, *commands, **fields)
        return task

    async def respond(self, task, *commands, **fields):
        fields |= {"task_token": task.task_token, "commands": commands, "identity": "worker"}
        return await self.RespondWorkflowTaskCompleted(**fields)

    async def signal(self, id, request_id, value=None):
        fields = {"signal_name": "paid", "request_id": request_id, "input": payloads(value), "identity": "shop"}
        await self.SignalWorkflowExecution(workflow_execution={"workflow_id": id}, **fields)

    async def describe(self, id, run_id=""):
        return await self.DescribeWorkflowExecution(execution={"workflow_id": id, "run_id": run_id})

    async def events(self, id, run_id=None):
        return (await self.client.get_workflow_handle(id, run_id=run_id).fetch_history()).events

    async def signals(self, id):
        """Returns the values of the signals in the history of a workflow."""
        signals = [it.workflow_execution_signaled_event_attributes for it in await self.events(id)]
        return [json.loads(it.input.payloads[0].data) for it in signals if it.signal_name]

    async def has_signals(self, id, count):
        async def have_arrived():
            return len(await self.signals(id)) >= count

        await until(have_arrived, f"{count} signals of {id}")

    async def listed(self, count, query=""):
        async def is_listed():
            return (await self.client.count_workflows(query)).count == count

        await until(is_listed, f"{count} listed runs")

    async def deploy(self):
        fields = {"deployment_name": "shop", "build_id": "v1", "identity": "operator", "allow_no_pollers": True}
        await self.SetWorkerDeploymentCurrentVersion(**fields)

        async def is_listed():
            return (await self.ListWorkerDeployments()).worker_deployments

        await until(is_listed, "the deployment")

    async def schedule(self, id, every, overlap=ScheduleOverlapPolicy.SKIP, **policy):
        action = ScheduleActionStartWorkflow("Report", id=id, task_queue=id, task_timeout=TASK_TIMEOUT)
        spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every)])
        handle = await self.client.create_schedule(id, Schedule(action, spec, SchedulePolicy(overlap, **policy)))

        async def is_listed():
            return id in [entry.schedule_id for entry in (await self.ListSchedules()).schedules]

        await until(is_listed, "the schedule")
        return handle

    async def add_bad_binary(self, checksum):
        # Temporal stores it only together with another change.
        config = {"bad_binaries": {"binaries": {checksum: {"reason": "a bug"}}}}
        await self.UpdateNamespace(config=config, update_info={"description": "has a bad binary"})

    async def limit(self, queue, rate):
        update = {"rate_limit": {"requests_per_second": rate}}
        await self.UpdateTaskQueueConfig(task_queue=queue, task_queue_type=2, update_queue_rate_limit=update)


def start_of(id):
    """Returns the fields that every start of a workflow or a child has."""
    fields = {"workflow_id": id, "workflow_type": {"name": "Order"}, "task_queue": {"name": id[:99]}}
    return fields | {"workflow_task_timeout": {"seconds": TASK_TIMEOUT.seconds}}


def command(name, **fields):
    """Returns a command, such as `command("start_timer", timer_id="a")`."""
    return {"command_type": CommandType.Value(f"COMMAND_TYPE_{name.upper()}"), f"{name}_command_attributes": fields}


def activity(id, retry_after=timedelta(milliseconds=1), **fields):
    fields |= {"activity_id": id, "activity_type": {"name": "Charge"}, "task_queue": {"name": id}}
    fields |= {"start_to_close_timeout": HOUR, "retry_policy": {"initial_interval": retry_after}}
    return command("schedule_activity_task", **fields)


def child(id, **fields):
    return command("start_child_workflow_execution", **start_of(id) | fields)


def signal_to(namespace, id, value):
    fields = {"execution": {"workflow_id": id}, "signal_name": "paid", "input": payloads(value)}
    return command("signal_external_workflow_execution", namespace=namespace, **fields)


def finish(result=None):
    return command("complete_workflow_execution", result=payloads(result))


def nested(depth):
    """Returns a failure with a chain of causes."""
    return FAILURE | {"cause": nested(depth - 1)} if depth else FAILURE


def fail(failure=FAILURE):
    return command("fail_workflow_execution", failure=failure)
