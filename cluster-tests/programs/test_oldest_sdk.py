"""Go SDK 1.25, which is as old as Temporal 1.22. The program in cluster-tests/sdk/go-oldest makes most checks."""

import json

import pytest

from harness import Cluster
from harness.temporal import CACHE_SETTINGS, older_releases, older_server


@pytest.mark.long
def test_the_main_features_work(go_programs):
    # The program has to work with the default settings.
    with Cluster(size=1, is_secured=False, flags={"set": None}) as cluster:
        cluster.wait_until_healthy()
        output = cluster.run(go_programs / "oldest-sdk", cluster.address(), cluster.create_namespace("oldest"))

    eager = json.loads(output)
    assert eager["limited"]["Requested"] > 0 and eager["limited"]["Granted"] == 0, eager
    # The SDK sends a very high rate from a worker that has no limit.
    assert eager["unlimited"]["Granted"] > 0, eager


@pytest.mark.older
def test_the_program_passes_on_the_temporal_of_its_time(go_programs):
    with older_server(older_releases()[0], CACHE_SETTINGS) as temporal:
        output = temporal.run(go_programs / "oldest-sdk", temporal.address, temporal.create_namespace("oldest"))

    assert json.loads(output)["limited"]["Granted"] == 0
