"""The commands that containers run: with the variables of Temporal's auto-setup image, and for Testcontainers."""

import contextlib
import json
import subprocess
import urllib.request

import grpc
import pytest
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, ListSearchAttributesResponse
from temporalio.api.workflowservice import v1 as api

from harness import PROGRAM, TIMEOUT, Process, eventually, free_port, inherited_variables, unique

ADMIN_SERVICE = "/temporal.server.api.adminservice.v1.AdminService"
DAY = 86_400
# From the file that Temporal's Compose examples mount.
NEEDLESS_KEY = "system.forceSearchAttributesCacheRefreshOnRead: [{value: true}]\n"
TEXT = IndexedValueType.INDEXED_VALUE_TYPE_TEXT


@contextlib.contextmanager
def container(directory, ports, log_name, **variables):
    """Yields a node that runs the image's command, and a channel to it."""
    address, internal = (f"127.0.0.1:{port}" for port in ports)
    command = [PROGRAM, "start", "--container", f"--data-dir={directory}/data", "--insecure", "--headless"]
    command += [f"--listen={address}", f"--internal-listen={internal}"]
    with Process(command, directory / log_name, env=inherited_variables() | variables) as node:
        node.wait_until(lambda: "node started" in node.output(), "the start")
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            yield node, channel


def retentions(channel):
    """Returns the days of retention of each namespace but the system's."""
    listed = api.WorkflowServiceStub(channel).ListNamespaces(api.ListNamespacesRequest(), timeout=TIMEOUT).namespaces
    days = {entry.namespace_info.name: entry.config.workflow_execution_retention_ttl.seconds // DAY for entry in listed}
    days.pop("temporal-system", None)
    return days


def text_field(number, text):
    """Encodes a field as protobuf does, which leaves an empty one out."""
    return bytes([number << 3 | 2, len(text)]) + text.encode() if text else b""


def tctl_get(channel, namespace, index=b""):
    """Makes the call of `tctl admin cluster get-search-attributes`, and returns the custom attributes."""
    call = channel.unary_unary(f"{ADMIN_SERVICE}/GetSearchAttributes")
    response = ListSearchAttributesResponse.FromString(call(index + text_field(2, namespace), timeout=TIMEOUT))
    assert "WorkflowId" in response.system_attributes
    return dict(response.custom_attributes)


def tctl_add(channel, namespace, attributes):
    """Makes the call of `tctl admin cluster add-search-attributes`."""
    request = AddSearchAttributesRequest(search_attributes=attributes).SerializeToString() + text_field(4, namespace)
    channel.unary_unary(f"{ADMIN_SERVICE}/AddSearchAttributes")(request, timeout=TIMEOUT)


def test_the_variables_of_auto_setup_create_the_namespace_once(tmp_path):
    ports = free_port(), free_port()
    (tmp_path / "empty.yaml").touch()
    (tmp_path / "unknown.yaml").write_text("history.noSuchKey: [{value: 1}]\n" + NEEDLESS_KEY)
    variables = {"DEFAULT_NAMESPACE": "shop", "DEFAULT_NAMESPACE_RETENTION": "30d", "POSTGRES_PWD": unique("pwd")}
    own_attributes = {"Customer": TEXT, "Post": TEXT, "Title": TEXT}

    variables["DYNAMIC_CONFIG_FILE_PATH"] = str(tmp_path / "empty.yaml")
    with container(tmp_path, ports, "first.log", **variables) as (node, channel):
        assert retentions(channel) == {"shop": 30}
        samples = tctl_get(channel, "shop")
        assert len(samples) == 7 and "CustomKeywordField" in samples
        assert 'namespace="shop" retention="30d"' in node.output()
        assert "POSTGRES_PWD" in node.output() and variables["POSTGRES_PWD"] not in node.output()

        tctl_add(channel, "shop", own_attributes)
        with pytest.raises(grpc.RpcError, match="--index"):
            tctl_get(channel, "shop", index=text_field(1, "visibility"))
        longer = {"workflow_execution_retention_ttl": {"seconds": 90 * DAY}}
        update = api.UpdateNamespaceRequest(namespace="shop", config=longer)
        api.WorkflowServiceStub(channel).UpdateNamespace(update, timeout=TIMEOUT)

    variables["DYNAMIC_CONFIG_FILE_PATH"] = str(tmp_path / "unknown.yaml")
    with container(tmp_path, ports, "second.log", **variables) as (node, channel):
        assert retentions(channel) == {"shop": 90}
        assert tctl_get(channel, "shop") == samples | own_attributes
        assert "history.noSuchKey" in node.output()

        def health():
            command = [PROGRAM, "cluster", "health", f"--address=127.0.0.1:{ports[0]}"]
            return subprocess.run(command, env=inherited_variables(), capture_output=True, text=True).stdout

        eventually(lambda: "history.noSuchKey" in health(), "a warning about the unknown key")
        assert "forceSearchAttributes" not in health()


def test_an_old_tctl_uses_the_default_namespace_and_a_misspelled_variable_is_named(tmp_path):
    variables = {"BRISTLECONE_BACKUPS_TO": "/backups", "BRISTLECONE_SERVICE_HOST": "10.0.0.1"}
    with container(tmp_path, (free_port(), free_port()), "node.log", **variables) as (node, channel):
        tctl_add(channel, "", {"Customer": TEXT})
        assert "Customer" in tctl_get(channel, "default")
        assert tctl_get(channel, "") == tctl_get(channel, "default")
        assert "BRISTLECONE_BACKUPS_TO" in node.output() and "BRISTLECONE_SERVICE_HOST" not in node.output()


def test_the_command_of_testcontainers_needs_only_one_variable(tmp_path):
    ui_port = free_port()
    command = [PROGRAM, "server", "start-dev", "--ip", "0.0.0.0", f"--port={free_port()}", f"--ui-port={ui_port}"]
    with Process(command, tmp_path / "dev.log", env=inherited_variables() | {"BRISTLECONE_INSECURE": "true"}) as node:
        node.wait_until(lambda: "Server:" in node.output(), "the start")
        # The modules for .NET and Python wait for these paths.
        for path, key in [("system-info", "serverVersion"), ("namespaces", "namespaces")]:
            with urllib.request.urlopen(f"http://127.0.0.1:{ui_port}/api/v1/{path}", timeout=TIMEOUT) as response:
                assert json.load(response)[key]
