"""A standby with bad backups, outages, lost nodes and mistaken commands. The procedures have a cluster test."""

import json
import shutil
import urllib.request
from contextlib import ExitStack, closing

import pytest

from harness import TIMEOUT, Cluster, eventually, unique


class Site(Cluster):
    PORT_NAMES = (*Cluster.PORT_NAMES, "metrics")

    def __init__(self, size=1, is_secured=False, **flags):
        flags = {name.replace("_", "-"): value for name, value in flags.items()}
        flags["set"] = "bristlecone.backupPointInterval=200ms"
        super().__init__(size=size, is_secured=is_secured, flags=flags)

    def json(self, *arguments, **options):
        return json.loads(self.cli(*arguments, "--output=json", **options))

    def write(self, id):
        """Starts a workflow, and waits for a point that has it."""
        names = {"workflowType": {"name": "W"}, "taskQueue": {"name": "q"}, "requestId": unique(id)}
        self.rpc("StartWorkflowExecution", namespace="default", workflowId=id, **names)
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
        eventually(check, text)

    def promote(self, *flags, **options):
        return self.json("standby", "promote", "--yes", *flags, **options)

    def get(self, path):
        with urllib.request.urlopen(f"http://{self.address(1, 'metrics')}{path}", timeout=TIMEOUT) as response:
            return response.read().decode()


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


@pytest.fixture
def sites(tmp_path):
    with Sites(tmp_path / "backups") as sites:
        yield sites


def test_a_secured_majority_is_promoted_without_the_bucket_and_the_others_join(sites):
    primary, standby = sites.primary(), sites.standby(size=5, is_secured=True)
    standby.follow()
    stranger = standby.variables() | {"TEMPORAL_API_KEY": "wrong"}
    standby.cli("standby", "promote", "--yes", variables=stranger, succeeds=False)
    assert "are lost" in standby.cli("standby", "promote", input="", succeeds=False)
    primary.write("second")
    primary.kill_all()
    point = standby.follow()["point"]
    sites.bucket.rename(sites.bucket.with_name("gone"))
    standby.kill_all()
    standby.restart(4)
    standby.restart(5)
    assert "3 of the standby's nodes" in standby.cli("standby", "promote", "--yes", "--timeout=1s", succeeds=False)
    standby.restart(3)
    promoted = standby.promote()
    assert promoted["point"] == point
    assert standby.promote(variables=standby.variables(5))["cluster_id"] == promoted["cluster_id"]
    assert "--no-take-over" in standby.cli("cluster", "resume", succeeds=False)
    assert not standby.json("cluster", "resume", "--take-over", primary.id)["takeover_recorded"]
    shutil.rmtree(standby.data_dir(1))
    standby.start_all()
    assert standby.ids() == ["first", "second"]
    shutil.copytree(sites.bucket.with_name("gone"), sites.bucket, dirs_exist_ok=True)
    eventually(lambda: list(sites.bucket.glob(f"{primary.id}/takeovers/*")), "the record")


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
    eventually(lambda: "standby_failing 1" in early.get("/metrics"), "the metric")
    assert early.get("/readyz/standby") == "standby"
    early.promote()
    assert early.ids() == ["first"]
    eventually(lambda: "\nstandby_" not in early.get("/metrics"), "the standby's series to end")

    primary.start_all()
    primary.cli("backup", "run", "--full")
    late.follow()
    primary.write("third")
    late.follow()
    late.promote()
    assert late.ids() == ["first", "second", "third"]


def test_a_new_key_is_named_and_then_followed_without_a_new_load(sites, tmp_path):
    keys, new = tmp_path / "keys", tmp_path / "new"
    standby = sites.standby(backup_key_file=keys)
    for file in keys, new:
        standby.cli("backup", "generate-key", file, variables={})
    primary = sites.primary(backup_key_file=keys)
    standby.follow()
    primary.kill_all()
    keys.write_text(new.read_text() + keys.read_text())
    primary.start_all()
    primary.write("second")
    standby.await_problem("--backup-key-file")
    standby.kill_all()
    standby.follow()
    standby.promote()
    assert standby.ids() == ["first", "second"]
    assert standby.log_file(1).read_text().count("is loading a base") == 1


def test_a_standby_follows_one_cluster_and_a_primary_has_one_successor(sites):
    first, second = sites.standby(), sites.standby()
    first.await_problem("backups")
    primary = sites.primary()
    first.follow()
    foreign = sites.primary()
    foreign.write("foreign")
    assert first.follow()["source_cluster_id"] == primary.id
    second.await_problem("--standby-cluster-id")
    second.kill_all()
    second.extra_flags["standby-cluster-id"] = primary.id
    second.follow()

    refusal = first.cli("standby", "promote", "--yes", "--switchover", "--timeout=1s", succeeds=False)
    assert "hold --read-only" in refusal
    successor = first.promote()["cluster_id"]
    assert "is still running" in first.cli("cluster", "resume", "--take-over", primary.id, succeeds=False)
    first.cli("cluster", "resume", "--take-over", foreign.id, "--force", succeeds=False)
    primary.write("second")
    first.cli("cluster", "resume", "--take-over", primary.id, "--force")
    eventually(lambda: successor in primary.cli("cluster", "health", "--allow-too-few-nodes", succeeds=False), "it")
    second.promote()
    assert successor in second.cli("cluster", "resume", "--take-over", primary.id, succeeds=False)
    foreign.write("unaffected")


def test_an_abandoned_switchover_is_not_finished_at_its_old_point(sites):
    primary, standby = sites.primary(), sites.standby()
    standby.follow()
    primary.cli("cluster", "hold", "--read-only")
    assert standby.promote("--switchover")["has_every_write"]
    primary.cli("cluster", "resume", "--force")
    primary.write("second")
    primary.kill_all()
    assert "To lose the writes" in standby.cli("cluster", "resume", "--take-over", primary.id, succeeds=False)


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
