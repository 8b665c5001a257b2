"""Fixtures: one node and one Temporal for the whole session. Each test uses its own namespaces."""

from contextlib import ExitStack

import pytest

from harness.temporal import CACHE_SETTINGS, HIGH_RATE_LIMITS, NO_SYNC_MATCH, temporal_server
from server import FEATURES, Server


@pytest.fixture(scope="session")
def server():
    with Server() as server:
        yield server


@pytest.fixture(scope="session")
def temporal():
    settings = CACHE_SETTINGS | HIGH_RATE_LIMITS | NO_SYNC_MATCH | FEATURES
    with temporal_server(settings, is_persistent=True, accepts_imports=True) as temporal:
        yield temporal


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack
