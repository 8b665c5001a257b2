"""A Helm release named bristlecone, whose pods run."""

import contextlib
import json
import os
import ssl
import subprocess
import threading
import urllib.request

from control_plane import http_client
from support import CHART, eventually, run

# Shorter waits than the defaults, to save time.
QUICK = {"shutdownDelaySeconds": 2, "replaceAfter": "2s"}
# An operator sees that a port is forwarded before using it, and ends the forwarding afterwards.
PREAMBLE = """
trap 'jobs -p | xargs -r kill' EXIT
export TEMPORAL_ADDRESS=127.0.0.1:7233
temporal() { until ss -ltn | grep -F "$TEMPORAL_ADDRESS"; do sleep 0.1; done; command temporal "$@"; }
"""


class Release:
    """Watches the server pods until `close`."""

    def __init__(self, namespace, directory):
        self.namespace, self.directory = namespace, directory
        self.address = f"bristlecone.{namespace.name}.svc:7233"
        # The manifests of the pods that exist, by name, and the last ones of deleted pods, in order.
        self.pods, self.deleted = {}, []
        # The number of ready pods after each change.
        self.ready_counts = []
        run("kubectl", "config", "set-context", "--current", "--namespace", namespace.name)
        query = "watch=true&resourceVersion=0&labelSelector=app.kubernetes.io/component=server"
        path = f"/api/v1/namespaces/{namespace.name}/pods?{query}"
        self.watch = subprocess.Popen(["kubectl", "get", "--raw", path], stdout=subprocess.PIPE)
        threading.Thread(target=self.follow_pods, daemon=True).start()

    def follow_pods(self):
        for event in map(json.loads, self.watch.stdout):
            name = event["object"]["metadata"]["name"]
            pods = self.pods | {name: event["object"]}
            if event["type"] == "DELETED":
                self.deleted.append(pods.pop(name))
            self.pods = pods
            self.ready_counts.append(sum(map(is_ready, pods.values())))

    def close(self):
        self.watch.kill()

    def exits(self):
        """Returns the name and exit code of each deleted pod."""
        return [(pod["metadata"]["name"], container(pod)["state"]["terminated"]["exitCode"]) for pod in self.deleted]

    def restarts(self):
        return sum(container(pod)["restartCount"] for pod in [*self.deleted, *self.pods.values()])

    @contextlib.contextmanager
    def keeping_a_quorum(self):
        """Checks that two of three pods are ready throughout a `with` block."""
        first = len(self.ready_counts)
        yield
        assert min(self.ready_counts[first:], default=3) >= 2, self.ready_counts[first:]

    def deploy(self, values):
        return self.namespace.deploy("bristlecone", QUICK | values)

    def shell(self, script):
        """Runs commands as an operator would, in this namespace, and returns their output."""
        env = {**os.environ, "CHART": str(CHART)}
        return run("bash", "-euo", "pipefail", "-c", PREAMBLE + script, cwd=self.directory, env=env)

    def ca(self):
        return self.namespace.secret("bristlecone-tls")["ca.crt"]

    def admin_key(self):
        return self.namespace.secret("bristlecone-admin-key")["key"]

    def get(self, path, service="bristlecone", port=7243):
        """Calls the HTTP API, or another port, through a Service until it succeeds, and returns the body."""
        url = f"https://{service}.{self.namespace.name}.svc:{port}{path}"
        request = urllib.request.Request(url, None, {"Authorization": f"Bearer {self.admin_key()}"})

        def attempt():
            with http_client(ssl.create_default_context(cadata=self.ca())).open(request, timeout=30) as response:
                return response.read().decode()

        return eventually(attempt, f"GET {path} succeeds")

    def cli(self, *arguments):
        """Runs a command in the first pod until it succeeds, and returns its JSON output."""
        command = ["kubectl", "exec", "bristlecone-0", "--", "bristlecone", *arguments, "--output=json"]
        return eventually(lambda: json.loads(run(*command)), f"`{' '.join(arguments)}` succeeds")

    def wait_until_healthy(self, count):
        """Waits until there are `count` ready pods, which are the members of a healthy cluster. Returns its status."""

        def healthy_status():
            if list(map(is_ready, self.pods.values())) != [True] * count:
                return None
            status = self.cli("cluster", "status")
            members = [node for node in status["nodes"] if node["state"] != "removed"]
            return status["healthy"] and len(members) == count and status

        return eventually(healthy_status, f"{count} pods form a healthy cluster")


def container(pod):
    return pod["status"].get("containerStatuses", [{}])[0]


def is_ready(pod):
    return container(pod).get("ready", False) and "deletionTimestamp" not in pod["metadata"]
