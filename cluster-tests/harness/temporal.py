"""Temporal's own servers: the CLI's development server, or a newer release if the environment names one."""

import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from temporalio.client import Client

from harness.environment import NEWER_SERVER
from harness.ports import free_port
from harness.process import Endpoint, Process, unique
from harness.wait import eventually

IS_NEWER = bool(NEWER_SERVER)
RELEASE = "1.32" if IS_NEWER else "1.31"
# These make Temporal's services see each other's changes soon. Its development server sets such keys by itself.
CACHE_SETTINGS = {
    "system.forceNexusEndpointRefreshOnRead": True,
    "system.forceSearchAttributesCacheRefreshOnRead": True,
    "system.namespaceCacheRefreshInterval": "500ms",
}
# `is_global_namespace_enabled: true`, to be appended to the cluster's stored record.
GLOBAL_NAMESPACES = b"\x48\x01"


class Temporal(Endpoint):
    """A running server; see `temporal_server`. `address` is its frontend, without TLS or authorization."""

    def __init__(self):
        self.port, self.http_port = free_port(), free_port()
        self.address, self.http_address = f"127.0.0.1:{self.port}", f"127.0.0.1:{self.http_port}"

    def variables(self):
        return {"TEMPORAL_ADDRESS": self.address}

    async def connect(self, namespace, **options):
        return await Client.connect(self.address, namespace=namespace, **options)

    def create_namespace(self, prefix, **search_attributes):
        """Registers a namespace with a unique name, and returns the name. Attributes are like `Customer="Keyword"`."""
        name = unique(prefix)
        self.temporal("operator", "namespace", "create", "-n", name, "--retention=24h")
        self.add_search_attributes(name, search_attributes)
        return name

    def add_search_attributes(self, namespace, search_attributes):
        """Adds attributes, and waits until the namespace can be searched by them."""
        for attribute, kind in search_attributes.items():
            command = "operator", "search-attribute", "create", "-n", namespace, f"--name={attribute}", f"--type={kind}"
            eventually(lambda command=command: self.temporal(*command), "a search attribute")
        query = " AND ".join(f"{attribute} IS NULL" for attribute in search_attributes)
        eventually(lambda: self.temporal("workflow", "count", "-n", namespace, f"--query={query}"), "the namespace")


@contextmanager
def temporal_server(settings, *, search_attributes=None, is_persistent=False, accepts_imports=False):
    """Runs a `Temporal` with dynamic configuration `settings`, and `search_attributes` in the namespace `default`.

    A persistent server uses an SQLite file, or PostgreSQL if it is the newer release. `accepts_imports` is its
    `enableGlobalNamespace`, which an export needs, and requires a persistent server.
    """
    server, start = Temporal(), _newer_server if IS_NEWER else _development_server
    with (
        tempfile.TemporaryDirectory(prefix="temporal-") as directory,
        start(server, Path(directory), settings, search_attributes or {}, is_persistent, accepts_imports),
    ):
        yield server


@contextmanager
def _development_server(server, directory, settings, search_attributes, is_persistent, accepts_imports):
    database = directory / "temporal.db"
    command = ["temporal", "server", "start-dev", "--headless", "--ip=127.0.0.1", f"--port={server.port}"]
    command += [f"--http-port={server.http_port}", *development_flags(settings, search_attributes)]
    if is_persistent:
        command += [f"--db-filename={database}", "--sqlite-pragma=synchronous=off"]

    @contextmanager
    def running(log):
        with Process(command, directory / log) as process:
            # It prints its address once the namespace and the search attributes exist.
            process.wait_until(lambda: "Server:" in process.output(), "Temporal to start")
            yield

    if accepts_imports:
        # The development server has no flag for it, but follows its database.
        with running("setup.log"):
            pass
        with closing(sqlite3.connect(database)) as connection, connection:
            [[record]] = connection.execute("SELECT data FROM cluster_metadata_info")
            connection.execute("UPDATE cluster_metadata_info SET data = ?", [record + GLOBAL_NAMESPACES])
            connection.execute("DELETE FROM cluster_membership")
    with running("temporal.log"):
        yield


def development_flags(settings, search_attributes):
    """Returns flags for `start-dev`, which mean the same to Temporal and to Bristlecone."""
    flags = [f"--search-attribute={attribute}={kind}" for attribute, kind in search_attributes.items()]
    return flags + [f"--dynamic-config-value={key}={json.dumps(value)}" for key, value in settings.items()]


@contextmanager
def _newer_server(server, directory, settings, search_attributes, is_persistent, accepts_imports):
    config_file, settings_file = directory / "temporal.yaml", directory / "settings.yaml"
    config = _newer_config([server.port, *(free_port() for _ in range(7))], server.http_port, settings_file)
    config["clusterMetadata"]["enableGlobalNamespace"] = accepts_imports
    with ExitStack() as stack:
        if is_persistent:
            config["persistence"] |= {"datastores": stack.enter_context(_postgres(directory)), "numHistoryShards": 4}
        # JSON is valid YAML.
        config_file.write_text(json.dumps(config))
        settings_file.write_text(json.dumps({key: [{"value": it}] for key, it in (CACHE_SETTINGS | settings).items()}))
        command = [NEWER_SERVER, "--config-file", config_file, "--allow-no-auth", "start"]
        process = stack.enter_context(Process(command, directory / "temporal.log"))
        create = "operator", "namespace", "create", "-n", "default", "--retention=24h"
        process.wait_until(lambda: server.temporal(*create) is not None, "Temporal to start")
        server.add_search_attributes("default", search_attributes)
        yield


def _newer_config(ports, http_port, settings):
    """Configures one process with all services and no files. The first of the eight ports is the API's."""
    names = ["frontend", "history", "matching", "worker"]
    services = {
        name: {"rpc": {"grpcPort": port, "membershipPort": membership_port, "bindOnLocalHost": True}}
        for name, port, membership_port in zip(names, ports[:4], ports[4:], strict=True)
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
def _postgres(directory):
    """Runs PostgreSQL with the newer release's schemas. Yields the `datastores` of Temporal's configuration."""
    port = free_port()
    programs = Path(shutil.which("postgres")).resolve().parent
    # PostgreSQL refuses to run as root. A user namespace gives it another user id.
    user = ["unshare", "--map-user=1000"] if os.geteuid() == 0 else []
    data, address = directory / "postgres", f"127.0.0.1:{port}"
    subprocess.run([*user, programs / "initdb", "-NU", "temporal", "-E", "UTF8", data], check=True, capture_output=True)
    command = [*user, programs / "postgres", "-D", data, "-Fp", str(port), "-h", "127.0.0.1", "-k", ""]
    with Process(command, directory / "postgres.log") as process:
        client = [programs / "psql", f"postgresql://temporal@{address}/postgres", "-c", ""]
        process.wait_until(lambda: subprocess.run(client, capture_output=True).returncode == 0, "PostgreSQL")
        stores = {}
        for store, schema in [("main", "temporal"), ("visibility", "visibility")]:
            tool = [Path(NEWER_SERVER).with_name("sql"), "--plugin=postgres12", f"--port={port}", "--user=temporal"]
            tool += ["--endpoint=127.0.0.1", f"--database={store}"]
            steps = ["create"], ["setup-schema", "-v", "0.0"], ["update-schema", "-s", f"postgresql/v12/{schema}"]
            for step in steps:
                subprocess.run(tool + step, check=True, capture_output=True)
            connection = {"connectAddr": address, "connectProtocol": "tcp", "user": "temporal", "maxConns": 8}
            stores[store] = {"sql": connection | {"pluginName": "postgres12", "databaseName": store}}
        yield stores
