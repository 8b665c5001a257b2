"""Fixtures: one node and one Temporal for the whole session. Each test uses its own namespaces."""

from contextlib import ExitStack

import pytest

from harness.temporal import CACHE_SETTINGS, NO_SYNC_MATCH, temporal_server
from server import FEATURES, Server

TEMPORAL_SETTINGS = {
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1000,
    "frontend.namespaceRPS.visibility": 1000,
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
}


@pytest.fixture(scope="session")
def server():
    with Server() as server:
        yield server


@pytest.fixture(scope="session")
def temporal():
    settings = CACHE_SETTINGS | NO_SYNC_MATCH | FEATURES | TEMPORAL_SETTINGS
    with temporal_server(settings, is_persistent=True, accepts_imports=True) as temporal:
        yield temporal


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack
