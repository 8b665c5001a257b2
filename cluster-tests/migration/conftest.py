"""Fixtures: one Temporal and one secured node for the whole session. Each test uses its own namespaces."""

import grpc
import pytest
from temporalio.api.workflowservice import v1 as api

from calls import OPTIONAL_FEATURES
from harness import TIMEOUT, eventually, unique
from servers import Bristlecone, temporal_server


@pytest.fixture(scope="session")
def temporal():
    """A `harness.temporal.Temporal`, which also accepts exports."""
    with temporal_server(settings=OPTIONAL_FEATURES) as server:
        yield server


@pytest.fixture(scope="session")
def cluster():
    """A `servers.Bristlecone` of one node."""
    with Bristlecone(size=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def three_nodes():
    """A `servers.Bristlecone` of three nodes. A test that kills a node must call `start_all` before it ends."""
    with Bristlecone() as cluster:
        yield cluster


@pytest.fixture
def namespace(temporal):
    """The name of a new namespace on Temporal. Direct calls cost much less than starting Temporal's CLI."""
    name = unique("shop")
    registration = api.RegisterNamespaceRequest(namespace=name, workflow_execution_retention_period={"seconds": 86400})
    count = api.CountWorkflowExecutionsRequest(namespace=name)
    with grpc.insecure_channel(temporal.address, [("grpc.enable_http_proxy", 0)]) as channel:
        service = api.WorkflowServiceStub(channel)
        service.RegisterNamespace(registration, TIMEOUT)
        eventually(lambda: service.CountWorkflowExecutions(count, TIMEOUT), "the namespace", retry_on=grpc.RpcError)
    return name
