"""Stands in for the scheduler, kubelet, volume driver, cluster DNS and kube-proxy of one namespace.

It runs each pod with the command, environment, user, volumes and probes of its spec, and reports its status, so the
real StatefulSet controller paces updates. It does not enforce resource limits, seccomp profiles or network policies.
"""

import contextlib
import itertools
import os
import re
import selectors
import shlex
import signal
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone

from containers import Container
from control_plane import http_client, unverified_tls
from support import CHART, run, until

UNITS = {"Mi": 1 << 20, "Gi": 1 << 30}
# Replaces the two kubectl commands that need a kubelet's API. Instead of a forwarded port, clients use the Service.
# `exec` retries, because a health check may run during an election.
KUBECTL = """
kubectl() {
  if [ "$1" = --namespace ]; then shift 2; fi
  case $1 in
    exec) for _ in {1..60}; do sh "$2.exec" "${@:4}" && return; sleep 0.5; done; return 1 ;;
    port-forward) ;;
    *) command kubectl --namespace "$HELM_NAMESPACE" "$@" ;;
  esac
}
export TEMPORAL_ADDRESS=bristlecone.$HELM_NAMESPACE.svc:7233
"""


class Kubelet:
    """Runs the namespace's pods until `stop`. `images` maps repository names to images."""

    def __init__(self, namespace, network, images, directory):
        self.namespace, self.network, self.images, self.directory = namespace, network, images, directory
        # The pods that run, by name, and those that have been deleted, in order.
        self.pods = {}
        self.deleted = []
        self.proxies = {}
        self.stopping = threading.Event()
        self.loop = ThreadPoolExecutor(1).submit(self.run)

    def wait_until(self, what, condition):
        """Like `until`, but fails at once if the kubelet has."""
        return until(what, lambda: self.loop.result() if self.loop.done() else condition())

    def shell(self, script):
        """Runs commands as an operator would, in this namespace, and returns their output."""
        env = {**os.environ, "HELM_NAMESPACE": self.namespace.name, "CHART": str(CHART)}
        return run("bash", "-euo", "pipefail", "-c", KUBECTL + script, cwd=self.directory, env=env)

    def stop(self):
        self.stopping.set()
        try:
            self.loop.result()
        finally:
            for pod in self.pods.values():
                pod.container.kill()
            for proxy in self.proxies.values():
                proxy.shutdown()
                proxy.server_close()

    def run(self):
        while not self.stopping.wait(0.25):
            for name, manifest in self.namespace.objects("pods").items():
                if name in self.pods:
                    self.sync(self.pods[name], manifest)
                elif "deletionTimestamp" not in manifest["metadata"]:
                    self.schedule(name, manifest)
            self.publish_services()

    def schedule(self, name, manifest):
        """Starts a pod, unless one of its volumes is missing."""
        directory = self.directory / manifest["metadata"]["uid"]
        sources = manifest["spec"].get("volumes", [])
        volumes = {volume["name"]: self.volume(volume, manifest, directory) for volume in sources}
        if all(volumes.values()):
            self.namespace.send(
                "POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "node"}}
            )
            self.pods = {**self.pods, name: Pod(self, manifest, volumes)}

    def sync(self, pod, manifest):
        if "deletionTimestamp" not in manifest["metadata"]:
            pod.update()
        elif pod.terminate():
            self.network.detach(pod.container.address)
            self.deleted.append(pod)
            self.pods = {name: other for name, other in self.pods.items() if other is not pod}
            self.namespace.send("DELETE", f"pods/{pod.name}", {"gracePeriodSeconds": 0})

    def volume(self, volume, manifest, directory):
        """Creates or updates a volume. Returns its directory, or None if its source does not exist."""
        group = manifest["spec"]["securityContext"]["fsGroup"]
        if "persistentVolumeClaim" in volume:
            return self.claimed_volume(volume["persistentVolumeClaim"]["claimName"], group)
        if source := volume.get("secret"):
            files = self.namespace.secret(source["secretName"])
        else:
            source = volume["configMap"]
            files = (self.namespace.get(f"configmaps/{source['name']}") or {}).get("data")
        if files is None:
            return None
        if "items" in source:
            files = {item["path"]: files[item["key"]] for item in source["items"]}
        project(directory / volume["name"], files, source["defaultMode"], group)
        return directory / volume["name"]

    def claimed_volume(self, name, group):
        claim = self.namespace.get(f"persistentvolumeclaims/{name}")
        if not claim or "deletionTimestamp" in claim["metadata"]:
            return None
        path = self.directory / claim["metadata"]["uid"]
        (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        # What fsGroup does. Some drivers do it at every mount, whatever the pod's fsGroupChangePolicy.
        run("chgrp", "-R", group, path)
        run("chmod", "-R", "g+rwX", path)
        run("find", path, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")
        return path

    def publish_services(self):
        addresses = {}
        for name, service in self.namespace.objects("services").items():
            spec, host = service["spec"], f"{name}.{self.namespace.name}.svc"
            pods = [pod for pod in self.pods.values() if spec["selector"].items() <= pod.labels.items()]
            pods = [pod for pod in pods if pod.is_ready or spec.get("publishNotReadyAddresses")]
            if spec["clusterIP"] == "None":
                pods = [pod for pod in pods if pod.spec.get("subdomain") == name]
                addresses |= {f"{pod.name}.{host}.cluster.local": pod.container.address for pod in pods}
                continue
            addresses[host] = address = spec["clusterIP"]
            for port in spec["ports"]:
                if (listener := (address, port["port"])) not in self.proxies:
                    run("ip", "address", "replace", address, "dev", "bridge0")
                    self.proxies[listener] = Proxy(*listener)
                backends = [(pod.container.address, pod.ports[port["targetPort"]]) for pod in pods]
                self.proxies[listener].backends = backends
        self.network.publish(addresses)


class Pod:
    """A pod with one container, which starts after its init containers have succeeded."""

    def __init__(self, kubelet, manifest, volumes):
        self.kubelet, self.manifest, self.spec = kubelet, manifest, manifest["spec"]
        self.name, self.labels = manifest["metadata"]["name"], manifest["metadata"]["labels"]
        [self.container_spec] = self.spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container_spec.get("ports", [])}
        self.is_ready = False
        self.restarts = 0
        self.kill_time = None
        self.phase = "Running"
        address = kubelet.network.attach()
        specs = [*self.spec.get("initContainers", []), self.container_spec]
        self.container, *self.next_containers = [self.create_container(spec, address, volumes) for spec in specs]
        self.start()

    def create_container(self, spec, address, volumes):
        security, network = self.spec["securityContext"], self.kubelet.network
        image = self.kubelet.images[spec["image"].split(":")[0]]
        env = {}
        for source in spec.get("envFrom", []):
            env |= self.kubelet.namespace.secret(source["secretRef"]["name"])
        env |= {variable["name"]: self.value_of(variable) for variable in spec.get("env", [])}
        arguments = [re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], word) for word in spec.get("args", [])]
        mounts = spec.get("volumeMounts", [])
        assert not any("subPath" in mount for mount in mounts), "such a file is never updated"
        mounts = [(volumes[mount["name"]], mount["mountPath"], mount.get("readOnly")) for mount in mounts]
        user = f"{security['runAsUser']}:{security['runAsGroup']}"
        log = self.kubelet.directory / f"{self.name}.log"
        command = spec.get("command", image.entrypoint) + arguments
        return Container(image, network, address, command, user, log, env, mounts)

    def value_of(self, variable):
        match variable:
            case {"value": value}:
                return value
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return self.name
            case {"valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}:
                limit = self.container_spec["resources"]["limits"]["memory"]
                return str(int(limit[:-2]) * UNITS[limit[-2:]])
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return self.kubelet.namespace.secret(name)[key]
        raise NotImplementedError(variable)

    def start(self):
        self.container.start()
        (self.kubelet.directory / f"{self.name}.exec").write_text(
            f'exec {shlex.join(self.container.exec_prefix())} "$@"'
        )
        self.start_time = self.volumes_time = time.monotonic()
        kinds = ["startup", "liveness", "readiness"]
        self.probes = {kind: Probe(self, self.container_spec.get(f"{kind}Probe")) for kind in kinds}

    def update(self):
        if not self.container.is_running():
            self.handle_exit(self.container.process.returncode)
            return
        if self.next_containers:
            return
        has_started = self.probes["startup"].is_passing
        vital = self.probes["liveness" if has_started else "startup"]
        vital.run()
        assert not vital.has_failed(), f"Kubernetes would restart {self.name}, which failed a probe"
        if has_started:
            self.probes["readiness"].run()
            self.report(self.probes["readiness"].is_passing)
        if time.monotonic() > self.volumes_time + 2:
            self.volumes_time = time.monotonic()
            for volume in self.spec.get("volumes", []):
                if "persistentVolumeClaim" not in volume:
                    self.kubelet.volume(
                        volume, self.manifest, self.kubelet.directory / self.manifest["metadata"]["uid"]
                    )

    def handle_exit(self, code):
        self.report(False)
        if self.next_containers and code == 0:
            self.container = self.next_containers.pop(0)
            self.start()
        elif self.spec["restartPolicy"] == "Never":
            if self.phase == "Running":
                self.phase = "Failed" if code else "Succeeded"
                self.kubelet.namespace.send("PATCH", f"pods/{self.name}/status", {"status": {"phase": self.phase}})
        elif time.monotonic() > self.start_time + 3:
            self.restarts += 1
            self.start()

    def terminate(self):
        """Stops the container, and returns whether it has exited."""
        self.report(False)
        if self.kill_time is None:
            self.kill_time = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            self.container.signal(signal.SIGTERM)
        assert time.monotonic() < self.kill_time, f"Kubernetes would kill {self.name}, whose grace period is over"
        return not self.container.is_running()

    def report(self, is_ready):
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            now = datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
            condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
            status = {"phase": "Running", "conditions": [condition]}
            self.kubelet.namespace.send("PATCH", f"pods/{self.name}/status", {"status": status})


class Probe:
    """An HTTP probe. One that the spec lacks always passes."""

    def __init__(self, pod, spec):
        self.pod, self.spec = pod, spec
        self.is_passing = spec is None
        self.failures = 0
        self.next_time = 0

    def run(self):
        if self.spec is None or time.monotonic() < self.next_time:
            return
        self.next_time = time.monotonic() + self.spec["periodSeconds"]
        self.failures = 0 if self.request() else self.failures + 1
        self.is_passing = self.failures == 0 or (self.is_passing and not self.has_failed())

    def has_failed(self):
        return self.spec is not None and self.failures >= self.spec["failureThreshold"]

    def request(self):
        get = self.spec["httpGet"]
        url = f"{get['scheme'].lower()}://{self.pod.container.address}:{self.pod.ports[get['port']]}{get['path']}"
        # Like the kubelet, verify nothing and offer HTTP/2. The request fails if the server accepts the offer.
        tls = unverified_tls()
        tls.set_alpn_protocols(["h2", "http/1.1"])
        try:
            http_client(tls).open(url, timeout=self.spec["timeoutSeconds"]).close()
            return True
        except OSError:
            return False


class Proxy(socketserver.ThreadingTCPServer):
    """A Service's address. It gives each new connection to the next backend."""

    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, address, port):
        super().__init__((address, port), None)
        self.backends = []
        self.turns = itertools.count()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        if not (backends := self.backends):
            return
        address = backends[next(self.turns) % len(backends)]
        with contextlib.suppress(OSError), socket.create_connection(address, timeout=5) as backend:
            with selectors.DefaultSelector() as selector:
                selector.register(client, selectors.EVENT_READ, backend)
                selector.register(backend, selectors.EVENT_READ, client)
                while data := (ready := selector.select()[0][0]).fileobj.recv(1 << 16):
                    ready.data.sendall(data)


def project(directory, files, mode, group):
    """Writes a Secret or ConfigMap as the kubelet does: each file is a link through `..data`, which is swapped."""
    current = directory / "..data"
    if current.exists() and {path.name: path.read_text() for path in current.iterdir()} == files:
        return
    version = directory / f"..{time.time_ns()}"
    version.mkdir(parents=True)
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode)
        os.chown(version / name, 0, group)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..next").symlink_to(version.name)
    (directory / "..next").rename(current)
