"""Optional parts of the protocol with SDKs: links, worker commands, paged completions and activity batches."""

from datetime import timedelta

import pytest
from temporalio.api.batch.v1 import BatchOperationDeleteActivities, BatchOperationTerminateActivities
from temporalio.api.command.v1 import Command, RecordMarkerCommandAttributes
from temporalio.api.common.v1 import Execution, Payload, Payloads, WorkflowExecution
from temporalio.api.enums.v1 import BatchOperationState, BatchOperationType, CommandType, EventType, ExecutionType
from temporalio.api.query.v1 import WorkflowQuery
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.update.v1 import Input, Meta, Request
from temporalio.api.workflowservice.v1 import (
    DescribeBatchOperationRequest,
    ListBatchOperationsRequest,
    PollWorkflowTaskQueueRequest,
    QueryWorkflowRequest,
    RespondWorkflowTaskCompletedRequest,
    SignalWorkflowExecutionRequest,
    StartBatchOperationRequest,
    UpdateWorkflowExecutionRequest,
)
from temporalio.service import RPCStatusCode
from temporalio.worker import Worker

import activities
from conftest import rpc_error, until
from protocol_workflows import SilentActivity
from test_settings import server

SETTINGS = [
    "history.enableCHASMSignalBacklinks=true",
    "history.enableWorkflowTaskCompletionPagination=true",
    "frontend.WorkerCommandsEnabled=true",
    "system.enableCancelActivityWorkerCommand=true",
    "frontend.enableBatchOperationsForStandaloneActivities=true",
]


@pytest.fixture
async def enabled():
    async with server(*SETTINGS) as (client, _):
        yield client


async def test_responses_have_links_and_a_cancellation_needs_no_heartbeat(enabled, name):
    async def is_in(state):
        return activities.hang_states.get(name) == state

    async with Worker(enabled, task_queue=name, workflows=[SilentActivity], activities=[activities.hang]):
        handle = await enabled.start_workflow(SilentActivity.run, id=name, task_queue=name)
        await until(lambda: is_in("running"))
        service, execution = enabled.workflow_service, WorkflowExecution(workflow_id=name)
        query = QueryWorkflowRequest(namespace="default", execution=execution, query=WorkflowQuery(query_type="ping"))
        link = (await service.query_workflow(query, retry=True)).link.workflow
        assert (link.workflow_id, link.run_id, link.reason) == (name, handle.result_run_id, "Query processed")

        request = Request(meta=Meta(update_id="touch"), input=Input(name="touch"), request_id="touch")
        update = UpdateWorkflowExecutionRequest(namespace="default", workflow_execution=execution, request=request)
        link = (await service.update_workflow_execution(update, retry=True)).link.workflow_event
        assert link.request_id_ref.event_type == EventType.EVENT_TYPE_WORKFLOW_EXECUTION_UPDATE_ACCEPTED

        signal = SignalWorkflowExecutionRequest(
            namespace="default", workflow_execution=execution, signal_name="stop", request_id="stop"
        )
        link = (await service.signal_workflow_execution(signal, retry=True)).link.workflow_event
        assert (link.run_id, link.request_id_ref.request_id) == (handle.result_run_id, "stop")
        await handle.result()
        assert await is_in("cancelled")
    info = (await handle.describe()).raw_description.workflow_extended_info.request_id_infos["stop"]
    event = (await handle.fetch_history()).events[info.event_id - 1]
    assert info.event_type == event.event_type == EventType.EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED


async def test_a_completion_may_exceed_the_size_of_a_request(enabled, name):
    service = enabled.workflow_service
    handle = await enabled.start_workflow("Large", id=name, task_queue=name, task_timeout=timedelta(minutes=2))
    poll = PollWorkflowTaskQueueRequest(namespace="default", task_queue=TaskQueue(name=name))
    task = await service.poll_workflow_task_queue(poll, retry=True, timeout=timedelta(seconds=60))
    details = {"data": Payloads(payloads=[Payload(data=bytes(1_500_000))])}
    for page in range(4):
        marker = RecordMarkerCommandAttributes(marker_name=str(page), details=details)
        command = Command(command_type=CommandType.COMMAND_TYPE_RECORD_MARKER, record_marker_command_attributes=marker)
        completion = RespondWorkflowTaskCompletedRequest(
            namespace="default", task_token=task.task_token, page_number=page, intermediate_page=page < 3
        )
        completion.commands.append(command)
        await service.respond_workflow_task_completed(completion)
    events = (await handle.fetch_history()).events
    assert [event.marker_recorded_event_attributes.marker_name for event in events[4:]] == ["0", "1", "2", "3"]


async def test_batch_jobs_end_standalone_activities(enabled, client, name):
    service = enabled.workflow_service
    for number in range(3):
        await enabled.start_activity(
            activities.greet, "x", id=f"a{number}", task_queue=name, start_to_close_timeout=timedelta(hours=1)
        )

    def job(job_id, **fields):
        return StartBatchOperationRequest(namespace="default", job_id=job_id, reason="test", **fields)

    async def run(request):
        await service.start_batch_operation(request)
        describe = DescribeBatchOperationRequest(namespace="default", job_id=request.job_id)

        async def is_done():
            state = (await service.describe_batch_operation(describe, retry=True)).state
            return state == BatchOperationState.BATCH_OPERATION_STATE_COMPLETED

        await until(is_done)
        return await service.describe_batch_operation(describe, retry=True)

    first = Execution(type=ExecutionType.EXECUTION_TYPE_ACTIVITY, business_id="a0")
    operation = BatchOperationTerminateActivities()
    terminate = job("one", target_executions=[first], terminate_activities_operation=operation)
    code, _ = await rpc_error(client.workflow_service.start_batch_operation(terminate, retry=True))
    assert code == RPCStatusCode.INVALID_ARGUMENT, "the feature is off by default"
    described = await run(terminate)
    assert (described.complete_operation_count, list(described.executions)) == (1, [first])
    assert (await enabled.count_activities("ExecutionStatus = 'Terminated'")).count == 1

    query, operation = "ActivityId != 'a2'", BatchOperationDeleteActivities()
    described = await run(job("two", visibility_query=query, delete_activities_operation=operation))
    assert (described.complete_operation_count, described.query) == (2, query)

    async def only_one_is_left():
        return [activity.activity_id async for activity in enabled.list_activities("")] == ["a2"]

    await until(only_one_is_left)
    jobs = (await service.list_batch_operations(ListBatchOperationsRequest(namespace="default"))).operation_info
    assert BatchOperationType.BATCH_OPERATION_TYPE_DELETE_ACTIVITY in [job.operation_type for job in jobs]
