"""The benchmark of the aged store works, and a node reads no more from a large store than from a small one."""

import concurrent.futures

import pytest

from benchmark import parse
from everyday import of_console, orders, simple
from harness import eventually
from store import AgedCluster

pytestmark = pytest.mark.long

RUNS = 2_000
METRICS = ("storage_read_rows", "storage_read_bytes")


def read_so_far(cluster):
    """Returns the rows and bytes from a sample that the node takes after this call."""
    # The first sample that appears may have begun earlier.
    for _ in range(2):
        before = cluster.metric(METRICS[0])
        cluster.count("WorkflowId = 'none'")
        eventually(lambda before=before: cluster.metric(METRICS[0]) != before, "a sample", interval=0.3)
    return [cluster.metric(name) for name in METRICS]


def measure(starting):
    """Returns what a start with the periodic jobs reads, and what the first pages of the everyday lists do."""
    with starting as cluster:
        runs, now = cluster.filled()
        started = read_so_far(cluster)
        assert cluster.count() + cluster.count(namespace="small") == runs
        assert 0.07 * runs < cluster.count("ExecutionStatus = 'Running'") < 0.14 * runs
        for query in [*of_console(now), *simple(now, runs), *orders()]:
            cluster.rpc("ListWorkflowExecutions", namespace="default", query=query, pageSize=10)
        return started + [after - before for after, before in zip(read_so_far(cluster), started, strict=True)]


def test_a_start_the_periodic_jobs_and_lists_do_not_read_more_from_a_larger_store(cluster_with):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        small, large = pool.map(measure, [cluster_with(RUNS), cluster_with(10 * RUNS)])
    assert all(0 < many < 2 * few for few, many in zip(small, large, strict=True)), (small, large)


def test_all_steps_of_the_benchmark_work(tmp_path, capsys):
    for command in [
        f"searches {tmp_path} --runs={RUNS} --only=Customer",
        f"bench {tmp_path} --workflows=200 --pairs=1 --idle=0 --absence=3",
        "payloads --gib=0.02",
    ]:
        options = parse(command.split())
        options.run(options)
    output = capsys.readouterr().out
    assert "failed (" not in output and f"it checked {RUNS:,} runs" in output and "installed 0 snapshots" in output
    with AgedCluster(tmp_path) as cluster:
        cluster.cli("cluster", "verify")
