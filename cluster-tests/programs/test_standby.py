"""A standby with bad backups, outages, lost nodes and mistaken commands. The procedures have a cluster test."""

import json
import os
import re
import shutil
import threading
import time
import urllib.request
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from temporalio.api.workflowservice.v1 import (
    PollActivityTaskQueueRequest,
    PollWorkflowTaskQueueRequest,
    RespondWorkflowTaskCompletedRequest,
)

from harness import ROOT, TIMEOUT, Cluster, eventually, unique
from harness.cluster import SETTINGS

pytestmark = pytest.mark.long

CALLBACK_INTERVAL = "component.callbacks.retryPolicy.maxInterval=2s"
# Seconds between the checks of a wait that takes several seconds. Each check runs the CLI or reads all metrics.
SLOW_POLL = 0.3


class Site(Cluster):
    PORT_NAMES = (*Cluster.PORT_NAMES, "metrics")

    def __init__(self, size=1, is_secured=False, point_interval="200ms", settings=(), **flags):
        flags = {name.replace("_", "-"): value for name, value in flags.items()}
        points = f"bristlecone.backupPointInterval={point_interval}"
        flags["set"] = ",".join([*SETTINGS, CALLBACK_INTERVAL, points, *settings])
        super().__init__(size=size, is_secured=is_secured, flags=flags)

    def json(self, *arguments, **options):
        return json.loads(self.cli(*arguments, "--output=json", **options))

    def start_workflow(self, id, **fields):
        names = {"workflowType": {"name": "W"}, "taskQueue": {"name": "q"}, "requestId": unique(id)}
        self.rpc("StartWorkflowExecution", workflowId=id, **{"namespace": "default"} | names | fields)

    def write(self, id, **fields):
        """Starts a workflow, and waits for a point that has it."""
        self.start_workflow(id, **fields)
        self.cli("backup", "run")

    def ids(self):
        runs = self.rpc("ListWorkflowExecutions", namespace="default").get("executions", [])
        return sorted(run["execution"]["workflowId"] for run in runs)

    def follow(self):
        """Starts the nodes that are down, and waits until all have the newest point."""

        def current():
            status = self.json("standby", "status")
            return all(node["unapplied_points"] == 0 for node in status["nodes"]) and status

        for n in self.ports:
            self.restart(n)
        return eventually(current, "the standby to follow")

    def await_problem(self, text):
        def check():
            assert text in self.cli("standby", "status", succeeds=False)
            return True

        self.restart(1)
        eventually(check, text, interval=SLOW_POLL)

    def promote(self):
        """Takes over without the bucket, at the point that the standby has."""
        result = json.loads(self.take_over("--output=json").stdout)
        self.id = result["cluster_id"]
        return result

    def replace(self, other, *flags):
        """Takes over from a running cluster, and waits until that knows."""
        result = self.json("cluster", "take-over", "--from", other.id, *flags)
        self.id = result["cluster_id"]
        eventually(lambda: self.id in other.problems(), "the other cluster to stop", interval=SLOW_POLL)
        return result

    def loss(self, other):
        """Stops a running cluster whose work this site does not have. Returns the final loss, and its flag."""
        flags = []
        for expected in "has not been told to stop", "has been told to stop":
            shown = self.cli("cluster", "take-over", "--from", other.id, *flags, succeeds=False)
            assert expected in shown
            flags = ["--accept-loss=" + re.search(r"--accept-loss (\w+)", shown)[1]]
        return shown, flags[0]

    def problems(self):
        return self.cli("cluster", "health", "--allow-too-few-nodes", succeeds=False)

    def get(self, path):
        with urllib.request.urlopen(f"http://{self.address(1, 'metrics')}{path}", timeout=TIMEOUT) as response:
            return response.read().decode()

    def await_gauge(self, kind, value):
        line = re.compile(rf'^cluster_problem{{kind="{kind}",.*}} {value}$', re.MULTILINE)
        eventually(lambda: line.search(self.get("/metrics")), line.pattern, interval=SLOW_POLL, retry_on=OSError)

    def await_promotable(self):
        eventually(lambda: self.get("/readyz/standby"), "a restore point", interval=SLOW_POLL, retry_on=OSError)


class Sites(ExitStack):
    def __init__(self, bucket):
        super().__init__()
        self.bucket = bucket

    def primary(self, **flags):
        site = self.enter_context(Site(**flags))
        site.cli("backup", "schedule", f"--to={self.bucket.as_uri()}", "--continuous")
        site.write("first")
        site.id = site.status()["cluster_id"]
        return site

    def standby(self, **flags):
        return self.enter_context(closing(Site(standby_of=self.bucket.as_uri(), **flags)))

    def begin_outage(self):
        """Makes every request to the bucket fail. A missing directory would only be an empty bucket."""
        self.bucket.rename(self.bucket.with_name("gone"))

        def block():
            # A node may have created the directory again.
            shutil.rmtree(self.bucket, ignore_errors=True)
            self.bucket.open("x").close()
            return True

        eventually(block, "a moment without writes", retry_on=OSError)

    def end_outage(self):
        self.bucket.with_name("link").symlink_to("gone")
        self.bucket.with_name("link").replace(self.bucket)

    def reject_writes(self):
        """Makes writes to the bucket fail until the returned file is deleted. Permissions would not stop root."""
        staging = self.bucket / "~staging"

        def replace():
            shutil.rmtree(staging)
            staging.open("x").close()
            return staging

        return eventually(replace, "a moment without writes", retry_on=OSError)


@pytest.fixture
def sites(tmp_path):
    with Sites(tmp_path / "backups") as sites:
        yield sites


def test_a_standby_does_not_restart_without_its_protections(sites):
    sites.primary()
    standby = sites.standby(is_secured=True)
    standby.follow()
    standby.kill_all()
    (standby.data_dir(1) / "local.toml").unlink()

    standby.is_secured = False
    standby.extra_flags["join-token-file"] = standby.certs / "join-token"
    refusal = standby.run(*standby.command(1), variables={}, succeeds=False)
    assert "last started with TLS and authorization" in refusal
    assert f"--admin-key-file {standby.certs}/admin-key" in refusal
    for is_insecure in True, None:
        standby.extra_flags["insecure"] = is_insecure
        standby.follow()
        standby.kill_all()


def test_a_secured_majority_is_promoted_without_the_bucket_and_the_others_join(sites):
    primary, standby = sites.primary(), sites.standby(size=5, is_secured=True)
    standby.follow()
    stranger = standby.variables() | {"TEMPORAL_API_KEY": "wrong"}
    take_over = "cluster", "take-over", f"--from={primary.id}", "--without-bucket"
    standby.cli(*take_over, variables=stranger, succeeds=False)
    assert f"add --from {primary.id}" in standby.cli("cluster", "take-over", input="", succeeds=False)
    primary.write("second")
    primary.kill_all()
    point = standby.follow()["point"]
    sites.begin_outage()
    standby.kill_all()
    standby.restart(4)
    standby.restart(5)
    assert "3 of the standby's nodes" in standby.cli(*take_over, "--timeout=1s", succeeds=False)
    standby.restart(3)
    promoted = standby.promote()
    assert promoted["point"] == point
    assert not promoted["recorded"]
    assert standby.json(*take_over, variables=standby.variables(5))["cluster_id"] == promoted["cluster_id"]
    shutil.rmtree(standby.data_dir(1))
    standby.start_all()
    assert standby.ids() == ["first", "second"]
    sites.end_outage()
    eventually(lambda: (sites.bucket / "owner/2").exists(), "the run entry")


def test_a_corrupt_log_leaves_the_last_good_point_until_there_is_a_new_base(sites):
    primary, early, late = sites.primary(), sites.standby(), sites.standby()
    for standby in early, late:
        standby.follow()
        standby.kill_all()
    intact = set(sites.bucket.rglob("*.log"))
    primary.write("second")
    primary.kill_all()
    for segment in set(sites.bucket.rglob("*.log")) - intact:
        segment.write_bytes(segment.read_bytes()[:-4] + b"rot!")
    # The base that `write` has taken would lead past the damage.
    for point in sites.bucket.rglob("*_run.point"):
        point.unlink()
    early.await_problem("corrupt")
    early.await_gauge("standby-failing", 1)
    assert early.get("/readyz/standby") == "standby"
    early.cli("standby", "clone", "--yes")
    assert early.ids() == ["first"]
    series = re.compile(r'\nstandby_|kind="standby-')
    eventually(lambda: not series.search(early.get("/metrics")), "the standby's series to end")

    primary.start_all()
    primary.cli("backup", "run", "--full")
    # A sparse file makes the store too large for a second one beside it.
    padding = late.data_dir(1) / "state/LOCK"
    os.truncate(padding, shutil.disk_usage(padding).total)
    late.await_problem("more bytes of disk space")
    assert late.get("/readyz/standby") == "standby"
    os.truncate(padding, 0)
    late.follow()
    primary.write("third")
    late.follow()
    late.promote()
    assert late.ids() == ["first", "second", "third"]


def test_a_standby_without_an_intact_base_leads_to_a_restore(sites):
    primary, standby = sites.primary(), sites.standby()
    intact = set(sites.bucket.rglob("*.chunk"))
    primary.cli("backup", "run", "--full")
    primary.kill_all()
    for chunk in set(sites.bucket.rglob("*.chunk")) - intact:
        chunk.write_bytes(chunk.read_bytes()[:-4] + b"rot!")
    standby.await_problem("corrupt")
    assert "backup verify --all" in standby.cli("cluster", "take-over", succeeds=False)
    restored, source = sites.enter_context(closing(Site())), f"--from={sites.bucket.as_uri()}"
    point = restored.json("backup", "verify", "--all", source, variables={}, succeeds=False)["newest_restorable"]
    restored.cli("backup", "restore", source, f"--point={point}", f"--data-dir={restored.data_dir(1)}", variables={})
    restored.start_all()
    assert restored.ids() == ["first"]


@pytest.fixture
def encrypted(sites, tmp_path):
    """A primary, its standby, and a function that restarts the primary with a new key."""
    keys, new = tmp_path / "keys", tmp_path / "new"
    standby = sites.standby(backup_key_file=keys)
    for file in keys, new:
        standby.cli("backup", "generate-key", file, variables={})
    primary = sites.primary(backup_key_file=keys)
    standby.follow()

    def rotate_key():
        primary.kill_all()
        keys.write_text(new.read_text() + keys.read_text())
        primary.start_all()

    return primary, standby, rotate_key


def test_a_new_key_is_named_and_then_followed_without_a_new_load(encrypted):
    primary, standby, rotate_key = encrypted
    rotate_key()
    primary.write("second")
    standby.await_problem("--backup-key-file")
    standby.kill_all()
    standby.follow()
    standby.promote()
    assert standby.ids() == ["first", "second"]
    assert standby.log_file(1).read_text().count("is loading a base") == 1


def test_an_unencrypted_destination_cannot_stop_a_cluster_that_has_a_key(sites, tmp_path):
    primary, key_file = sites.primary(), tmp_path / "key"
    stranger = sites.standby()
    stranger.follow()
    primary.cli("backup", "schedule", "--off")
    stranger.await_problem("backups are off")
    primary.kill_all()
    primary.cli("backup", "generate-key", key_file, variables={})
    primary.extra_flags["backup-key-file"] = key_file
    stranger.promote()
    eventually(lambda: (sites.bucket / "owner/2").exists(), "the unsealed entry")
    primary.start_all()
    primary.await_gauge("owner-log-invalid", 1)
    primary.cli("backup", "schedule", f"--to={(tmp_path / 'new').as_uri()}", "--continuous", "--without-bucket")
    primary.await_gauge("owner-log-invalid", 0)
    primary.write("second")


@pytest.mark.ci
def test_a_takeover_from_a_running_primary_loses_nothing_and_other_standbys_follow_the_new_owner(sites):
    first, second = sites.standby(), sites.standby()
    first.await_problem("backups")
    primary = sites.primary()
    with Site() as foreign:
        refusal = foreign.cli("backup", "schedule", f"--to={sites.bucket.as_uri()}", succeeds=False)
        assert f"belongs to cluster {primary.id}" in refusal
    for standby in first, second:
        standby.follow()
    assert f"cluster {primary.id} owns" in first.cli("cluster", "take-over", "--from=other", succeeds=False)

    assert "nothing was changed" in primary.cli("cluster", "take-over", "--from", primary.id, succeeds=False)

    primary.write("second")
    assert first.replace(primary)["has_every_write"]
    assert first.replace(primary)["recorded"]
    assert first.ids() == ["first", "second"]
    for site, command in (second, ["take-over", "--from", primary.id]), (primary, ["resume"]):
        assert f"cluster {first.id} owns the workflows" in site.cli("cluster", *command, succeeds=False)

    first.write("third")
    eventually(lambda: second.follow()["source_cluster_id"] == first.id, "the new owner's point", interval=SLOW_POLL)
    assert second.replace(first)["has_every_write"]
    assert second.ids() == ["first", "second", "third"]

    shown, consent = primary.loss(second)
    assert f"all work that only {second.id} has will be lost" in shown
    primary.replace(second, consent)
    primary.write("taken back")


def test_an_invalid_entry_stops_nothing_and_blocks_takeovers(sites):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    entry = sites.bucket / "owner/2"
    entry.write_text("junk")
    primary.await_gauge("owner-log-invalid", 1)
    standby.await_problem("owner/2 is corrupt")
    standby.await_promotable()
    primary.rpc("TerminateWorkflowExecution", namespace="default", workflowExecution={"workflowId": "first"})
    assert "invalid entry" in standby.cli("cluster", "take-over", "--from", primary.id, succeeds=False)
    asked = standby.cli("cluster", "take-over", "--without-bucket", input="", succeeds=False)
    assert "No other cluster is told to stop until" in asked
    entry.unlink()
    assert standby.replace(primary)["has_every_write"]


def test_a_switchover_reports_the_end_of_a_hold_and_a_short_retention_does_not_interrupt_it(sites):
    short = ["system.namespaceMinRetentionLocal=1s"]
    primary, standby = sites.primary(settings=short), sites.standby(settings=short)
    primary.rpc("TerminateWorkflowExecution", namespace="default", workflowExecution={"workflowId": "first"})
    # A held cluster deletes nothing, so the final point has an expired run.
    primary.cli("cluster", "hold")
    primary.cli("retention", "set", "terminated=1s", "--yes")
    primary.cli("backup", "run")
    standby.follow()
    # Both the plan and the result say it.
    assert standby.warnings("cluster", "take-over", "--from", primary.id).count("a takeover ends that hold") == 2
    assert standby.json("standby", "status")["promoted"]["has_every_write"]


async def test_the_documented_command_retries_an_attempt_whose_worker_was_lost(sites):
    primary, standby = sites.primary(), sites.standby()
    service = (await primary.connect()).workflow_service
    poll = {"namespace": "default", "task_queue": {"name": "q"}}
    task = await service.poll_workflow_task_queue(PollWorkflowTaskQueueRequest(**poll))
    attributes = {"activity_id": "1", "activity_type": {"name": "A"}, "task_queue": {"name": "q"}}
    command = {
        "command_type": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK",
        "schedule_activity_task_command_attributes": attributes | {"start_to_close_timeout": {"seconds": 3600}},
    }
    completion = {"namespace": "default", "task_token": task.task_token, "commands": [command]}
    await service.respond_workflow_task_completed(RespondWorkflowTaskCompletedRequest(**completion))
    assert (await service.poll_activity_task_queue(PollActivityTaskQueueRequest(**poll))).attempt == 1
    primary.cli("backup", "run")
    standby.extra_flags["set"] += ",bristlecone.resumeGracePeriod=1s"
    standby.restart(1)
    standby.await_promotable()
    standby.promote()

    documented = re.search(r"`temporal (activity update-options .*?)`", (ROOT / "docs/operate/standby.md").read_text())
    values = {"WORKFLOW": "first", "ACTIVITY": "1", "5m": "1s"}
    standby.temporal(*(values.get(word, word) for word in documented[1].split()))
    service = (await standby.connect()).workflow_service
    assert (await service.poll_activity_task_queue(PollActivityTaskQueueRequest(**poll))).attempt == 2


def test_a_store_that_rejects_writes_is_reported_before_a_failover(sites):
    primary, standby = sites.primary(), sites.standby()
    primary.kill_all()
    obstacle = sites.reject_writes()
    standby.await_problem("cannot write to the backup store")
    standby.await_gauge("standby-failing", 1)
    standby.await_promotable()
    obstacle.unlink()
    standby.follow()


def test_another_setting_and_an_unusable_archive_are_reported_before_a_failover(sites):
    primary, standby = sites.primary(), sites.standby()
    primary.create_namespace("archived", historyArchivalState="ARCHIVAL_STATE_ENABLED")
    primary.write("second")
    archive = primary.directory / "archive"
    unmounted = archive.rename(primary.directory / "unmounted")
    standby.extra_flags["set"] += ",limit.maxIDLength=900"
    standby.await_problem("cannot use an archive")
    report = standby.cli("doctor", "--output=json", succeeds=False)
    assert "cannot use an archive" in report
    assert "limit.maxIDLength" in report

    standby.kill_all()
    shutil.copytree(unmounted, archive, dirs_exist_ok=True)
    standby.extra_flags["set"] += ',bristlecone.standbyIgnoredDifferences=["limit.maxIDLength"]'
    assert standby.follow()["ready"]
    standby.cli("doctor")


def test_a_restarted_primary_does_not_blame_its_clock(sites):
    primary = sites.primary()
    for number in range(3):
        primary.kill_all()
        primary.start_all()
        primary.write(str(number))
    assert "the clock of" not in primary.log_file(1).read_text()


def test_of_two_successors_of_an_outage_the_later_entry_loses(sites):
    primary, first, second = sites.primary(), sites.standby(), sites.standby()
    for standby in first, second:
        standby.follow()
    primary.kill_all()
    sites.begin_outage()
    for standby in first, second:
        standby.promote()
    first.await_gauge("takeover-unfinished", 1)
    second.kill_all()
    sites.end_outage()
    first.await_gauge("takeover-unfinished", 0)
    second.restart(1)
    eventually(lambda: first.id in second.problems(), "the second successor to stop", interval=SLOW_POLL)
    first.write("kept")


def test_the_owner_log_follows_the_backups(sites, tmp_path):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    new = (tmp_path / "new").as_uri()
    primary.cli("backup", "schedule", f"--to={new}", "--continuous")
    primary.write("second")
    standby.await_problem(f"moved to {new}")
    standby.kill_all()
    standby.extra_flags["standby-of"] = new
    standby.follow()
    shutil.rmtree(sites.bucket)
    assert standby.replace(primary)["backups_continue_to"] == new
    assert standby.ids() == ["first", "second"]


def test_a_standby_refuses_to_replace_a_primary_that_has_left_its_bucket(sites):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    primary.cli("backup", "schedule", "--off", "--without-bucket")
    assert "has left" in standby.cli("cluster", "take-over", "--from", primary.id, succeeds=False)
    primary.start_workflow("second")


class Unavailable(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.calls += 1
        self.send_error(503)


def test_a_replaced_cluster_does_not_call_out_archive_or_prune(sites):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    receiver = sites.enter_context(HTTPServer(("127.0.0.1", 0), Unavailable))
    receiver.calls = 0
    threading.Thread(target=receiver.serve_forever).start()
    sites.callback(receiver.shutdown)
    namespace = primary.create_namespace("archived", historyArchivalState="ARCHIVAL_STATE_ENABLED")
    # Archival fails while its volume is missing.
    archive = primary.directory / "archive"
    archived, unmounted = set(archive.rglob("*")), archive.rename(primary.directory / "unmounted")
    callback = {"nexus": {"url": f"http://127.0.0.1:{receiver.server_port}"}}
    primary.write("closed", namespace=namespace, completionCallbacks=[callback])
    primary.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "closed"})
    eventually(lambda: receiver.calls, "an attempt of the callback")

    standby.replace(primary)
    # The new owner would call the same receiver, and write to the same archive.
    standby.cli("cluster", "hold")
    oldest = min((sites.bucket / primary.id).rglob("*.point"))
    primary.cli("backup", "run", "--full")
    unmounted.rename(archive)
    receiver.calls = 0
    primary.cli("backup", "schedule", "--continuous", "--keep=1s", "--force")

    def effects():
        return receiver.calls > 0, set(archive.rglob("*")) != archived, not oldest.exists()

    # Each of the three is due within this time.
    time.sleep(5)
    assert not any(effects())
    primary.replace(standby, primary.loss(standby)[1])
    eventually(lambda: all(effects()), "all three, once the takeover is undone")


@pytest.mark.parametrize("remedy", ["empty nodes", "bootstrap"])
def test_a_lone_survivor_is_promoted_without_the_bucket(sites, remedy):
    primary, standby = sites.primary(), sites.standby(size=3)
    standby.follow()
    primary.kill_all()
    standby.kill_all()
    for lost in sites.bucket, standby.data_dir(2), standby.data_dir(3):
        shutil.rmtree(lost)
    if remedy == "bootstrap":
        standby.size, standby.ports = 1, {1: standby.ports[1]}
    for n in standby.ports:
        standby.restart(n)
    eventually(lambda: standby.get("/readyz/standby"), "its point", retry_on=OSError)
    standby.promote()
    standby.start_all()
    assert standby.ids() == ["first"]


@pytest.mark.parametrize("schedule", [["--continuous"], ["--force"]])
def test_the_final_point_of_a_stop_that_was_called_off_is_not_used(sites, schedule):
    primary, standby = sites.primary(is_secured=True), sites.standby(is_secured=True)
    key = primary.create_key("leaked", "read")
    primary.cli("backup", "schedule", "--every=1d", *schedule)
    final = primary.json("cluster", "hold", "--final")["final_point"]
    standby.await_problem("has been told to stop")

    def has_final_point():
        # A stopped cluster repeats its final point under later ids.
        return (standby.json("standby", "status", succeeds=False)["point"] or "") >= final

    eventually(has_final_point, "the final point")
    assert "Revoke it there too" in primary.warnings("auth", "key", "revoke", key)
    assert primary.json("cluster", "resume")["called_off"]
    names = {"workflowType": {"name": "W"}, "taskQueue": {"name": "q"}, "requestId": "second"}
    primary.rpc("StartWorkflowExecution", namespace="default", workflowId="second", **names)
    assert standby.replace(primary)["has_every_write"]
    standby.start_all()
    assert standby.ids() == ["first", "second"]


def test_a_stop_is_called_off_without_the_bucket(sites):
    primary = sites.primary()
    primary.cli("cluster", "hold", "--final")
    obstacle = sites.reject_writes()
    assert "--without-bucket" in primary.cli("cluster", "resume", succeeds=False)
    assert primary.json("cluster", "resume", "--without-bucket")["called_off"]
    primary.await_gauge("takeover-unfinished", 1)
    obstacle.unlink()
    primary.await_gauge("takeover-unfinished", 0)
    primary.write("second")


def test_a_directory_of_a_standby_is_not_mistaken_for_an_empty_one(sites):
    sites.primary()
    standby = sites.standby()
    standby.follow()
    standby.kill_all()
    start = [argument for argument in standby.command(1) if not str(argument).startswith("--standby-of")]
    assert "--standby-of" in standby.run(*start, variables={}, succeeds=False)
    places = f"--from={sites.bucket.as_uri()}", f"--data-dir={standby.data_dir(1)}"
    assert "standby" in standby.cli("backup", "restore", *places, variables={}, succeeds=False)
    standby.follow()
    assert standby.log_file(1).read_text().count("is loading a base") == 1


def test_a_newer_backup_asks_for_an_upgrade(sites):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    primary.kill_all()
    primary.extra_flags["test-feature-level"] = True
    primary.start_all()
    eventually(lambda: primary.cli("cluster", "upgrade", "finalize"), "the upgrade")
    primary.write("second")
    standby.await_problem("feature level")
    standby.promote()
    assert standby.ids() == ["first"]
