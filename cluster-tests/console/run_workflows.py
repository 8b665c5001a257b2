"""Workflows for the tests of a run's page, and helpers that start and open them."""

import asyncio
from datetime import timedelta
from urllib.parse import quote

from temporalio import activity, workflow
from temporalio.api.enums.v1 import EventType
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

from harness import eventually, unique
from pages import visit

HOUR = timedelta(hours=1)


@activity.defn
async def echo(value):
    return value


@activity.defn
async def decline(message: str, is_final: bool):
    try:
        raise ConnectionError("the gateway is down")
    except ConnectionError as error:
        raise ApplicationError(message, type="CardDeclined", non_retryable=is_final) from error


@activity.defn
async def nap():
    await asyncio.sleep(0.2)


@workflow.defn
class Steps:
    """Runs steps such as `["echo", value]`, and returns their results."""

    def __init__(self):
        self.messages = []

    @workflow.run
    async def run(self, steps: list):
        return [await getattr(self, f"step_{name}")(*arguments) for name, *arguments in steps]

    @workflow.signal
    def approve(self, message):
        self.messages.append(message)

    @workflow.update
    def amend(self, value):
        return value

    @amend.validator
    def check_amendment(self, value):
        if value == "invalid":
            raise ValueError("no such amendment")

    @workflow.update
    async def next_message(self):
        await workflow.wait_condition(lambda: self.messages)
        return self.messages[0]

    @workflow.query
    def received(self):
        return self.messages

    async def step_echo(self, value, queue=None):
        return await workflow.execute_activity(echo, value, task_queue=queue, start_to_close_timeout=HOUR / 360)

    async def step_local(self, value):
        return await workflow.execute_local_activity(echo, value, start_to_close_timeout=HOUR)

    async def step_decline(self, message, attempts):
        # A single attempt would time out if its poll response were lost, so the error itself ends the retries.
        is_final = attempts == 1
        hourly = RetryPolicy(initial_interval=HOUR, maximum_interval=HOUR, maximum_attempts=attempts)
        options = {"start_to_close_timeout": HOUR / 360, "retry_policy": None if is_final else hourly}
        await workflow.execute_activity(decline, args=[message, is_final], **options)

    async def step_wait(self):
        await workflow.wait_condition(lambda: self.messages)
        return self.messages[0]

    async def step_approval(self, details):
        workflow.set_current_details(details)
        await workflow.wait_condition(lambda: self.messages, timeout=HOUR * 720)

    async def step_patch(self, name):
        return workflow.patched(name)

    async def step_nap(self):
        await workflow.execute_local_activity(nap, start_to_close_timeout=HOUR)

    async def step_sleep(self, seconds):
        await asyncio.sleep(seconds)

    async def step_child(self, *steps):
        return await workflow.execute_child_workflow(Steps.run, list(steps), id=f"{workflow.info().workflow_id}-child")

    async def step_bug(self):
        raise KeyError("no such coupon")

    async def step_continue(self, *steps):
        workflow.continue_as_new(list(steps))


def start_worker(client, queue, **options):
    client.start_worker(queue, workflows=[Steps], activities=[echo, decline, nap], **options)


def start(client, queue, *steps, id=None, **options):
    """Starts `Steps`, and returns a handle."""
    options |= {"id": id or unique("run"), "task_queue": queue}
    return client.run(client.sdk.start_workflow(Steps.run, list(steps), **options))


def start_failing(client, queue):
    """Starts a run whose first workflow task fails. If that task is lost, the history has only its timeout."""

    def attempt():
        handle = start(client, queue, ["bug"], task_timeout=HOUR / 120)
        eventually(lambda: len(event_types(client, handle.id)) > 3, "the task to end")
        return EventType.EVENT_TYPE_WORKFLOW_TASK_FAILED in event_types(client, handle.id) and handle

    return eventually(attempt, "a failed workflow task")


def wait_for_tasks(client, workflow_id, count):
    """Waits until the latest run has completed this many workflow tasks."""
    completed = EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED
    eventually(lambda: event_types(client, workflow_id).count(completed) >= count, f"the tasks of {workflow_id}")


def event_types(client, workflow_id):
    history = client.run(client.sdk.get_workflow_handle(workflow_id).fetch_history())
    return [event.event_type for event in history.events]


def open_run(page, handle, suffix="", namespace="default"):
    """Opens the first run of a handle, and returns the locator of its banner."""
    path = f"/namespaces/{namespace}/workflows/{quote(handle.id, safe='')}/{handle.result_run_id}{suffix}"
    visit(page, path)
    return page.get_by_role("region", name="Status")


def rows(page, name):
    """Returns the locator of the rows of the list "Timeline" or "Events"."""
    return page.get_by_role("list", name=name, exact=True).locator(".vlist-row")
