"""Builds a store with a month of runs, and measures it. Linux only. The steps change the store."""

import argparse
import contextlib
import json
import math
import re
import shutil
import tempfile
import time
from pathlib import Path

from temporalio.api.operatorservice.v1 import DeleteNamespaceRequest
from temporalio.service import RPCError

from everyday import everyday_searches, timestamp
from harness import RpcError, eventually
from searcher import RECORD_ROWS, Searcher
from store import DAY, LONG_TIMEOUT, AgedCluster, build, directory_bytes, wait

GB = 1e9
# The capacity guide's rate, in workflows per second.
RATE = 100
RUNS = 2_000_000


class Benchmark:
    """Each of the `STEPS` is a method, which prints its results."""

    STEPS = ("searches", "verify", "load", "restart", "deletion", "backup", "split", "join", "absence")

    def __init__(self, cluster, options):
        self.cluster, self.options = cluster, options
        self.runs, self.filled = cluster.filled()

    def problem_with(self, step):
        """Returns why the store is not in the state that a step needs, or None."""
        has_joined = len(self.cluster.ports) > 1
        names = [it["namespaceInfo"]["name"] for it in self.cluster.rpc("ListNamespaces")["namespaces"]]
        if step == "deletion" and "small" not in names:
            return "it has run on this store already"
        if (step == "absence") != has_joined and step in ("absence", "join"):
            return "it has run on this store already" if has_joined else "run the step join first"
        return None

    def searches(self):
        """The first page of everyday lists, and counts. Each runs twice, and the first time may find a cold cache."""
        with Searcher(self.cluster) as searcher:
            lists, counts = everyday_searches(searcher, self.filled, self.runs)
            searches = [(query, 100) for query in lists] + [("", 1_000)] + [(query, None) for query in counts]
            print(f"{len(self.cluster.shards())} shards. The rows include {RECORD_ROWS} for each record and each seek.")
            print(f"{'first':>6} {'CPU-s':>6} {'rows':>11} {'records':>9} {'found':>9}  search")
            cpu = [self._search(searcher, *search) for search in searches if self.options.only in search[0]]
        print(f"{sum(seconds >= 1 for seconds in cpu)} of {len(cpu)} searches failed or took a CPU-second or more")

    def verify(self):
        """`visibility verify`."""
        with self._measured("visibility verify"):
            report = json.loads(self._cli("visibility", "verify", "--output=json"))
        print(f"it checked {report['checked']:,} runs, and found no fault")

    def load(self):
        """A steady load on this store and on an empty one, and then while retention purges as many runs."""
        count = self.options.workflows
        with tempfile.TemporaryDirectory() as directory, AgedCluster(directory, self.options.memory) as empty:
            for _ in range(self.options.pairs):
                for name, cluster in [("empty", empty), ("aged", self.cluster)]:
                    print(f"{name} store: {describe(run_workflows(cluster, count))}")
        expired = f"CloseTime < '{timestamp(until := self.filled - 30 * DAY * max(1 - count / self.runs, 0.1))}'"
        runs = self.cluster.count(expired)
        with self._measured(f"{count:,} workflows, and the purge of {runs:,} runs"):
            self.cluster.set_retention(time.time() - until)
            print(f"with retention: {describe(run_workflows(self.cluster, count))}")
            wait(lambda: self.cluster.count(expired) == 0, "the purge")
        with self._measured(f"{self.options.idle} idle seconds"):
            time.sleep(self.options.idle)

    def restart(self):
        """The time from a start after `kill -9` until the node is ready."""
        before, began = self.cluster.count("ExecutionStatus = 'Running'"), time.monotonic()
        self.cluster.kill(1)
        self.cluster.start_all()
        assert self.cluster.count("ExecutionStatus = 'Running'") == before
        print(f"ready {time.monotonic() - began:.1f} s after a kill, with {before:,} open runs")
        with self._measured("the scrub after a start"):
            self.cluster.wait_for_scrub()

    def deletion(self):
        """Deletes the namespace that has a hundredth of the runs."""
        runs = self.cluster.count(namespace="small")
        namespace_id = self.cluster.rpc("DescribeNamespace", namespace="small")["namespaceInfo"]["id"]

        def is_gone():
            try:
                self.cluster.rpc("DescribeNamespace", id=namespace_id)
            except RpcError as error:
                return "not found" in str(error)

        with self._measured(f"deleting a namespace of {runs:,} runs"):
            self.cluster.operator("delete_namespace", DeleteNamespaceRequest(namespace="small"))
            wait(is_gone, "the deletion")

    def backup(self):
        """A full backup into a directory."""
        backups = self.cluster.directory / "backups"
        with self._measured("a full backup"):
            self._cli("backup", "run", "--to", backups.as_uri())
        print(f"it has {directory_bytes(backups) / GB:.2f} GB")
        shutil.rmtree(backups)

    def split(self):
        """Splits every shard in two. To compare, name it between two steps `searches`."""
        with self._measured("the splits"):
            self.cluster.split_shards()
        print(f"the store has {len(self.cluster.shards())} shards")

    def join(self):
        """Adds two nodes, since one alone gets no replicas. Their copies of the store go into the same directory."""
        cpu, sent = self.cluster.cpu_seconds(), self.cluster.metric("raft_snapshot_sent_bytes")
        with self._measured("the join of two nodes"):
            for n in (2, 3):
                self.cluster.join(n)
                wait(lambda n=n: any(n in group["voters"] + group["learners"] for group in self._groups()), "the join")
            wait(lambda: all(len(group["voters"]) == 3 for group in self._groups()), "three voters")
            wait(self._is_settled, "a healthy cluster")
        cpu, sent = self.cluster.cpu_seconds() - cpu, self.cluster.metric("raft_snapshot_sent_bytes") - sent
        print(f"node 1 sent {sent / GB:.2f} GB, for {cpu / max(sent, 1) * GB:.0f} CPU-s per GB")

    def absence(self):
        """Stops node 3 while the workflows of its absence run, as fast as they can. Needs the step `join` before."""
        count = RATE * self.options.absence
        self.cluster.stop(3)
        began = time.monotonic()
        print(f"without node 3: {describe(run_workflows(self.cluster, count))}")
        away, began = time.monotonic() - began, time.monotonic()
        self.cluster.start(3)
        wait(self.cluster.serves, "node 3")
        snapshots = self.cluster.metric("raft_snapshots_installed", 3)
        print(f"node 3 missed {count:,} workflows in {away:.0f} s, and was ready in {time.monotonic() - began:.0f} s")
        print(f"it installed {snapshots:.0f} snapshots")

    def _search(self, searcher, query, page_size):
        """Prints the cost of a list, or of a count if `page_size` is None. Returns the CPU time of the second call."""
        name = f"list {page_size}" if page_size else "count"
        name += " " + re.sub(r"IN \([^)]{100,}\)", "IN (...)", query)
        cpu = []
        try:
            for _ in range(2):
                with searcher.reads() as reads:
                    began = self.cluster.cpu_seconds()
                    found = len(searcher.first_page(query, page_size)) if page_size else searcher.count(query)[0]
                    cpu.append(self.cluster.cpu_seconds() - began)
        except RPCError as error:
            print(f"{name} failed ({error})")
            return math.inf
        print(f"{cpu[0]:6.2f} {cpu[1]:6.2f} {reads.rows:11,} {reads.records:9,} {found:9,}  {name}")
        return cpu[1]

    def _cli(self, *arguments):
        return self.cluster.cli(*arguments, timeout=LONG_TIMEOUT)

    def _groups(self):
        return self.cluster.status()["groups"]

    def _is_settled(self):
        status = self.cluster.serves()
        return not status["moves"] and not status["splits"]

    @contextlib.contextmanager
    def _measured(self, what):
        """Prints the time of a block, and its cost on node 1."""

        def totals():
            return time.monotonic(), self.cluster.cpu_seconds(), self.cluster.process_figure("io", "write_bytes")

        before = totals()
        yield
        seconds, cpu, written = (now - then for now, then in zip(totals(), before, strict=True))
        peak = self.cluster.process_figure("status", "VmHWM") >> 10
        print(f"{what}: {seconds:.1f} s, {cpu:.1f} CPU-s, {written / GB:.2f} GB written; peak memory {peak} MiB")


def run_workflows(cluster, count, scenario="activity", *flags):
    """Runs `bristlecone bench` against all nodes that are up, and returns its report."""
    addresses = ",".join(cluster.address(n) for n in cluster.processes)
    flags = [*flags, *(f"--server-pid={process.pid}" for process in cluster.processes.values())]
    arguments = [f"--count={count}", "--warmup=0", "--concurrency=64", "--pollers=64", f"--address={addresses}"]
    return json.loads(cluster.cli("bench", scenario, *arguments, *flags, "--quiet", "-o=json", timeout=LONG_TIMEOUT))


def describe(report):
    return (
        f"{report['workflows_per_second']:.0f} workflows/s, {report['cpu_ms_each']:.2f} CPU-ms each, "
        f"slowest start {report['start']['max']:.0f} ms, {report['repeated_calls']} repeated calls"
    )


def build_store(options):
    began = time.monotonic()
    size = build(options.directory, options.runs).store_bytes()
    print(f"built {options.runs:,} runs in {time.monotonic() - began:.0f} s: {size / GB:.2f} GB")
    print(f"to serve them: bristlecone start --data-dir {Path(options.directory) / 'n1'}")


def measure_searches(options):
    if not is_complete(options.directory):
        build_store(options)
    with started(options) as cluster:
        benchmark = Benchmark(cluster, options)
        if benchmark.runs != options.runs:
            raise SystemExit(f"{options.directory} has {benchmark.runs:,} runs; pass that number as --runs")
        benchmark.searches()


def run_steps(options):
    if unknown := set(options.steps) - set(Benchmark.STEPS):
        raise SystemExit(f"unknown steps: {', '.join(unknown)}")
    with started(options) as cluster:
        benchmark = Benchmark(cluster, options)
        for step in options.steps or Benchmark.STEPS:
            if problem := benchmark.problem_with(step):
                raise SystemExit(f"cannot run the step {step}: {problem}")
            print(f"\n== {step}")
            getattr(benchmark, step)()


@contextlib.contextmanager
def started(options):
    """Runs the nodes of a complete store. Waits for their scrub and compactions, which would distort a measurement."""
    if not is_complete(options.directory):
        raise SystemExit(f"{options.directory} has no complete store; run the command `build` first")
    with AgedCluster(options.directory, options.memory) as cluster:
        cluster.wait_for_scrub()
        wait(lambda: cluster.metric("storage_compaction_pending_bytes") == 0, "the compactions")
        yield cluster


def is_complete(directory):
    return (Path(directory) / "filled.json").exists()


def store_payloads(options):
    with tempfile.TemporaryDirectory() as directory, AgedCluster(directory, options.memory) as cluster:
        for step in range(1, 21):
            # Each workflow stores its input and its result.
            report = run_workflows(cluster, round(options.gib / 20 * 32_768), "noop", "--payload=16384")
            print(f"{options.gib / 20 * step:.1f} GiB: {describe(report)}")
        eventually(lambda: cluster.metric("storage_disk_bytes"), "a sample of the metrics")
        written, stored = cluster.process_figure("io", "write_bytes"), cluster.store_bytes()
        print(f"stored {stored / GB:.1f} GB, and wrote {written / max(stored, 1):.2f} bytes for each, with the log")
        for name in ("shard_closed_count", "storage_write_stall_seconds_total", "storage_starts_slowed"):
            print(f"{name}: {cluster.metric(name):.0f}")


def parse(arguments=None):
    parser = argparse.ArgumentParser(prog="scripts/aged-store", description=__doc__)
    commands = parser.add_subparsers(required=True)
    building = commands.add_parser("build", help="create a cluster of one node, and fill its store")
    building.add_argument("directory", help="an empty directory, which needs 200 MB, and 3 kB for each run")
    building.set_defaults(run=build_store)

    searches = commands.add_parser("searches", help="`build` unless it has been done, and then the step `searches`")
    searches.add_argument("directory")
    searches.set_defaults(run=measure_searches)

    changes = "The steps load, deletion, split and join change the store permanently. Name the steps before any option."
    steps = "\n".join(f"  {step:9} {getattr(Benchmark, step).__doc__}" for step in Benchmark.STEPS)
    layout = {"epilog": f"steps:\n{steps}\n\n{changes}", "formatter_class": argparse.RawDescriptionHelpFormatter}
    bench = commands.add_parser("bench", help="measure a store that `build` has made", **layout)
    bench.add_argument("directory")
    bench.add_argument("steps", nargs="*", help="default: all")
    bench.add_argument("--workflows", type=int, default=50_000, help="the size of each load (default: %(default)s)")
    bench.add_argument("--pairs", type=int, default=2, help="loads on each store (default: %(default)s)")
    bench.add_argument("--idle", type=int, default=30, help="idle seconds after the load (default: %(default)s)")
    bench.add_argument("--absence", type=int, default=3_600, help=f"seconds of {RATE} workflows (default: %(default)s)")
    bench.set_defaults(run=run_steps)

    payloads = commands.add_parser("payloads", help="fill a temporary node with payloads of 16 KiB, at full speed")
    payloads.add_argument("--gib", type=float, default=20, help="default: %(default)s")
    payloads.set_defaults(run=store_payloads)

    for command in (building, searches):
        command.add_argument("--runs", type=int, default=RUNS, help="default: %(default)s")
    for command in (searches, bench):
        command.add_argument("--only", default="", metavar="TEXT", help="skip the searches without this text")
    for command in (searches, bench, payloads):
        command.add_argument("--memory", default="1GiB", help="the limit of each node (default: %(default)s)")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    parsed = parse()
    parsed.run(parsed)
