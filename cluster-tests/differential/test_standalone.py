"""Scripted sequences for standalone activities and standalone Nexus operations, which Temporal 1.32 completed."""

import asyncio
import itertools
from datetime import timedelta

import pytest
from temporalio.api.enums.v1 import ActivityExecutionStatus, BatchOperationState, CallbackState
from temporalio.api.protocol.v1 import Message
from temporalio.api.update.v1 import Acceptance

from comparison import compared
from messages import HOUR, Workflow, complete, failure, payload, payloads
from session import NAMESPACE

pytestmark = pytest.mark.newer

SHORT = timedelta(milliseconds=1)
EVERYTHING = {f"include_{part}": True for part in ["input", "outcome", "heartbeat_details", "last_failure"]}


class Activity:
    """A standalone activity with a task queue of the same name."""

    def __init__(self, session, suffix="", state=""):
        self.session = session
        self.id = session.name + suffix
        # The key of `STATES` to which the script brings it.
        self.state = state
        self.task = None

    def call(self, rpc, **fields):
        return self.session.call(rpc, **({"activity_id": self.id} | fields))

    def start(self, **fields):
        defaults = {"activity_type": {"name": "A"}, "task_queue": {"name": self.id}, "start_to_close_timeout": HOUR}
        defaults |= {"input": payloads(1), "retry_policy": {"initial_interval": HOUR, "maximum_interval": 2 * HOUR}}
        return self.call("StartActivityExecution", **(defaults | fields))

    async def poll(self):
        self.task = await self.session.call("PollActivityTaskQueue", task_queue={"name": self.id})

    def report(self, rpc, **fields):
        return self.session.call(rpc, task_token=self.task.task_token, **fields)

    def heartbeat(self):
        return self.report("RecordActivityTaskHeartbeat", details=payloads("progress"))

    def fail(self, **info):
        return self.report("RespondActivityTaskFailed", failure=failure("failed", **info))

    def pause(self, **fields):
        return self.call("PauseActivityExecution", reason="why", **fields)

    def unpause(self, **fields):
        return self.call("UnpauseActivityExecution", **fields)

    def reset(self, **fields):
        return self.call("ResetActivityExecution", **fields)

    def cancel(self, **fields):
        return self.call("RequestCancelActivityExecution", reason="why", **fields)

    def update(self, *paths, **options):
        mask = {"paths": paths or list(options)}
        return self.call("UpdateActivityExecutionOptions", activity_options=options, update_mask=mask)

    def describe(self):
        return self.call("DescribeActivityExecution", **EVERYTHING)

    async def closed(self):
        await self.session.eventually("PollActivityExecution", lambda it: it.HasField("outcome"), activity_id=self.id)
        await self.describe()


# The steps that bring a new activity to each state.
STATES = {
    "scheduled": [],
    "started": [Activity.poll, Activity.heartbeat],
    "backing-off": [Activity.poll, Activity.heartbeat, Activity.fail],
    "paused": [Activity.pause],
    "paused-in-backoff": [Activity.poll, Activity.heartbeat, Activity.pause, Activity.fail],
    "pause-requested": [Activity.poll, Activity.heartbeat, Activity.pause],
    "reset-requested": [Activity.poll, Activity.heartbeat, Activity.reset],
    "cancel-requested": [Activity.poll, Activity.heartbeat, Activity.cancel],
    "closed": [Activity.cancel],
}
COMMANDS = {
    "pause": Activity.pause,
    "unpause": Activity.unpause,
    "reset": Activity.reset,
    "reset-all": lambda it: it.reset(keep_paused=True, reset_heartbeat=True, restore_original_options=True),
    "timeout": lambda it: it.update(heartbeat_timeout=HOUR / 2),
    "policy": lambda it: it.update("retry_policy.initial_interval", retry_policy={"initial_interval": HOUR / 2}),
    "delay": lambda it: it.update(start_delay=HOUR),
    "cancel": Activity.cancel,
    "terminate": lambda it: it.call("TerminateActivityExecution", reason="why"),
    "complete": lambda it: it.call("RespondActivityTaskCompletedById", label=it.state, result=payloads(2)),
}


@pytest.mark.parametrize("state", STATES)
async def test_every_command_in_a_state(servers, comparison, state):
    async def script(s):
        for name, command in COMMANDS.items():
            activity = Activity(s, f"-{name}", state)
            await activity.start()
            for step in STATES[state]:
                await step(activity)
            await command(activity)
            await activity.describe()
            if activity.task:
                await activity.heartbeat()
                await activity.fail()
                await activity.describe()

    await comparison.run(servers, f"command-when-{state}", script)


@compared
async def test_reset_and_pause_of_the_last_attempt(s):
    for number, command in enumerate([Activity.reset, Activity.pause]):
        activity = Activity(s, f"-{number}")
        await activity.start(retry_policy={"maximum_attempts": 1})
        await activity.poll()
        await command(activity)
        await activity.fail(non_retryable=not number)
        await activity.describe()
    activity = Activity(s, "-0")
    await activity.poll()
    await activity.report("RespondActivityTaskCanceled")
    await activity.report("RespondActivityTaskFailed")
    await activity.closed()


@compared
async def test_retried_commands(s):
    activity = Activity(s)
    await activity.start()
    for _ in range(2):
        await activity.pause(request_id="p")
        await activity.describe()
        await activity.unpause(request_id="u")
    await activity.poll()
    for _ in range(2):
        await activity.reset(request_id="r")
        await activity.cancel(request_id="c")
    await activity.report("RespondActivityTaskCanceled")
    await activity.cancel(request_id="c")
    await activity.closed()


@compared
async def test_timeouts_of_standalone_activities(s):
    cases = [*itertools.product(["start_to_close_timeout", "heartbeat_timeout"], [False, True])]
    for number, (timeout, is_paused) in enumerate([*cases, ("schedule_to_close_timeout", True)]):
        activity = Activity(s, f"-{number}")
        # The second retry would be too late.
        policy = {"initial_interval": SHORT, "backoff_coefficient": 1e7, "maximum_interval": 2 * HOUR}
        await activity.start(retry_policy=policy, schedule_to_close_timeout=HOUR)
        await activity.poll()
        await activity.heartbeat()
        await activity.fail()
        if (timeout, is_paused) in cases:
            await activity.poll()
        if is_paused:
            await activity.pause()
        await activity.update(**{timeout: SHORT})
        await activity.closed()


@compared
async def test_options_of_standalone_activities(s):
    activity = Activity(s)
    await activity.start(start_delay=HOUR, priority={"priority_key": 2})
    await activity.describe()
    await activity.update("task_queue.name", "priority", task_queue={"name": "elsewhere"})
    await activity.update(retry_policy={"maximum_attempts": 3, "non_retryable_error_types": ["Fatal"]})
    await activity.update(start_delay=2 * HOUR)
    await activity.call("UpdateActivityExecutionOptions", restore_original=True)
    for path in ["task_queue", "task_queue.name", "start_to_close_timeout", "retry_policy.backoff_coefficient", "x"]:
        await activity.update(path, heartbeat_timeout=HOUR)
    await activity.update("retry_policy.maximum_interval", retry_policy={"maximum_interval": SHORT})
    await activity.update(heartbeat_timeout=-HOUR)
    await activity.call("UpdateActivityExecutionOptions", activity_options={}, update_mask={})
    await activity.unpause(jitter=-HOUR)
    await activity.pause(run_id="bad")
    await activity.reset(activity_id="missing")
    await activity.start(id_conflict_policy=2, on_conflict_options={"attach_request_id": True})
    await activity.update("start_delay", heartbeat_timeout=HOUR)
    await activity.poll()
    await activity.fail(next_retry_delay=HOUR)
    await activity.update(retry_policy={"initial_interval": SHORT})
    await activity.call("DescribeActivityExecution")


@compared
async def test_lists_and_batch_jobs_of_standalone_activities(s):
    activities = [Activity(s, f"-{number}") for number in range(2)]
    for activity in activities:
        await activity.start(task_queue={"name": s.name})
    await activities[0].pause()
    query = f"TaskQueue = '{s.name}'"
    paused = f"{query} AND ExecutionStatus = 'Paused'"
    await s.eventually("ListActivityExecutions", lambda it: it.executions, query=paused)
    await s.eventually("CountActivityExecutions", lambda it: it.count == 2, query=query)
    job = {"job_id": s.name, "reason": "why", "visibility_query": query}
    await s.call("StartBatchOperation", terminate_activities_operation={"identity": "me", "reason": "why"}, **job)
    completed = BatchOperationState.BATCH_OPERATION_STATE_COMPLETED
    await s.eventually("DescribeBatchOperation", lambda it: it.state == completed, job_id=s.name)
    for activity in activities:
        described = await activity.describe()
        assert described.info.status == ActivityExecutionStatus.ACTIVITY_EXECUTION_STATUS_TERMINATED


@compared
async def test_batch_jobs_cancel_and_delete_standalone_activities(s):
    activity = Activity(s)
    await activity.start()
    await s.eventually("CountActivityExecutions", lambda it: it.count, query=f"TaskQueue = '{s.name}'")
    for name, operation in [("cancel", {"identity": "me", "reason": "why"}), ("delete", {})]:
        await activity.describe()
        job = {"job_id": f"{s.name}-{name}"}
        fields = {"reason": "why", "visibility_query": f"TaskQueue = '{s.name}'"}
        await s.call("StartBatchOperation", **job, **fields, **{f"{name}_activities_operation": operation})
        await s.eventually("DescribeBatchOperation", lambda it: it.HasField("close_time"), **job)
    await s.eventually("CountActivityExecutions", lambda it: not it.count, query=f"TaskQueue = '{s.name}'")


class Operation:
    """A standalone Nexus operation, whose handler the script plays too."""

    def __init__(self, session, suffix):
        self.session = session
        self.id = session.name + suffix

    @staticmethod
    async def create_endpoint(s):
        target = {"worker": {"namespace": NAMESPACE, "task_queue": s.name}}
        created = await s.call("CreateNexusEndpoint", spec={"name": s.name, "target": target})
        await s.wait("GetNexusEndpoint", lambda _: True, id=created.endpoint.id)

    def call(self, rpc, **fields):
        return self.session.call(rpc, operation_id=self.id, **fields)

    async def start(self):
        """Starts the operation, and returns its task."""
        fields = {"endpoint": self.session.name, "service": "s", "operation": "o", "input": payload(1)}
        await self.session.eventually(
            "StartNexusOperationExecution", bool, operation_id=self.id, schedule_to_close_timeout=HOUR, **fields
        )
        return await self.take()

    def take(self, label=""):
        return self.session.call("PollNexusTaskQueue", label, task_queue={"name": self.session.name})

    def answer(self, task, **response):
        return self.session.call("RespondNexusTaskCompleted", task_token=task.task_token, response=response)

    async def reached(self, stage):
        await self.call("PollNexusOperationExecution", wait_stage=f"NEXUS_OPERATION_WAIT_STAGE_{stage}")
        await self.call("DescribeNexusOperationExecution", include_input=True, include_outcome=True)


@compared
async def test_standalone_operations(s):
    await Operation.create_endpoint(s)
    for number, response in enumerate([{"sync_success": {"payload": payload(2)}}, {"failure": failure("failed")}]):
        operation = Operation(s, f"-{number}")
        await operation.answer(await operation.start(), start_operation=response)
        await operation.reached("CLOSED")
        await operation.call("RequestCancelNexusOperationExecution")
        await operation.call("TerminateNexusOperationExecution")
    operation = Operation(s, "-async")
    await operation.answer(await operation.start(), start_operation={"async_success": {"operation_token": "t"}})
    await operation.reached("STARTED")
    await operation.call("RequestCancelNexusOperationExecution", reason="why")
    await operation.take("cancel")
    await operation.call("TerminateNexusOperationExecution", reason="why")
    await operation.reached("CLOSED")
    await s.eventually("CountNexusOperationExecutions", lambda it: it.count == 3, query=f"Endpoint = '{s.name}'")
    is_closed = lambda it: it.operations and it.operations[0].HasField("close_time")  # noqa: E731
    await s.eventually("ListNexusOperationExecutions", is_closed, query=f"OperationId = '{operation.id}'")
    await operation.call("DeleteNexusOperationExecution")


@compared
async def test_activity_and_update_complete_operations_by_callback(s):
    async def start_backed(suffix):
        operation = Operation(s, suffix)
        task = await operation.start()
        await operation.answer(task, start_operation={"async_success": {"operation_token": "t"}})
        await operation.reached("STARTED")
        start = task.request.start_operation
        return operation, [{"nexus": {"url": start.callback, "header": dict(start.callback_header)}}]

    await Operation.create_endpoint(s)
    operation, callbacks = await start_backed("-activity")
    activity = Activity(s)
    await activity.start(completion_callbacks=callbacks)
    await activity.call("RespondActivityTaskCompletedById", result=payloads(2))
    await operation.reached("CLOSED")
    is_delivered = lambda it: it.callbacks[0].info.state == CallbackState.CALLBACK_STATE_SUCCEEDED  # noqa: E731
    await s.eventually("DescribeActivityExecution", is_delivered, activity_id=activity.id)

    operation, callbacks = await start_backed("-update")
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide()
    request = {"meta": {"update_id": "u"}, "input": {"name": "n"}, "request_id": "r", "completion_callbacks": callbacks}
    accepted = {"lifecycle_stage": "UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_ACCEPTED"}
    fields = {"workflow_execution": workflow.execution, "request": request, "wait_policy": accepted}
    update = asyncio.create_task(s.peek("UpdateWorkflowExecution", **fields))
    task = await s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id})
    [message] = task.messages
    acceptance = Acceptance(
        accepted_request_message_id=message.id, accepted_request_sequencing_event_id=message.event_id
    )
    reply = Message(id="accept", protocol_instance_id="u")
    reply.body.Pack(acceptance)
    await workflow.respond(task, messages=[reply])
    await update
    await workflow.signal()
    await workflow.decide(complete())
    await operation.reached("CLOSED")
