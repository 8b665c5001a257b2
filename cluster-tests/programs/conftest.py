"""Fixtures for the tests that run whole programs: a plain and a secured cluster, which are started on first use."""

import os
from pathlib import Path

import pytest

from harness import TOOLS, Cluster


def run_cluster(**options):
    # The programs have to work with the default settings.
    with Cluster(flags={"set": None}, **options) as cluster:
        cluster.wait_until_healthy()
        yield cluster
        cluster.verify_visibility()


@pytest.fixture(scope="session")
def plain():
    yield from run_cluster(is_secured=False)


@pytest.fixture(scope="session")
def secured():
    yield from run_cluster(is_secured=True)


@pytest.fixture(params=["secured", pytest.param("plain", marks=pytest.mark.long)])
def any_cluster(request):
    """Runs a test with TLS and an API key, and in the long tier also without."""
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="session")
def go_programs():
    """The directory of the programs that are built from cluster-tests/sdk/go* and docs/examples/go."""
    return Path(os.environ.get("BRISTLECONE_GO_PROGRAMS", TOOLS / "go"))
