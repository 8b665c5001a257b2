"""Writes a frozen set with the binary in BRISTLECONE_BIN. Run it with `scripts/freeze RELEASE`; see sets.py.

The clock is set back to `DATE`, so that a set is old from its first day, and its tests do not change with the date.
"""

import asyncio
import base64
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

from temporalio.api.workflowservice.v1 import PollActivityTaskQueueRequest, PollWorkflowTaskQueueRequest
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    SchedulePolicy,
    ScheduleSpec,
    WorkflowUpdateStage,
)
from temporalio.common import Priority, SearchAttributeKey, SearchAttributePair, TypedSearchAttributes

import kinds
from application import (
    CENTURY,
    HOUR,
    LATER,
    LIMITED,
    MAIN,
    VERSION,
    VERSIONED,
    Collector,
    Echo,
    Order,
    create_endpoints,
    echo,
    workers,
)
from harness import ROOT, eventually, node_ports, until
from harness.preload import move_clock, skewed_clock
from sets import CALLBACK_PORT, DIRECTORY, HOME_URI, ITEMS, LARGE_ITEM, LARGE_SIGNALS, ROUNDS, Site

# `cluster repair-clock` refuses a clock that shows an earlier year.
DATE = datetime(2025, 1, 2, tzinfo=UTC)
ATTRIBUTES = [
    SearchAttributePair(SearchAttributeKey.for_bool("IsPaid"), True),
    SearchAttributePair(SearchAttributeKey.for_int("Items"), 3),
    SearchAttributePair(SearchAttributeKey.for_float("Price"), 2.5),
    SearchAttributePair(SearchAttributeKey.for_datetime("Due"), datetime(2020, 1, 1, tzinfo=UTC)),
    SearchAttributePair(SearchAttributeKey.for_keyword("Customer"), "ada"),
    SearchAttributePair(SearchAttributeKey.for_keyword_list("Tags"), ["red", "round"]),
    SearchAttributePair(SearchAttributeKey.for_text("Note"), "green tea"),
]
# A node makes these again. The ballast is large, and the others name this machine's paths.
OMITTED = ("ballast", "local.toml", "audit.log")


def main(release):
    if "SKEW_FILE" not in os.environ:
        sys.exit(run_in_the_past(release))

    # RocksDB writes the host name into its files.
    socket.sethostname("frozen")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.TemporaryDirectory() as output:
        for variant in "plain", "encrypted":
            asyncio.run(freeze(variant, Path(output, variant)))
        assert_no_paths(Path(output))
        options = "--sparse --hole-detection=raw --sort=name --owner=0 --group=0 --numeric-owner --xz".split()
        subprocess.run(
            ["tar", "-cf", DIRECTORY / f"{release}.tar.xz", *options, "-C", output, "plain", "encrypted"], check=True
        )


def run_in_the_past(release):
    """Runs this program again with an earlier clock, in namespaces of its own. Returns its exit code."""
    with tempfile.TemporaryDirectory() as scratch:
        clock = skewed_clock(Path(scratch), DATE - datetime.now(UTC))
        command = ["unshare", "--map-root-user", "--uts", "--net", sys.executable, __file__, release]
        return subprocess.run(command, env=os.environ | clock).returncode


async def freeze(variant, output):
    with closing(Site(variant, ["frontend.WorkflowTimeSkippingEnabled=true"])) as site:
        try:
            histories = await fill(site)
        except BaseException:
            print(site.log_file(1).read_text(), file=sys.stderr)
            raise
        output.mkdir()
        (output / "histories.json").write_text(json.dumps(histories))
        for name in ["backups", "archive", *(["n1"] if variant == "plain" else [])]:
            shutil.copytree(site.directory / name, output / name, ignore=shutil.ignore_patterns(*OMITTED))


async def fill(site):
    """Gives the site a past, and kills its node. Returns histories by namespace and workflow id."""
    if site.variant == "plain":
        await age_the_log(site)
    repair_a_clock_that_was_ahead(site)
    add_and_remove_a_node(site)
    configure(site)

    flushed, logged = ROUNDS
    await leave_work_open(site, flushed)
    await archive_a_history_in_parts(site)
    await archive_runs(site, flushed)
    site.cli("backup", "schedule", f"--to={HOME_URI}/backups", "--continuous")
    site.cli("backup", "run", "--full")
    site.stop(1)
    site.start_all()
    # A split flushes the store, so it comes before the work that must stay in the log.
    site.cli("shard", "split", "2")
    await leave_work_open(site, logged)
    await archive_runs(site, logged)

    histories = {}
    for namespace, query in ("default", "ExecutionStatus = 'Running'"), ("archived", "WorkflowId STARTS_WITH 'kept'"):
        client = await site.connect(namespace)
        runs = client.list_workflows(query).map_histories()
        histories[namespace] = {history.workflow_id: history.to_json_dict() async for history in runs}
    site.cli("backup", "run")
    site.kill(1)
    return histories


async def age_the_log(site):
    """Fills the log's first segment, waits until it is purged and freed, and stops the node."""
    site.start_all()
    first, second = (site.data_dir(1) / f"log/{number:08}.seg" for number in (1, 2))

    def second_has(kind):
        return second.exists() and any(kinds.LOG_RECORDS[number] == kind for number, _ in kinds.log_records(second))

    client = await site.connect(identity="frozen")
    while not second_has("Begin"):
        filler = await client.start_workflow(Echo.run, LARGE_ITEM, id="filler", task_queue=LATER)
        await filler.terminate()
        execution = {"workflowId": filler.id, "runId": filler.result_run_id}
        site.rpc("DeleteWorkflowExecution", namespace="default", workflowExecution=execution)

    print("waiting about six minutes for the node to purge its log", file=sys.stderr)
    eventually(lambda: second_has("FirstLive"), "a freed segment", seconds=900, interval=5)
    site.stop(1)
    # The file is now only a spare, and its checksums would triple the size of the set.
    first.unlink()


def repair_a_clock_that_was_ahead(site):
    move_clock(os.environ, 2 * HOUR)
    site.start_all()
    site.rpc("StartWorkflowExecution", **start_request("ahead", LATER))
    site.rpc("TerminateWorkflowExecution", namespace="default", workflowExecution={"workflowId": "ahead"})
    site.stop(1)
    move_clock(os.environ, -2 * HOUR)
    site.start_all()
    eventually(lambda: site.cli("cluster", "repair-clock", "--yes"), "the repair")
    site.wait_until_healthy()


def add_and_remove_a_node(site):
    site.ports[2] = node_ports()
    site.start(2)
    site.wait_until_healthy()
    site.cli("cluster", "leave", "n2", "--force")
    site.kill(2)
    del site.ports[2]


def configure(site):
    site.cli("retention", "set", f"--default={CENTURY.days}d", "--yes")
    types = {pair.key.name: int(pair.key.indexed_value_type) for pair in ATTRIBUTES}
    site.rpc("AddSearchAttributes", namespace="default", searchAttributes=types)
    create_endpoints(site)
    site.cli("auth", "endpoint", "set", MAIN, "--caller=default")
    # The set has only the key's hash.
    site.create_key("expired", "read")
    site.cli("task-queue", "limit", "set", f"--task-queue={LIMITED}", "--max=2")
    site.cli("workflow", "limit", "set", "--type=Order", "--max=2")
    rate = {"rateLimit": {"requestsPerSecond": 500}}
    queue = {"taskQueue": LATER, "taskQueueType": "TASK_QUEUE_TYPE_ACTIVITY"}
    site.rpc("UpdateTaskQueueConfig", namespace="default", updateQueueRateLimit=rate, **queue)

    enabled = "ARCHIVAL_STATE_ENABLED"
    archival = {"workflowExecutionRetentionPeriod": "86400s", "visibilityArchivalState": enabled}
    site.rpc("RegisterNamespace", namespace="archived", historyArchivalState=enabled, **archival)
    site.rpc("RegisterNamespace", namespace="listed", **archival)


async def leave_work_open(site, round):
    client = await site.connect(identity="frozen")
    async with workers(client, MAIN, VERSIONED):
        version = {"deploymentName": VERSION.deployment_name, "buildId": VERSION.build_id}
        await asyncio.to_thread(
            eventually,
            lambda: site.rpc("SetWorkerDeploymentCurrentVersion", namespace="default", **version),
            "a version",
        )
        pinned = await client.start_workflow(Collector.run, id=f"{round}-pinned", task_queue=VERSIONED)
        await pinned.execute_update(Collector.append, "pinned")

        options = {"search_attributes": TypedSearchAttributes(ATTRIBUTES), "priority": Priority(priority_key=1)}
        order = await client.start_workflow(Order.run, id=f"{round}-order", task_queue=MAIN, **options)
        await until(lambda: order.query(Order.waits))

        collector = await client.start_workflow(Collector.run, id=f"{round}-collector", task_queue=MAIN)
        for number in range(ITEMS):
            signal = {"signalName": "add", "requestId": f"signal-{number}", "input": payloads(f"signal {number}")}
            execution = {"namespace": "default", "workflowExecution": {"workflowId": collector.id}}
            await asyncio.to_thread(site.rpc, "SignalWorkflowExecution", **execution, **signal)
            await collector.execute_update(Collector.append, f"update {number}", id=f"update-{number}")
        await collector.start_update(Collector.count_at_the_end, id="open", wait_for_stage=WorkflowUpdateStage.ACCEPTED)

        # The rows of a run with cold rows are deleted as a range.
        deleted = await client.start_workflow(Collector.run, id=f"{round}-deleted", task_queue=MAIN)
        for _ in range(ITEMS):
            await deleted.execute_update(Collector.append, "item")
        site.rpc("DeleteWorkflowExecution", namespace="default", workflowExecution={"workflowId": deleted.id})

        await create_schedule(client, round)
        # Nothing listens at the callback's address yet.
        callback = {"nexus": {"url": f"http://127.0.0.1:{CALLBACK_PORT}/{round}"}}
        site.rpc("StartWorkflowExecution", **start_request(f"{round}-calling", MAIN), completionCallbacks=[callback])
        await client.get_workflow_handle(f"{round}-calling").result()
        skipping = {"timeSkippingConfig": {"enabled": True}, "workflowStartDelay": "3600s"}
        site.rpc("StartWorkflowExecution", **start_request(f"{round}-skipping", MAIN), **skipping)
        await client.get_workflow_handle(f"{round}-skipping").result()

    # A worker takes an activity and a workflow task, and never responds. A signal is then buffered.
    service = client.workflow_service
    poll = {"namespace": "default", "identity": "lost"}
    task = await service.poll_activity_task_queue(PollActivityTaskQueueRequest(task_queue={"name": LIMITED}, **poll))
    assert task.task_token
    options = {"task_queue": LATER, "task_timeout": timedelta(minutes=2)}
    buffering = await client.start_workflow(Collector.run, id=f"{round}-buffering", **options)
    task = await service.poll_workflow_task_queue(PollWorkflowTaskQueueRequest(task_queue={"name": LATER}, **poll))
    assert task.workflow_execution.workflow_id == buffering.id
    await buffering.signal(Collector.add, "buffered")

    await client.start_activity(echo, round, id=f"{round}-activity", task_queue=LATER, start_to_close_timeout=HOUR)
    await client.start_workflow(Echo.run, round, id=f"{round}-delayed", task_queue=MAIN, start_delay=24 * HOUR)


async def create_schedule(client, round):
    """Creates a schedule that has run once, and is not due again for decades."""
    action = ScheduleActionStartWorkflow(Echo.run, round, id=f"{round}-scheduled", task_queue=MAIN)
    spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=2 * CENTURY)])
    schedule = Schedule(action, spec, SchedulePolicy(catchup_window=HOUR))
    handle = await client.create_schedule(f"{round}-schedule", schedule, trigger_immediately=True)

    async def has_run():
        info = (await handle.describe()).info
        return info.num_actions == 1 and not info.running_actions

    await until(has_run)


async def archive_runs(site, round):
    for namespace, names in ("archived", ["kept", "deleted"]), ("listed", ["listed"]):
        client = await site.connect(namespace, identity="frozen")
        async with workers(client, MAIN):
            for name in names:
                await client.execute_workflow(Echo.run, round, id=f"{name}-{round}", task_queue=MAIN)

        def is_archived(namespace=namespace, names=names):
            runs = site.rpc("ListArchivedWorkflowExecutions", namespace=namespace, pageSize=10).get("executions", [])
            return {run["execution"]["workflowId"] for run in runs} >= {f"{name}-{round}" for name in names}

        eventually(is_archived, "archival")
    site.read("archive", "delete", "--namespace=archived", f"--workflow-id=deleted-{round}", "--all-runs", "--yes")


async def archive_a_history_in_parts(site):
    client = await site.connect("archived", identity="frozen")
    large = await client.start_workflow(Collector.run, id="large", task_queue=LATER)
    for _ in range(LARGE_SIGNALS):
        await large.signal(Collector.add, LARGE_ITEM)
    await large.terminate()
    eventually(lambda: any(site.directory.glob("archive/**/*.history")), "archival")


def start_request(id, queue):
    names = {"workflowType": {"name": "Echo"}, "taskQueue": {"name": queue}}
    return {"namespace": "default", "workflowId": id, "requestId": id, "input": payloads(id)} | names


def payloads(text):
    def encode(text):
        return base64.b64encode(text.encode()).decode()

    return {"payloads": [{"metadata": {"encoding": encode("json/plain")}, "data": encode(json.dumps(text))}]}


def assert_no_paths(output):
    """The Raft log is not compressed, and has every row that the store and the backups have."""
    paths = [str(path).encode() + b"/" for path in (ROOT, tempfile.gettempdir(), Path.home())]
    for file in output.rglob("*"):
        if file.is_file():
            content = file.read_bytes()
            assert not any(path in content for path in paths), f"{file} names a path of this machine"


if __name__ == "__main__":
    main(*sys.argv[1:])
