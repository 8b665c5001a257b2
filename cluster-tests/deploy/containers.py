"""A minimal container runtime: a bridge, a hosts file, and processes in their own namespaces and root directory."""

import itertools
import json
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from harness import PROGRAM
from support import eventually, run

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# This process's address on the bridge.
GATEWAY = "10.77.0.1"
SUBNET = "10.77.0.0/16"


class Network:
    """A bridge in this process's network namespace. Names resolve through one hosts file, here and in containers."""

    def __init__(self, directory):
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self.numbers = itertools.count(2)
        self.publish({})
        run("mount", "--bind", self.hosts, "/etc/hosts")
        run("ip", "link", "add", "bridge0", "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/16", "dev", "bridge0")
        run("ip", "link", "set", "bridge0", "up", "promisc", "on")
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")

    def attach(self):
        """Creates a network namespace with an address that was never used before. The address is also its name."""
        number = next(self.numbers)
        address = f"10.77.0.{number}"
        outside = f"netns add {address}\nlink add veth{number} up master bridge0 type veth peer eth0 netns {address}\n"
        inside = f"address add {address}/16 dev eth0\nlink set eth0 up\nlink set lo up\n"
        run("ip", "-batch", "-", input=outside)
        run("ip", "-netns", address, "-batch", "-", input=f"{inside}route add default via {GATEWAY}\n")
        return address

    def publish(self, addresses):
        """Replaces all names, given as a map from name to address."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in addresses.items())]
        # In place, because the file is a mount point, and padded, so that a reader never finds it truncated.
        with self.hosts.open("r+") as file:
            file.write(("\n".join(lines) + "\n").ljust(8000, "\n"))


class Image:
    """A container image that buildah keeps in `directory`. Its files are in `root`."""

    def __init__(self, directory, programs=(), entrypoint=(), files=None, archive=None, base=None):
        """Copies `programs` of this machine and the directory `files`, or else loads the image in `archive`.

        `base` is a complete root file system, in place of `programs`.
        """
        self.directory = directory
        if archive:
            self.buildah("tag", self.buildah("pull", "--quiet", f"docker-archive:{archive}"), "image")
        else:
            container = self.buildah("from", "scratch")
            root = Path(self.buildah("mount", container))
            if base:
                run("cp", "--archive", f"{base}/.", root)
            else:
                fill_base(root, programs)
            if files:
                shutil.copytree(files, root, dirs_exist_ok=True)
            self.buildah("config", "--env", f"PATH={PATH}", "--entrypoint", json.dumps(entrypoint), container)
            self.buildah("commit", "--rm", container, "image")
        config = json.loads(self.buildah("inspect", "--type=image", "image"))["OCIv1"]
        self.architecture = config["architecture"]
        self.user, self.entrypoint = config["config"].get("User"), config["config"].get("Entrypoint")
        self.root = Path(self.buildah("mount", self.buildah("from", "--pull-never", "image")))

    def export(self, path, name):
        self.buildah("push", "image", f"docker-archive:{path}:{name}")

    def buildah(self, *arguments):
        storage = ["--root", self.directory / "storage", "--runroot", self.directory / "run", "--storage-driver=vfs"]
        return run("buildah", *storage, *arguments).strip()


def fill_base(root, names):
    """Copies what Debian's image would provide: programs, and the libraries that they and the server need."""
    programs = [shutil.which(name, path="/usr/bin:/bin") for name in names] + ["/bin/sh"]
    libraries = re.findall(r"(/\S+) \(0x", run("ldd", PROGRAM, *programs))
    for path in {*programs, *libraries, "/etc/ssl/certs/ca-certificates.crt"}:
        copy = root / path.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "etc/hosts").touch()


@dataclass
class Container:
    """A command that runs as process 1, without privileges, on a read-only root. It can be started repeatedly."""

    image: Image
    network: Network
    address: str
    command: list
    # UID:GID.
    user: str
    log: Path
    env: dict = field(default_factory=dict)
    # Each is (directory on the host, path in the container, is read-only).
    mounts: list = field(default_factory=list)
    process: subprocess.Popen = None

    def start(self):
        root = self.image.root
        steps = [f"mount --bind -o ro {root} {root}", f"mount --bind {self.network.hosts} {root}/etc/hosts"]
        steps += [f"mount -t proc proc {root}/proc", f"mount --rbind /dev {root}/dev"]
        for source, path, is_read_only in self.mounts:
            steps.append(f"mount --bind -o {'ro' if is_read_only else 'rw'} {source} {root}{path}")
        for path in ["/proc", "/dev", *(path for _, path, _ in self.mounts)]:
            Path(f"{root}{path}").mkdir(parents=True, exist_ok=True)
        isolate = ["nsenter", f"--net=/run/netns/{self.address}", "unshare", "--mount", "--pid", "--kill-child"]
        script = " && ".join([*steps, 'exec "$@"'])
        with self.log.open("a") as log:
            command = [*isolate, "sh", "-c", script, "sh", *self.confined(self.command)]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def confined(self, command):
        variables = [f"{name}={value}" for name, value in self.env.items()]
        chroot = ["chroot", f"--userspec={self.user}", "--groups=", str(self.image.root)]
        return ["setpriv", "--no-new-privs", "env", "-i", f"PATH={PATH}", *variables, *chroot, *command]

    def exec(self, *command):
        return run("nsenter", f"--target={self.process.pid}", "--net", "--mount", *self.confined(command))

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def wait(self):
        """Returns the exit code."""
        eventually(lambda: not self.is_running(), "the container has exited")
        return self.process.returncode

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
