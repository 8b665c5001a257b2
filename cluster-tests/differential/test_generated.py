"""Random sequences of calls on one workflow id.

Every operation takes effect before it responds, and no timer fires, so a seed determines all responses. The gate has
fixed seeds. The long tier counts up from BRISTLECONE_SEED, and BRISTLECONE_DIFFERENTIAL_SEEDS sets how far.
"""

import os
import random

import pytest
from temporalio.api.enums.v1 import PendingActivityState, PendingWorkflowTaskState, WorkflowExecutionStatus

from harness import IS_FULL, SEED
from messages import HOUR, Workflow, command, complete, failure, payload, payloads, schedule_activity, start_fields

RECORDED_SEEDS = 10
LIVE_SEEDS = int(os.environ.get("BRISTLECONE_DIFFERENTIAL_SEEDS", 300 if IS_FULL else 30))
STEPS = 40


@pytest.mark.parametrize("seed", range(RECORDED_SEEDS))
async def test_sequence(servers, comparison, seed):
    await comparison.run(servers, f"generated-{seed}", lambda session: Generator(session, seed).run())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEED, SEED + LIVE_SEEDS))
async def test_new_sequence(servers, comparison, seed):
    await comparison.run(servers, f"new-{seed}", lambda session: Generator(session, seed).run())


class Generator:
    def __init__(self, session, seed):
        self.session = session
        self.random = random.Random(seed)
        self.workflow = Workflow(session)
        # Tasks that were handed out. They stay after they have ended, so that stale tokens are sent too.
        self.workflow_task = None
        self.activity_tasks = []
        # Two differences that the guide describes change all later responses, so the sequences avoid them: signals are
        # not repeated across a reset, and not sent after a failed attempt to close the workflow.
        self.resets = 0
        self.is_closing = False

    async def run(self):
        await self.workflow.start()
        for _ in range(STEPS):
            state = await self.session.peek("DescribeWorkflowExecution", execution=self.workflow.execution)
            operations, weights = zip(*self.choices(state), strict=True)
            await self.random.choices(operations, weights)[0](state)
        await self.workflow.inspect()

    def choices(self, state):
        """Yields the operations that cannot block in this state, with their weights."""
        is_running = state.workflow_execution_info.status == WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_RUNNING
        task_state = state.pending_workflow_task.state if is_running else None
        yield self.start, 1 if is_running else 20
        yield self.signal, 0 if self.is_closing else 4
        yield self.interrupt, 2
        yield self.inspect, 2
        if task_state == PendingWorkflowTaskState.PENDING_WORKFLOW_TASK_STATE_SCHEDULED:
            yield self.poll, 20
        if self.workflow_task:
            yield self.respond, 20 if task_state == PendingWorkflowTaskState.PENDING_WORKFLOW_TASK_STATE_STARTED else 1
        if is_running and waiting_activities(state):
            yield self.poll_activity, 10
        if self.activity_tasks:
            yield self.report_activity, 6

    async def start(self, _):
        policies = {
            "workflow_id_reuse_policy": self.random.choice([0, 1, 1, 2, 3]),
            "workflow_id_conflict_policy": self.random.randrange(4),
        }
        if self.is_closing or self.random.random() < 0.7:
            await self.workflow.start(**policies)
        else:
            fields = start_fields(self.workflow.id, signal_name="with-start", **policies)
            await self.session.call("SignalWithStartWorkflowExecution", **fields)

    async def signal(self, _):
        repeated = {"request_id": f"repeated-{self.resets}"} if self.random.random() < 0.3 else {}
        await self.workflow.signal(**repeated)

    async def interrupt(self, state):
        rpc = self.random.choice(["RequestCancel", "RequestCancel", "Terminate", "Reset", "Reset"])
        fields = {"reason": "generated"}
        if rpc == "Reset":
            self.resets += 1
            length = state.workflow_execution_info.history_length
            fields["workflow_task_finish_event_id"] = self.random.randint(1, length + 1)
        await self.workflow.call(f"{rpc}WorkflowExecution", **fields)

    async def inspect(self, _):
        await self.workflow.inspect()

    async def poll(self, _):
        self.workflow_task = await self.workflow.poll()

    async def respond(self, state):
        # From the fourth attempt on, Temporal adds a random backoff to a workflow task's timeout.
        if state.pending_workflow_task.attempt >= 3:
            await self.workflow.respond(self.workflow_task)
            return
        if self.random.random() < 0.1:
            fields = {"task_token": self.workflow_task.task_token, "failure": failure("task")}
            cause = "WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_WORKER_UNHANDLED_FAILURE"
            await self.session.call("RespondWorkflowTaskFailed", cause=cause, **fields)
            return
        commands = [self.command(state) for _ in range(self.random.randrange(4))]
        closes = self.random.random() < 0.15
        if closes:
            commands.append(self.closing_command())
        force = self.random.random() < 0.2
        response = await self.workflow.respond(self.workflow_task, *commands, force_create_new_workflow_task=force)
        self.is_closing = response is None and (closes or self.is_closing)

    def command(self, state):
        # Few ids, so that some commands name a duplicate or something that does not exist.
        name = str(self.random.randrange(6))
        retry_policy = {"initial_interval": HOUR, "maximum_attempts": self.random.choice([0, 1])}
        scheduled = self.random.randint(1, state.workflow_execution_info.history_length)
        scheduled = self.random.choice(self.scheduled_events() or [scheduled])
        attributes = {"indexed_fields": {"Color": payload(name)}}
        candidates = [
            (schedule_activity(name, f"{self.workflow.id}-{name}", retry_policy=retry_policy), 6),
            (command("request_cancel_activity_task", scheduled_event_id=scheduled), 1),
            (command("start_timer", timer_id=name, start_to_fire_timeout=HOUR), 3),
            (command("cancel_timer", timer_id=name), 1),
            (command("record_marker", marker_name=name), 1),
            (command("upsert_workflow_search_attributes", search_attributes=attributes), 1),
            (command("modify_workflow_properties", upserted_memo={"fields": {name: payload(name)}}), 1),
        ]
        return self.random.choices(*zip(*candidates, strict=True))[0]

    def scheduled_events(self):
        events = self.workflow_task.history.events
        return [event.event_id for event in events if event.HasField("activity_task_scheduled_event_attributes")]

    def closing_command(self):
        return self.random.choice(
            [
                complete(),
                command("fail_workflow_execution", failure=failure("workflow")),
                command("cancel_workflow_execution"),
                command("continue_as_new_workflow_execution"),
            ]
        )

    async def poll_activity(self, state):
        name = self.random.choice(waiting_activities(state))
        self.activity_tasks.append(await self.workflow.poll_activity(f"{self.workflow.id}-{name}"))

    async def report_activity(self, _):
        rpc, fields = self.random.choice(
            [
                ("RespondActivityTaskCompleted", {"result": payloads("result")}),
                ("RespondActivityTaskFailed", {"failure": failure("activity")}),
                ("RespondActivityTaskCanceled", {"details": payloads("canceled")}),
                ("RecordActivityTaskHeartbeat", {"details": payloads("progress")}),
            ]
        )
        await self.session.call(rpc, task_token=self.random.choice(self.activity_tasks[-3:]).task_token, **fields)


def waiting_activities(state):
    """Returns the ids of the activities whose first attempt can be dispatched. A retry waits for an hour."""
    scheduled = PendingActivityState.PENDING_ACTIVITY_STATE_SCHEDULED
    first_attempts = (each for each in state.pending_activities if each.attempt == 1)
    return sorted(each.activity_id for each in first_attempts if each.state == scheduled)
