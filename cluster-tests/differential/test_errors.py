"""Mistakes that `test_invalid.py` cannot generate: a wrong value, or a call on something in the wrong state."""

from google.protobuf.any_pb2 import Any
from temporalio.api.update.v1 import Acceptance, Response

from comparison import compared
from messages import HOUR, MISSING_ID, Workflow, command, complete, payload, schedule_activity, start_fields
from session import NAMESPACE


@compared
async def test_schedule_specs(s):
    crons = ["x", "* * *", "61 * * * *", "* * * x *", "*/0 * * * *", "*/x * * * *", "5-1 * * * *", "1-2-3 * * * *"]
    specs = [
        *({"cron_string": [text]} for text in [*crons, "@every x", "@every 1h/x", "@x", "TZ=UTC"]),
        {"cron_string": ["TZ=UTC * * * * *", "TZ=Europe/Berlin * * * * *"]},
        {"calendar": [{"hour": "25"}]},
        {"calendar": [{"year": "1"}]},
        {"calendar": [{"comment": "x" * 201}]},
        {"structured_calendar": [{"hour": [{"start": 25}], "minute": [{"start": 2, "end": 1, "step": -1}]}]},
        {"interval": [{"interval": HOUR / 7200}]},
        {"interval": [{"interval": HOUR, "phase": HOUR}]},
        {"interval": [{"interval": HOUR, "phase": -HOUR}]},
        {"timezone_name": "Europe/Nowhere"},
        {"timezone_name": "../UTC"},
        {"timezone_name": "x", "timezone_data": b"x"},
    ]
    for number, spec in enumerate(specs):
        schedule = {"spec": spec, "action": {"start_workflow": start_fields(s.name)}, "state": {"paused": True}}
        await s.call("CreateSchedule", schedule_id=f"{s.name}-{number}", schedule=schedule)


@compared
async def test_deleted_schedule(s):
    target = {"schedule_id": s.name}
    schedule = {"action": {"start_workflow": start_fields(s.name)}}
    await s.call("CreateSchedule", schedule=schedule, **target)
    # The details of Temporal's next error depend on whether the schedule's workflow has begun.
    await s.wait("DescribeSchedule", lambda _: True, **target)
    await s.call("ListScheduleMatchingTimes", **target)
    await s.call("DeleteSchedule", **target)
    await s.call("DescribeSchedule", "deleted", **target)
    await s.call("UpdateSchedule", "deleted", schedule=schedule, **target)
    await s.call("PatchSchedule", "deleted", patch={"pause": "p"}, **target)
    await s.call("DeleteSchedule", "deleted", **target)


@compared
async def test_start_options(s):
    pinned = {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED"}
    options = [
        {"cron_schedule": "0 0 30 2 *"},
        {"cron_schedule": "@daily", "workflow_start_delay": HOUR},
        {"retry_policy": {"initial_interval": 2 * HOUR, "maximum_interval": HOUR}},
        {"retry_policy": {"non_retryable_error_types": ["TemporalTimeout:x"]}},
        {"task_queue": {"name": "/_sys/x"}},
        {"task_queue": {"name": "temporal-sys-per-ns-tq"}},
        {"search_attributes": {"indexed_fields": {"Missing": payload(1)}}},
        {"search_attributes": {"indexed_fields": {"Count": payload("x")}}},
        {"search_attributes": {"indexed_fields": {"Color": payload(1)}}},
        {"search_attributes": {"indexed_fields": {"WorkflowId": payload("x")}}},
        {"search_attributes": {"indexed_fields": {"BuildIds": payload(["x"])}}},
        {"links": [{}]},
        {"links": [{"workflow_event": {"namespace": NAMESPACE}}]},
        {"completion_callbacks": [{}]},
        {"completion_callbacks": [{"nexus": {"url": "ftp://127.0.0.1:1"}}]},
        {"completion_callbacks": [{"nexus": {"url": "http://"}}]},
        {"on_conflict_options": {"attach_completion_callbacks": True}},
        {"versioning_override": {}},
        {"versioning_override": {"behavior": "VERSIONING_BEHAVIOR_PINNED", "pinned_version": "x"}},
        {"versioning_override": {"pinned": pinned | {"version": {"deployment_name": "a.b", "build_id": "1"}}}},
        {"versioning_override": {"pinned": pinned}},
        {"versioning_override": {"pinned": {"version": {"deployment_name": "d", "build_id": "1"}}}},
        {"versioning_override": {"pinned": pinned | {"version": {"deployment_name": "d", "build_id": "1"}}}},
    ]
    for number, fields in enumerate(options):
        await Workflow(s, f"-{number}").start(**fields)


@compared
async def test_calls_on_a_run(s):
    workflow = Workflow(s)
    await workflow.start()
    await workflow.decide(schedule_activity("a", workflow.id))
    await workflow.describe(MISSING_ID)
    await workflow.history(MISSING_ID)
    for rpc in ["RequestCancelWorkflowExecution", "TerminateWorkflowExecution"]:
        await workflow.call(rpc, first_execution_run_id=MISSING_ID)
    for rpc in ["GetWorkflowExecutionHistory", "GetWorkflowExecutionHistoryReverse"]:
        await s.call(rpc, execution=workflow.execution, next_page_token=b"garbage")
    for rpc in ["RecordActivityTaskHeartbeatById", "RespondActivityTaskCanceledById", "RespondActivityTaskFailedById"]:
        for activity_id in ["a", "missing"]:
            await s.call(rpc, workflow_id=workflow.id, activity_id=activity_id)
    for paths in [["missing"], ["versioning_override.behavior"]]:
        options = {"workflow_execution_options": {}, "update_mask": {"paths": paths}}
        await workflow.call("UpdateWorkflowExecutionOptions", **options)
    await s.call("PauseActivity", execution=workflow.execution, type="missing")
    await s.call("PollWorkflowExecutionUpdate", update_ref={"workflow_execution": workflow.execution, "update_id": "u"})
    await workflow.call("TerminateWorkflowExecution")
    await workflow.call("RequestCancelWorkflowExecution")
    await workflow.call("UpdateWorkflowExecutionOptions", workflow_execution_options={}, update_mask={})
    await s.call("PauseActivity", execution=workflow.execution, id="a")
    await s.call("ResetStickyTaskQueue", execution=workflow.execution)


@compared
async def test_commands_and_messages(s):
    def message(body):
        packed = Any()
        packed.Pack(body)
        return {"id": "m", "protocol_instance_id": "u", "body": packed}

    unknown = {"indexed_fields": {"Missing": payload(1)}}
    mistyped = {"indexed_fields": {"Count": payload("x")}}
    completions = [
        {"commands": [complete(), complete()]},
        {"commands": [{"command_type": 99}]},
        {"commands": [command("protocol_message", message_id="missing")]},
        {"commands": [command("continue_as_new_workflow_execution", search_attributes=unknown)]},
        {"commands": [command("continue_as_new_workflow_execution", search_attributes=mistyped)]},
        {"commands": [command("continue_as_new_workflow_execution", task_queue={"name": "/_sys/x"})]},
        {"commands": [command("start_child_workflow_execution", **start_fields("c", search_attributes=unknown))]},
        {"commands": [command("start_child_workflow_execution", **start_fields("c", cron_schedule="x"))]},
        {"commands": [command("start_child_workflow_execution", **start_fields("c", namespace="temporal-system"))]},
        {"commands": [command("upsert_workflow_search_attributes", search_attributes=unknown)]},
        {"commands": [command("request_cancel_nexus_operation", scheduled_event_id=1)]},
        {"commands": [schedule_activity("a", "temporal-sys-per-ns-tq")]},
        {"messages": [message(Acceptance())]},
        {"messages": [message(Response())]},
        {"messages": [{"id": "m", "protocol_instance_id": "u"}]},
        {"versioning_behavior": "VERSIONING_BEHAVIOR_PINNED"},
    ]
    for number, fields in enumerate(completions):
        workflow = Workflow(s, f"-{number}")
        await s.peek("StartWorkflowExecution", **start_fields(workflow.id))
        task = await s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id})
        await s.call("RespondWorkflowTaskCompleted", task_token=task.task_token, **fields)


@compared
async def test_polls(s):
    queue = {"task_queue": {"name": s.name}}
    versioned = {"worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}
    for rpc in ["PollWorkflowTaskQueue", "PollActivityTaskQueue", "PollNexusTaskQueue"]:
        await s.call(rpc)
        await s.call(rpc, "no version", deployment_options=versioned, **queue)
        await s.call(rpc, deployment_options=versioned | {"deployment_name": "a.b", "build_id": "1"}, **queue)
        await s.call(rpc, worker_version_capabilities={"use_versioning": True}, **queue)


@compared
async def test_batch_requests(s):
    job = {"job_id": s.name, "reason": "r", "visibility_query": "WorkflowType = 'missing'"}
    requests = [
        {"reset_operation": {}},
        {"reset_operation": {"options": {}}},
        {"unpause_activities_operation": {}},
        {"unpause_activities_operation": {"match_all": False}},
        {"reset_activities_operation": {}},
        {"update_activity_options_operation": {}},
        {"update_activity_options_operation": {"type": "A", "restore_original": True, "activity_options": {}}},
    ]
    for fields in requests:
        await s.call("StartBatchOperation", **job | fields)
    await s.call("StartBatchOperation", "no signal", signal_operation={}, **job)
    await s.call("StartBatchOperation", "no operation", **job)


@compared
async def test_namespace_settings(s):
    day = {"workflow_execution_retention_period": 24 * HOUR}
    registrations = [
        {},
        {"workflow_execution_retention_period": HOUR / 2},
        day | {"is_global_namespace": True},
        day | {"active_cluster_name": "other"},
        day | {"clusters": [{"cluster_name": "other"}]},
    ]
    for number, fields in enumerate(registrations):
        await s.call("RegisterNamespace", namespace=f"{s.name}-{number}", **fields)
    await s.call("RegisterNamespace", namespace=s.name, **day)
    await s.wait("ListSearchAttributes", lambda _: True, namespace=s.name)
    updates = [
        {"config": {"workflow_execution_retention_ttl": HOUR / 2}},
        {"delete_bad_binary": "missing"},
        {"replication_config": {"active_cluster_name": "other"}},
        {"replication_config": {"state": "REPLICATION_STATE_HANDOVER"}},
        {"config": {"custom_search_attribute_aliases": {"Keyword01": "A"}}},
        {"update_info": {"state": 99}},
    ]
    for fields in updates:
        await s.call("UpdateNamespace", namespace=s.name, **fields)
    for rpc in ["RegisterNamespace", "DescribeNamespace", "UpdateNamespace", "DeprecateNamespace", "DeleteNamespace"]:
        await s.call(rpc, namespace="")
    await s.call("DescribeNamespace", namespace="", id=MISSING_ID)
    await s.call("DeleteNamespace", namespace="temporal-system")
    await s.call("ListArchivedWorkflowExecutions", namespace=s.name)
    for attributes in [{"WorkflowId": 2}, {"Odd": 99}, {"BuildIds": 2}, {}]:
        await s.call("AddSearchAttributes", namespace=s.name, search_attributes=attributes)
    for names in [["Missing"], ["WorkflowId"], []]:
        await s.call("RemoveSearchAttributes", namespace=s.name, search_attributes=names)


@compared
async def test_endpoint_specs(s):
    targets = [
        {},
        {"worker": {}},
        {"worker": {"namespace": "missing", "task_queue": "q"}},
        *({"external": {"url": url}} for url in ["", "ftp://h", "http://a b", ":"]),
    ]
    for target in targets:
        await s.call("CreateNexusEndpoint", spec={"name": s.name, "target": target})
    for name in ["", "a b"]:
        await s.call("CreateNexusEndpoint", spec={"name": name, "target": {"external": {"url": "http://h"}}})
    await s.call("ListNexusEndpoints", page_size=-1)
