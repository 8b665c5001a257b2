"""Real Kubernetes nodes on this machine: kubelets with containerd and runc, the scheduler, kube-proxy and CoreDNS.

Each node has its own processes, mounts and cgroups. All share this network namespace, and their pods are on its bridge.
Nothing enforces network policies.
"""

import contextlib
import json
import os
import secrets
import subprocess
from pathlib import Path

from containers import GATEWAY, SUBNET
from control_plane import SERVICE_SUBNET
from harness import IS_FULL
from support import eventually, run

# The tests that scale up need a host for a fourth pod.
NODE_COUNT = 4
# Only the full tests have the time to wait for the cache that Kubernetes configures by default.
DNS_CACHE_SECONDS = 30 if IS_FULL else 5
VOLUMES_PER_NODE = 30
CGROUPS = Path("/sys/fs/cgroup")


class Nodes:
    """Runs pods from `start` until `stop`."""

    def __init__(self, control_plane, directory):
        self.control_plane, self.directory = control_plane, directory
        self.directories = [directory / f"node{number}" for number in range(1, NODE_COUNT + 1)]
        self.cleanup = contextlib.ExitStack()

    def start(self, pause_image):
        for number, directory in enumerate(self.directories, 1):
            self.start_node(number, directory)
        self.control_plane.spawn("kube-scheduler", "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self.create_volumes()
        eventually(lambda: run("kubectl", "get", "nodes").count(" Ready ") == NODE_COUNT, "the nodes are registered")
        self.start_proxy()
        self.start_dns()
        self.add_image(pause_image, "pause:1")

    def stop(self):
        self.cleanup.close()

    def add_image(self, image, *names):
        """Makes an image available on every node, under each NAME:TAG."""
        archive = self.directory / "image.tar"
        image.export(archive, names[0])
        for directory in self.directories:
            images = ["ctr", "--address", directory / "containerd.sock", "--namespace=k8s.io", "images"]
            run(*images, "import", archive)
            [imported] = [name for name in run(*images, "list", "--quiet").split() if name.endswith(f"/{names[0]}")]
            for name in names[1:]:
                run(*images, "tag", imported, imported.replace(names[0], name))
        archive.unlink()

    def logs(self, namespace):
        """Returns the log files of a namespace's containers."""
        return sorted(self.directory.glob(f"node*/log/pods/{namespace.name}_*/*/*.log"))

    def start_node(self, number, directory):
        directory.mkdir()
        (directory / "containerd.toml").write_text(containerd_config(directory))
        (directory / "kubelet.json").write_text(json.dumps(kubelet_config(number, directory)))
        (directory / "cni").mkdir()
        (directory / "cni/bridge.conflist").write_text(json.dumps(cni_config(number)))
        enter = "".join(f"echo $$ >{group}/cgroup.procs && " for group in self.create_cgroups())
        command = ["sh", "-c", enter + 'exec "$@"', "sh", "unshare", "--mount", "--cgroup", "--uts", "--pid"]
        command += ["--kill-child", "--mount-proc", Path(__file__).with_name("node.sh"), directory.name]
        command += [f"--kubeconfig={os.environ['KUBECONFIG']}", f"--node-ip={GATEWAY}", "--housekeeping-interval=55s"]
        command += [f"--node-labels=topology.kubernetes.io/zone=zone{number}"]
        with (directory / "node.log").open("w") as log:
            self.cleanup.callback(subprocess.Popen(command, cwd=directory, stdout=log, stderr=log).kill)

    def create_cgroups(self):
        """Creates a group in each hierarchy. In version 1 it is below ours, whose limits therefore still apply."""
        own = [line.split(":") for line in Path("/proc/self/cgroup").read_text().splitlines()]
        parents = [CGROUPS / (kind.removeprefix("name=") + path) for _, kind, path in own if kind] or [CGROUPS]
        name = f"bristlecone-{secrets.token_hex(4)}"
        for parent in parents:
            group = parent / name
            group.mkdir()
            remove = ["find", group, "-depth", "-type", "d", "-delete"]
            self.cleanup.callback(eventually, lambda remove=remove: run(*remove) == "", f"{group} is removed")
            for setting in ["cpuset.cpus", "cpuset.mems"]:
                if (parent / setting).exists():
                    (group / setting).write_text((parent / setting).read_text())
            # A whole node would otherwise get as much CPU time as one thread of another test.
            for setting, weight in [("cpu.shares", "4096"), ("cpu.weight", "400")]:
                if (group / setting).exists():
                    (group / setting).write_text(weight)
            yield group

    def start_proxy(self):
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        run("ip", "route", "add", SERVICE_SUBNET, "dev", "bridge0")
        # The API server keeps no endpoints for its own Service here.
        metadata = {"name": "kubernetes", "labels": {"kubernetes.io/service-name": "kubernetes"}}
        api = {"endpoints": [{"addresses": [GATEWAY]}], "ports": [{"name": "https", "port": 6443}]}
        slices = "apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
        self.control_plane.send("POST", slices, {"metadata": metadata, "addressType": "IPv4", **api})
        # With these at 0, it leaves the machine's settings alone.
        untouched = ["conntrack-max-per-core", "conntrack-tcp-timeout-established", "conntrack-tcp-timeout-close-wait"]
        flags = ["--kubeconfig=kubeconfig", "--proxy-mode=nftables", "--hostname-override=node1", "--masquerade-all"]
        self.control_plane.spawn("kube-proxy", *flags, *(f"--{flag}=0" for flag in [*untouched, "oom-score-adj"]))

    def start_dns(self):
        """Starts CoreDNS, which forwards nothing, and makes this process use it too."""
        plugin = f"kubernetes cluster.local {{\nkubeconfig kubeconfig test\nttl {DNS_CACHE_SECONDS}\n}}"
        corefile, resolver = self.directory / "Corefile", self.directory / "resolv.conf"
        corefile.write_text(f".:53 {{\nbind {GATEWAY}\n{plugin}\ncache {DNS_CACHE_SECONDS}\n}}\n")
        self.control_plane.spawn("coredns", "-conf", corefile)
        resolver.write_text(f"nameserver {GATEWAY}\nsearch cluster.local\noptions ndots:5\n")
        run("mount", "--bind", resolver, "/etc/resolv.conf")

    def create_volumes(self):
        """Creates local volumes for the default storage class, and one that all nodes share."""
        metadata = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        manual = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        self.control_plane.send("POST", "apis/storage.k8s.io/v1/storageclasses", {"metadata": metadata, **manual})
        hosts = [directory.name for directory in self.directories]
        self.create_volume("shared", "ReadWriteMany", hosts)
        for number in range(VOLUMES_PER_NODE * NODE_COUNT):
            self.create_volume(f"local-{number}", "ReadWriteOnce", [hosts[number % NODE_COUNT]])

    def create_volume(self, name, mode, hosts):
        path = self.directory / "volumes" / name
        (path / "lost+found").mkdir(mode=0o700, parents=True)
        term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": hosts}]}
        spec = {"capacity": {"storage": "100Gi"}, "accessModes": [mode], "storageClassName": "local"}
        spec |= {"local": {"path": str(path)}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}
        self.control_plane.send("POST", "api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})


def containerd_config(directory):
    return f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[grpc]
address = "{directory}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{directory}/cni"
"""


def kubelet_config(number, directory):
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "port": 6250 + number,
        "healthzPort": 0,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": f"unix://{directory}/containerd.sock",
        "clusterDNS": [GATEWAY],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # How soon the files of Secrets and ConfigMaps are updated.
        "syncFrequency": "5s",
        # The rest keeps it from managing a machine that it shares.
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/run/flex",
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
    }


def cni_config(number):
    """Each new pod gets the next address of its node's range."""
    addresses = {"subnet": SUBNET, "rangeStart": f"10.77.{number}.1", "rangeEnd": f"10.77.{number}.254"}
    ipam = {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": SERVICE_SUBNET, "gw": GATEWAY}]}
    bridge = {"type": "bridge", "bridge": "bridge0", "hairpinMode": True, "ipam": ipam}
    return {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
