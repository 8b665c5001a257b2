"""What the chart's values do to its manifests. These tests need only Helm."""

import copy
import json
import os
import re

import pytest
import yaml

from harness import PROGRAM
from support import CHART, CommandFailed, run
from values import ALTERNATIVES, EVERYTHING, EXISTING_SECRETS, render

# With these, an upgrade has the server, the Web UI and two jobs.
ALL_PODS = {"insecure": True, "ui": {"enabled": True}, "backup": {"uri": "s3://b"}}


def objects(values, *flags, chart=CHART):
    """Returns the manifests of an upgrade, by KIND/NAME."""
    manifests = list(filter(None, yaml.safe_load_all(render(values, "test", "--is-upgrade", *flags, chart=chart))))
    by_name = {f"{each['kind']}/{each['metadata']['name']}": each for each in manifests}
    assert len(by_name) == len(manifests)
    return by_name


def pods(manifests):
    return [each["spec"]["template"] for each in manifests.values() if "template" in each.get("spec", {})]


def images(manifests):
    return {container["image"] for pod in pods(manifests) for container in pod["spec"]["containers"]}


def test_common_values_reach_every_object_and_pod_and_no_immutable_field():
    common = {"commonLabels": {"team": "a"}, "commonAnnotations": {"owner": "b"}, "namespaceOverride": "elsewhere"}
    shared = {"priorityClassName": "high", "imagePullSecrets": [{"name": "pull"}], "runtimeClassName": "runc"}
    manifests = objects(ALL_PODS | common | shared, "--namespace=of-the-release")
    assert len(pods(manifests)) == 4
    for each in [*manifests.values(), *pods(manifests)]:
        assert (each["metadata"]["labels"]["team"], each["metadata"]["annotations"]["owner"]) == ("a", "b")
    for pod in pods(manifests):
        assert shared.items() <= pod["spec"].items()
        # A namespace with a quota rejects a pod without these.
        assert all({"requests", "limits"} <= set(container["resources"]) for container in pod["spec"]["containers"])
    assert "of-the-release" not in json.dumps(manifests)
    spec = manifests["StatefulSet/test-bristlecone"]["spec"]
    assert not re.search("team|owner|version|chart", json.dumps([spec["selector"], spec["volumeClaimTemplates"]]))


def test_jobs_follow_the_servers_placement_and_have_their_own_annotations():
    placement = {key: EVERYTHING[key] for key in ["nodeSelector", "tolerations", "affinity"]}
    manifests = objects(ALL_PODS | placement | {"jobs": {"podAnnotations": {"sidecar.istio.io/inject": "false"}}})
    jobs = [each for each in manifests.values() if each["kind"] == "Job"]
    assert len(jobs) == 2
    for job in jobs:
        assert placement.items() <= job["spec"]["template"]["spec"].items()
        assert job["spec"]["template"]["metadata"]["annotations"] == {"sidecar.istio.io/inject": "false"}
        # A job cannot be changed, so each upgrade has to replace it.
        assert "before-hook-creation" in job["metadata"]["annotations"]["helm.sh/hook-delete-policy"]


@pytest.mark.parametrize(
    "values, flags, expected",
    [
        ({}, ["--set=image.tag=20260314092600"], "bristlecone:20260314092600"),
        ({"image": {"tag": 20260314092600}}, [], "bristlecone:20260314092600"),
        (
            {"image": {"repository": "a.test:5000/team/b", "tag": "1"}, "global": {"imageRegistry": "m.test"}},
            [],
            "m.test/team/b:1",
        ),
        (
            {"image": {"registry": "a.test/team", "tag": "1"}, "global": {"imageRegistry": "m.test"}},
            [],
            "a.test/team/bristlecone:1",
        ),
    ],
)
def test_image_names(values, flags, expected):
    assert images(objects({"insecure": True, **values}, *flags)) == {expected}


def test_works_as_a_dependency_with_a_condition_aliases_and_globals(tmp_path):
    run("helm", "package", CHART, "--destination", tmp_path / "charts")
    aliases = ["first", "secondOne", "unused"]
    dependencies = [
        {"name": "bristlecone", "version": "*", "alias": it, "condition": f"{it}.enabled"} for it in aliases
    ]
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    shared = {"imageRegistry": "m.test", "imagePullSecrets": ["pull"], "storageClass": "ssd", "ofTheParent": 1}
    values = {alias: ALL_PODS | {"enabled": alias != "unused"} for alias in aliases}
    manifests = objects(values | {"global": shared}, chart=tmp_path)

    first, second = (manifests[f"StatefulSet/test-{name}"]["spec"] for name in ["first", "secondone"])
    assert first["selector"] != second["selector"] and len(pods(manifests)) == 8
    assert first["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "ssd"
    assert all(image.startswith("m.test/") for image in images(manifests))
    assert all(pod["spec"]["imagePullSecrets"] == [{"name": "pull"}] for pod in pods(manifests))


def test_ingresses_and_callers_use_the_ports_of_the_services():
    manifests = objects(EVERYTHING | {"nameOverride": "", "restore": {}, "backup": {"uri": "s3://b"}})
    paths = {}
    for ingress in (each for each in manifests.values() if each["kind"] == "Ingress"):
        [path] = ingress["spec"]["rules"][0]["http"]["paths"]
        backend = path["backend"]["service"]
        ports = {port["name"]: port["port"] for port in manifests[f"Service/{backend['name']}"]["spec"]["ports"]}
        paths[ports[backend["port"]["name"]]] = path["path"]
    assert paths == {8233: "/ui", 443: "/", 8080: "/temporal"}
    assert set(re.findall(r"\.svc:(\d+)", json.dumps(manifests))) == {"443"}


def test_a_generated_certificate_has_the_extra_addresses():
    manifests = objects({"tls": {"extraIpAddresses": ["192.0.2.7", "2001:db8::7"]}})
    certificate = run("base64", "-d", input=manifests["Secret/test-bristlecone-tls"]["data"]["tls.crt"])
    names = run("openssl", "x509", "-noout", "-ext", "subjectAltName", input=certificate)
    assert "IP Address:192.0.2.7" in names and "IP Address:2001:DB8:0:0:0:0:0:7" in names


def test_namespaces_become_flags_that_the_server_accepts(tmp_path):
    [pod, *_] = pods(objects({"insecure": True, "namespaces": EVERYTHING["namespaces"]}))
    flags = [flag for flag in pod["spec"]["containers"][0]["args"] if flag.startswith("--namespaces")]
    assert flags == ["--namespaces=orders:7d:CustomerId=Keyword:Total=Double", "--namespaces=my_billing"]
    (tmp_path / "node.toml").touch()
    run(PROGRAM, "config", "validate", tmp_path / "node.toml", "--data-dir", tmp_path / "data", "--bootstrap", *flags)


@pytest.mark.parametrize(
    "version, source, reads_nodes", [("1.34.0", "auto", True), ("1.35.0", "auto", False), ("1.34.0", "none", False)]
)
def test_only_an_init_container_with_its_own_account_may_read_nodes(version, source, reads_nodes):
    manifests = objects({"insecure": True, "locality": {"source": source}}, f"--kube-version={version}")
    pod = manifests["StatefulSet/test-bristlecone"]["spec"]["template"]["spec"]
    subjects = [subject["name"] for each in manifests.values() for subject in each.get("subjects", [])]
    assert subjects == ([pod["serviceAccountName"]] if reads_nodes else [])
    assert ("ServiceAccount/test-bristlecone" in manifests) == ("initContainers" in pod) == reads_nodes
    assert "kubernetes" not in [mount["name"] for mount in pod["containers"][0]["volumeMounts"]]


def test_a_node_has_no_volume_that_blocks_kubectl_drain():
    [pod, *_] = pods(objects({"insecure": True, "locality": {"source": "node"}}))
    assert [volume for volume in pod["spec"]["volumes"] if "emptyDir" in volume] == []


def test_the_locality_file_is_written_only_if_the_labels_have_changed(tmp_path):
    [pod, *_] = pods(objects({"insecure": True, "locality": {"source": "node"}}))
    [container] = pod["spec"]["initContainers"]
    command = [word.replace("/var/lib/bristlecone", str(tmp_path)) for word in container["command"]]
    (tmp_path / "bristlecone").write_text('#!/bin/sh\necho "$LABELS"\n')
    (tmp_path / "bristlecone").chmod(0o755)
    file = tmp_path / "locality"
    for labels, is_written in [("", True), ("", False), ("zone=a", True), ("zone=a", False), ("zone=b", True)]:
        run(*command, env={"PATH": str(tmp_path), "LABELS": labels})
        assert (file.read_text(), file.stat().st_mtime > 0) == (f"{labels}\n", is_written)
        os.utime(file, (0, 0))


@pytest.mark.parametrize(
    "variables, expected",
    [
        ({"POD_REGION": "west", "POD_ZONE": "a"}, {"region=west", "zone=a"}),
        ({"POD_REGION": "", "POD_ZONE": "a"}, {"zone=a"}),
        ({"POD_REGION": "", "POD_ZONE": ""}, set()),
        ({"POD_REGION": "", "POD_ZONE": "a", "BRISTLECONE_LOCALITY": "zone=own"}, {"zone=own"}),
    ],
)
def test_a_pods_topology_labels_become_its_locality(variables, expected, tmp_path):
    [pod, *_] = pods(objects({"insecure": True, "locality": {"source": "pod"}}))
    [node] = pod["spec"]["containers"]
    assert {"POD_REGION", "POD_ZONE"} <= {variable["name"] for variable in node["env"]}
    (tmp_path / "bristlecone").write_text('#!/bin/sh\necho "$1 $BRISTLECONE_LOCALITY"\n')
    (tmp_path / "bristlecone").chmod(0o755)
    output = run(*node["command"], *node["args"], env={"PATH": str(tmp_path), **variables})
    command, _, locality = output.strip().partition(" ")
    assert (command, set(filter(None, locality.split(",")))) == ("start", expected)


def test_a_key_without_a_value_counts_as_empty():
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    values = {key: None for key, value in defaults.items() if value in ({}, [])}
    assert pods(objects(values | ALL_PODS)) == pods(objects(ALL_PODS))


@pytest.mark.long
def test_no_value_is_accepted_and_ignored():
    def outcome(values):
        try:
            return render(values, "test", "--is-upgrade")
        except CommandFailed:
            return None

    schema = json.loads((CHART / "values.schema.json").read_text())
    everything, defaults = outcome(EVERYTHING), outcome(EXISTING_SECRETS)
    assert everything and defaults
    ignored = []
    for path in paths_in(schema, schema["definitions"]):
        source = EVERYTHING if has(EVERYTHING, path) else ALTERNATIVES
        assert has(source, path), f"add {'.'.join(path)} to values.py"
        # Alone, it is rejected or changes something. Together with all others, it still changes something.
        if outcome(with_value(EXISTING_SECRETS, path, source)) == defaults:
            ignored.append(".".join(path))
        elif source is EVERYTHING and outcome(with_value(EVERYTHING, path, None)) == everything:
            ignored.append(".".join(path))
    # This one applies only to a running cluster, which test_chart.py has.
    assert ignored == ["upgradeChecks.health"]


def paths_in(schema, definitions, path=()):
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    if "properties" not in schema:
        yield path
    for key, child in schema.get("properties", {}).items():
        yield from paths_in(child, definitions, (*path, key))


def has(values, path):
    return not path or (path[0] in values and has(values[path[0]], path[1:]))


def with_value(values, path, source):
    """Returns a copy of `values` that has the value of `source` at `path`, or with `None` has none there."""
    values = parent = copy.deepcopy(values)
    for key in path[:-1]:
        parent, source = parent.setdefault(key, {}), source and source[key]
    if source:
        parent[path[-1]] = source[path[-1]]
    else:
        del parent[path[-1]]
    return values
