"""Scripted sequences for schedules, batch jobs and workflow rules."""

from datetime import UTC, datetime

import pytest

from comparison import compared
from messages import HOUR, Workflow, payload, payloads, start_fields

NEW_YEAR = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.mark.newer
@compared
async def test_schedule_actions_and_lists(s):
    target, workflow = {"schedule_id": s.name}, Workflow(s)
    schedule = {
        "spec": {"cron_string": ["0 0 1 1 *"]},
        "action": {"start_workflow": start_fields(s.name)},
        "policies": {"overlap_policy": "SCHEDULE_OVERLAP_POLICY_ALLOW_ALL"},
    }
    attributes = {"indexed_fields": {"Color": payload(s.name)}}
    await s.call("CreateSchedule", schedule=schedule, search_attributes=attributes, **target)
    period = {"start_time": NEW_YEAR - HOUR, "end_time": NEW_YEAR + HOUR}
    times = await s.call("ListScheduleMatchingTimes", **period, **target)
    s.record("Times", [time.seconds for time in times.start_time])
    await s.call("PatchSchedule", patch={"backfill_request": [period]}, **target)
    await workflow.poll()
    await s.eventually(
        "DescribeSchedule", lambda found: found.info.running_workflows or found.info.action_count, **target
    )
    await s.call("UpdateSchedule", schedule=schedule | {"state": {"paused": True, "notes": "n"}}, **target)
    is_paused = lambda page: page.schedules and page.schedules[0].info.paused  # noqa: E731
    await s.eventually("ListSchedules", is_paused, query=f"Color = '{s.name}'")
    await s.call("CountSchedules", query=f"Color = '{s.name}'")
    await s.call("DeleteSchedule", **target)


@pytest.mark.newer
@compared
async def test_batch_jobs(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.listed("ExecutionStatus = 'Running'")
    jobs = {
        "signal": {"signal_operation": {"signal": "s", "input": payloads(1), "identity": "tester"}},
        "cancel": {"cancellation_operation": {"identity": "tester"}},
        "terminate": {"termination_operation": {"identity": "tester"}},
    }
    for name, operation in jobs.items():
        job = {"job_id": f"{s.name}-{name}"}
        await s.call(
            "StartBatchOperation", visibility_query=f"WorkflowId = '{s.name}'", reason="why", **job, **operation
        )
        await s.eventually("DescribeBatchOperation", lambda found: found.HasField("close_time"), **job)
    await s.call("GetWorkflowExecutionHistory", "batch", execution=workflow.execution)


@pytest.mark.newer
@compared
async def test_rules(s):
    rule = {"rule_id": s.name}
    spec = {"id": s.name, "activity_start": {"predicate": "ActivityType = 'A'"}, "actions": [{"activity_pause": {}}]}
    spec["visibility_query"] = f"WorkflowId = '{s.name}'"
    for _ in range(2):
        await s.call("CreateWorkflowRule", spec=spec, description="why")
    await s.eventually("DescribeWorkflowRule", lambda _: True, **rule)
    await s.call("ListWorkflowRules")
    await s.call("DeleteWorkflowRule", **rule)
    await s.call("DeleteWorkflowRule", rule_id="missing")
