"""Measures the CPU time per activity in each serial stage, and derives the ceiling of three nodes of 16 cores.

Linux only. Prints the table of "The ceiling of larger machines" in docs/operate/capacity.md, which explains the method.
Run it with the Python of the tests, and a release build:

    BRISTLECONE_BIN=target/release/bristlecone PYTHONPATH=cluster-tests python cluster-tests/bench/ceiling.py
"""

import argparse
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from harness import NODES, TIMEOUT, Cluster

# A node of 16 cores leads one shard for every four cores, and has a replica of every shard.
LEADERS = 4
REPLICAS = LEADERS * len(NODES)
PEERS = len(NODES) - 1
# The activities of each workflow in the scenario `activities` of `bristlecone bench`.
ACTIVITIES = 10
WARM_UP_WORKFLOWS = 200
LOAD_TIMEOUT = 600


@dataclass(frozen=True)
class Stage:
    title: str
    # The label of the metric `stage_cpu_nanoseconds`, or the name of a thread.
    name: str
    # How many instances share the work of one node. `None` if one instance has the work of all nodes.
    per_node: int | None


STAGES = (
    Stage("A shard's actor", "shard_actor", LEADERS),
    # Followers have these tasks too, but leaders do most of the work.
    Stage("A shard's Raft task", "raft_core", LEADERS),
    Stage("Replication to one follower", "raft_replication", LEADERS * PEERS),
    Stage("A shard's apply", "raft_apply", REPLICAS),
    Stage("A queue's broker", "broker", 1),
    Stage("The log writer", "log-writer", 1),
    Stage("The lock of the write buffer", "write_buffer", 1),
    Stage("The writer to RocksDB", "state-drain", 1),
    Stage("The connections for calls to one peer", "peer_calls", PEERS),
    Stage("The connections for Raft to one peer", "peer_raft", PEERS),
    Stage("One client connection with all calls", "client_connection", None),
)
ALL_THREADS = "all threads"


class MeasuredCluster(Cluster):
    """Three nodes that measure their stages."""

    PORT_NAMES = (*Cluster.PORT_NAMES, "metrics")

    def environment(self, n):
        return super().environment(n) | {"BRISTLECONE_STAGE_CPU": "1"}

    def run_workflows(self, count, concurrency):
        """Runs workflows whose activities all go through one task queue."""
        addresses = ",".join(self.address(n) for n in NODES)
        flags = f"--address={addresses}", f"--count={count}", f"--concurrency={concurrency}"
        self.cli("bench", "activities", "--no-eager", "--warmup=0", "--quiet", *flags, timeout=LOAD_TIMEOUT)

    def cpu_seconds(self, n):
        """Returns the CPU time that a node has used so far: by stage, by thread name, and as `ALL_THREADS`."""
        with self.http.open(f"http://{self.address(n, 'metrics')}/metrics", timeout=TIMEOUT) as response:
            metrics = response.read().decode()
        seconds = Counter()
        for stage, nanos in re.findall(r'^stage_cpu_nanoseconds\{stage="(\w+)"\} (\S+)$', metrics, re.MULTILINE):
            seconds[stage] = float(nanos) / 1e9

        process = Path(f"/proc/{self.processes[n].pid}")
        seconds[ALL_THREADS] = self.processes[n].cpu_seconds()
        for thread in (process / "task").iterdir():
            try:
                name = (thread / "comm").read_text().strip()
                seconds[name] += int((thread / "schedstat").read_text().split()[0]) / 1e9
            except FileNotFoundError, ProcessLookupError:
                # The thread has ended. Those of the stages never do.
                continue
        return seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workflows", type=int, default=2_000, help="how many to measure, with ten activities each")
    parser.add_argument("--concurrency", type=int, default=256, help="how many workflows are in flight")
    options = parser.parse_args()

    with MeasuredCluster(is_secured=False, flags={"archival-uri": None}) as cluster:
        cluster.run_workflows(WARM_UP_WORKFLOWS, options.concurrency)
        before = [cluster.cpu_seconds(n) for n in NODES]
        cluster.run_workflows(options.workflows, options.concurrency)
        used = [cluster.cpu_seconds(n) - earlier for n, earlier in zip(NODES, before, strict=True)]
    print_table(used, options.workflows * ACTIVITIES)


def print_table(used, activities):
    """`used` has the CPU seconds of each node by stage."""
    print("| Stage | µs per activity, on all nodes | On the busiest node | Instances there | Activities per second |")
    print("| --- | --- | --- | --- | --- |")
    for stage in (*STAGES, Stage("For comparison: all threads, on 16 cores", ALL_THREADS, 16)):
        micros = [node[stage.name] * 1e6 / activities for node in used]
        if not any(micros):
            raise SystemExit(f"no CPU time was measured for {stage.name}; was its task or thread renamed?")
        busiest = max(micros) if stage.per_node else sum(micros)
        instances = stage.per_node or 1
        # Two significant digits.
        ceiling = float(f"{instances * 1e6 / busiest:.2g}")
        print(f"| {stage.title} | {sum(micros):,.0f} | {busiest:,.0f} | {instances} | {ceiling:,.0f} |")


if __name__ == "__main__":
    main()
