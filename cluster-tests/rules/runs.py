"""Workflows that a test drives as their client and worker, and histories that it writes by hand."""

import json
import time
import uuid

from harness import TIMEOUT, unique
from server import DAY

# The id of the one activity, timer or update of a workflow.
ITEM = "item"
# The id of the event of the first workflow task's first command.
FIRST_COMMAND = 5
# In seconds.
LOST_AFTER = 10


class TaskLost(Exception):
    """A slow Temporal may start a task without delivering it. Begin again with another workflow."""


def payload(size=1):
    return {"metadata": {"encoding": b"json/plain"}, "data": json.dumps("x" * size).encode()}


def command(name, **fields):
    return {"command_type": f"COMMAND_TYPE_{name.upper()}", f"{name}_command_attributes": fields}


def start_of(id, queue=None):
    """Returns the fields that every start of a workflow has. Its task queue is its id by default."""
    fields = {"workflow_id": id, "workflow_type": {"name": "Order"}, "task_queue": {"name": queue or id}}
    return fields | {"workflow_task_timeout": {"seconds": 120}}


def activity_of(queue, id=ITEM):
    fields = {"activity_id": id, "activity_type": {"name": ITEM}, "task_queue": {"name": queue}}
    return fields | {"start_to_close_timeout": DAY, "retry_policy": {"maximum_attempts": 1}}


def operation_of(endpoint):
    return {"endpoint": endpoint, "service": "Shop", "operation": "order"}


class Workflow:
    """A workflow id in the namespace of a `Client`. `run_id` is that of the run that the test has created."""

    def __init__(self, client, id=None):
        self.client, self.id, self.run_id = client, id or unique("helper"), ""

    @property
    def execution(self):
        return {"workflow_id": self.id, "run_id": self.run_id}

    def start(self, **fields):
        self.run_id = self.client.StartWorkflowExecution(**start_of(self.id) | fields, request_id=unique("r")).run_id
        return self

    def poll(self, rpc="PollWorkflowTaskQueue"):
        """Returns the next task of the workflow's queue. Raises `TaskLost` if Temporal does not deliver it soon."""
        timeout = LOST_AFTER if self.client.is_temporals else TIMEOUT
        task = self.client.call(rpc, timeout, task_queue={"name": self.id}, identity="worker")
        if not task.task_token and self.client.is_temporals:
            raise TaskLost(self.id)
        assert task.task_token, "no task"
        return task

    def complete(self, *commands, **fields):
        token = self.poll().task_token
        return self.client.RespondWorkflowTaskCompleted(task_token=token, commands=commands, **fields)

    def next_task(self, *commands):
        """Completes a task and returns the next, which starts before any of the commands has an answer."""
        return self.complete(
            *commands, force_create_new_workflow_task=True, return_new_workflow_task=True
        ).workflow_task

    def keep_busy(self):
        """Starts the workflow, and takes a workflow task and an activity of it. Returns the activity's task."""
        self.start().next_task(command("schedule_activity_task", **activity_of(self.id)))
        return self.poll("PollActivityTaskQueue")

    def terminate(self):
        self.client.TerminateWorkflowExecution(workflow_execution={"workflow_id": self.id})

    def reset_to(self, event_id):
        """Returns the fields of a reset."""
        fields = {"workflow_execution": self.execution, "workflow_task_finish_event_id": event_id}
        return fields | {"request_id": str(uuid.uuid4()), "reason": "test"}

    def describe(self):
        """Describes the current run, or returns None."""
        return self.client.find("DescribeWorkflowExecution", execution={"workflow_id": self.id})

    def has_new_run(self):
        found = self.describe()
        return found and found.workflow_execution_info.execution.run_id != self.run_id

    def events(self, name):
        """Returns the attributes of the run's events of a type, such as `timer_started`."""
        found = self.client.find("GetWorkflowExecutionHistory", execution=self.execution)
        field = f"{name}_event_attributes"
        return [getattr(it, field) for it in (found.history.events if found else []) if it.HasField(field)]

    def gets(self, name):
        """Returns a function that tells whether the run has an event of a type."""
        return lambda: self.events(name)

    def activity(self):
        [pending] = self.describe().pending_activities
        return pending


class History:
    """A history for a restore of `workflow`, which gets a new run id. It ends with a scheduled workflow task."""

    def __init__(self, workflow, **started):
        self.workflow, self.events, workflow.run_id = workflow, [], str(uuid.uuid4())
        ids = {"original_execution_run_id": workflow.run_id, "first_execution_run_id": workflow.run_id}
        self.add("workflow_execution_started", **start_of(workflow.id) | ids | started, attempt=1).schedule_task()

    def add(self, name, **fields):
        event = {"event_id": len(self.events) + 1, "event_time": {"seconds": int(time.time())}}
        self.events.append(event | {"event_type": f"EVENT_TYPE_{name.upper()}", f"{name}_event_attributes": fields})
        return self

    def schedule_task(self):
        queue = {"name": self.workflow.id}
        return self.add("workflow_task_scheduled", task_queue=queue, start_to_close_timeout=DAY, attempt=1)

    def complete_task(self):
        scheduled = len(self.events)
        self.add("workflow_task_started", scheduled_event_id=scheduled)
        return self.add("workflow_task_completed", scheduled_event_id=scheduled, started_event_id=scheduled + 1)

    def request(self, namespace_id, part=slice(None)):
        """Returns the fields of the `RestoreEntity` for a part of the events. A part with no end publishes the run."""
        run = {"run_id": self.workflow.run_id, "batches": [{"events": [event]} for event in self.events[part]]}
        if part.stop is None:
            run["state"] = {"next_event_id": len(self.events) + 1, "is_current": True}
        return {"namespace_id": namespace_id, "encoded_id": self.workflow.id, "import": {"id": 1, "run": run}}

    def restore(self):
        client = self.workflow.client
        client.RestoreEntity(**self.request(client.id))
        return self.workflow
