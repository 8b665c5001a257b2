"""Fixtures: a secured three-node cluster under a mixed load, and a Prometheus that scrapes it."""

import tempfile
from pathlib import Path

import pytest

from harness import NODES
from mixed_load import MixedLoad
from monitored import MonitoredCluster, Prometheus


@pytest.fixture(scope="module")
def cluster():
    with tempfile.TemporaryDirectory(prefix="monitoring-") as directory:
        cluster = MonitoredCluster(Path(directory))
        try:
            cluster.start_all()
            yield cluster
        finally:
            for n in NODES:
                cluster.kill(n)


@pytest.fixture(scope="module")
def prometheus(cluster):
    prometheus = Prometheus(cluster)
    yield prometheus
    prometheus.stop()


@pytest.fixture(scope="module")
def load(cluster):
    """Keeps running until the module's tests have ended."""
    load = MixedLoad(cluster)
    yield load
    load.stop()
