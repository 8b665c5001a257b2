"""Runs the chart's pods, and the commands of docs/operate/kubernetes.md against them."""

import json
import re
import socket
import ssl
import urllib.request
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from control_plane import http_client
from harness import PROGRAM, ROOT
from load import Load
from release import QUICK
from support import CommandFailed, documented_commands, eventually, run

pytestmark = pytest.mark.long


def procedure(heading):
    return documented_commands("operate/kubernetes.md", heading)


def test_forms_a_cluster_that_survives_an_upgrade_and_a_wiped_first_pod(release):
    orders = {"name": "orders", "retention": "7d", "searchAttributes": {"CustomerId": "Keyword"}}
    notes = release.deploy({"namespaces": [orders]}).split("NOTES:")[1]
    zones = {node["name"]: node["zone"] for node in release.wait_until_healthy(3)["nodes"]}
    assert zones == {name: pod["spec"]["nodeName"].replace("node", "zone") for name, pod in release.pods.items()}
    # The Service gets its backends a moment after the pods become ready.
    anonymous = [PROGRAM, "cluster", "status", "--address", release.address, f"--tls-ca-data={release.ca()}"]
    denial = re.compile("(?i)unauthenticated|unauthorized|credentials")
    eventually(lambda: denial.search(output_of(anonymous)), "an anonymous call is denied")
    cluster_id = release.cli("cluster", "status")["cluster_id"]

    assert "default" in release.get("/api/v1/namespaces")
    assert namespace_settings(release, "orders") == ("604800s", {"CustomerId"})
    assert '"signedIn":true' in release.get("/console/session", "bristlecone-console", 8233)
    with Load(release.address, release.ca(), release.admin_key()) as load:
        upgrade, finalize = procedure("Upgrade")
        with release.keeping_a_quorum():
            # With the flag, the same binary acts as a newer version.
            newer = "--set 'extraArgs={--test-feature-level}' --set "
            release.shell("VERSION=next\n" + upgrade.replace("--set ", newer))
            release.wait_until_healthy(3)
        assert release.exits() == [("bristlecone-2", 0), ("bristlecone-1", 0), ("bristlecone-0", 0)]
        assert release.cli("cluster", "upgrade", "status")["state"] == "ready"
        release.shell(finalize)
        release.shell("\n".join(line for line in notes.splitlines() if line.startswith("  ")))
        load.wait_for_progress()

        release.shell(*procedure("Replace a volume"))
        status = release.wait_until_healthy(3)
        assert status["cluster_id"] == cluster_id
        assert [node["name"] for node in status["nodes"] if node["state"] == "removed"] == ["bristlecone-0"]
    assert release.restarts() == 0


def namespace_settings(release, name):
    config = json.loads(release.get(f"/api/v1/namespaces/{name}"))["config"]
    return config["workflowExecutionRetentionTtl"], set(config.get("customSearchAttributeAliases", {}).values())


def test_an_upgrade_creates_and_completes_namespaces_and_deletes_nothing(release):
    release.deploy({"namespaces": [{"name": "orders", "searchAttributes": {"Old": "Int"}}, {"name": "unlisted"}]})
    release.wait_until_healthy(3)
    assert namespace_settings(release, "orders") == ("86400s", {"Old"})
    values = (ROOT / "docs/operate/kubernetes.md").read_text().split("```yaml\n")[1].split("```")[0]
    release.deploy(yaml.safe_load(values))
    release.shell("kubectl rollout status statefulset/bristlecone")
    release.wait_until_healthy(3)
    assert namespace_settings(release, "orders") == ("604800s", {"Old", "CustomerId"})
    assert namespace_settings(release, "billing") == namespace_settings(release, "unlisted") == ("86400s", set())


def test_an_idle_cluster_keeps_its_quorum_through_restarts_and_evictions(release):
    # Readiness alone must be enough.
    release.deploy({"minReadySeconds": 0})
    release.wait_until_healthy(3)
    with release.keeping_a_quorum():
        release.shell("kubectl rollout restart statefulset/bristlecone; kubectl rollout status statefulset/bristlecone")
        release.wait_until_healthy(3)
        first, second, _ = {pod["spec"]["nodeName"] for pod in release.pods.values()}
        try:
            run("kubectl", "drain", first)
            assert "disruption budget" in output_of(["kubectl", "drain", second, "--timeout=5s"])
        finally:
            run("kubectl", "uncordon", first, second)
        release.wait_until_healthy(3)
    assert len(release.deleted) == 4 and release.restarts() == 0


def test_scales_and_is_reinstalled(release, namespace):
    release.deploy({})
    release.wait_until_healthy(3)
    worker_key = release.shell(*procedure("Connect")).strip()
    with Load(release.address, release.ca(), worker_key) as load:
        # Twice, because the second new pod has the name of a removed member.
        for _ in range(2):
            release.shell(*procedure("Scale up"))
            release.wait_until_healthy(4)
            assert release.cli("cluster", "status")["survives"] == "any one zone"
            release.shell(*procedure("Scale down"))
            release.wait_until_healthy(3)
        release.shell(*procedure("Enlarge the volumes"))
        release.shell("kubectl rollout status statefulset/bristlecone")
        assert [pod["metadata"]["name"] for pod in release.deleted] == ["bristlecone-3"] * 2

    uninstall, delete_data = procedure("Uninstall")
    for stop in ['helm upgrade bristlecone "$CHART" --reset-then-reuse-values --set replicas=0', uninstall]:
        release.shell(stop)
        eventually(lambda: not release.pods, "all pods are gone")
        release.deploy({"persistence": {"size": "50Gi"}})
        release.wait_until_healthy(3)
        with load:
            pass
    release.shell(uninstall + delete_data)
    assert not namespace.objects("secrets") and not namespace.objects("persistentvolumeclaims")


def test_settings_and_secrets_change_without_a_restart(release, namespace, tmp_path):
    run(PROGRAM, "cert", "init", "--dir", tmp_path / "clients")
    namespace.create_secret("clients", {"ca.crt": (tmp_path / "clients/client-ca.crt").read_text()})
    values = {"tls": {"clientCASecret": "clients"}, "ipv6": True}
    release.deploy(values)
    release.wait_until_healthy(3)
    ca, old_key = release.ca(), release.admin_key()
    hosts = [f"{name}.bristlecone-headless.{namespace.name}.svc.cluster.local" for name in release.pods]

    def accepts(host, *credentials):
        try:
            return run(PROGRAM, "cluster", "members", f"--address={host}:7233", f"--tls-ca-data={ca}", *credentials)
        except CommandFailed:
            return False

    def wait_on_all_pods(what, condition):
        eventually(lambda: all(condition(host) for host in hosts), what)

    with Load(release.address, ca, release.shell(*procedure("Connect")).strip()):
        add_key, remove_key, reissue, new_token = procedure("Rotate secrets")
        release.shell(add_key)
        new_key = namespace.secret("bristlecone-admin-key")["key"].split()[1]
        wait_on_all_pods(
            "both keys work", lambda host: all(accepts(host, "--api-key", key) for key in [old_key, new_key])
        )
        release.shell(remove_key)
        wait_on_all_pods("the old key is rejected", lambda host: not accepts(host, "--api-key", old_key))

        release.shell(reissue)
        certificate = ssl.PEM_cert_to_DER_cert(namespace.secret("bristlecone-tls")["tls.crt"])
        wait_on_all_pods("the new certificate is served", lambda host: served_certificate(host, ca) == certificate)

        admin = tmp_path / "clients/clients/admin"
        identity = [f"--tls-cert-path={admin}.crt", f"--tls-key-path={admin}.key"]
        assert not accepts(hosts[0], *identity)
        values["auth"] = {"certificate": [{"common-name": "admin", "permissions": ["temporal-system:admin"]}]}
        values["auth"]["apiKeys"] = {"max-staleness": "5m"}
        values["dynamicConfig"] = {"limit.maxIDLength": [{"value": 100}]}
        release.deploy(values)
        wait_on_all_pods("the client certificate has a role", lambda host: accepts(host, *identity))
        start = ["temporal", "workflow", "start", "--type=T", "--task-queue=q", f"--workflow-id={'x' * 101}"]
        start += ["--address", release.address, "--tls-ca-data", ca, "--api-key", new_key]
        eventually(lambda: "length exceeds limit" in output_of(start), "the limit applies")

        old_token = namespace.secret("bristlecone-join-token")
        release.shell(new_token + procedure("Scale up")[0])
        assert namespace.secret("bristlecone-join-token") != old_token
        release.wait_until_healthy(4)

        release.shell(*procedure("Metrics"))
        assert all("raft_term" in scrape(namespace, host) for host in hosts)
    assert not release.deleted and release.restarts() == 0


def test_backs_up_on_a_schedule_for_a_restore_and_a_standby(release, namespace):
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    namespace.send("POST", "persistentvolumeclaims", {"metadata": {"name": "shared"}, "spec": claim})
    storage = {"objectStorage": {"existingClaim": "shared"}, "archival": {"uri": "file:///mnt/bristlecone/archive"}}
    environment = f"PATH=$PATH:{Path(PROGRAM).parent} BACKUPS=file:///mnt/bristlecone/backups\n"
    release.deploy(
        storage | {"namespaces": [{"name": "a"}], "archival": storage["archival"] | {"default": ["history"]}}
    )
    release.wait_until_healthy(3)
    assert "ENABLED" in json.loads(release.get("/api/v1/namespaces/a"))["config"]["historyArchivalState"]
    release.shell(environment + procedure("Back up")[0])
    release.shell("kubectl rollout status statefulset/bristlecone")
    release.wait_until_healthy(3)

    def temporal(*arguments):
        connection = ["--address", release.address, "--tls-ca-data", release.ca(), "--api-key", release.admin_key()]
        return eventually(lambda: run("temporal", *arguments, *connection), arguments)

    temporal("operator", "namespace", "update", "--namespace=default", "--history-archival-state=enabled")
    temporal("workflow", "start", "--type=T", "--task-queue=q", "--workflow-id=survivor")
    release.cli("backup", "run")
    time = datetime.now(UTC).isoformat()

    def destroy(size):
        cluster_id = release.wait_until_healthy(size)["cluster_id"]
        release.shell("helm uninstall bristlecone --cascade foreground --wait")
        release.shell("kubectl delete pvc --selector app.kubernetes.io/name=bristlecone")
        return f"OLD_ID={cluster_id}\n"

    def accept_loss(take_over):
        shown = release.shell(f"{environment}{take_over.strip()} || true")
        code = re.search(r"--accept-loss (\w+)", shown)[1]
        release.shell(f"{environment}{take_over.strip()} --accept-loss {code}")

    environment += destroy(3)

    # The fourth pod is not a first member, so it restores nothing.
    install, take_over, upgrade = procedure("Restore")
    values = QUICK | storage | {"replicas": 4, "backup": {"existingKeySecret": "bristlecone-backup-key"}}
    # The standby below starts after this cluster is gone, and must not report a stalled backup.
    values["dynamicConfig"] = {"bristlecone.backupPointInterval": [{"value": "1h"}]}
    (release.directory / "values.yaml").write_text(json.dumps(values))
    release.shell(f"{environment}TIME={time}\n{install}")
    assert "survivor" in temporal("workflow", "describe", "--workflow-id=survivor")
    # A pod that restarts keeps its data.
    release.shell("kubectl delete pod bristlecone-1; kubectl rollout status statefulset/bristlecone")
    accept_loss(take_over)
    release.shell(environment + upgrade)
    release.shell("kubectl rollout status statefulset/bristlecone")
    release.wait_until_healthy(4)
    temporal("workflow", "terminate", "--workflow-id=survivor")
    release.cli("backup", "run")

    environment += destroy(4)
    install, status, take_over, upgrade = procedure("A standby")
    (release.directory / "values.yaml").write_text(json.dumps(values | {"replicas": 3}))
    release.shell(environment + install)
    eventually(lambda: release.shell(status), "the standby has no problems")
    release.shell('helm upgrade bristlecone "$CHART" --reset-then-reuse-values --wait --set podLabels.restarted=once')
    with pytest.raises(CommandFailed):
        release.shell('helm upgrade bristlecone "$CHART" --reset-values --values values.yaml')
    assert "cluster take-over" in release.shell("kubectl logs job/bristlecone-health")
    accept_loss(take_over)
    release.shell(environment + upgrade)
    release.wait_until_healthy(3)
    assert "STATUS_TERMINATED" in temporal("workflow", "describe", "--workflow-id=survivor", "--output=json")


def served_certificate(host, ca):
    with socket.create_connection((host, 7233)) as connection:
        with ssl.create_default_context(cadata=ca).wrap_socket(connection, server_hostname=host) as tls:
            return tls.getpeercert(binary_form=True)


def output_of(command):
    try:
        return run(*command)
    except CommandFailed as error:
        return str(error)


def scrape(namespace, host):
    """Reads a pod's metrics with the CA and the key that the ServiceMonitor names."""
    [endpoint] = namespace.get("servicemonitors/bristlecone")["spec"]["endpoints"]
    references = endpoint["tlsConfig"]["ca"]["secret"], endpoint["authorization"]["credentials"]
    ca, key = (namespace.secret(reference["name"])[reference["key"]] for reference in references)
    request = urllib.request.Request(
        f"{endpoint['scheme']}://{host}:9090/metrics", None, {"Authorization": f"Bearer {key}"}
    )
    with http_client(ssl.create_default_context(cadata=ca)).open(request) as response:
        return response.read().decode()


def test_runs_with_existing_secrets(release, namespace, tmp_path):
    run(PROGRAM, "cert", "init", "--dir", tmp_path / "api", "--host", f"bristlecone.{namespace.name}.svc,api.test")
    files = {"tls.crt": "server.crt", "tls.key": "server.key", "root.crt": "ca.crt", "key": "admin-key"}
    api = {key: (tmp_path / "api" / name).read_text() for key, name in files.items()}
    namespace.create_secret("api", api)
    namespace.create_secret("nodes", node_certificate(tmp_path))
    release.deploy(
        {
            "tls": {"existingSecret": "api", "caKey": "root.crt", "serverName": "api.test"},
            "nodeTls": {"existingCertificateSecret": "nodes"},
            "auth": {"existingAdminKeySecret": "api"},
            "metrics": {"insecure": True},
        }
    )
    release.wait_until_healthy(3)
    with Load(release.address, api["root.crt"], api["key"].strip()):
        pass


def node_certificate(directory):
    new = ["openssl", "req", "-x509", "-noenc", "-newkey=ec", "-pkeyopt=ec_paramgen_curve:P-256"]
    run(*new, "-subj=/CN=ca", "-keyout=ca.key", "-out=ca.crt", cwd=directory)
    extensions = ["-addext=basicConstraints=CA:false", "-addext=subjectAltName=DNS:bristlecone-peer"]
    run(
        *new,
        "-subj=/CN=node",
        "-keyout=tls.key",
        "-out=tls.crt",
        "-CA=ca.crt",
        "-CAkey=ca.key",
        *extensions,
        cwd=directory,
    )
    return {name: (directory / name).read_text() for name in ["tls.crt", "tls.key", "ca.crt"]}


def test_a_single_insecure_node_grows_and_is_secured(release):
    release.deploy({"insecure": True, "replicas": 1, "bootstrap": {"expect": 1}})
    release.shell("kubectl rollout status statefulset/bristlecone")
    eventually(lambda: run(PROGRAM, "cluster", "members", "--address", release.address), "the node serves")
    with Load(release.address):
        release.deploy({"insecure": True})
        release.shell("kubectl rollout status statefulset/bristlecone")
        release.wait_until_healthy(3)

    cluster_id = release.cli("cluster", "status")["cluster_id"]
    release.deploy({"insecure": True, "replicas": 0})
    eventually(lambda: not release.pods, "all pods are gone")
    release.deploy({})
    assert release.wait_until_healthy(3)["cluster_id"] == cluster_id

    old_ca = release.ca()
    release.shell("kubectl delete secret bristlecone-ca")
    release.deploy({})
    assert release.ca() != old_ca
    members = [PROGRAM, "cluster", "members", "--address", release.address, "--api-key", release.admin_key()]
    eventually(lambda: run(*members, f"--tls-ca-data={release.ca()}"), "the new CA is in use")
