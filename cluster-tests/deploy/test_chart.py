"""The chart's values, and its objects in a real API server. No pod runs here."""

import json
import re
import tomllib

import pytest

from harness import PROGRAM, ROOT
from support import CHART, DEPLOY, CommandFailed, eventually, run
from values import EVERYTHING, EXISTING_SECRETS, INGRESS, JWT, OIDC, render

# The checks are jobs, which never end without a kubelet.
UNCHECKED = {"upgradeChecks": {"health": False, "config": False}}


def wait_for_pods(namespace, count):
    """Pod Security rejects pods, not their controllers, so only their existence shows that they comply."""
    eventually(lambda: len(namespace.objects("pods")) == count, f"there are {count} pods")
    return namespace.objects("pods")


def test_backup_values_become_flags_of_the_schedule():
    rendered = render({"backup": {"uri": "s3://b", "fullEvery": "3d", "verifyEvery": "6h", "force": True}})
    usage = run(PROGRAM, "backup", "schedule", "--help")
    for flag in ("--full-every=3d", "--verify-every=6h", "--force"):
        assert f"- {flag}\n" in rendered and flag.partition("=")[0] in usage
    assert "- --force\n" not in render({"backup": {"uri": "s3://b"}})


def test_lints_and_has_the_servers_version():
    run("helm", "lint", "--strict", CHART)
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    versions = re.findall(r'^(?:version|appVersion): "?([^"\n]+)', (CHART / "Chart.yaml").read_text(), re.MULTILINE)
    assert versions == [version, version]


@pytest.mark.parametrize(
    "values, message",
    [
        ({"replicaCount": 5}, "replicaCount"),
        ({"bootstrap": {"shards": 8}}, "shards"),
        ({"tls": {"enabled": False}}, "enabled"),
        ({"insecure": "false"}, "insecure"),
        ({"resources": {"limits": {"memory": None}}}, "memory"),
        ({"dynamicConfig": {"limit.maxIDLength": 255}}, "limit.maxIDLength"),
        ({"auth": {"jwt": [{"issuer": "https://id.test"}]}}, "audience"),
        ({"replicas": 1}, "Set bootstrap.expect=1"),
        ({"bootstrap": {"expect": 1}}, "second cluster"),
        ({"shutdownDelaySeconds": 20}, "at least 45"),
        ({"insecure": True, "auth": {"jwt": JWT}}, "auth.jwt would have no effect"),
        ({"tls": {"certManager": {"enabled": True}}}, "issuerRef.name"),
        ({"auth": EVERYTHING["auth"]}, "needs tls.clientCASecret"),
        ({"metrics": {"serviceMonitor": {"enabled": True}}}, "apiKeySecret"),
        ({"metrics": {"prometheusRule": {"enabled": True}}}, "serviceMonitor.enabled"),
        ({"metrics": {**EVERYTHING["metrics"], "prometheusRule": {"enabled": True, "disabled": ["A"]}}}, "no alert A"),
        ({"archival": {"uri": "file:///var/lib/bristlecone/archive"}}, "objectStorage.existingClaim"),
        ({"tracing": {"sampleRatio": 0.1}}, "need tracing.endpoint"),
        ({"tracing": {"endpoint": "http://otel:4317", "existingCASecret": "ca"}}, "with https://"),
        ({"backup": {"continuous": True}}, "need backup.uri"),
        ({"backup": {"verifyEvery": "6h"}}, "need backup.uri"),
        ({"restore": {"from": "s3://b"}}, "the same point"),
        ({"restore": {"from": "s3://b", "point": "p"}, "backup": {"uri": "s3://b"}}, "restore first"),
        ({"standby": {"of": "s3://b"}, "backup": {"uri": "s3://b"}}, "a standby takes neither"),
        ({"standby": {"of": "s3://b"}, "replicas": 5}, "bootstrap.expect=5"),
        ({"console": {"enabled": False, "publicPath": "/ui"}}, "need console.enabled"),
        ({"tls": {"extraDnsNames": ["192.0.2.7"]}}, "tls.extraIpAddresses"),
        ({"image": {"tag": 1.10}}, "tag"),
        ({"enabled": False}, "condition"),
        ({"global": {"imageRegistery": "a"}}, "global.imageRegistery"),
        ({"podLabels": {"app.kubernetes.io/name": "a"}}, "sets the label"),
        ({"service": {"nodePort": 30233}}, "need service.type"),
        ({"insecure": True, "ingress": INGRESS}, "networkPolicy.consoleFrom"),
        ({"ingress": {"enabled": True}}, "hosts"),
        ({"namespaces": [{"name": "a"}, {"name": "a"}]}, "listed twice"),
        ({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}, "whenScaled"),
        ({"ui": {"enabled": True}}, "sign in"),
        ({"ui": {"enabled": True, "oidc": OIDC}}, "auth.jwt"),
    ],
)
def test_rejects_bad_values(values, message):
    with pytest.raises(CommandFailed, match=message):
        render(values)


def test_tracing_values_become_flags_and_mounts():
    assert "--otlp" not in render({})
    secrets = {"existingHeadersSecret": "a", "existingCASecret": "b", "existingCertificateSecret": "c"}
    manifest = render({"tracing": {"endpoint": "https://otel:4317", "sampleRatio": 0.05, **secrets}})
    flags = dict(re.findall(r'(--otlp-[a-z-]+)=([^"\n]+)', manifest))
    assert (flags["--otlp-endpoint"], flags["--otlp-sample-ratio"]) == ("https://otel:4317", "0.05")
    for flag in ("--otlp-headers-file", "--otlp-ca", "--otlp-cert", "--otlp-key"):
        assert f"mountPath: {flags[flag].rpartition('/')[0]}," in manifest
    assert set(flags) <= set(re.findall(r"--otlp-[a-z-]+", run(PROGRAM, "start", "--help")))


def test_renders_the_same_every_time_with_existing_secrets():
    manifest = render(EXISTING_SECRETS)
    assert "kind: Secret" not in manifest
    assert render(EXISTING_SECRETS) == manifest


def test_the_console_can_be_turned_off():
    assert "8233" not in render({"insecure": True, "console": {"enabled": False}})


@pytest.mark.long
def test_optional_objects_install_under_the_longest_name(namespace, tmp_path):
    release = "1.release-".ljust(53, "x")
    namespace.deploy(release, EVERYTHING)
    pods = wait_for_pods(namespace, 6)
    [name] = namespace.objects("statefulsets")
    assert name not in render({"insecure": True, "nameOverride": "workflows"}, release[:-1] + "y"), (
        "truncated names must stay unique"
    )

    volumes = {volume["name"]: volume for volume in pods[f"{name}-4"]["spec"]["volumes"]}
    certificate = namespace.get(f"certificates/{name}")["spec"]
    assert certificate["secretName"] == volumes["tls"]["secret"]["secretName"]
    monitor = namespace.get(f"servicemonitors/{name}")
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    assert monitor["spec"]["endpoints"][0]["tlsConfig"]["serverName"] in certificate["dnsNames"]

    [group] = namespace.get(f"prometheusrules/{name}")["spec"]["groups"]
    [endpoint] = monitor["spec"]["endpoints"]
    job = endpoint["relabelings"][0]["replacement"]
    assert job == f"{namespace.name}/{name}" and endpoint["honorLabels"]
    alerts = re.findall(r"- alert: (\w+)", (DEPLOY / "monitoring" / "alerts.yaml").read_text())
    assert [rule["alert"] for rule in group["rules"]] == [each for each in alerts if each != "BristleconeTasksWaiting"]
    for rule in group["rules"]:
        assert set(re.findall(r"\{([^,}]*)", rule["expr"])) == {f'job="{job}"'}
        anchor = "{{ $labels.kind }}" if "by (job, kind)" in rule["expr"] else rule["alert"].lower()
        assert rule["annotations"]["runbook_url"] == f"https://wiki.test/rb#{anchor}"
        assert rule["labels"]["namespace"] == namespace.name
    dashboard = namespace.get(f"configmaps/{name}-dashboard")
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert dashboard["data"] == {"bristlecone.json": (DEPLOY / "monitoring" / "dashboard.json").read_text()}

    server = pods[f"{name}-4"]["spec"]
    account = namespace.get(f"serviceaccounts/{server['serviceAccountName']}")
    assert EVERYTHING["serviceAccount"]["annotations"].items() <= account["metadata"]["annotations"].items()
    [_, restore], [node, _] = server["initContainers"], server["containers"]
    assert all(restore[key] == node[key] for key in ["env", "envFrom", "volumeMounts"])
    assert {"--ui-public-path=/ui", "--ui-codec-endpoint=https://codec.test"} <= set(node["args"])
    assert "--ui-codec-auth=token" in node["args"]
    assert volumes["console"]["secret"]["secretName"] == "sso"
    assert namespace.get(f"services/{name}-console")["spec"]["publishNotReadyAddresses"]

    # The UI gets the CA's certificate and its own OIDC secret, and nothing that the cluster would accept.
    [ui] = [pod["spec"] for pod in pods.values() if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "ui"]
    assert [volume["secret"]["items"] for volume in ui["volumes"]] == [[{"key": "ca.crt", "path": "ca.crt"}]]
    sources = [variable["valueFrom"] for variable in ui["containers"][0]["env"] if "valueFrom" in variable]
    assert sources == [{"secretKeyRef": {"name": "oidc", "key": "client-secret"}}]

    files = namespace.get(f"configmaps/{name}")["data"]
    tables = {key: EVERYTHING["auth"][key] for key in ["jwt", "certificate", "console"]}
    assert tomllib.loads(files["auth.toml"]) == tables | {"api-keys": EVERYTHING["auth"]["apiKeys"]}
    (tmp_path / "dynamic.yaml").write_text(files["dynamic.yaml"])
    assert "errors 0, warnings 0" in run(PROGRAM, "config", "validate", tmp_path / "dynamic.yaml")


@pytest.mark.long
def test_only_ports_that_authenticate_are_open_to_other_namespaces(namespace):
    def sources():
        rules = namespace.get("networkpolicies/bristlecone")["spec"]["ingress"]
        return {rule["ports"][0]["port"]: rule.get("from") for rule in rules}

    namespace.deploy("bristlecone", {"insecure": True})
    servers = [{"podSelector": namespace.get("statefulsets/bristlecone")["spec"]["selector"]}]
    local = [{"podSelector": {}}]
    assert sources() == {7233: local, 7234: servers, 7243: local, 8233: local, 9090: local}
    namespace.helm("uninstall", "bristlecone")
    namespace.deploy("bristlecone", {"metrics": {"insecure": True}})
    assert sources() == {7233: None, 7234: servers, 7243: None, 8233: None, 9090: local}


@pytest.mark.long
def test_an_upgrade_first_checks_the_running_cluster_and_the_new_configuration(namespace):
    def blocked_by(job, values):
        """Returns the pod of the job for which an upgrade waits in vain."""
        with pytest.raises(CommandFailed, match="pre-upgrade hooks failed"):
            namespace.helm("upgrade", "--timeout=2s", "--values=-", "bristlecone", CHART, input=json.dumps(values))
        eventually(lambda: any(name.startswith(job) for name in namespace.objects("pods")), f"{job} has a pod")
        pod = next(pod["spec"] for name, pod in namespace.objects("pods").items() if name.startswith(job))
        return pod["containers"][0], {volume["name"]: volume for volume in pod["volumes"]}

    namespace.deploy("bristlecone", {})
    before = namespace.get("statefulsets/bristlecone")["spec"]
    assert before["minReadySeconds"] == 10
    values = {"auth": {"jwt": JWT, "existingAdminKeySecret": "new-key"}}

    health, volumes = blocked_by("bristlecone-health", values)
    assert health["args"][:2] == ["cluster", "health"]
    assert volumes["admin"]["secret"]["secretName"] == "bristlecone-admin-key"

    validate, volumes = blocked_by("bristlecone-validate", values | {"upgradeChecks": {"health": False}})
    assert validate["args"] == ["config", "validate", *before["template"]["spec"]["containers"][0]["args"][1:]]
    assert volumes["admin"]["secret"]["secretName"] == "new-key"
    assert volumes["config"]["configMap"]["name"] == "bristlecone-validate"
    # Helm has deleted that ConfigMap when it gave up on the job.
    assert "id.test" in namespace.helm("get", "hooks", "bristlecone")
    assert "id.test" not in namespace.get("configmaps/bristlecone")["data"]["auth.toml"]
    assert namespace.get("statefulsets/bristlecone")["spec"] == before


@pytest.mark.long
def test_upgrades_keep_secrets_and_scaling_keeps_the_pods(namespace, tmp_path):
    def secrets():
        return {name: namespace.secret(f"bristlecone-{name}") for name in ["admin-key", "join-token", "ca", "tls"]}

    def template():
        return namespace.get("statefulsets/bristlecone")["spec"]["template"]

    namespace.deploy("bristlecone", {})
    wait_for_pods(namespace, 3)
    expected, first_template = secrets(), template()

    reloaded = {"auth": {"jwt": JWT}, "dynamicConfig": EVERYTHING["dynamicConfig"]}
    namespace.deploy("bristlecone", {"replicas": 5, **reloaded, **UNCHECKED})
    assert (secrets(), template()) == (expected, first_template)

    for values, message in [
        ({"bootstrap": {"replicationFactor": 5}}, "cluster configure"),
        ({"insecure": True}, "replicas=0"),
        ({"replicas": 6, "spread": {"hosts": "preferred"}}, "in one upgrade"),
        ({"restore": EVERYTHING["restore"]}, "a new release"),
        ({"standby": {"of": "s3://b"}}, "never an existing cluster"),
    ]:
        with pytest.raises(CommandFailed, match=message):
            namespace.deploy("bristlecone", values)

    # The API server rejects this if a version is part of an immutable field. The new name needs a new certificate.
    run("helm", "package", CHART, "--version=9.0.0+build", "--app-version=9.0.0", "--destination", tmp_path)
    values = {"tls": {"extraDnsNames": ["lb.test"]}, **UNCHECKED}
    namespace.deploy("bristlecone", values, tmp_path / "bristlecone-9.0.0+build.tgz")
    assert template()["spec"]["containers"][0]["image"] == "bristlecone:9.0.0"
    reissued = namespace.secret("bristlecone-tls")
    assert "DNS:lb.test" in run("openssl", "x509", "-noout", "-text", input=reissued["tls.crt"])
    assert reissued["ca.crt"] == expected["tls"]["ca.crt"]
    expected["tls"] = reissued

    # Neither a rollback nor a reinstall brings back a key that was rotated.
    expected["admin-key"] = {"key": "rotated"}
    namespace.send("PATCH", "secrets/bristlecone-admin-key", {"stringData": expected["admin-key"]})
    namespace.helm("rollback", "bristlecone", "1")
    namespace.helm("uninstall", "bristlecone")
    namespace.deploy("bristlecone", {"tls": {"extraDnsNames": ["lb.test"]}})
    assert secrets() == expected
    assert "data-bristlecone-0" in namespace.objects("persistentvolumeclaims")
