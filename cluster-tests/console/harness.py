"""A secured three-node cluster, and a blocking client for it. The fixtures in conftest.py provide both."""

import asyncio
import http.client
import json
import os
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
import uuid
from pathlib import Path

from temporalio.client import Client, RetryConfig, TLSConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PROGRAM = os.environ.get("BRISTLECONE_BIN", str(TARGET / "release" / "bristlecone"))
NODES = (1, 2, 3)
# Seconds that any one wait may take.
TIMEOUT = 90
# Below the ephemeral range, so that no other socket takes the port of a node while it is down.
PORTS = range(18_000, 19_000)
# UNAVAILABLE, DEADLINE_EXCEEDED and RESOURCE_EXHAUSTED.
TRANSIENT_CODES = (14, 4, 8)
# For a `Worker` or a `Replayer`. Outside debug mode, the SDK takes a stall of 2 s for a deadlock, and fails the task.
WORKFLOW_OPTIONS = {"workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}


class RpcError(Exception):
    """A failed call. `code` is its gRPC status code."""

    def __init__(self, code, message):
        super().__init__(f"code {code}: {message}")
        self.code = code


class Cluster:
    """Three nodes with TLS and authorization. Node 1 serves the tests' pages and clients, so kill another one."""

    PORT_NAMES = ("api", "internal", "ui")

    def __init__(self, directory):
        self.directory = directory
        self.certs = directory / "certs"
        self.processes = {}
        ports = free_ports()
        self.ports = {n: {name: next(ports) for name in self.PORT_NAMES} for n in NODES}
        subprocess.run([PROGRAM, "cert", "init", "--dir", self.certs], check=True, capture_output=True)
        self.admin_key = (self.certs / "admin-key").read_text().strip()
        tls = ssl.create_default_context(cafile=self.certs / "ca.crt")
        handlers = urllib.request.HTTPSHandler(context=tls), urllib.request.ProxyHandler({})
        self.http = urllib.request.build_opener(*handlers, urllib.request.HTTPCookieProcessor())

    def address(self, n=1, port="api"):
        return f"127.0.0.1:{self.ports[n][port]}"

    def url(self, n=1):
        """Returns the origin of a node's console."""
        return f"https://{self.address(n, 'ui')}"

    def flags(self, n):
        """Returns the flags of `bristlecone start` for a node, without their dashes."""
        return {
            "data-dir": self.directory / f"n{n}",
            "node-name": f"n{n}",
            "listen": self.address(n),
            "internal-listen": self.address(n, "internal"),
            "ui-port": self.ports[n]["ui"],
            "bootstrap-expect": len(NODES),
            "join": ",".join(self.address(other, "internal") for other in NODES),
            "tls-dir": self.certs,
            "auth-config": self.certs / "auth.toml",
            "admin-key-file": self.certs / "admin-key",
            "join-token-file": self.certs / "join-token",
            "archival-uri": f"file://{self.directory}/archive",
            "set": "history.archivalProcessorArchiveDelay=100ms,"
            "frontend.enableBatchOperationsForStandaloneActivities=true,"
            'component.callbacks.allowedAddresses=[{"Pattern":"127.0.0.1:*","AllowInsecure":true}]',
        }

    def environment(self, n):
        """Returns the environment variables of a node."""
        return dict(os.environ)

    def start(self, n):
        """Starts a node unless it is running, and does not wait for it."""
        if n in self.processes:
            return
        command = [PROGRAM, "start", *(f"--{name}={value}" for name, value in self.flags(n).items())]
        with open(self.directory / f"n{n}.log", "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.processes[n] = subprocess.Popen(command, env=self.environment(n), **streams)

    def kill(self, n):
        """Sends SIGKILL to a node, and waits for it to exit."""
        if process := self.processes.pop(n, None):
            process.kill()
            process.wait()

    def start_all(self):
        """Starts the nodes that are not running, and waits until every shard serves."""
        for n in NODES:
            self.start(n)
        eventually(self._serves, "the cluster to serve")

    def cli(self, *arguments):
        """Runs a `bristlecone` command as the admin, and returns its output."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TEMPORAL_")}
        environment |= {
            "TEMPORAL_ADDRESS": self.address(),
            "TEMPORAL_API_KEY": self.admin_key,
            "TEMPORAL_TLS_SERVER_CA_CERT_PATH": str(self.certs / "ca.crt"),
        }
        result = subprocess.run([PROGRAM, *arguments], env=environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def create_key(self, name, role, namespace=None):
        """Returns a new API key with a role in one namespace, or for the cluster."""
        scope = ["--namespace", namespace] if namespace else ["--cluster"]
        return eventually(lambda: self.cli("auth", "key", "create", name, "--role", role, *scope), "a key").strip()

    def create_namespace(self, prefix, **settings):
        """Registers a namespace with a unique name, and returns the name. `settings` are fields of the request."""
        name = unique(prefix)
        self.create("RegisterNamespace", namespace=name, workflowExecutionRetentionPeriod="86400s", **settings)
        return name

    def rpc(self, method, **request):
        """Calls a method as the admin, with proto JSON fields, and retries transient failures. Raises `RpcError`."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                return self._post(f"rpc/{method}", request)
            except RpcError as error:
                if error.code not in TRANSIENT_CODES or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)

    def create(self, method, **request):
        """Like `rpc`, but accepts ALREADY_EXISTS, which is the response to a retry of a call that took effect."""
        try:
            self.rpc(method, **request)
        except RpcError as error:
            if error.code != 6:
                raise

    def _serves(self):
        for n, process in self.processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"node {n} exited:\n{(self.directory / f'n{n}.log').read_text()[-2000:]}")
        self._post("session", {"credential": self.admin_key})
        self._post("rpc/CountWorkflowExecutions", {"namespace": "default"})
        return len(self._post("rpc/ClusterStatus", {}).get("nodes", {})) == len(NODES)

    def _post(self, path, body):
        headers = {"Content-Type": "application/json", "X-Bristlecone-Console": "1", "Origin": self.url()}
        request = urllib.request.Request(f"{self.url()}/console/{path}", json.dumps(body).encode(), headers)
        try:
            with self.http.open(request, timeout=TIMEOUT) as response:
                return json.loads(response.read() or "{}")
        except urllib.error.HTTPError as error:
            status = json.load(error)
            raise RpcError(status.get("code"), status.get("message")) from None
        except (OSError, http.client.HTTPException) as error:
            raise RpcError(14, error) from None


class BlockingClient:
    """Runs the asynchronous SDK on its own thread, because Playwright occupies the main thread's event loop.

    `sdk` is a client of the `default` namespace: `handle = client.run(client.sdk.start_workflow(...))`.
    """

    def __init__(self, cluster):
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.workers = []
        tls = TLSConfig(server_root_ca_cert=(cluster.certs / "ca.crt").read_bytes())
        # By default, the SDK gives up after 10 s, which a stall and the election after it can exceed.
        retries = RetryConfig(max_interval_millis=1000, max_elapsed_time_millis=TIMEOUT * 1000, max_retries=TIMEOUT)
        self.sdk = self.run(Client.connect(cluster.address(), tls=tls, api_key=cluster.admin_key, retry_config=retries))

    def run(self, coroutine):
        """Waits for a coroutine, and returns its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(TIMEOUT)

    def start_worker(self, task_queue, namespace="default", **options):
        """Runs a worker until the session ends. `options` are those of `Worker`, such as `workflows`."""
        if "deployment_config" not in options:
            # By default, the SDK hashes all loaded modules for this, which is slow.
            options.setdefault("build_id", "test")

        async def start():
            sdk = Client(**{**self.sdk.config(), "namespace": namespace})
            worker = Worker(sdk, task_queue=task_queue, **WORKFLOW_OPTIONS, **options)
            self.workers.append((worker, asyncio.create_task(worker.run())))

        self.run(start())

    def close(self):
        async def stop():
            stopping = [asyncio.create_task(worker.shutdown()) for worker, _ in self.workers]
            if stopping:
                # A worker cannot finish its shutdown if a failed test has left the cluster without a quorum.
                await asyncio.wait(stopping, timeout=TIMEOUT / 2)
            # A thread that is still making calls would delay the exit once the cluster is gone.
            await self.loop.shutdown_default_executor()

        self.run(stop())


def eventually(check, description):
    """Returns the first truthy result of `check`, which may also fail an assertion or a call until then."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if outcome := check():
                return outcome
        except (AssertionError, RpcError) as error:
            outcome = error
        assert time.monotonic() < deadline, f"timed out waiting for {description}: {outcome}"
        time.sleep(0.1)


def unique(prefix):
    return f"{prefix}-{uuid.uuid4().hex[:6]}"


def free_ports():
    for offset in range(len(PORTS)):
        port = PORTS[(os.getpid() * 101 + offset) % len(PORTS)]
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                yield port
