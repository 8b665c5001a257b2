"""Starts a Bristlecone and a Temporal development server with the same settings."""

import json
import os
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from session import Server

START_TIMEOUT = 90

SETTINGS = {
    "activity.enableStandalone": True,
    "component.callbacks.allowedAddresses": [{"Pattern": "127.0.0.1:*", "AllowInsecure": True}],
    "frontend.WorkflowPauseEnabled": True,
    "history.enableChasm": True,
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


@pytest.fixture(scope="session")
def servers(tmp_path_factory):
    """Bristlecone, and then Temporal."""
    directory = tmp_path_factory.mktemp("servers")
    commands = {
        "bristlecone": [os.environ["BRISTLECONE_BIN"], "start-dev"],
        "temporal": ["temporal", "server", "start-dev"],
    }
    with ExitStack() as stack:
        yield [stack.enter_context(run_server(name, command, directory)) for name, command in commands.items()]


@contextmanager
def run_server(name, command, directory):
    port, http_port = free_ports(2)
    flags = ["--headless", "--ip=127.0.0.1", f"--port={port}", f"--http-port={http_port}"]
    flags += ["--search-attribute=Color=Keyword", "--search-attribute=Count=Int"]
    flags += [f"--dynamic-config-value={key}={json.dumps(value)}" for key, value in SETTINGS.items()]
    log = directory / f"{name}.log"
    with log.open("w") as output, subprocess.Popen(command + flags, stdout=output, stderr=output) as process:
        try:
            wait_until_started(process, log, port)
            yield Server(name, f"127.0.0.1:{port}", f"http://127.0.0.1:{http_port}")
        finally:
            process.kill()


def wait_until_started(process, log, port):
    """Both servers print their address once the namespace and the search attributes exist."""
    deadline = time.monotonic() + START_TIMEOUT
    while not any("Server:" in line and str(port) in line for line in log.read_text().splitlines()):
        assert process.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.1)


def free_ports(count):
    """Returns ports below the ephemeral range, from which Temporal takes those of its internal services."""
    ports = []
    for port in range(19233, 19333):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        if len(ports) == count:
            return ports
    raise RuntimeError("no free ports")
