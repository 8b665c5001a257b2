"""Scripted sequences for what an operator asks of the cluster, and a check that no RPC is missing."""

import re

import pytest

from compare import GUIDE
from comparison import compared
from messages import HOUR, Workflow, payload
from session import NAMESPACE

pytestmark = pytest.mark.newer


@compared
async def test_temporal_refuses_the_rpcs_that_we_do_not_serve(s):
    rpcs = re.findall(r"Service\.(\w+) \| off", GUIDE.with_name("rpcs.md").read_text())
    assert rpcs
    for rpc in rpcs:
        assert not await s.call(rpc, **({"worker_config": {}} if rpc == "UpdateWorkerConfig" else {}))


@compared
async def test_search_attributes(s):
    await s.call("RegisterNamespace", namespace=s.name, workflow_execution_retention_period=24 * HOUR)
    target = {"namespace": s.name}
    await s.wait("ListSearchAttributes", lambda _: True, **target)
    for attributes in [{"Size": 3}, {"Size": 3}, {"WorkflowId": 2}, {"Odd": 99}, {}]:
        await s.call("AddSearchAttributes", search_attributes=attributes, **target)
    await s.eventually("ListSearchAttributes", lambda found: found.custom_attributes, **target)
    for names in [["Missing"], ["WorkflowId"], [], ["Size"]]:
        await s.call("RemoveSearchAttributes", search_attributes=names, **target)
    await s.eventually("ListSearchAttributes", lambda found: not found.custom_attributes, **target)


@compared
async def test_deprecated_namespace(s):
    target = {"namespace": s.name}
    await s.call("RegisterNamespace", workflow_execution_retention_period=24 * HOUR, **target)
    await s.call("DeprecateNamespace", **target)
    await s.call("DescribeNamespace", **target)
    await s.call("DeleteNamespace", namespace="missing")
    await s.call("DeleteNamespace", namespace="")


@compared
async def test_endpoints(s):
    spec = {"name": s.name, "target": {"worker": {"namespace": NAMESPACE, "task_queue": s.name}}}
    endpoint = (await s.call("CreateNexusEndpoint", spec=spec)).endpoint
    await s.call("CreateNexusEndpoint", spec=spec)
    spec |= {"description": payload("d"), "target": {"external": {"url": "http://127.0.0.1:1"}}}
    for version in [2, 1]:
        await s.call("UpdateNexusEndpoint", id=endpoint.id, version=version, spec=spec)
    await s.call("ListNexusEndpoints", name=s.name)
    for _ in range(2):
        await s.call("DeleteNexusEndpoint", id=endpoint.id, version=2)
    await s.call("GetNexusEndpoint", id=endpoint.id)


@compared
async def test_older_lists(s):
    workflow = Workflow(s)
    by_id = {"execution_filter": workflow.execution}
    await workflow.start()
    await s.eventually("ListOpenWorkflowExecutions", lambda page: page.executions, **by_id)
    await workflow.call("TerminateWorkflowExecution")
    await s.eventually("ListClosedWorkflowExecutions", lambda page: page.executions, **by_id)
    await s.call("ScanWorkflowExecutions", query=f"WorkflowId = '{workflow.id}'")
    await s.call("ListArchivedWorkflowExecutions", query=f"WorkflowId = '{workflow.id}'")
