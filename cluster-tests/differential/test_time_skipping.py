"""Scripted sequences for workflows that skip time on their own clocks."""

import time

import pytest

from comparison import compared
from messages import HOUR, Workflow, command, complete, failure, schedule_activity, start_fields

pytestmark = pytest.mark.newer

SKIPS = {"enabled": True}


def timer(duration):
    return command("start_timer", timer_id="t", start_to_fire_timeout=duration)


def fast_forward(name, duration):
    return SKIPS | {"fast_forward_config": {"id": name, "duration": duration}}


async def configure(workflow, config):
    options = {"workflow_execution_options": {"time_skipping_config": config}}
    await workflow.call("UpdateWorkflowExecutionOptions", update_mask={"paths": ["time_skipping_config"]}, **options)


async def inspect(workflow, label=""):
    """Also records by how many hours each event is ahead of real time."""
    events = (await workflow.inspect()).history.events
    first, *later = [round((event.event_time.seconds - time.time()) / HOUR.seconds) for event in events]
    workflow.session.record("Hours", {"first": first, "later": later}, label)


@compared
async def test_delays_timers_and_retries_are_skipped(s):
    workflow = Workflow(s)
    await workflow.start(time_skipping_config=SKIPS, workflow_start_delay=HOUR)
    await workflow.decide(timer(2 * HOUR))
    await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": HOUR}))
    await s.call(
        "RespondActivityTaskFailed", task_token=(await workflow.poll_activity()).task_token, failure=failure("f")
    )
    await s.call("RespondActivityTaskCompleted", task_token=(await workflow.poll_activity()).task_token)
    await workflow.decide(complete())
    await inspect(workflow)


@compared
async def test_fast_forward(s):
    workflow = Workflow(s)
    await workflow.start(time_skipping_config=fast_forward("first", HOUR))
    await workflow.describe()
    await workflow.decide(timer(3 * HOUR))
    for name in ["first", "missing"]:
        await workflow.call("PollWorkflowExecutionTimeSkipping", fast_forward_id=name)
    await inspect(workflow)
    await configure(workflow, fast_forward("second", 9 * HOUR))
    await workflow.decide(complete())
    await workflow.call("PollWorkflowExecutionTimeSkipping", fast_forward_id="second")
    await inspect(workflow)


@compared
async def test_children_and_successors_inherit_the_clock(s):
    parent, child = Workflow(s), Workflow(s, "-child")
    # Temporal gives the child's first event the real time. `inspect` compares the times of the other events.
    s.time_tolerance += HOUR
    await parent.start(time_skipping_config=SKIPS)
    await parent.decide(timer(HOUR))
    await parent.decide(command("start_child_workflow_execution", **start_fields(child.id)))
    await parent.decide()
    await child.decide(timer(HOUR))
    await child.decide(complete())
    await parent.decide(command("continue_as_new_workflow_execution"))
    await inspect(child, "child")
    await inspect(parent)


@compared
async def test_skipping_ends_at_the_limit_or_the_timeout(s):
    limited, expiring = Workflow(s), Workflow(s, "-expiring")
    await limited.start(time_skipping_config=SKIPS | {"max_session_skip_count": 1})
    await limited.decide(timer(HOUR))
    await limited.decide(timer(HOUR))
    await inspect(limited)
    await expiring.start(time_skipping_config=SKIPS, workflow_run_timeout=HOUR)
    await expiring.decide(timer(2 * HOUR))
    await expiring.wait_for("workflow_execution_timed_out")
    await inspect(expiring)


@compared
async def test_invalid_settings(s):
    configs = [
        fast_forward("", HOUR),
        fast_forward("f", -HOUR),
        fast_forward("f", 0 * HOUR),
        fast_forward("f", HOUR) | {"enabled": False},
        SKIPS | {"max_session_skip_count": -1},
    ]
    for number, config in enumerate(configs):
        await Workflow(s, f"-{number}").start(time_skipping_config=config)
    workflow = Workflow(s)
    await workflow.start()
    for name in ["", "never"]:
        await workflow.call("PollWorkflowExecutionTimeSkipping", fast_forward_id=name)
