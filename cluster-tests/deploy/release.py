"""A Helm release named bristlecone, whose pods run."""

import json
import ssl
import urllib.request

from control_plane import http_client

# Shorter waits than the defaults, to save time.
QUICK = {"shutdownDelaySeconds": 1, "replaceAfter": "2s"}


class Release:
    def __init__(self, kubelet):
        self.kubelet = kubelet
        self.namespace = kubelet.namespace
        self.address = f"bristlecone.{self.namespace.name}.svc:7233"

    def deploy(self, values):
        return self.namespace.deploy("bristlecone", QUICK | values)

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

        return self.kubelet.wait_until(f"GET {path} succeeds", attempt)

    def cli(self, *arguments):
        """Runs a command in the first pod until it succeeds, and returns its JSON output."""

        def attempt():
            pod = self.kubelet.pods.get("bristlecone-0")
            return pod and json.loads(pod.container.exec("bristlecone", *arguments, "--output=json"))

        return self.kubelet.wait_until(f"`{' '.join(arguments)}` succeeds", attempt)

    def wait_until_healthy(self, count):
        """Waits until there are `count` ready pods, which are the members of a healthy cluster. Returns its status."""

        def healthy_status():
            pods = [pod for pod in self.kubelet.pods.values() if pod.labels["app.kubernetes.io/component"] == "server"]
            if len(pods) != count or not all(pod.is_ready for pod in pods):
                return None
            status = self.cli("cluster", "status")
            members = [node for node in status["nodes"] if node["state"] != "removed"]
            return status["healthy"] and len(members) == count and status

        return self.kubelet.wait_until(f"{count} pods form a healthy cluster", healthy_status)
