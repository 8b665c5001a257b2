"""Runs every command whose JSON output is stable, and compares its keys and types with docs/reference/stable.txt.

The test fails if a listed key is gone or has another type, and also if a key is neither listed nor in `UNSTABLE`.
BRISTLECONE_REWRITE=1 adds new keys, and never removes any. src/cli/stable_names.rs checks that no command is left out.
"""

import collections
import contextlib
import fcntl
import json
import os
import subprocess

import pytest

from harness import PROGRAM, ROOT, TIMEOUT, Cluster, eventually, inherited_variables, node_ports, unique

pytestmark = pytest.mark.quick

LIST = ROOT / "docs" / "reference" / "stable.txt"
SEPARATOR = " | "
TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "list", dict: "object"}
NODE_DETAILS = ("polls", "recent_repairs", "repair_progress", "repair_reason", "shedding")
LIMIT_DETAILS = ("status.broker", "status.uncounted_shards")
# The parts of each command's output that are not promised. Most describe Raft groups, or work that is in progress.
UNSTABLE = {
    "backup list": ["$.clusters[].ranges[]"],
    "backup status": ["$.coordinator", "$.last_gap", "$.pruning", "$.unshipped_bytes", "$.upload", "$.verifying"],
    "cluster members": [f"$[].{key}" for key in NODE_DETAILS],
    "cluster status": ["$.groups", "$.jobs", "$.moves", "$.splits", *(f"$.nodes[].{key}" for key in NODE_DETAILS)],
    "task-queue limit describe": [f"$.{key}" for key in LIMIT_DETAILS],
    "task-queue limit list": [f"$[].{key}" for key in LIMIT_DETAILS],
    "workflow limit describe": [f"$.{key}" for key in LIMIT_DETAILS],
    "workflow limit list": [f"$[].{key}" for key in LIMIT_DETAILS],
}
# The ends of the paths of objects whose keys are data.
MAPS = (".limit.keys", ".outcomes", ".versions")


class Site(Cluster):
    """Starts with one node. Records the keys of each command's output in `shapes`, with their types."""

    def __init__(self, shapes, **flags):
        super().__init__(size=1, flags={name.replace("_", "-"): value for name, value in flags.items()})
        self.shapes = shapes

    def flags(self, n):
        if n == 1:
            return super().flags(n)
        # Later nodes wait for `cluster join`.
        return super().flags(n) | {"bootstrap-expect": None, "join": None, "replication-factor": None}

    def json(self, command, *arguments, n=1, codes=(0,), when=lambda _document: True):
        """Runs a command on node `n` until it exits with one of `codes`, and its output satisfies `when`."""

        def attempt():
            result = subprocess.run(
                [PROGRAM, *command.split(), *map(str, arguments), "--output=json"],
                env=inherited_variables() | self.variables(n),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=2 * TIMEOUT,
            )
            assert result.returncode in codes, f"{result.returncode}: {result.stdout}{result.stderr}"
            document = json.loads(result.stdout)
            assert when(document), document
            # In a list, because an empty document is falsy.
            return [document]

        [document] = eventually(attempt, command)
        self._record(command, "$", document)
        return document

    def join(self, n):
        self.ports[n] = node_ports()
        self.restart(n)
        self.json("cluster join", self.address(1, "internal"), n=n)

    def _record(self, command, path, value):
        if path in UNSTABLE.get(command, ()):
            return
        types = self.shapes[f"json {command} {path}"]
        if value is not None:
            types.add(TYPES[type(value)])
        if isinstance(value, dict):
            for key, child in value.items():
                self._record(command, f"{path}.{'*' if path.endswith(MAPS) else key}", child)
        elif isinstance(value, list):
            # Lists of messages are often empty, so only objects are recorded.
            for element in value:
                if isinstance(element, dict):
                    self._record(command, f"{path}[]", element)


def test_json_output_keeps_its_keys(tmp_path):
    shapes = collections.defaultdict(set)
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with Site(shapes, replication_factor=1) as site:
        names = {"workflowType": {"name": "W"}, "taskQueue": {"name": "q"}, "requestId": unique("w")}
        site.rpc("StartWorkflowExecution", namespace="default", workflowId="w", **names)
        run_reports(site)
        run_access_commands(site)
        run_namespace_commands(site)
        run_backup_commands(site, bucket)
        run_member_commands(site)
        # This ends the session that `rpc` uses.
        site.json("auth rotate-token-key")
        # A setting in which the sites differ gives the standby a finding.
        standby = Site(shapes, standby_of=bucket.as_uri(), set="limit.maxIDLength=500")
        with contextlib.closing(standby):
            run_standby_commands(standby, site)
    compare(shapes)


def run_reports(site):
    site.json("version")
    site.json("cert describe", site.certs / "server.crt")
    settings = site.directory / "unknown.yaml"
    settings.write_text("no.such.key: [{value: 1}]")
    site.json("config validate", settings, codes=(2,))

    # A cluster without backups has a finding.
    for command in "cluster status", "cluster health":
        site.json(command, codes=(0, 2), when=lambda status: status["findings"])
    site.json("cluster members")
    site.json("cluster upgrade status")
    site.json("cluster upgrade finalize")
    site.json("doctor", "--data-dir", site.directory / "new", codes=(0, 1, 2))


def run_access_commands(site):
    site.json("auth whoami")
    key = site.json("auth key create", "reader", "--role=read", "--namespace=default")
    site.json("auth key list")
    site.json("auth key revoke", key["id"])
    target = {"worker": {"namespace": "default", "taskQueue": "q"}}
    site.create("CreateNexusEndpoint", spec={"name": "endpoint", "target": target})
    site.json("auth endpoint set", "endpoint", "--caller=default")
    site.json("auth endpoint list", when=len)
    token = site.json("cluster token create")
    site.json("cluster token list", when=len)
    site.json("cluster token revoke", token["id"])


def run_namespace_commands(site):
    site.json("task-queue list", when=len)
    for noun, flag in ("task-queue", "--task-queue=q"), ("workflow", "--type=W"):
        site.json(f"{noun} limit set", flag, "--max=5", "--per-key=2", "--key=large=3")
        site.json(f"{noun} limit describe", flag, when=lambda limit: limit["status"] and limit["status"]["keys"])
        site.json(f"{noun} limit list", when=lambda limits: limits and limits[0]["status"])
        site.json(f"{noun} limit unset", flag, "--all")

    site.json("retention set", "failed=7d", "--default=30d", "--yes")
    for command in ("retention undo",), ("retention confirm", "--yes"):
        # A retention that Temporal's API shortens has a grace period.
        site.rpc("UpdateNamespace", namespace="default", config={"workflowExecutionRetentionTtl": "86400s"})
        site.json("retention describe", when=lambda retention: retention["pending"])
        site.json(*command)
    site.json("retention unset", "failed", "--yes")

    site.json("namespace usage", when=len)
    namespace = site.create_namespace("spare")
    site.json("namespace soft-delete", "--namespace", namespace, "--yes")
    site.json("namespace undelete", "--namespace", namespace)


def run_backup_commands(site, bucket):
    source = f"--from={bucket.as_uri()}"
    site.json("backup schedule", f"--to={bucket.as_uri()}", "--continuous", "--keep=7d")
    site.json("backup run")
    site.json("backup status", codes=(0, 2), when=lambda status: status["last_run"] and status["restorable"])
    site.json("backup list", source)
    site.json("backup verify", source)
    site.json("backup prune", source, "--keep=7d", "--dry-run")
    site.json("backup restore", source, "--data-dir", site.directory / "restored")
    site.json("workflow restore", f"--from-backup={bucket.as_uri()}", "--workflow-id=w")


def run_member_commands(site):
    site.json("cluster configure", "--rebuild-after=1h")
    site.json("cluster hold")
    site.json("cluster resume")

    site.join(2)
    site.json("cluster drain", "n2")
    site.json("cluster undrain", "n2")
    site.json("cluster leave", "n2")
    site.kill(2)
    # The only replica of a shard must not move to the node that is about to be removed.
    site.cli("cluster", "rebalance", "--freeze")
    site.join(3)
    site.json("cluster remove", "n3", "--force")
    site.kill(3)


def run_standby_commands(standby, primary):
    standby.restart(1)
    standby.json("standby status", codes=(0, 2), when=lambda status: status["point"] and status["findings"])
    owner = primary.json("cluster status", codes=(0, 2))["cluster_id"]
    standby.json("cluster take-over", "--from", owner)


def compare(shapes):
    with LIST.open("r+") as file:
        # The unit test of the other names rewrites the same file.
        fcntl.flock(file, fcntl.LOCK_EX)
        lines = file.read().splitlines()
        comments = [line for line in lines if line.startswith("#")]
        rows = (line.split(SEPARATOR) for line in lines if not line.startswith("#"))
        listed = {name: set(facts) for name, *facts in rows}

        # Any value may be null, so a missing type is no change.
        broken = [
            name
            for name, types in listed.items()
            if name.startswith("json ") and (name not in shapes or (types and shapes[name] - types))
        ]
        assert not broken, 'promised, but gone or of another type; see "A stable name" in docs/internals/extending.md'

        if os.environ.get("BRISTLECONE_REWRITE") != "1":
            unlisted = sorted(shapes.keys() - listed.keys())
            assert not unlisted, "new keys: add them to UNSTABLE, or promise to keep them with BRISTLECONE_REWRITE=1"
            untyped = [name for name in shapes if not listed[name]]
            assert not untyped, "these keys were only seen as null: write their types into the list by hand"
            return

        for name, types in shapes.items():
            listed.setdefault(name, set()).update(types)
        rows = (SEPARATOR.join([name, *sorted(facts)]) for name, facts in sorted(listed.items()))
        file.seek(0)
        file.writelines(f"{line}\n" for line in (*comments, *rows))
        file.truncate()
