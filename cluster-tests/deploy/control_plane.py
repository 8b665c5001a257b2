"""A real Kubernetes control plane (etcd, API server, controller manager), and Helm releases in it."""

import base64
import json
import os
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request

from support import CHART, eventually, run

SERVER = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
SERVICE_SUBNET = "10.78.0.0/24"
GROUPS = {
    "statefulsets": "apis/apps/v1",
    "networkpolicies": "apis/networking.k8s.io/v1",
    "certificates": "apis/cert-manager.io/v1",
    "prometheusrules": "apis/monitoring.coreos.com/v1",
    "servicemonitors": "apis/monitoring.coreos.com/v1",
}


class ControlPlane:
    """Starts the processes, and points `helm` and `kubectl` at them through the environment."""

    def __init__(self, directory):
        self.directory = directory
        self.token = secrets.token_hex()
        self.tls = unverified_tls()
        self.processes = []
        self.write_credentials()
        self.spawn("etcd", "--data-dir=etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}")
        self.spawn(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            "--cert-dir=certificates",
            # Pods call it too, on the bridge of this network namespace.
            "--bind-address=0.0.0.0",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=https://test",
            f"--service-cluster-ip-range={SERVICE_SUBNET}",
            "--kubelet-preferred-address-types=InternalIP",
        )
        eventually(lambda: self.send("GET", "readyz"), "the API server is ready")
        flags = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0", "--flex-volume-plugin-dir=flex"]
        self.spawn("kube-controller-manager", *flags, "--root-ca-file=certificates/apiserver.crt")

    def write_credentials(self):
        run("openssl", "genrsa", "-out", self.directory / "accounts.key", "2048")
        (self.directory / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = self.directory / "kubeconfig"
        path.touch(mode=0o600)
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        os.environ.update(KUBECONFIG=str(path), KUBECACHEDIR=str(self.directory / "cache"))

    def spawn(self, *command):
        with (self.directory / f"{command[0]}.log").open("w") as log:
            self.processes.append(subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log))

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def send(self, method, path, body=None):
        """Returns the body of the response, or None if the object does not exist."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        request = urllib.request.Request(f"{SERVER}/{path}", body and json.dumps(body).encode(), headers, method=method)
        try:
            with http_client(self.tls).open(request, timeout=60) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise OSError(f"{method} {path}: {error.read().decode()}") from error

    def define_resource(self, kind, group):
        """Adds a custom resource definition that accepts any content."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        version = {"name": "v1", "served": True, "storage": True, "schema": schema}
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        self.send("POST", "apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        eventually(lambda: plural in run("kubectl", "api-resources", f"--api-group={group}"), f"{kind} is served")


class Namespace:
    """A new namespace that enforces the restricted Pod Security Standard."""

    def __init__(self, control_plane, name):
        self.control_plane = control_plane
        self.name = name
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        control_plane.send("POST", "api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        eventually(lambda: self.get("serviceaccounts/default"), "pods can be created")

    def delete(self):
        self.control_plane.send("DELETE", f"api/v1/namespaces/{self.name}")

    def send(self, method, path, body=None):
        group = GROUPS.get(path.split("/")[0], "api/v1")
        response = self.control_plane.send(method, f"{group}/namespaces/{self.name}/{path}", body)
        return response and json.loads(response)

    def get(self, path):
        return self.send("GET", path)

    def objects(self, plural):
        """Returns all objects of a kind, by name."""
        return {item["metadata"]["name"]: item for item in self.get(plural)["items"]}

    def secret(self, name):
        """Returns a Secret's decoded content, or None if it does not exist."""
        secret = self.get(f"secrets/{name}")
        return secret and {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}

    def create_secret(self, name, content):
        self.send("POST", "secrets", {"metadata": {"name": name}, "stringData": content})

    def helm(self, *arguments, **options):
        return run("helm", "--namespace", self.name, *arguments, **options)

    def deploy(self, release, values, chart=CHART):
        """Installs or upgrades a release, and returns Helm's output with the notes."""
        return self.helm(
            "upgrade", "--install", "--reset-values", "--values=-", release, chart, input=json.dumps(values)
        )


def unverified_tls():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def http_client(tls):
    """Returns a client that ignores the proxies of the environment."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
