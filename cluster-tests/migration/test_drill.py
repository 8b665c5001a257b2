"""The drill: Go and Python applications keep running while their namespace moves here, under crashes, and back.

The applications check their own balances, and exit on any error. They connect to a balancer, which stands for the
address that an operator changes. Temporal has its default caches, rate limits and partitions.
"""

import asyncio
import json
import os
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from pathlib import Path

from harness import NODES, TIMEOUT, until
from orders import events_of
from servers import DEFAULT_SETTINGS, Balancer, Bristlecone, temporal_server

FEE_INTERVAL_SECONDS = 4


class Application:
    """A process that answers each command with a line."""

    def __init__(self, process, log):
        self.process, self.log = process, log

    async def do(self, *words):
        assert self.process.returncode is None, self.last_words()
        self.process.stdin.write(f"{' '.join(words)}\n".encode())
        try:
            while line := (await asyncio.wait_for(self.process.stdout.readline(), TIMEOUT)).decode():
                if line.startswith("reply:"):
                    return line.split()[1:]
        except TimeoutError:
            pass
        raise AssertionError(f"no reply to {words}: {self.last_words()}")

    def last_words(self):
        return self.log.read_text()[-3000:]


@asynccontextmanager
async def application(log, *command):
    with log.open("w") as errors:
        pipe, env = asyncio.subprocess.PIPE, os.environ | {"PYTHONPATH": str(Path(__file__).parents[1] / "sdk/python")}
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=errors, env=env)
    try:
        yield Application(process, log)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def test_applications_keep_running_while_their_namespace_moves_here_and_back(tmp_path):
    began = time.monotonic()

    def log(step):
        print(f"{time.monotonic() - began:5.1f} s: {step}")

    async def everyone(*commands):
        for command in commands:
            await asyncio.gather(*(each.do(command) for each in applications.values()))
            log(command)

    async def migrate(command, *arguments):
        addresses = ",".join(cluster.address(n) for n in NODES)
        log(await asyncio.to_thread(cluster.migrate, command, namespace, f"--address={addresses}", *arguments))

    def phase():
        return json.loads(cluster.migrate("status", namespace, "-o", "json"))["migrations"][0]["phase"]

    async with AsyncExitStack() as stack:
        servers = temporal_server(settings=DEFAULT_SETTINGS), Bristlecone(is_secured=False)
        temporal, cluster = await asyncio.gather(*(asyncio.to_thread(stack.enter_context, it) for it in servers))
        namespace = temporal.create_namespace("bank")
        client = await temporal.connect(namespace)
        balancer = await stack.enter_async_context(Balancer(temporal.address))
        programs = {
            "go": [Path(os.environ["BRISTLECONE_GO_PROGRAMS"]) / "migration"],
            "python": [sys.executable, Path(__file__).with_name("application.py")],
        }
        applications = {
            name: await stack.enter_async_context(application(tmp_path / name, *program, balancer.address, namespace))
            for name, program in programs.items()
        }
        await everyone("open", "run")
        await migrate("start", "--temporal-address", temporal.address, "--rate=1000", "--wait")

        # Python's SDK would not retry a call that has waited in Temporal for ten seconds, so those are left to end.
        # The first two new connections go to nodes 2 and 3, which are killed.
        with balancer.draining(*(cluster.address(n) for n in NODES)):
            await everyone("wait")
        await everyone("watch")
        cluster.kill(2)
        await asyncio.gather(everyone("wait"), asyncio.to_thread(cluster.start_all))

        cutover_began = time.time_ns()
        cutover = asyncio.create_task(migrate("cutover", "--quiet-for=0s", "--max-pause=8s", "--watch-for=1s"))
        await until(lambda: cutover.done() or phase() != "copying", "the cutover to begin")
        cluster.kill(3)
        await cutover
        comparison = compare_histories(client, await cluster.connect(namespace), cutover_began)
        moved, *_ = await asyncio.gather(comparison, everyone("release", "wait"), asyncio.to_thread(cluster.start_all))
        await until(lambda: phase() == "completed", "the migration to end")
        log(f"compared {len(moved)} runs")

        await everyone("leave")
        await asyncio.to_thread(temporal.temporal, "operator", "namespace", "delete", "-n", namespace, "--yes")
        await migrate("export", "--temporal-address", temporal.address, "--rate=1000")
        moved_back = time.time()
        await everyone("wait")
        with balancer.draining(temporal.address):
            await everyone("wait", "stop")

        await asyncio.gather(*(check_fees(client, name, each, moved_back) for name, each in applications.items()))
        runs = [run async for run in client.list_workflows()]
        await asyncio.gather(*(replay(each, name, runs) for name, each in applications.items()))
        # The namespace has another id now, and so do some of the events.
        for (workflow_id, run_id), before in moved.items():
            assert (await events_of(client, workflow_id, run_id))[: len(before)] == before, workflow_id
        log(f"replayed {len(runs)} runs")


async def compare_histories(source, here, cutover_began):
    """Checks that each of the source's histories is the start of ours, except for what Temporal added at the end.

    That can be a timeout after the cutover, or a write that the node killed during it never acknowledged. Returns the
    equal part of each run in the form of `events_of`, by workflow id and run id.
    """
    moved, continued = {}, 0
    async for run in source.list_workflows():
        if run.start_time.timestamp() * 1e9 >= cutover_began:
            continue
        handles = (side.get_workflow_handle(run.id, run_id=run.run_id) for side in (source, here))
        theirs, ours = [it.events for it in await asyncio.gather(*(handle.fetch_history() for handle in handles))]
        settled = [event for event in theirs if event.event_time.ToNanoseconds() < cutover_began]
        assert list(ours[: len(settled)]) == settled, run.id
        if run.close_time and len(settled) == len(theirs):
            assert len(ours) == len(theirs), run.id
        continued += len(ours) > len(theirs)
        moved[run.id, run.run_id] = [(event.event_id, event.event_type, event.event_time) for event in settled]
    assert continued
    return moved


async def check_fees(client, name, application, moved_back):
    """Checks that every scheduled time has moved its money exactly once, on both servers."""

    async def scheduled_times():
        balance, *fees = await application.do("fees")
        times = sorted(datetime.fromisoformat(fee.split("-fee-")[1].replace("Z", "+00:00")).timestamp() for fee in fees)
        return int(balance), [int(each) for each in times]

    async def has_run_since_the_export():
        return (await scheduled_times())[1][-1] > moved_back

    async def is_settled():
        balance, times = await scheduled_times()
        assert times == list(range(times[0], times[-1] + 1, FEE_INTERVAL_SECONDS)) and balance == -len(times), times
        return True

    await until(has_run_since_the_export, "the schedule to run in Temporal")
    await client.get_schedule_handle(f"{name}-fees").pause()
    await until(is_settled, "the fees to be paid")


async def replay(application, task_queue, runs):
    own = [run for run in runs if run.task_queue == task_queue]
    assert own
    for run in own:
        await application.do("replay", run.id, run.run_id)
