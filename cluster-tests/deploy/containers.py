"""A minimal container runtime: a bridge, a hosts file, and processes in their own namespaces and root directory."""

import itertools
import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from support import run, until

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# This process's address on the bridge.
GATEWAY = "10.77.0.1"


class Network:
    """A bridge in this process's network namespace. Names resolve through one hosts file, here and in containers."""

    def __init__(self, directory):
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self.numbers = itertools.count(2)
        self.publish({})
        run("mount", "--bind", self.hosts, "/etc/hosts")
        run("ip", "link", "add", "bridge0", "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "bridge0")
        run("ip", "link", "set", "bridge0", "up")
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")

    def attach(self):
        """Creates a network namespace with an address that was never used before. The address is also its name."""
        number = next(self.numbers)
        address = f"10.77.0.{number}"
        outside = f"netns add {address}\nlink add veth{number} up master bridge0 type veth peer eth0 netns {address}\n"
        inside = f"address add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        run("ip", "-batch", "-", input=outside)
        run("ip", "-netns", address, "-batch", "-", input=f"{inside}route add default via {GATEWAY}\n")
        return address

    def detach(self, address):
        run("ip", "netns", "delete", address)

    def publish(self, addresses):
        """Replaces all names, given as a map from name to address."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in addresses.items())]
        # In place, because the file is a mount point, and padded, so that a reader never finds it truncated.
        with self.hosts.open("r+") as file:
            file.write(("\n".join(lines) + "\n").ljust(8000, "\n"))


@dataclass
class Image:
    """An unpacked container image."""

    root: Path
    user: str
    entrypoint: list

    @staticmethod
    def build(context, directory):
        """Builds the container file in `context` with buildah, on a base that is made of this machine's files."""
        buildah = [
            "buildah",
            "--root",
            directory / "storage",
            "--runroot",
            directory / "run",
            "--storage-driver",
            "vfs",
        ]
        base = run(*buildah, "from", "scratch").strip()
        fill_base(Path(run(*buildah, "mount", base).strip()), context / "bristlecone")
        run(*buildah, "config", "--env", f"PATH={PATH}", base)
        run(*buildah, "commit", "--rm", base, "base")
        run(
            *buildah, "bud", "--isolation=chroot", "--pull-never", "--build-arg=BASE_IMAGE=base", "--tag=built", context
        )
        config = json.loads(run(*buildah, "inspect", "--type=image", "built"))["OCIv1"]["config"]
        root = run(*buildah, "mount", run(*buildah, "from", "--pull-never", "built").strip()).strip()
        return Image(Path(root), config["User"], config["Entrypoint"])


def fill_base(root, server):
    """Copies what Debian's image would provide: a few programs, and the libraries that they and `server` need."""
    programs = [shutil.which(name, path="/usr/bin:/bin") for name in ["install", "rm", "sleep"]] + ["/bin/sh"]
    libraries = re.findall(r"(/\S+) \(0x", run("ldd", server, *programs))
    for path in {*programs, *libraries, "/etc/ssl/certs/ca-certificates.crt"}:
        copy = root / path.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")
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

    def exec_prefix(self):
        """Returns the words that run the command after them in this container."""
        return ["nsenter", f"--target={self.process.pid}", "--net", "--mount", *self.confined([])]

    def exec(self, *command):
        return run(*self.exec_prefix(), *command)

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def signal(self, number):
        """Signals the command, which is the only child of `unshare`."""
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children")
        until("the container has started", lambda: not self.is_running() or children.read_text())
        if self.is_running():
            os.kill(int(children.read_text()), number)

    def wait(self):
        """Returns the exit code."""
        until("the container has exited", lambda: not self.is_running())
        return self.process.returncode

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
