"""Read APIs that the SDK does not wrap, but that tools and older clients call."""

import temporalio.api.workflowservice.v1 as api
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.filter.v1 import WorkflowTypeFilter
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.worker.v1 import WorkerHeartbeat
from temporalio.service import RPCStatusCode

from conftest import rpc_error
from test_operations import events_of, start_many
from workflows import Greeting


async def pages(rpc, request):
    while True:
        page = await rpc(request)
        yield page
        if not page.next_page_token:
            return
        request.next_page_token = page.next_page_token


async def test_legacy_list_and_scan_apis(client, name):
    handles = await start_many(client, name, 6, workflow_type=name)
    for handle in handles[:3]:
        await handle.terminate()

    async def listed(rpc, request):
        return sorted([run.execution.workflow_id async for page in pages(rpc, request) for run in page.executions])

    ids, service = [handle.id for handle in handles], client.workflow_service
    by_type = {"namespace": "default", "maximum_page_size": 2, "type_filter": WorkflowTypeFilter(name=name)}
    closed, running = (
        api.ListClosedWorkflowExecutionsRequest(**by_type),
        api.ListOpenWorkflowExecutionsRequest(**by_type),
    )
    assert await listed(service.list_closed_workflow_executions, closed) == ids[:3]
    assert await listed(service.list_open_workflow_executions, running) == ids[3:]
    scan = api.ScanWorkflowExecutionsRequest(namespace="default", page_size=2, query=f"WorkflowType = '{name}'")
    assert await listed(service.scan_workflow_executions, scan) == ids


async def test_reads_a_history_in_reverse(client, worker, name):
    await client.execute_workflow(Greeting.run, "you", id=name, task_queue=name)
    request = api.GetWorkflowExecutionHistoryReverseRequest(
        namespace="default", execution=WorkflowExecution(workflow_id=name), maximum_page_size=2
    )
    read = pages(client.workflow_service.get_workflow_execution_history_reverse, request)
    assert [event async for page in read for event in page.history.events] == (await events_of(client, name))[::-1]


async def test_a_worker_is_described_by_another_node(client, worker_client, name):
    request = api.DescribeWorkerRequest(namespace="default", worker_instance_key=name)
    assert (await rpc_error(client.workflow_service.describe_worker(request)))[0] == RPCStatusCode.NOT_FOUND
    heartbeat = WorkerHeartbeat(worker_instance_key=name, worker_identity="me", task_queue=name)
    record = api.RecordWorkerHeartbeatRequest(namespace="default", worker_heartbeat=[heartbeat])
    await worker_client.workflow_service.record_worker_heartbeat(record)
    assert (await client.workflow_service.describe_worker(request)).worker_info.worker_heartbeat == heartbeat


async def test_task_queue_has_a_single_partition(client, name):
    request = api.ListTaskQueuePartitionsRequest(namespace="default", task_queue=TaskQueue(name=name))
    listed = await client.workflow_service.list_task_queue_partitions(request)
    for partitions in (listed.workflow_task_queue_partitions, listed.activity_task_queue_partitions):
        assert [partition.key for partition in partitions] == [name]


async def test_system_search_attributes_are_listed(client):
    listed = await client.operator_service.list_search_attributes(ListSearchAttributesRequest(namespace="default"))
    assert listed.system_attributes["StartTime"] == IndexedValueType.INDEXED_VALUE_TYPE_DATETIME
    assert "StartTime" not in listed.custom_attributes
