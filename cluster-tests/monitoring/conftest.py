"""Fixtures: a secured three-node cluster under a mixed load, and a Prometheus that scrapes it."""

import pytest

from mixed_load import MixedLoad
from monitored import MonitoredCluster, Prometheus


@pytest.fixture(scope="module")
def cluster():
    with MonitoredCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def prometheus(cluster):
    with Prometheus(cluster) as prometheus:
        yield prometheus


@pytest.fixture(scope="module")
def load(cluster):
    """Keeps running until the module's tests have ended."""
    load = MixedLoad(cluster)
    yield load
    load.stop()
