"""The two sides of a migration: a real Temporal, and a cluster of ours. Both have the methods of `Side`."""

import asyncio
import inspect
import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from temporalio.client import Client, TLSConfig
from temporalio.service import RPCError

from harness import NODES, PROGRAM, TIMEOUT, Cluster, eventually, unique
from launch import CACHE_SETTINGS, free_ports, newer_config, running
from release import IS_NEWER, NEWER_SERVER

SETTINGS = CACHE_SETTINGS | {
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1000,
    "frontend.namespaceRPS.visibility": 1000,
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
}
# What Temporal has for those keys unless it is tuned for tests.
DEFAULT_SETTINGS = {
    "system.forceSearchAttributesCacheRefreshOnRead": False,
    "system.namespaceCacheRefreshInterval": "2s",
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1,
    "frontend.namespaceRPS.visibility": 10,
    "matching.numTaskqueueReadPartitions": 4,
    "matching.numTaskqueueWritePartitions": 4,
}
# The HTTP/2 frame that asks a client to make its next calls on a new connection.
GO_AWAY = bytes.fromhex("000008 07 00 00000000 7fffffff 00000000")
# `is_global_namespace_enabled: true`, to be appended to the cluster's stored record.
GLOBAL_NAMESPACES = b"\x48\x01"


class Side:
    """What the tests do with either server."""

    def variables(self):
        """Returns the environment variables that point a CLI at this server."""
        raise NotImplementedError

    def run(self, *command, succeeds=True, input=None, timeout=2 * TIMEOUT):
        """Runs a command with `variables`. Returns its output, or both its streams if it is meant to fail."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TEMPORAL_")}
        options = {"capture_output": True, "text": True, "input": input, "timeout": timeout}
        result = subprocess.run(list(map(str, command)), env=environment | self.variables(), **options)
        assert (result.returncode == 0) == succeeds, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout if succeeds else result.stdout + result.stderr

    def temporal(self, *arguments, **options):
        """Runs a `temporal` command; see `run`."""
        return self.run("temporal", *arguments, **options)


class Temporal(Side):
    """A running server; see `temporal_server`. `address` is its frontend, without TLS or authorization."""

    def __init__(self, port, http_port):
        self.address, self.http_address = f"127.0.0.1:{port}", f"127.0.0.1:{http_port}"

    def variables(self):
        return {"TEMPORAL_ADDRESS": self.address}

    async def connect(self, namespace, **options):
        return await Client.connect(self.address, namespace=namespace, **options)

    def create_namespace(self, prefix, **search_attributes):
        """Registers a namespace with a unique name, and returns the name. Attributes are like `Customer="Keyword"`."""
        name = unique(prefix)
        self.temporal("operator", "namespace", "create", "-n", name, "--retention=24h")
        for attribute, kind in search_attributes.items():
            command = "operator", "search-attribute", "create", "-n", name, f"--name={attribute}", f"--type={kind}"
            eventually(lambda: self.temporal(*command), "a search attribute")
        query = " AND ".join(f"{attribute} IS NULL" for attribute in search_attributes)
        eventually(lambda: self.temporal("workflow", "count", "-n", name, f"--query={query}"), "the namespace")
        return name


class Bristlecone(Cluster, Side):
    """Three nodes, which also serve HTTP. `rpc` and the other methods of `Cluster` need a secured cluster."""

    PORT_NAMES = (*Cluster.PORT_NAMES, "http", "metrics")
    SECURITY_FLAGS = ("tls-dir", "auth-config", "admin-key-file", "join-token-file")

    def __init__(self, directory, is_secured=True, flags=None):
        super().__init__(directory)
        self.is_secured, self.extra_flags = is_secured, flags or {}
        self.dynamic_config = directory / "dynamic.yaml"
        self.dynamic_config.write_text("{}")

    def flags(self, n):
        flags = super().flags(n) | {"http-port": self.ports[n]["http"], "metrics-port": self.ports[n]["metrics"]}
        flags = {name: value for name, value in flags.items() if self.is_secured or name not in self.SECURITY_FLAGS}
        return flags | {"dynamic-config": self.dynamic_config} | self.extra_flags

    def variables(self):
        address = {"TEMPORAL_ADDRESS": self.address(min(self.processes))}
        security = {"TEMPORAL_API_KEY": self.admin_key, "TEMPORAL_TLS_SERVER_CA_CERT_PATH": str(self.certs / "ca.crt")}
        return address | security if self.is_secured else address

    def cli(self, *arguments, **options):
        """Runs a `bristlecone` command as the admin, on the first node that runs; see `run`."""
        return self.run(PROGRAM, *arguments, **options)

    def migrate(self, command, namespace, *arguments, **options):
        """Runs `bristlecone migrate COMMAND`."""
        return self.cli("migrate", command, "--namespace", namespace, *arguments, **options)

    async def connect(self, namespace, n=1, **options):
        """Returns an SDK client of a node. It is the admin's, unless `options` have an `api_key`."""
        if self.is_secured:
            tls = TLSConfig(server_root_ca_cert=(self.certs / "ca.crt").read_bytes())
            options = {"tls": tls, "api_key": self.admin_key} | options
        return await Client.connect(self.address(n), namespace=namespace, **options)

    def _serves(self):
        return super()._serves() if self.is_secured else self.cli("cluster", "health")


class Balancer:
    """Relays HTTP/2 without TLS to the first of its `targets` that accepts, beginning with another each time."""

    def __init__(self, *targets):
        self.targets, self.clients = list(targets), set()

    async def __aenter__(self):
        self.server = await asyncio.start_server(self._relay, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self.server.close()
        self.switch()

    def switch(self, *targets):
        """Breaks all connections, and sends new ones to `targets`."""
        self.targets = list(targets)
        for client in self.clients:
            client.transport.abort()

    @contextmanager
    def draining(self, *targets):
        """Sends new calls to `targets`. Those in flight go on, until the block ends and their connections break."""
        self.targets, old = list(targets), list(self.clients)
        for client in old:
            client.write(GO_AWAY)
        yield
        for client in old:
            client.transport.abort()

    async def _relay(self, reader, writer):
        self.targets = self.targets[1:] + self.targets[:1]
        for target in self.targets:
            with suppress(OSError):
                far_reader, far_writer = await asyncio.open_connection(*target.split(":"))
                self.clients.add(writer)
                await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer, in_frames=True))
                self.clients.remove(writer)
                break
        writer.close()

    async def _copy(self, reader, writer, in_frames=False):
        with suppress(OSError, EOFError):
            while data := await (reader.readexactly(9) if in_frames else reader.read(1 << 16)):
                writer.write(data + await reader.readexactly(int.from_bytes(data[:3]) if in_frames else 0))
                await writer.drain()
        writer.close()


@contextmanager
def bristlecone_cluster(**options):
    """Runs a `Bristlecone`, and fails if a node has exited by itself."""
    with tempfile.TemporaryDirectory(prefix="migration-") as directory:
        cluster = Bristlecone(Path(directory), **options)
        try:
            cluster.start_all()
            yield cluster
        finally:
            crashed = [n for n, process in cluster.processes.items() if process.poll() is not None]
            for n in NODES:
                cluster.kill(n)
            assert not crashed, (cluster.directory / f"n{crashed[0]}.log").read_text()[-2000:]


@contextmanager
def temporal_server(accepts_imports=True, settings=None):
    """Runs a `Temporal`: the CLI's development server, or the newer release on PostgreSQL if this run is for that.

    `accepts_imports` is its `enableGlobalNamespace`, which an export needs. `settings` are dynamic configuration.
    """
    with tempfile.TemporaryDirectory(prefix="temporal-") as directory:
        start = newer_server if IS_NEWER else development_server
        with start(Path(directory), accepts_imports, SETTINGS | (settings or {})) as server:
            yield server


@contextmanager
def development_server(directory, accepts_imports, settings):
    port, http_port = free_ports(2)
    log, database = directory / "log", directory / "temporal.db"
    command = ["temporal", "server", "start-dev", "--headless", "--ip=127.0.0.1", f"--port={port}"]
    command += [f"--http-port={http_port}", f"--db-filename={database}", "--sqlite-pragma=synchronous=off"]
    command += [f"--dynamic-config-value={key}={json.dumps(value)}" for key, value in settings.items()]
    if accepts_imports:
        # The development server has no flag for it, but follows its database.
        with running(command, log) as wait_until:
            wait_until(lambda: "Server:" in log.read_text())
        with closing(sqlite3.connect(database)) as connection, connection:
            [[record]] = connection.execute("SELECT data FROM cluster_metadata_info")
            connection.execute("UPDATE cluster_metadata_info SET data = ?", [record + GLOBAL_NAMESPACES])
            connection.execute("DELETE FROM cluster_membership")
    with running(command, log) as wait_until:
        wait_until(lambda: "Server:" in log.read_text())
        yield Temporal(port, http_port)


@contextmanager
def newer_server(directory, accepts_imports, settings):
    with ExitStack() as stack:
        stores = stack.enter_context(postgres(directory))
        port, http_port, *internal_ports = free_ports(9)
        config = newer_config([port, *internal_ports], http_port, directory / "settings.yaml")
        config["persistence"] |= {"datastores": stores, "numHistoryShards": 4}
        config["clusterMetadata"]["enableGlobalNamespace"] = accepts_imports
        # JSON is valid YAML.
        (directory / "temporal.yaml").write_text(json.dumps(config))
        (directory / "settings.yaml").write_text(json.dumps({key: [{"value": it}] for key, it in settings.items()}))
        command = [NEWER_SERVER, "--config-file", directory / "temporal.yaml", "--allow-no-auth", "start"]
        wait_until = stack.enter_context(running(command, directory / "log"))
        create = ["temporal", "operator", "namespace", "create", "-n", "default", f"--address=127.0.0.1:{port}"]
        wait_until(lambda: subprocess.run(create, capture_output=True, timeout=TIMEOUT).returncode == 0)
        yield Temporal(port, http_port)


@contextmanager
def postgres(directory):
    """Runs PostgreSQL with the newer release's schemas. Yields the `datastores` of Temporal's configuration."""
    [port] = free_ports(1)
    programs = Path(shutil.which("postgres")).resolve().parent
    # PostgreSQL refuses to run as root. A user namespace gives it another user id.
    user = ["unshare", "--map-user=1000"] if os.geteuid() == 0 else []
    data, address = directory / "postgres", f"127.0.0.1:{port}"
    subprocess.run([*user, programs / "initdb", "-NU", "temporal", "-E", "UTF8", data], check=True, capture_output=True)
    command = [*user, programs / "postgres", "-D", data, "-Fp", str(port), "-h", "127.0.0.1", "-k", ""]
    with running(command, directory / "postgres.log") as wait_until:
        client = [programs / "psql", f"postgresql://temporal@{address}/postgres", "-c", ""]
        wait_until(lambda: subprocess.run(client, capture_output=True).returncode == 0)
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


async def until(check, description):
    """Like `eventually`, for an asynchronous test. A `check` that is not a coroutine function runs on a thread."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if outcome := await (check() if inspect.iscoroutinefunction(check) else asyncio.to_thread(check)):
                return outcome
        except (AssertionError, RPCError) as error:
            outcome = error
        assert time.monotonic() < deadline, f"timed out waiting for {description}: {outcome}"
        await asyncio.sleep(0.1)
