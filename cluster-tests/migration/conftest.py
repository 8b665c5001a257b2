"""Fixtures: one Temporal and one secured node for the whole session. Each test uses its own namespaces."""

import pytest

from calls import ALL_FEATURES
from servers import Bristlecone, temporal_server


@pytest.fixture(scope="session")
def temporal():
    """A `harness.temporal.Temporal`, which also accepts exports."""
    with temporal_server(settings=ALL_FEATURES) as server:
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
    """The name of a new namespace on Temporal."""
    return temporal.create_namespace("shop")
