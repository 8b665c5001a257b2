"""Starts a Bristlecone and a Temporal server with the same settings.

Temporal is the CLI's development server, or the newer release's server if BRISTLECONE_TEMPORAL_SERVER has its path.
"""

import json
import os
import subprocess
from contextlib import contextmanager

import pytest

from launch import CACHE_SETTINGS, START_TIMEOUT, free_ports, newer_config, running
from release import IS_NEWER, NEWER_SERVER
from session import NAMESPACE, Server

SEARCH_ATTRIBUTES = {"Color": "Keyword", "Count": "Int"}
CALLBACK_ADDRESSES = [{"Pattern": "127.0.0.1:*", "AllowInsecure": True}]

SETTINGS = {
    "activity.enableStandalone": True,
    "component.callbacks.allowedAddresses": CALLBACK_ADDRESSES,
    "frontend.enableCancelWorkerPollsOnShutdown": True,
    "frontend.WorkflowPauseEnabled": True,
    "frontend.workflowRulesAPIsEnabled": True,
    "history.enableChasm": True,
    "system.enableActivityEagerExecution": True,
    # The rest removes delays and rate limits, which would make the responses depend on timing.
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1000,
    "frontend.namespaceRPS.visibility": 1000,
    "frontend.globalNamespaceWorkerDeploymentReadRPS": 1000,
    "history.workflowIdReuseMinimalInterval": "0s",
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
    "matching.wv.VersionDrainageStatusRefreshInterval": "1s",
    "matching.wv.VersionDrainageStatusVisibilityGracePeriod": "1s",
}
if IS_NEWER:
    SETTINGS |= {
        "activity.enableCallbacks": True,
        "callback.allowedAddresses": CALLBACK_ADDRESSES,
        "frontend.enableBatchOperationsForStandaloneActivities": True,
        "frontend.pollerAutoscalingAutoEnroll": True,
        "frontend.WorkerCommandsEnabled": True,
        "frontend.WorkflowTimeSkippingEnabled": True,
        "history.enableCHASMSignalBacklinks": True,
        "history.enableSignalWithStartFromWorkflow": True,
        "history.enableStandaloneActivityOperatorCommands": True,
        "history.enableUpdateCallbacks": True,
        "history.enableWorkflowTaskCompletionPagination": True,
        "nexusoperation.enableStandalone": True,
        "system.enableCancelActivityWorkerCommand": True,
        "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute": 2,
    }


def pytest_collection_modifyitems(config, items):
    if not IS_NEWER:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("newer")])
        items[:] = [item for item in items if not item.get_closest_marker("newer")]


@pytest.fixture(scope="session")
def servers(tmp_path_factory):
    """Bristlecone, and then Temporal."""
    directory = tmp_path_factory.mktemp("servers")
    with development_server("bristlecone", [os.environ["BRISTLECONE_BIN"], "start-dev"], directory) as ours:
        older = ["temporal", "server", "start-dev"]
        with newer_server(directory) if IS_NEWER else development_server("temporal", older, directory) as theirs:
            yield [ours, theirs]


@contextmanager
def development_server(name, command, directory):
    port, http_port = free_ports(2)
    flags = ["--headless", "--ip=127.0.0.1", f"--port={port}", f"--http-port={http_port}"]
    flags += [f"--search-attribute={attribute}={kind}" for attribute, kind in SEARCH_ATTRIBUTES.items()]
    flags += [f"--dynamic-config-value={key}={json.dumps(value)}" for key, value in SETTINGS.items()]
    log = directory / f"{name}.log"
    with running(command + flags, log) as wait_until:
        # Both servers print their address once the namespace and the search attributes exist.
        wait_until(lambda: any("Server:" in line and str(port) in line for line in log.read_text().splitlines()))
        yield Server(name, f"127.0.0.1:{port}", f"http://127.0.0.1:{http_port}")


@contextmanager
def newer_server(directory):
    port, http_port, *internal_ports = free_ports(9)
    server = Server("temporal", f"127.0.0.1:{port}", f"http://127.0.0.1:{http_port}")
    # JSON is valid YAML.
    config, settings = directory / "temporal.yaml", directory / "settings.yaml"
    settings.write_text(json.dumps({key: [{"value": value}] for key, value in (SETTINGS | CACHE_SETTINGS).items()}))
    config.write_text(json.dumps(newer_config([port, *internal_ports], http_port, settings)))
    command = [NEWER_SERVER, "--config-file", config, "--allow-no-auth", "start"]
    with running(command, directory / "temporal.log") as wait_until:

        def repeat(*arguments):
            call = ["temporal", *arguments, f"--address={server.address}", f"--namespace={NAMESPACE}"]
            wait_until(lambda: subprocess.run(call, check=False, timeout=START_TIMEOUT).returncode == 0)

        repeat("operator", "namespace", "create", "--retention=24h")
        for name, kind in SEARCH_ATTRIBUTES.items():
            repeat("operator", "search-attribute", "create", f"--name={name}", f"--type={kind}")
            repeat("workflow", "count", f"--query={name} IS NULL")
        yield server
