"""The drill: Go and Python applications keep running while their namespace moves here, under crashes, and back.

The applications check their own balances, and exit on any error but a query's timeout, which `check_queries` judges.
They connect to a balancer, which stands for the address that an operator changes. Temporal has its default caches, rate
limits and partitions.
"""

import asyncio
import json
import os
import re
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from itertools import takewhile
from pathlib import Path

import pytest

from calls import Calls
from harness import NODES, TIMEOUT, until
from harness.nginx import nginx
from harness.temporal import older_releases, older_server
from orders import events_of
from servers import DEFAULT_SETTINGS, Balancer, Bristlecone, has, temporal_server

pytestmark = pytest.mark.long

FEE_INTERVAL_SECONDS = 4
# The Go SDK fails a call after 10 s, so the server must end a pause before that, however slow Temporal is.
MAX_PAUSE = "--max-pause=8s"
EXPORT_ATTEMPTS = 4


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
        """Returns the end of the log. Its last line comes first, because a test run's summary shows only the start."""
        text = self.log.read_text()[-3000:].rstrip()
        last_line = text.rpartition("\n")[2]
        return f"{last_line}\nThe end of the log:\n{text}"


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


async def start_applications(stack, directory, address, namespace, release):
    """Returns each `Application` by its name, which is also its task queue."""
    programs = {
        "go": [Path(os.environ["BRISTLECONE_GO_PROGRAMS"]) / "migration"],
        "python": [sys.executable, Path(__file__).with_name("application.py")],
    }
    applications = {
        name: await stack.enter_async_context(application(directory / name, *program, address, namespace))
        for name, program in programs.items()
    }
    if not has(release, "update stages"):
        await asyncio.gather(*(each.do("infer_stages") for each in applications.values()))
    return applications


async def test_applications_keep_running_while_their_namespace_moves_here_and_back(tmp_path):
    await drill(tmp_path)


async def test_applications_keep_running_with_temporal_behind_nginx_and_tls(tmp_path):
    await drill(tmp_path, is_behind_nginx=True)


@pytest.mark.older
@pytest.mark.parametrize("release", older_releases(), ids=str)
async def test_applications_keep_running_while_they_leave_an_older_release(tmp_path, release):
    await drill(tmp_path, release=release)


@pytest.mark.older
@pytest.mark.parametrize("release", older_releases(), ids=str)
async def test_applications_run_on_an_older_release_alone(tmp_path, release):
    """The control: if this fails too, the migration is not the cause."""

    async def exercise(name, application):
        for command in "open", "run", "watch":
            await application.do(command)
        await reset_loan(client, name, release)
        for command in *["wait"] * 5, "release", "stop":
            await application.do(command)
        await repay_loan(client, name)
        await check_queries(application, [])
        await check_fees(client, name, application, 0)

    async with AsyncExitStack() as stack:
        temporal = stack.enter_context(older_server(release, DEFAULT_SETTINGS))
        client = await temporal.connect(temporal.create_namespace("bank"))
        applications = await start_applications(stack, tmp_path, temporal.address, client.namespace, release)
        await asyncio.gather(*(exercise(*each) for each in applications.items()))


async def drill(directory, *, release=None, is_behind_nginx=False):
    """A namespace that comes from an older `release` moves back to a current Temporal."""
    began, crashes = time.monotonic(), []

    def log(step):
        print(f"{time.monotonic() - began:5.1f} s: {step}")

    async def everyone(*commands):
        for command in commands:
            await asyncio.gather(*(each.do(command) for each in applications.values()))
            log(command)

    async def migrate(command, *arguments):
        addresses = ",".join(cluster.address(n) for n in NODES)
        log(await asyncio.to_thread(cluster.migrate, command, namespace, f"--address={addresses}", *arguments))

    async def export():
        """Repeats an export that does not fit into its pause. The applications must not notice that either."""
        for attempt in range(1, EXPORT_ATTEMPTS + 1):
            try:
                return await migrate("export", *target_flags, "--rate=1000", MAX_PAUSE)
            except AssertionError as error:
                was_too_slow = re.search("--max-pause has passed|allow more than that with --max-pause", str(error))
                if not was_too_slow or attempt == EXPORT_ATTEMPTS:
                    raise
                log(error)

    def phase():
        return json.loads(cluster.migrate("status", namespace, "-o", "json"))["migrations"][0]["phase"]

    def kill(n):
        cluster.kill(n)
        crashes.append(time.time())

    def flags_for(temporal):
        if not is_behind_nginx:
            return [f"--temporal-address={temporal.address}"]
        proxy = stack.enter_context(nginx(temporal, has_tls=True))
        return [f"--temporal-address={proxy.address}", f"--temporal-tls-ca-path={proxy.ca}"]

    async with AsyncExitStack() as stack:
        servers = temporal_server(settings=DEFAULT_SETTINGS), Bristlecone(is_secured=False)
        target, cluster = await asyncio.gather(*(asyncio.to_thread(stack.enter_context, it) for it in servers))
        source = stack.enter_context(older_server(release, DEFAULT_SETTINGS)) if release else target
        source_flags, target_flags = flags_for(source), flags_for(target)
        namespace = source.create_namespace("bank")
        client = await source.connect(namespace)
        balancer = await stack.enter_async_context(Balancer(source.address))
        applications = await start_applications(stack, directory, balancer.address, namespace, release)
        await everyone("open", "run")
        await asyncio.gather(*(reset_loan(client, name, release) for name in applications))
        if not has(release, "updates that survive an eviction"):
            refusal = await asyncio.to_thread(cluster.migrate, "start", namespace, *source_flags, succeeds=False)
            assert "can make a pending update hang" in refusal
            source_flags.append("--public-api")
        await migrate("start", *source_flags, "--rate=1000", "--wait")

        # Python's SDK would not retry a call that has waited in Temporal for ten seconds, so those are left to end.
        # The first two new connections go to nodes 2 and 3, which are killed.
        with balancer.draining(*(cluster.address(n) for n in NODES)):
            await everyone("wait")
        crashes.append(time.time())
        await everyone("watch")
        kill(2)
        await asyncio.gather(everyone("wait"), asyncio.to_thread(cluster.start_all))

        debts = {name: await pending_debt(client, name) for name in applications}
        cutover_began = time.time_ns()
        flags = "--quiet-for=0s", "--ignore-direct-workers", MAX_PAUSE, "--watch-for=1s"
        cutover = asyncio.create_task(migrate("cutover", *flags))
        await until(lambda: cutover.done() or phase() != "copying", "the cutover to begin")
        kill(3)
        await cutover
        here = await cluster.connect(namespace)
        for name, before in debts.items():
            after = await pending_debt(here, name)
            assert after.expiration_time == before.expiration_time and after.attempt >= before.attempt > 1, name
        comparison = compare_histories(client, here, cutover_began)
        moved, *_ = await asyncio.gather(comparison, everyone("release", "wait"), asyncio.to_thread(cluster.start_all))
        await asyncio.gather(*(repay_loan(here, name) for name in applications))
        await until(lambda: phase() == "completed", "the migration to end")
        log(f"compared {len(moved)} runs")

        await everyone("leave")
        if target is source:
            await asyncio.to_thread(target.temporal, "operator", "namespace", "delete", "-n", namespace, "--yes")
        await export()
        moved_back = time.time()
        await everyone("wait")
        with balancer.draining(target.address):
            await everyone("wait", "stop")

        client = await target.connect(namespace)
        await asyncio.gather(*(check_fees(client, name, each, moved_back) for name, each in applications.items()))
        runs = [run async for run in client.list_workflows()]
        await asyncio.gather(*(replay(client, each, name, runs) for name, each in applications.items()))
        # The namespace has another id now, and so do some of the events.
        for (workflow_id, run_id), before in moved.items():
            assert (await events_of(client, workflow_id, run_id))[: len(before)] == before, workflow_id
        log(f"replayed {len(runs)} runs")
        for name, each in applications.items():
            log(f"crashes lost {await check_queries(each, crashes)} queries of {name}")


async def reset_loan(client, name, release):
    """Resets a parent that waits for its child. The new run inherits the child if it can, or else starts another."""
    calls, loan = Calls(client), f"{name}-loan"

    async def tasks_once_it_waits():
        events = await calls.events(loan)
        assert any(it.HasField("child_workflow_execution_started_event_attributes") for it in events)
        tasks = [it.event_id for it in events if it.HasField("workflow_task_completed_event_attributes")]
        return tasks[-1] == len(events) and tasks

    tasks = await until(tasks_once_it_waits, "the loan's child")
    point = tasks[-1] if has(release, "resets with pending children") else tasks[0]
    run = (await calls.describe(loan)).workflow_execution_info.execution
    await calls.ResetWorkflowExecution(workflow_execution=run, workflow_task_finish_event_id=point, request_id=loan)
    await until(tasks_once_it_waits, "the child of the loan's new run")


async def repay_loan(client, name):
    """Closes the child of the reset parent, and checks that the parent gets its result."""
    [child] = (await Calls(client).describe(f"{name}-loan")).pending_children
    for amount in 7, 0:
        await client.get_workflow_handle(child.workflow_id).signal("credit", amount)
    assert await asyncio.wait_for(client.get_workflow_handle(f"{name}-loan").result(), TIMEOUT) == 7


async def pending_debt(client, name):
    [activity] = (await Calls(client).describe(f"{name}-debt")).pending_activities
    return activity


async def check_queries(application, crashes):
    """Checks that queries timed out only when connections broke, which can lose their tasks. Returns their number."""
    timeouts = [[int(it) / 1000 for it in each.split("-")] for each in await application.do("timeouts")]
    for began, ended in timeouts:
        # A server takes a moment to notice that a poller is gone.
        assert any(began - 1 < crash < ended for crash in crashes), f"a query timed out: {began}, {ended}, {crashes}"
    return len(timeouts)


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
        # Times are not in order: a buffered event is older than the end of the task that it follows.
        settled = list(takewhile(lambda event: event.event_time.ToNanoseconds() < cutover_began, theirs))
        assert list(ours[: len(settled)]) == settled, run.id
        if run.close_time and len(settled) == len(theirs):
            assert len(ours) == len(theirs), run.id
        continued += len(ours) > len(theirs)
        moved[run.id, run.run_id] = [(event.event_id, event.event_type, event.event_time) for event in settled]
    assert continued
    return moved


async def check_fees(client, name, application, moved_back):
    """Checks that every scheduled time has moved its money exactly once, on both servers.

    Afterwards the schedule is paused and all fees are closed, so nothing signals the remaining workflows.
    """
    schedule = client.get_schedule_handle(f"{name}-fees")

    def scheduled_times(fees):
        times = (datetime.fromisoformat(fee.split("-fee-")[1]) for fee in fees)
        return sorted(int(each.timestamp()) for each in times)

    async def has_run_since_the_export():
        _, *fees = await application.do("fees")
        return any(scheduled > moved_back for scheduled in scheduled_times(fees))

    async def all_fees_once_paid():
        description = await schedule.describe()
        assert description.schedule.state.paused and description.raw_description.info.buffer_size == 0
        last_action = max(action.scheduled_at for action in description.info.recent_actions)

        balance, *fees = await application.do("fees")
        times = scheduled_times(fees)
        # The ledger alone cannot tell: a fee that started just before the pause is not in it yet.
        assert times == list(range(times[0], int(last_action.timestamp()) + 1, FEE_INTERVAL_SECONDS)), last_action
        assert int(balance) == -len(times), times
        return fees

    await until(has_run_since_the_export, "the schedule to run in Temporal")
    await schedule.pause()
    for fee in await until(all_fees_once_paid, "the fees to be paid"):
        await asyncio.wait_for(client.get_workflow_handle(fee).result(), TIMEOUT)


async def replay(client, application, task_queue, runs):
    """Replays each run once it is idle. The SDKs' replayers fail or hang on a run that has an unfinished task."""
    calls = Calls(client)

    async def is_idle(run):
        description = await calls.describe(run.id, run.run_id)
        if description.workflow_execution_info.HasField("close_time"):
            return True
        events = await calls.events(run.id, run.run_id)
        return events[-1].HasField("workflow_task_completed_event_attributes")

    own = [run for run in runs if run.task_queue == task_queue]
    assert own
    for run in own:
        await until(partial(is_idle, run), f"{run.id} to finish its workflow task")
        await application.do("replay", run.id, run.run_id)
