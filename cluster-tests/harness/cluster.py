"""A cluster of real Bristlecone processes."""

import http.client
import json
import shutil
import ssl
import subprocess
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from temporalio.client import Client, TLSConfig

from harness.environment import PROGRAM, inherited_variables
from harness.errors import ALREADY_EXISTS, TRANSIENT_CODES, UNAVAILABLE, RpcError
from harness.ports import free_port, is_listening
from harness.process import Endpoint, Process, unique
from harness.wait import TIMEOUT, eventually

# The numbers of the nodes of a cluster of the default size.
NODES = (1, 2, 3)
PORT_NAMES = ("api", "internal", "ui", "http")
# The nodes' `--set`, unless a cluster's flags replace it.
SETTINGS = (
    "history.archivalProcessorArchiveDelay=100ms",
    "frontend.enableBatchOperationsForStandaloneActivities=true",
    'component.callbacks.allowedAddresses=[{"Pattern":"127.0.0.1:*","AllowInsecure":true}]',
)


def node_ports(names=PORT_NAMES):
    """Allocates the ports of one node."""
    return {name: free_port() for name in names}


class Cluster(Endpoint):
    """Nodes with numbers from 1, by default with TLS and authorization. `rpc` calls node 1, so kill another one.

    A `with` block starts the nodes and waits until they serve. At its end it kills them, deletes `directory`, and fails
    if a node has exited by itself.

    `flags` are added to those of every node; see the method of that name. `dynamic_config` is the first content of the
    nodes' dynamic configuration file. `ports` has the `node_ports` of each node, if they must be known in advance.
    """

    # With "metrics", a subclass's nodes serve metrics.
    PORT_NAMES = PORT_NAMES

    def __init__(self, *, size=3, is_secured=True, flags=None, dynamic_config=None, ports=None):
        self.directory = Path(tempfile.mkdtemp(prefix="cluster-"))
        self.size, self.is_secured, self.extra_flags = size, is_secured, flags or {}
        self.ports = ports or {n: node_ports(self.PORT_NAMES) for n in range(1, size + 1)}
        # The nodes that have been started, and not killed or stopped since.
        self.processes = {}
        self.dynamic_config = self.directory / "dynamic.yaml" if dynamic_config else None
        if dynamic_config:
            self.dynamic_config.write_text(dynamic_config)
        self.certs = self.directory / "certs"
        handlers = [urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()]
        if is_secured:
            subprocess.run([PROGRAM, "cert", "init", "--dir", self.certs], check=True, capture_output=True)
            self.admin_key = (self.certs / "admin-key").read_text().strip()
            tls = ssl.create_default_context(cafile=self.certs / "ca.crt")
            handlers.append(urllib.request.HTTPSHandler(context=tls))
        self.http = urllib.request.build_opener(*handlers)

    def __enter__(self):
        try:
            self.start_all()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_):
        try:
            self._require_running()
        finally:
            self.close()

    def close(self):
        """Kills all nodes, and deletes their data."""
        self.kill_all()
        shutil.rmtree(self.directory, ignore_errors=True)

    # ------------------------------------------------------------ configuration

    def address(self, n=1, port="api"):
        return f"127.0.0.1:{self.ports[n][port]}"

    def url(self, n=1):
        """Returns the origin of a node's console."""
        return f"{'https' if self.is_secured else 'http'}://{self.address(n, 'ui')}"

    def data_dir(self, n):
        return self.directory / f"n{n}"

    def log_file(self, n):
        return self.directory / f"n{n}.log"

    def flags(self, n):
        """Returns a node's flags without their dashes. A value of None omits the flag, and True makes it a switch."""
        flags = {
            "node-name": f"n{n}",
            "listen": self.address(n),
            "internal-listen": self.address(n, "internal"),
            "archival-uri": f"file://{self.directory}/archive",
            "set": ",".join(SETTINGS),
            "dynamic-config": self.dynamic_config,
        }
        flags |= {f"{name}-port": self.ports[n].get(name) for name in ("ui", "http", "metrics")}
        if self.size == 1 and n == 1:
            flags["bootstrap"] = True
        else:
            # The first nodes create the cluster together. With the same flags, later ones join it.
            flags["bootstrap-expect"] = self.size
            flags["join"] = ",".join(self.address(other, "internal") for other in self.ports)
        if self.is_secured:
            flags |= {
                "tls-dir": self.certs,
                "auth-config": self.certs / "auth.toml",
                "admin-key-file": self.certs / "admin-key",
                "join-token-file": self.certs / "join-token",
            }
        return flags | self.extra_flags

    def arguments(self, n):
        """Returns a node's `flags` as arguments."""
        flags = {name: value for name, value in self.flags(n).items() if value is not None}
        return [f"--{name}" if value is True else f"--{name}={value}" for name, value in flags.items()]

    def command(self, n):
        return [PROGRAM, "start", f"--data-dir={self.data_dir(n)}", *self.arguments(n)]

    def environment(self, n):
        """Returns the environment variables of a node."""
        return inherited_variables()

    # ------------------------------------------------------------ nodes

    def start(self, n):
        """Starts a node unless it is running, and does not wait for it."""
        if n not in self.processes:
            self.processes[n] = Process(self.command(n), self.log_file(n), env=self.environment(n))

    def restart(self, n):
        """Starts a node unless it is running, and waits until it accepts connections. It may not be ready yet."""
        self.start(n)
        self.processes[n].wait_until(lambda: is_listening(self.ports[n]["api"]), f"node {n} to listen")

    def start_all(self):
        """Starts the nodes that are not running, and waits until every shard serves."""
        for n in self.ports:
            self.start(n)
        eventually(self.serves, "the cluster to serve")

    def add(self):
        """Starts a new node, waits until it has joined and the cluster is healthy, and returns its number."""
        n = max(self.ports) + 1
        self.ports[n] = node_ports(self.PORT_NAMES)
        self.start(n)
        self.wait_until_healthy()
        return n

    def kill(self, n):
        """Sends SIGKILL to a node, and waits for it to exit."""
        if process := self.processes.pop(n, None):
            process.close()

    def kill_all(self):
        for n in list(self.processes):
            self.kill(n)

    def stop(self, n):
        """Stops a node gracefully, and waits for it to exit."""
        with self.processes.pop(n) as process:
            process.terminate()
            process.wait(TIMEOUT)

    def wait_until_healthy(self):
        """Waits until all nodes are ready members of a healthy cluster, and returns its `status`."""
        return eventually(self._healthy_status, "a healthy cluster")

    def serves(self):
        """The condition for which `start_all` waits."""
        if not self.is_secured:
            return self._healthy_status()
        self._require_running()
        # The session is for `rpc`.
        self._post("session", {"credential": self.admin_key})
        self._post("rpc/CountWorkflowExecutions", {"namespace": "default"})
        return len(self._post("rpc/ClusterStatus", {}).get("nodes", {})) == len(self.ports)

    def _healthy_status(self):
        self._require_running()
        status = self.status()
        health = [node["health"] for node in status["nodes"]]
        assert health == ["ready"] * len(self.ports), status["nodes"]
        return status

    def _require_running(self):
        for process in self.processes.values():
            process.require_running()

    # ------------------------------------------------------------ clients

    def variables(self, n=None):
        """Returns the variables that connect a client as the admin, by default to the first node that runs."""
        variables = {"TEMPORAL_ADDRESS": self.address(n or min(self.processes))}
        if self.is_secured:
            variables["TEMPORAL_API_KEY"] = self.admin_key
            variables["TEMPORAL_TLS_SERVER_CA_CERT_PATH"] = str(self.certs / "ca.crt")
        return variables

    async def connect(self, namespace="default", n=1, **options):
        """Returns an SDK client of a node. It is the admin's, unless `options` have an `api_key`."""
        if self.is_secured:
            tls = TLSConfig(server_root_ca_cert=(self.certs / "ca.crt").read_bytes())
            options = {"tls": tls, "api_key": self.admin_key} | options
        return await Client.connect(self.address(n), namespace=namespace, **options)

    def cli(self, *arguments, **options):
        """Runs a `bristlecone` command as the admin; see `run`."""
        return self.run(PROGRAM, *arguments, **options)

    def status(self):
        """Returns the JSON of `cluster status`. Fails an assertion if the cluster is not healthy."""
        return json.loads(self.cli("cluster", "status", "--allow-too-few-nodes", "--output=json"))

    def verify_visibility(self):
        """Fails unless the visibility index matches the workflows, which it must after any workload."""
        self.cli("visibility", "verify")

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
        failures = []

        def attempt():
            try:
                # In a list, because an empty response is falsy.
                return [self._post(f"rpc/{method}", request)]
            except RpcError as error:
                if error.code not in TRANSIENT_CODES:
                    raise
                failures.append(error)

        try:
            return eventually(attempt, method, retry_on=())[0]
        except AssertionError:
            raise failures[-1] from None

    def create(self, method, **request):
        """Like `rpc`, but accepts ALREADY_EXISTS, which is the response to a retry of a call that took effect."""
        try:
            self.rpc(method, **request)
        except RpcError as error:
            if error.code != ALREADY_EXISTS:
                raise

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
            raise RpcError(UNAVAILABLE, error) from None
