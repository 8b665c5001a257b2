"""The benchmark `endurance`: orders on a large store, with retention, a continuous backup and a join."""

import json
import shutil
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import orders
import systems
from aged.store import DAY, LONG_TIMEOUT, AgedCluster, build, wait
from disk import Disk
from harness import NODES, Process, inherited_variables
from tables import latency

MONTH = 30 * DAY
# Seconds between two shortenings of the retention, and two checks of the join.
TICK = 10


def endurance(options):
    disk = Disk(options.sync_ms)
    with aged_copy(options.store, options.runs, options.memory, disk) as cluster:
        cluster.cli("backup", "schedule", f"--to={(cluster.directory / 'backups').as_uri()}", "--continuous")
        cluster.cli("backup", "run", timeout=LONG_TIMEOUT)
        system = systems.system_of(cluster)
        orders.warm_up(system, options.rate, options)

        syncs = disk.delayed()
        points = total(cluster, "backup_points")
        seconds = options.intervals * options.interval
        arguments = orders.arguments(system, options.rate, seconds, options)
        print(f"placing {options.rate:g} orders per second for {seconds:g} s")
        command = system.command(*arguments, "--warmup=0s", f"--interval={options.interval}s")
        output = cluster.directory / "summary.json"
        with output.open("w") as file, Process(command, stdout=file, env=inherited_variables()) as load:
            join = disturb(cluster, load, options.rate, seconds)
        if load.returncode != 0:
            raise SystemExit("the load generator failed")
        summary = json.loads(output.read_text())

        result = {"version": system.version, **systems.machine(), "runs": options.runs, "rate": options.rate}
        result |= {"sync_ms": options.sync_ms, "interval": options.interval, "join": join}
        result["expired_runs"] = total(cluster, "retention_runs_expired")
        result["restore_points"] = total(cluster, "backup_points") - points
        result |= orders.verify_delays(disk, syncs, summary) | summary
    orders.write_json(options.results, result)
    print_result(result)


@contextmanager
def aged_copy(store, runs, memory, disk):
    """Runs three idle nodes on a copy of a store. Builds the store, and gives it three nodes, unless it has them."""
    if not (Path(store) / "filled.json").exists():
        print(f"building a store of {runs:,} runs")
        build(store, runs)
    original = AgedCluster(store, memory)
    if original.filled()[0] != runs:
        raise SystemExit(f"{store} has {original.filled()[0]:,} runs; pass that number as --runs")
    if len(original.ports) < len(NODES):
        print("copying the store to three nodes")
        with original:
            # The second node gets no replicas until the third has joined.
            new = NODES[len(original.ports) :]
            for n in new:
                original.join(n)
                wait(lambda n=n: len(original.status()["nodes"]) >= n, f"the membership of node {n}")
            for n in new:
                wait(lambda n=n: has_joined(original, n), f"the join of node {n}")

    with tempfile.TemporaryDirectory(prefix="aged-") as directory:
        shutil.copytree(store, directory, dirs_exist_ok=True)
        with systems.BenchAgedCluster(directory, memory, disk) as cluster:
            print("waiting for the scrub and the compactions that follow a start")
            cluster.wait_for_scrub()
            wait(lambda: total(cluster, "storage_compaction_pending_bytes") == 0, "the compactions")
            yield cluster


def disturb(cluster, load, rate, seconds):
    """Makes runs expire at the rate of the orders until the load ends, and adds a node after a third of the time.

    Returns the seconds after which the join began and ended. The second is None if it outlasted the load.
    """
    runs, filled = cluster.filled()
    node = len(cluster.ports) + 1
    join = {"began": None, "ended": None}
    began = time.monotonic()
    while not ends_within(load, min(TICK, seconds / 10)):
        elapsed = time.monotonic() - began
        # The store's runs are spread evenly over the month before it was filled.
        kept = max(1 - rate * elapsed / runs, 0.1)
        cluster.set_retention(time.time() - filled + kept * MONTH)

        if join["began"] is None and elapsed >= seconds / 3:
            cluster.join(node)
            join["began"] = round(elapsed)
        elif join["began"] is not None and join["ended"] is None and has_joined(cluster, node):
            join["ended"] = round(elapsed)
    return join


def ends_within(process, seconds):
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


def has_joined(cluster, n):
    """Returns whether the cluster is healthy, node `n` has a shard, and every replica is where it belongs."""
    cluster.processes[n].require_running()
    try:
        status = cluster.status()
    except AssertionError:
        return False
    ids = {node["id"] for node in status["nodes"] if node["name"] == f"n{n}"}
    shards = [group for group in status["groups"] if group["kind"] == "shard"]
    has_shard = any(ids & {*shard["voters"], *shard["learners"]} for shard in shards)
    is_placed = all(set(shard["wanted"]) == {*shard["voters"], *shard["learners"]} for shard in shards)
    return has_shard and is_placed and not status["moves"] and not status["splits"]


def total(cluster, metric):
    return round(sum(cluster.metric(metric, n) for n in cluster.processes))


def print_result(result):
    for number, interval in enumerate(result["intervals"], 1):
        starts = interval["start"]
        print(
            f"interval {number}: starts have a p99 of {latency(starts['p99'])} and a maximum of "
            f"{latency(starts['max'])}, and orders a p99 of {latency(interval['order']['p99'])}"
        )
    print(orders.describe(result))
    print(f"{result['expired_runs']:,} runs expired, and {result['restore_points']:,} restore points were stored")
    if not result["expired_runs"]:
        print("warning: this did not measure retention, which looks for expired runs only once a minute")
    print(f"the join, in seconds: {json.dumps(result['join'])}")
