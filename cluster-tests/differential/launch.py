"""Starts the process of a Temporal server. The tests of migrations use this too."""

import socket
import subprocess
import time
from contextlib import contextmanager

START_TIMEOUT = 90
# These make Temporal's services see each other's changes soon. Its development server sets such keys by itself.
CACHE_SETTINGS = {
    "system.forceNexusEndpointRefreshOnRead": True,
    "system.forceSearchAttributesCacheRefreshOnRead": True,
    "system.namespaceCacheRefreshInterval": "500ms",
}


def newer_config(ports, http_port, settings):
    """Configures one process with all services and no files. The first of the eight ports is the API's."""
    services = {
        name: {"rpc": {"grpcPort": port, "membershipPort": membership_port, "bindOnLocalHost": True}}
        for name, port, membership_port in zip(["frontend", "history", "matching", "worker"], ports, ports[4:])
    }
    services["frontend"]["rpc"]["httpPort"] = http_port
    database = {"pluginName": "sqlite", "connectAddr": "localhost", "connectProtocol": "tcp", "maxConns": 1}
    database["connectAttributes"] = {"mode": "memory", "cache": "private"}
    stores = {name: {"sql": database | {"databaseName": name}} for name in ["main", "visibility"]}
    cluster = {"enabled": True, "initialFailoverVersion": 1}
    cluster |= {"rpcAddress": f"127.0.0.1:{ports[0]}", "httpAddress": f"127.0.0.1:{http_port}"}
    return {
        "log": {"stdout": True, "level": "warn"},
        "persistence": {
            "defaultStore": "main",
            "visibilityStore": "visibility",
            "numHistoryShards": 1,
            "datastores": stores,
        },
        "global": {"membership": {"broadcastAddress": "127.0.0.1"}},
        "services": services,
        "clusterMetadata": {
            "failoverVersionIncrement": 10,
            "masterClusterName": "active",
            "currentClusterName": "active",
            "clusterInformation": {"active": cluster},
        },
        "dynamicConfigClient": {"filepath": str(settings), "pollInterval": "1m"},
    }


@contextmanager
def running(command, log):
    """Runs a server. Yields a function that waits for a condition, and fails if the server exits or is too slow."""
    deadline = time.monotonic() + START_TIMEOUT

    def wait_until(condition):
        while not condition():
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)

    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield wait_until
        finally:
            process.kill()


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
