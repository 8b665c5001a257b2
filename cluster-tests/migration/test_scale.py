"""Moves many open workflows from a Temporal with its default rate limits, and prints what that takes (`pytest -s`).

`BRISTLECONE_MIGRATION_RUNS` is their number. The times depend on the machine, so none of them is asserted.
"""

import asyncio
import itertools
import json
import os
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from harness import IS_FULL, until
from servers import Bristlecone, temporal_server

pytestmark = pytest.mark.long

RUNS = int(os.environ.get("BRISTLECONE_MIGRATION_RUNS", 10_000 if IS_FULL else 1_000))
MEMORY_MIB = 512
DEFAULT_LIMITS = {
    "frontend.namespaceRPS.visibility": 10,
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1,
}
# Seconds. Asking more often would be a load of its own.
STATUS_INTERVAL, STEP_TIMEOUT, BASELINE = 1, 400, 20


def cpu_seconds():
    """Returns the CPU time of each process that this one has started, directly or not."""
    seconds, stats = {os.getpid(): 0}, {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            stats[int(path.parent.name)] = path.read_text().rsplit(")", 1)[1].split()
    for pid, fields in sorted(stats.items()):
        if int(fields[1]) in seconds:
            seconds[pid] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return seconds


def peak_mib(pid):
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def percentiles(seconds):
    def at(share):
        return round(1000 * sorted(seconds)[int(share * (len(seconds) - 1))])

    return f"p50 {at(0.5)} ms, p99 {at(0.99)} ms, max {at(1)} ms of {len(seconds)} calls"


@asynccontextmanager
async def signals(client, workflows, per_second):
    """Signals workflows in turn, at a steady rate. Yields the latencies. Any error fails the test."""
    latencies = []

    async def signal(number):
        began = time.monotonic()
        await client.get_workflow_handle(f"w{number * 37 % workflows}").signal("add")
        latencies.append(time.monotonic() - began)

    async def send():
        for number in itertools.count():
            tasks.create_task(signal(number))
            await asyncio.sleep(1 / per_second)

    async with asyncio.TaskGroup() as tasks:
        sender = tasks.create_task(send())
        yield latencies
        sender.cancel()


async def start_workflows(client, count):
    numbers = iter(range(count))

    async def start():
        for number in numbers:
            await client.start_workflow("Idle", "x" * 1000, id=f"w{number}", task_queue="idle")

    await asyncio.gather(*(start() for _ in range(8)))


async def wait_for(cluster, namespace, check):
    def checked():
        migrations = cluster.rpc("ListMigrations", namespace=namespace).get("migrations")
        return migrations and check(migration := migrations[0]["migration"]) and migration

    return await until(checked, "the migration", seconds=STEP_TIMEOUT, interval=STATUS_INTERVAL, retry_on=())


async def test_many_open_workflows_move_while_another_namespace_is_served():
    earlier = set(cpu_seconds())
    with temporal_server(accepts_imports=False, settings=DEFAULT_LIMITS) as temporal:
        with Bristlecone(flags={"memory-limit": f"{MEMORY_MIB}MiB"}) as cluster:
            await measure(cluster, temporal, earlier)


async def measure(cluster, temporal, unrelated_pids):
    ours = {process.pid for process in cluster.processes.values()}
    namespace = temporal.create_namespace("scale")
    source = await temporal.connect(namespace)
    await start_workflows(source, RUNS)

    async def are_listed():
        return (await source.count_workflows()).count >= RUNS

    await until(are_listed, seconds=STEP_TIMEOUT, interval=STATUS_INTERVAL, retry_on=())
    address = f"--temporal-address={temporal.address}"
    plan = json.loads(cluster.migrate("plan", namespace, address, "--rate=5000", "-o", "json", timeout=STEP_TIMEOUT))
    print(f"\n{RUNS} open workflows, with a load average of {os.getloadavg()[0]:.1f}")

    # Temporal stands for another machine, so it gets only the CPU time that our nodes leave. In the short form,
    # other tests run too, and would starve it.
    for pid in set(cpu_seconds()) - ours - unrelated_pids if IS_FULL else ():
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, int(thread.name), 10)
    neighbour = await cluster.connect("default", n=2)
    await start_workflows(neighbour, 100)
    idle = cpu_seconds()
    async with signals(neighbour, 100, per_second=20) as before:
        await asyncio.sleep(BASELINE)
    cpu, began = cpu_seconds(), time.monotonic()
    async with signals(neighbour, 100, per_second=20) as during:
        await asyncio.to_thread(cluster.migrate, "start", namespace, address)
        copied = await wait_for(cluster, namespace, lambda it: it.get("progress", {}).get("isFirstPassDone"))
    seconds = time.monotonic() - began
    used = {pid: total - cpu.get(pid, 0) for pid, total in cpu_seconds().items() if pid not in unrelated_pids}
    our_cpu = sum(used.pop(pid) for pid in ours)
    print(f"copy at the default rate: {seconds:.1f} s, {RUNS / seconds:.0f} runs/s")
    print(f"CPU seconds: Temporal {sum(used.values()):.1f}, our three nodes {our_cpu:.1f}")
    print(f"of ours, without the copy: {sum(cpu[pid] - idle[pid] for pid in ours) * seconds / BASELINE:.1f}")
    print(f"another namespace before: {percentiles(before)}\nanother namespace during: {percentiles(during)}")
    assert int(copied["progress"]["runsCopied"]) == RUNS

    client, began = await cluster.connect(namespace), time.monotonic()
    async with signals(client, RUNS, per_second=10) as moving:
        await asyncio.to_thread(cluster.rpc, "CutOverMigration", namespace=namespace, pauseMax="9s", watch="0s")
        cutover = (await wait_for(cluster, namespace, lambda it: it.get("cutover", {}).get("finished")))["cutover"]
    print(f"cutover: {time.monotonic() - began:.1f} s, with a pause of {cutover.get('pause')}")
    print(f"the plan's estimate of the pause: {plan['pause_seconds']:.2f} s")
    print(f"signals during the cutover: {percentiles(moving)}")
    print(f"peak memory of the nodes: {[peak_mib(pid) for pid in ours]} MiB, of {MEMORY_MIB}")
    assert not cutover.get("failure")
    assert max(map(peak_mib, ours)) <= MEMORY_MIB
    for number in range(0, len(moving), len(moving) // 20 + 1):
        history = await client.get_workflow_handle(f"w{number * 37 % RUNS}").fetch_history()
        assert any(event.HasField("workflow_execution_signaled_event_attributes") for event in history.events)
