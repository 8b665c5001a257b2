"""Changes of the retention, resumes, restores and changes to backups lose nothing unannounced."""

import asyncio
import json
import os
import re
import subprocess
import time
from datetime import datetime

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from temporalio.api.operatorservice import v1 as operator_messages
from temporalio.api.workflowservice import v1 as messages

from harness import PROGRAM, TIMEOUT, Cluster, eventually, unique

pytestmark = pytest.mark.long

SETTINGS = (
    "system.namespaceMinRetentionLocal=1s",
    "history.retentionTimerJitterDuration=250ms",
    "history.archivalProcessorArchiveDelay=100ms",
    "bristlecone.backupPointInterval=200ms",
    "frontend.deleteNamespaceNamespaceDeleteDelay=1h",
)


class Node(Cluster):
    PORT_NAMES = (*Cluster.PORT_NAMES, "metrics")

    def __init__(self, *settings, key_file=None):
        flags = {"set": ",".join(SETTINGS + settings), "backup-key-file": key_file}
        super().__init__(size=1, is_secured=False, flags=flags)

    def variables(self, n=1):
        return super().variables(n)

    def grpc(self, method, **fields):
        """Like `rpc`, on the API port, which also serves workers."""

        async def call():
            client, name = await self.connect(), f"{method}Request"
            is_operator = hasattr(operator_messages, name)
            service = client.operator_service if is_operator else client.workflow_service
            request = ParseDict(fields, getattr(operator_messages if is_operator else messages, name)())
            return await getattr(service, re.sub("(?<=.)([A-Z])", r"_\1", method).lower())(request, retry=True)

        return MessageToDict(asyncio.run(call()))

    def start_run(self, namespace, id, **fields):
        fields |= {"workflowId": id, "workflowType": {"name": "W"}, "taskQueue": {"name": id}, "requestId": unique(id)}
        self.rpc("StartWorkflowExecution", namespace=namespace, **fields)

    def close_runs(self, namespace, *ids):
        for id in ids:
            self.start_run(namespace, id)
            self.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": id})

    def count(self, namespace, query=""):
        return int(self.rpc("CountWorkflowExecutions", namespace=namespace, query=query).get("count", 0))

    def wait_for_sweeps(self):
        """Waits until retention has deleted runs that closed after this call began."""
        namespace = self.create_namespace("swept", data={"bristlecone.retention.terminated": "1s"})
        self.close_runs(namespace, *"abcdefgh")
        eventually(lambda: self.count(namespace) == 0, "a sweep")

    def json(self, *arguments):
        return json.loads(self.cli(*arguments, "--output=json"))

    def backup_status(self, condition):
        """Waits until `backup status` has no warning and meets the condition, and returns it."""
        return eventually(lambda: condition(status := self.json("backup", "status")) and status, "the backup")

    def restore(self, uri, *flags, **options):
        return self.cli("backup", "restore", f"--from={uri}", f"--data-dir={self.data_dir(1)}", *flags, **options)


@pytest.fixture(scope="module")
def node():
    with Node() as node:
        yield node


def test_the_cli_shows_what_a_shorter_retention_deletes_and_asks(node):
    namespace = node.create_namespace("cli", data={"bristlecone.retention.terminated": "90d"})
    node.close_runs(namespace, "order-1", "order-2")
    node.start_run(namespace, "open")

    def retention(*arguments, **options):
        return node.cli("retention", *arguments, "-n", namespace, **options)

    # No closed run has the default retention.
    assert "Shortened" not in (before := retention("set", "--default=1s"))
    node.wait_for_sweeps()
    for command, deleted in ("set terminated=1s", 2), ("unset terminated", 2), ("set terminated=90m", 0):
        refusal = retention(*command.split(), succeeds=False)
        for part in namespace, "from 90d", "applies to: 2", f"permanently: {deleted}", "order-1", "--yes":
            assert part in refusal
    assert retention("describe") == before
    retention("unset", "terminated", "--yes")
    eventually(lambda: node.count(namespace) == 1, "the deletion")


def test_only_a_yes_on_the_terminal_confirms(node):
    command = PROGRAM, "namespace", "soft-delete", "-n", node.create_namespace("asked")
    options = {"env": os.environ | node.variables(), "capture_output": True, "text": True, "timeout": TIMEOUT}
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        for answer, code in (b"\n", 1), (b"n\n", 1), (b"y\n", 0):
            keys.write(answer)
            done = subprocess.run(command, stdin=stdin, check=False, **options)
            assert done.returncode == code and "Continue?" in done.stderr, done


def test_a_retention_that_the_api_shortens_is_visible_and_can_be_undone(node):
    own = "bristlecone.retention.terminated"
    second, off = {"workflowExecutionRetentionTtl": "1s"}, {"historyArchivalState": "ARCHIVAL_STATE_DISABLED"}
    cases = [
        ({}, [{"config": {"workflowExecutionRetentionTtl": "2s"}}, {"config": second}]),
        ({"data": {own: "9d"}}, [{"updateInfo": {"data": {own: "1s"}}}]),
        ({"data": {own: "9d"}}, [{"config": second}, {"updateInfo": {"data": {own: ""}}}]),
        ({"data": {own: "1s"}, "historyArchivalState": "ARCHIVAL_STATE_ENABLED"}, [{"config": off}]),
    ]
    changes = {node.create_namespace("api", **settings): updates for settings, updates in cases}
    before = {namespace: node.rpc("DescribeNamespace", namespace=namespace) for namespace in changes}

    def shorten(namespace):
        for update in changes[namespace]:
            node.rpc("UpdateNamespace", namespace=namespace, **update)

    def metrics():
        return node.http.open(f"http://{node.address(1, 'metrics')}/metrics").read().decode()

    for namespace in changes:
        shorten(namespace)
        node.close_runs(namespace, "kept")
    node.wait_for_sweeps()
    assert [node.count(namespace) for namespace in changes] == [1] * len(changes)
    eventually(lambda: all(f'retention_grace_seconds{{namespace="{it}"}}' in metrics() for it in changes), "the gauge")
    for namespace in changes:
        assert namespace in node.cli("cluster", "health")
        assert "permanently: 1" in node.cli("retention", "confirm", "-n", namespace, succeeds=False)
        assert node.json("retention", "undo", "-n", namespace)["pending"] is None
        assert node.rpc("DescribeNamespace", namespace=namespace) == before[namespace]
        shorten(namespace)
        # A confirmed change of another outcome confirms nothing else.
        assert node.json("retention", "set", "failed=1s", "--yes", "-n", namespace)["pending"]
        assert node.json("retention", "confirm", "--yes", "-n", namespace)["pending"] is None
    eventually(lambda: not any(node.count(namespace) for namespace in changes), "the deletion")


def test_an_undone_retention_of_one_outcome_follows_the_default_once_it_is_unset(node):
    namespace = node.create_namespace("undone")
    before = node.json("retention", "describe", "-n", namespace)["outcomes"]["failed"]
    node.rpc("UpdateNamespace", namespace=namespace, updateInfo={"data": {"bristlecone.retention.failed": "1s"}})
    assert node.json("retention", "undo", "-n", namespace)["outcomes"]["failed"] == before | {"is_default": False}
    assert node.json("retention", "unset", "failed", "-n", namespace)["outcomes"]["failed"] == before


def test_an_undeletion_keeps_the_runs_that_expired_meanwhile(node):
    namespace = node.create_namespace("undeleted")
    node.close_runs(namespace, "kept")
    # The hold keeps the run until the deletion.
    node.cli("cluster", "hold")
    node.cli("retention", "set", "--default=1s", "--yes", "-n", namespace)
    node.grpc("SoftDeleteNamespace", namespace=namespace)
    node.cli("cluster", "resume", "--delete-expired")
    node.wait_for_sweeps()
    node.grpc("RestoreNamespace", namespace=namespace)
    node.wait_for_sweeps()
    assert node.count(namespace) == 1 and "undeletion" in node.cli("retention", "describe", "-n", namespace)


@pytest.mark.parametrize("stop", ["soft-delete", "delete", "hold", "hold --final"])
def test_overdue_timeouts_wait_for_workers_after_a_stop(stop):
    assert any(check_timeouts_after(stop, seconds) for seconds in (1, 4, 16))


def check_timeouts_after(stop, seconds):
    """Returns False if the machine was too slow to stop within the timeouts of `seconds`."""
    with Node("bristlecone.resumeGracePeriod=1h", "component.nexusoperations.limit.request.timeout.min=1ms") as node:

        def call(method, **fields):
            return node.grpc(method, namespace="default", **fields)

        def events():
            return call("GetWorkflowExecutionHistory", execution={"workflowId": "w"})["history"]["events"]

        def command(kind, attributes, **fields):
            return {"commandType": f"COMMAND_TYPE_{kind}", f"{attributes}CommandAttributes": fields}

        if stop == "hold --final":
            node.cli("backup", "run", f"--to={(node.directory / 'backups').as_uri()}")
        target = {"worker": {"namespace": node.create_namespace("handler"), "taskQueue": "nexus"}}
        node.grpc("CreateNexusEndpoint", spec={"name": "endpoint", "target": target})
        node.start_run("default", "w")
        activity = {"activityId": "a", "activityType": {"name": "A"}, "taskQueue": {"name": "a"}}
        operation = {"endpoint": "endpoint", "service": "s", "operation": "o"}
        timeout = {"scheduleToCloseTimeout": f"{seconds}s"}
        commands = [
            command("SCHEDULE_ACTIVITY_TASK", "scheduleActivityTask", **timeout, **activity),
            command("SCHEDULE_NEXUS_OPERATION", "scheduleNexusOperation", **timeout, **operation),
            command("START_TIMER", "startTimer", timerId="t", startToFireTimeout=f"{seconds}.1s"),
        ]
        task = call("PollWorkflowTaskQueue", taskQueue={"name": "w"})
        began = time.time()
        call("RespondWorkflowTaskCompleted", taskToken=task["taskToken"], commands=commands)
        due = time.time() + seconds + 0.1
        if stop.startswith("hold"):
            node.cli("cluster", *stop.split())
        else:
            call("DeleteNamespace" if stop == "delete" else "SoftDeleteNamespace")
        if time.time() >= began + seconds:
            return False
        eventually(lambda: time.time() > due, "the timeouts to be overdue")
        node.cli(*("cluster resume" if stop.startswith("hold") else "namespace undelete -n default").split())

        # The timer is due after the timeouts, so they would have fired before it.
        eventually(lambda: "TIMER_FIRED" in str(events()), "the timer")
        assert "TIMED_OUT" not in str(events())
        task = call("PollActivityTaskQueue", taskQueue={"name": "a"})
        assert float(task["scheduleToCloseTimeout"][:-1]) > 3600
        call("RespondActivityTaskCompleted", taskToken=task["taskToken"])
        return True


def test_both_grace_periods_end_and_a_flag_that_shortens_has_one():
    with Node("bristlecone.resumeGracePeriod=2s", "bristlecone.retentionGracePeriod=3s") as node:
        node.close_runs("default", "closed")
        namespace = node.create_namespace("timeouts")
        node.cli("cluster", "hold")
        node.kill(1)
        node.extra_flags["namespaces"] = "default:1s"
        shortened = time.time()
        node.start_all()
        resumed = time.time()
        node.cli("cluster", "resume", "--delete-expired")
        node.start_run(namespace, "w", workflowRunTimeout="0.1s")
        eventually(lambda: node.count("default") == 0, "the deletion")
        assert time.time() >= shortened + 3
        eventually(lambda: node.count(namespace, "ExecutionStatus = 'TimedOut'"), "the timeout")
        [run] = node.rpc("ListWorkflowExecutions", namespace=namespace)["executions"]
        assert datetime.fromisoformat(run["closeTime"]).timestamp() >= resumed + 2


def test_a_restored_cluster_asks_about_expired_runs_and_continues_the_backups(node, tmp_path):
    uri, key_file = (tmp_path / "backups").as_uri(), tmp_path / "key"
    node.cli("backup", "generate-key", key_file)
    with Node(key_file=key_file) as source:
        source.close_runs("default", "order-1", "order-2")
        source.cli("cluster", "hold")
        source.cli("retention", "set", "terminated=1s", "--yes")
        settings = source.json("backup", "schedule", f"--to={uri}", "--continuous", "--keep=7d")
        source.backup_status(lambda status: status["newest_point"])
        source_id = source.status()["cluster_id"]
    restored, clone = Node(), Node(key_file=key_file)
    restored.restore(uri, f"--key-file={key_file}")
    clone.restore(uri, f"--key-file={key_file}", "--clone")

    other = (tmp_path / "other").as_uri()
    node.cli("backup", "run", f"--to={other}")
    assert "does not match --from" in restored.restore(other, "--if-empty", succeeds=False)
    for flags in ["--cluster-id=other"], ["--point=other"], ["--member=2/9", "--replication-factor=1"]:
        assert "does not match" in restored.restore(uri, "--if-empty", *flags, succeeds=False)
    assert "nothing to do" in restored.restore(uri, "--if-empty", f"--cluster-id={source_id}")

    node.wait_for_sweeps()
    with clone:
        clone.cli("cluster", "resume", "--delete-expired")
        assert clone.json("backup", "schedule")["destination"] is None
        eventually(lambda: clone.count("default") == 0, "the deletion")
    with restored:
        take_over = "cluster", "take-over", f"--from={source_id}"
        assert "--backup-key-file" in restored.cli(*take_over, "--delete-expired", succeeds=False)
        refusal = restored.cli(*take_over, "--without-bucket", succeeds=False)
        assert all(part in refusal for part in ('"default": 2', "order-1", "--delete-expired")), refusal
        restored.cli("retention", "unset", "terminated")
        # Without the key, the backups would no longer be encrypted.
        assert restored.json(*take_over, "--without-bucket")["backups_continue_to"] is None
        health = restored.cli("cluster", "health", succeeds=False)
        assert "backup not continued" in health and "takeover unfinished" in health
        restored.kill(1)
        assert "does not match" in restored.restore(uri, "--if-empty", "--cluster-id=other", succeeds=False)
        assert "nothing to do" in restored.restore(uri, "--if-empty", f"--cluster-id={source_id}")
        restored.extra_flags["backup-key-file"] = key_file
        restored.start_all()
        restored.cli("cluster", "resume")
        assert restored.json("backup", "schedule") == settings
        restored.backup_status(lambda status: status["newest_point"])
        assert restored.count("default") == 2


def test_a_change_of_the_backup_key_leaves_no_gap(node, tmp_path):
    uri, (old, new, both) = (tmp_path / "backups").as_uri(), (tmp_path / name for name in ("old", "new", "both"))
    for key_file in old, new:
        node.cli("backup", "generate-key", key_file)
    both.write_text(new.read_text() + old.read_text())
    with Node(key_file=old) as source:

        def restart(*settings):
            source.kill(1)
            source.extra_flags |= {"backup-key-file": both, "set": ",".join(SETTINGS + settings)}
            source.start_all()

        def offline(command, key_file, **options):
            return source.cli("backup", *command.split(), f"--from={uri}", f"--key-file={key_file}", **options)

        source.close_runs("default", *"abcdefgh")
        old_id = source.json("backup", "schedule", f"--to={uri}", "--continuous")["key_id"]
        source.backup_status(lambda status: status["last_run"])
        restart("bristlecone.backupBaseBytesPerSecond=1")
        first = source.backup_status(lambda status: status["key_id"] != old_id and status["upload"])
        source.close_runs("default", "during")
        status = source.backup_status(lambda status: status["newest_point"] != first["newest_point"])
        assert status["old_keys"] == [{"id": old_id, "needed": True, "needed_before": None}]
        offline("verify", both)

        restart()
        status = source.backup_status(lambda status: status["old_keys"][0]["needed_before"])
        assert status["last_gap"] is None and status["old_keys"][0]["needed"]
        offline("verify --all", new, succeeds=False)
        offline("prune --keep=0s --yes", both)
        eventually(lambda: f"{old_id} can be removed" in source.cli("backup", "status"), "the old key to be unused")
        offline("verify --all", new)


def test_keep_can_be_shortened_while_the_destination_rejects_writes(tmp_path):
    store = tmp_path / "backups"
    with Node() as node:
        node.cli("backup", "schedule", f"--to={store.as_uri()}", "--continuous", "--keep=7d")

        def pruned():
            # The time is saved with the next restore point.
            node.close_runs("default", unique("w"))
            return node.json("backup", "status")["last_pruned"]

        first = eventually(pruned, "the first pruning")
        node.cli("backup", "schedule", "--continuous", "--keep=6d")
        eventually(lambda: pruned() != first, "the pruning for the new schedule")

        node.kill(1)
        store.rename(tmp_path / "moved")
        store.touch()
        node.start_all()
        shorten = ["backup", "schedule", f"--to={store.as_uri()}", "--continuous", "--keep=5d"]
        # This destination cannot be listed either, so the deletions cannot be shown.
        assert "an unknown number of restore points" in node.cli(*shorten, succeeds=False)
        assert node.json(*shorten, "--force")["keep_seconds"] == 5 * 86_400
        node.cli("backup", "schedule", f"--to={store.as_uri()}/new", "--continuous", succeeds=False)
