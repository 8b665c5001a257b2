"""Search attributes: accepted value encodings, and how visibility queries match and return them."""

import pytest
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, RemoveSearchAttributesRequest
from temporalio.api.workflowservice.v1 import (
    DeleteWorkflowExecutionRequest,
    GetSearchAttributesRequest,
    ListArchivedWorkflowExecutionsRequest,
    ListWorkflowExecutionsRequest,
    StartWorkflowExecutionRequest,
)
from temporalio.service import RPCError, RPCStatusCode


async def test_queries_coerce_literals_and_match_list_encoded_values(client, clients, name):
    word, number = f"Word{name}", f"Number{name}"
    kinds = {word: IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD, number: IndexedValueType.INDEXED_VALUE_TYPE_INT}
    await client.operator_service.add_search_attributes(
        AddSearchAttributesRequest(namespace=client.namespace, search_attributes=kinds)
    )
    try:
        start = StartWorkflowExecutionRequest(namespace=client.namespace, workflow_id=name, request_id=name)
        start.workflow_type.name = "Idle"
        start.task_queue.name = name
        # Older SDKs send every value as a list.
        for attribute, value in ((word, b'["1042"]'), (number, b"[7]")):
            payload = start.search_attributes.indexed_fields[attribute]
            payload.metadata["encoding"] = b"json/plain"
            payload.data = value
        await client.workflow_service.start_workflow_execution(start)
        for query in (f"{word} = 1042", f"{word} = '1042' && {number} = '7'", f"{number} > 6.5"):
            for other in clients:
                assert [run.id async for run in other.list_workflows(query)] == [name], query
        listed = await client.workflow_service.list_workflow_executions(
            ListWorkflowExecutionsRequest(namespace=client.namespace, query=f"WorkflowId = '{name}'")
        )
        [execution] = listed.executions
        shown = {
            key: (field.data, field.metadata["type"])
            for key, field in execution.search_attributes.indexed_fields.items()
        }
        assert shown == {word: (b'"1042"', b"Keyword"), number: (b"7", b"Int")}
        await client.get_workflow_handle(name).terminate()
    finally:
        await client.operator_service.remove_search_attributes(
            RemoveSearchAttributesRequest(namespace=client.namespace, search_attributes=[word, number])
        )


async def test_get_search_attributes_includes_system_and_preallocated_fields(client):
    known = (await client.workflow_service.get_search_attributes(GetSearchAttributesRequest())).keys
    assert known["WorkflowId"] == known["Keyword10"] == IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD


@pytest.mark.parametrize(
    "namespace, page_size, status, message",
    [
        ("default", 10, RPCStatusCode.INVALID_ARGUMENT, "Namespace is not configured for visibility archival."),
        ("default", 10_001, RPCStatusCode.INVALID_ARGUMENT, "PageSize is larger than allowed 10000."),
        ("nowhere", 10, RPCStatusCode.NOT_FOUND, "Namespace nowhere is not found."),
    ],
)
async def test_rejects_listing_archived_workflows(client, namespace, page_size, status, message):
    request = ListArchivedWorkflowExecutionsRequest(namespace=namespace, page_size=page_size)
    with pytest.raises(RPCError) as error:
        await client.workflow_service.list_archived_workflow_executions(request)
    assert (error.value.status, error.value.message) == (status, message)


@pytest.mark.full
async def test_splits_oversized_pages_without_losing_results(client, name):
    ids = [f"{name}-{number}" for number in range(40)]
    for workflow_id in ids:
        await client.start_workflow("Idle", id=workflow_id, task_queue=name, memo={"large": bytes(1_500_000)})
    request = ListWorkflowExecutionsRequest(namespace=client.namespace, query=f"TaskQueue = '{name}'")
    first = await client.workflow_service.list_workflow_executions(request)
    assert len(first.executions) < len(ids) and first.next_page_token
    assert sorted([run.id async for run in client.list_workflows(request.query)]) == sorted(ids)
    for workflow_id in ids:
        execution = WorkflowExecution(workflow_id=workflow_id)
        await client.workflow_service.delete_workflow_execution(
            DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=execution)
        )
