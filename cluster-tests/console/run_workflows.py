"""Workflows for the tests of a run's page, and helpers that start and open them."""

import asyncio
import contextlib
from datetime import timedelta
from urllib.parse import quote

from playwright.sync_api import TimeoutError as PlaywrightTimeout
from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

from harness import eventually, unique

HOUR = timedelta(hours=1)


@activity.defn
async def echo(value):
    return value


@activity.defn
async def decline(message: str):
    try:
        raise ConnectionError("the gateway is down")
    except ConnectionError as error:
        raise ApplicationError(message, type="CardDeclined") from error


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

    @workflow.query
    def received(self):
        return self.messages

    async def step_echo(self, value, queue=None):
        return await workflow.execute_activity(echo, value, task_queue=queue, start_to_close_timeout=HOUR / 360)

    async def step_local(self, value):
        return await workflow.execute_local_activity(echo, value, start_to_close_timeout=HOUR)

    async def step_decline(self, message, attempts):
        policy = RetryPolicy(initial_interval=HOUR, maximum_interval=HOUR, maximum_attempts=attempts)
        await workflow.execute_activity(decline, message, start_to_close_timeout=HOUR / 360, retry_policy=policy)

    async def step_wait(self):
        await workflow.wait_condition(lambda: self.messages)
        return self.messages[0]

    async def step_sleep(self, seconds):
        await asyncio.sleep(seconds)

    async def step_child(self, *steps):
        return await workflow.execute_child_workflow(Steps.run, list(steps), id=f"{workflow.info().workflow_id}-child")

    async def step_bug(self):
        raise KeyError("no such coupon")

    async def step_continue(self, *steps):
        workflow.continue_as_new(list(steps))


def start_worker(client, queue, **options):
    client.start_worker(queue, workflows=[Steps], activities=[echo, decline], **options)


def start(client, queue, *steps, id=None, **options):
    """Starts `Steps`, and returns a handle."""
    options |= {"id": id or unique("run"), "task_queue": queue}
    return client.run(client.sdk.start_workflow(Steps.run, list(steps), **options))


def open_run(page, handle, suffix="", namespace="default"):
    """Opens the first run of a handle, and returns the locator of its banner."""
    page.goto(f"/namespaces/{namespace}/workflows/{quote(handle.id, safe='')}/{handle.result_run_id}{suffix}")
    return page.get_by_role("region", name="Status")


def rows(page, name):
    """Returns the locator of the rows of the list "Timeline" or "Events"."""
    return page.get_by_role("list", name=name, exact=True).locator(".vlist-row")


def submit(page, label):
    """Submits the open dialog until it closes, as a user would after a transient error."""
    dialog = page.get_by_role("dialog")
    button = dialog.get_by_role("button", name=label, exact=True)

    def closed():
        with contextlib.suppress(PlaywrightTimeout):
            button.click(timeout=2000)
            dialog.wait_for(state="hidden", timeout=2000)
        return dialog.count() == 0

    eventually(closed, "the dialog to close")
