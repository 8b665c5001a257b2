"""Mistakes that an operator can make with `migrate` and `workflow restore`, which must not harm what is running."""

import json
from uuid import uuid4

import pytest

from calls import Calls, child
from harness.proxy import proxy
from test_restore import delete

pytestmark = pytest.mark.long


def test_this_cluster_is_not_taken_for_temporal(cluster, temporal, namespace):
    ours = f"--temporal-address={cluster.address()}", f"--temporal-tls-ca-path={cluster.certs / 'ca.crt'}"
    ours += (f"--temporal-api-key={cluster.admin_key}",)
    theirs = f"--temporal-address={temporal.address}"
    cluster.migrate("start", namespace, theirs)
    for command, *flags in [("plan",), ("start",), ("start", "--public-api")]:
        assert "that server is Bristlecone" in cluster.migrate(command, namespace, *ours, *flags, succeeds=False)
    assert "that server is Bristlecone" in cluster.migrate("export", "default", *ours, succeeds=False)
    assert f"Temporal at {temporal.address} owns" in cluster.migrate("export", namespace, theirs, succeeds=False)
    cluster.migrate("abort", namespace, "--yes")


def test_a_namespace_of_another_migration_is_not_replaced_or_deleted_unasked(cluster, temporal, namespace):
    theirs = f"--temporal-address={temporal.address}"
    cluster.migrate("start", namespace, theirs)
    original = cluster.rpc("DescribeNamespace", namespace=namespace)["namespaceInfo"]["id"]
    with proxy(temporal) as other:
        other.rewrite["DescribeNamespace"] = lambda it: it.replace(original.encode(), str(uuid4()).encode())
        output = cluster.migrate("start", namespace, f"--temporal-address={other.address}", succeeds=False)
    assert "belongs to another migration" in output
    cluster.migrate("abort", namespace, "--yes")
    assert "add --yes" in cluster.migrate("abort", namespace, "--stop-forwarding", succeeds=False)


def test_temporals_system_namespace_is_refused(cluster, temporal):
    output = cluster.migrate("plan", "temporal-system", f"--temporal-address={temporal.address}", succeeds=False)
    assert "Temporal's own workflows" in output


async def test_a_copy_of_a_child_does_not_report_to_the_original_parent(cluster, tmp_path):
    original, copy = cluster.create_namespace("orders"), cluster.create_namespace("copy")
    calls, file = Calls(await cluster.connect(original)), tmp_path / "child.json"
    await calls.start("parent")
    await calls.complete("parent", child("child"))
    await calls.poll("child")
    file.write_text(cluster.temporal("workflow", "show", "-n", original, "-w", "child", "--output=json"))
    await delete(cluster, calls.client, "child")
    from_file = "workflow", "restore", "-n", copy, "--from-history", file
    assert "pass --source-namespace" in cluster.cli(*from_file, succeeds=False)
    cluster.cli(*from_file, "--source-namespace", original)
    started = (await Calls(await cluster.connect(copy)).events("child"))[0].workflow_execution_started_event_attributes
    assert started.parent_workflow_namespace == copy


def test_a_copy_of_a_namespace_does_not_use_the_originals_archive(cluster):
    original = cluster.create_namespace("orders", historyArchivalState="ARCHIVAL_STATE_ENABLED")
    copy, uri = f"{original}-copy", f"file://{cluster.directory}/backups"
    cluster.cli("backup", "run", "--to", uri)
    cluster.cli("workflow", "restore", "--from-backup", uri, "--all", "-n", copy, "--source-namespace", original)
    described = json.loads(cluster.temporal("operator", "namespace", "describe", "-n", copy, "--output=json"))
    assert described["config"]["historyArchivalState"] == "ARCHIVAL_STATE_DISABLED"
