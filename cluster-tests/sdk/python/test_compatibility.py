"""Details of Temporal 1.32 that the differential test cannot check against 1.31."""

import asyncio
import subprocess
from datetime import datetime, timedelta

from temporalio.common import Priority
from temporalio.service import RPCStatusCode as Code

from harness import PROGRAM, TIMEOUT
from test_deployments import Api, fails
from test_settings import server

CALLBACK = {"nexus": {"url": "temporal://system"}}


def link(job_id):
    return {"batch_job": {"job_id": str(job_id)}}


def start_activity(api, **fields):
    return api.call(
        "start_activity_execution",
        activity_id=api.name,
        activity_type={"name": "idle"},
        task_queue={"name": api.name},
        start_to_close_timeout="600s",
        id_conflict_policy="ACTIVITY_ID_CONFLICT_POLICY_USE_EXISTING",
        **fields,
    )


async def test_a_new_version_has_its_poller_before_the_poll_reaches_the_broker(name):
    async with server("matching.maxVersionsInDeployment=1") as (client, _):
        api = Api(client, name)
        # This poll registers the normal queue, but never reaches it.
        queue = {"name": "sticky", "kind": "TASK_QUEUE_KIND_STICKY", "normal_name": name}
        options = {**api.version("a"), "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}
        poll = api.call("poll_workflow_task_queue", task_queue=queue, identity="a", deployment_options=options)
        poll = asyncio.create_task(poll)
        try:
            await api.until_registered("a", name)
            await fails(api.delete("a"), Code.FAILED_PRECONDITION, "active pollers")
            await fails(api.poll("b", retry=False), Code.RESOURCE_EXHAUSTED, "maximum number of versions")
        finally:
            poll.cancel()


async def test_commands_for_a_workflows_activity_use_their_request_ids(client, name):
    api = Api(client, name)
    handle = await client.start_workflow("Idle", id=name, task_queue=name)
    task = await api.call("poll_workflow_task_queue", task_queue={"name": name})
    activity = dict(activity_id="a", activity_type={"name": "a"}, start_to_close_timeout="600s")
    schedule = {
        "command_type": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK",
        "schedule_activity_task_command_attributes": activity | {"task_queue": {"name": name}},
    }
    await api.call("respond_workflow_task_completed", task_token=task["task_token"], commands=[schedule])
    by_id, older = dict(workflow_id=name, activity_id="a"), dict(execution={"workflow_id": name}, id="a")

    async def pending():
        return (await handle.describe()).raw_description.pending_activities[0]

    for rpc, target in [("pause_activity", older), ("pause_activity_execution", by_id)]:
        await api.call(rpc, request_id="one", **target)
        await fails(api.call(rpc, request_id="two", **target), Code.FAILED_PRECONDITION, "already paused")
    for rpc in ["unpause_activity_execution", "reset_activity_execution"]:
        await api.call(rpc, request_id="once", **by_id)
        assert not (await pending()).paused
        await api.call("pause_activity", **older)
        await api.call(rpc, request_id="once", **by_id)
        assert (await pending()).paused
    for timeout in ["5s", "9s"]:
        update = dict(activity_options={"heartbeat_timeout": timeout}, update_mask="heartbeatTimeout")
        response = await api.call("update_activity_execution_options", request_id="once", **update, **by_id)
        assert response["activity_options"]["heartbeat_timeout"] == "5s"
    await handle.terminate()


async def test_a_retried_unpause_of_a_workflow_has_no_effect(client, name):
    api = Api(client, name)
    handle = await client.start_workflow("Idle", id=name, task_queue=name)
    for verb, request_id in [("pause", "1"), ("unpause", "2"), ("unpause", "2"), ("pause", "3"), ("unpause", "2")]:
        await api.call(f"{verb}_workflow_execution", workflow_id=name, request_id=request_id)
    described = await api.call("describe_workflow_execution", execution={"workflow_id": name})
    assert described["workflow_execution_info"]["status"] == "WORKFLOW_EXECUTION_STATUS_PAUSED"
    await handle.terminate()


async def test_a_delayed_activity_is_scheduled_when_it_is_created(client, name):
    api = Api(client, name)
    await start_activity(api, start_delay="0.1s")
    task = await api.call("poll_activity_task_queue", task_queue={"name": name})
    first, current = (datetime.fromisoformat(task[it]) for it in ["scheduled_time", "current_attempt_scheduled_time"])
    assert current - first == timedelta(seconds=0.1)


async def test_a_reported_schedule_timeout_is_a_non_retryable_failure(client, name):
    api = Api(client, name)
    await start_activity(api)
    await api.call("poll_activity_task_queue", task_queue={"name": name})
    failure = {"timeout_failure_info": {"timeout_type": "TIMEOUT_TYPE_SCHEDULE_TO_CLOSE"}}
    await api.call("respond_activity_task_failed_by_id", activity_id=name, failure=failure)
    described = await api.call("describe_activity_execution", activity_id=name, include_outcome=True)
    assert described["outcome"]["retry_state"] == "RETRY_STATE_NON_RETRYABLE_FAILURE"


async def test_a_standalone_activity_keeps_every_link_up_to_its_limit(name):
    async with server("chasm.maxLinksPerComponent=121") as (client, _):
        api = Api(client, name)

        def attach(number):
            options = {"attach_request_id": True, "attach_links": True}
            return start_activity(api, request_id=str(number), links=[link(number)], on_conflict_options=options)

        await start_activity(api, links=[link(0)], completion_callbacks=[CALLBACK | {"links": [link(0)]}])
        await asyncio.gather(*map(attach, range(120)))
        links = (await api.call("describe_activity_execution", activity_id=name))["info"]["links"]
        assert (len(links), links.count(link(0))) == (121, 2)
        await fails(attach(120), Code.FAILED_PRECONDITION, "cannot attach more than 121 links")


async def test_system_workers_are_listed_only_on_request(client, name):
    api, query = Api(client, name), f"WorkerInstanceKey = '{name}'"
    heartbeat = {"worker_instance_key": name, "task_queue": "temporal-sys-per-ns-tq"}
    await api.call("record_worker_heartbeat", worker_heartbeat=[heartbeat])
    for count in [0, 1]:
        fields = dict(query=query, include_system_workers=bool(count))
        assert len((await api.call("list_workers", **fields)).get("workers", [])) == count
        assert int((await api.call("count_workers", **fields)).get("count", 0)) == count


async def test_the_fairness_key_is_searchable_and_follows_an_update(client, name):
    async def found(condition):
        return [run.id async for run in client.list_workflows(f"TemporalFairnessKey {condition}")]

    handle = await client.start_workflow("Idle", id=name, task_queue=name, priority=Priority(fairness_key=name))
    assert await found(f"= '{name}'") == [name]
    await Api(client, name).call(
        "update_workflow_execution_options",
        workflow_execution={"workflow_id": name},
        workflow_execution_options={"priority": {"fairness_key": f"{name}-2"}},
        update_mask="priority",
    )
    assert await found(f"= '{name}'") == []
    await handle.terminate()
    assert await found(f"STARTS_WITH '{name}-' ORDER BY TemporalFairnessKey") == [name]


async def test_rejections_have_the_newer_wording(client, name):
    api = Api(client, name)
    count = api.call("count_workflow_executions", query="GROUP BY TaskQueue")
    await fails(count, Code.INVALID_ARGUMENT, "is not supported for search attribute TaskQueue")


async def test_rejects_more_callbacks_than_the_default_limit(client, name):
    api = Api(client, name)
    start = api.call("start_workflow_execution", **api.start_fields(name, completion_callbacks=[CALLBACK] * 33))
    await fails(start, Code.INVALID_ARGUMENT, "cannot attach more than 32 callbacks to a workflow")


async def test_the_allow_list_covers_the_callbacks_of_updates(client, name):
    handle = await client.start_workflow("Idle", id=name, task_queue=name)
    request = {"meta": {"update_id": "u"}, "input": {"name": "u"}, "request_id": "r"}
    request["completion_callbacks"] = [{"nexus": {"url": "http://127.0.0.1:1"}}]
    execution = {"workflow_id": name}
    update = Api(client, name).call("update_workflow_execution", workflow_execution=execution, request=request)
    await fails(update, Code.INVALID_ARGUMENT, "url")
    await handle.terminate()


async def test_the_keys_of_the_served_release_are_known(tmp_path):
    keys = [
        "chasm.maxLinksPerComponent",
        "scheduler.specMaxIterations",
        "history.workflowTaskCompletionBufferTotalSizeLimit",
        "history.workflowTaskCompletionBufferNamespaceRatio",
        "history.businessIDReuseRate",
    ]
    file = tmp_path / "settings.yaml"
    file.write_text("".join(f"{key}:\n  - value: 1\n" for key in keys))
    subprocess.run([PROGRAM, "config", "validate", file], check=True, timeout=TIMEOUT)
