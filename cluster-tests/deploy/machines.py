"""Two kinds of Debian machine: one with Podman in namespaces, and virtual ones with systemd as process 1.

Both are made from the root file system that `need_debian_machine` in scripts/needs.sh creates.
"""

import contextlib
import os
import pty
import re
import select
import shlex
import shutil
import subprocess
import time
from pathlib import Path

from containers import PATH
from support import TIMEOUT, CommandFailed, eventually, run

CONTAINERS_CONF = """
[containers]
cgroups = "disabled"
log_driver = "k8s-file"
default_ulimits = []
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
[network]
firewall_driver = "nftables"
"""
# Process 1 of the machine with Podman. The devices are created, and never bound or inherited: starting a container
# changes the owner of /dev/null, which must not happen to this machine's.
START_PODMAN = """
mount -t overlay -o "lowerdir=$0,upperdir=changes,workdir=work" overlay root
mkdir -p root/old root/var/lib/containers
mount -o loop containers.img root/var/lib/containers
mount -o loop backups.img root/mnt
cd root
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -o remount,bind,ro sys/fs/cgroup
mount -t tmpfs tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
for device in "null c 1 3" "zero c 1 5" "full c 1 7" "random c 1 8" "urandom c 1 9" "tty c 5 0"; do
  mknod -m 666 dev/$device
done
mkdir dev/shm dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
pivot_root . old
umount --lazy /old
exec </dev/null

# Without systemd, nothing else runs the health checks.
while sleep 2; do
  for container in $(podman ps --quiet); do podman healthcheck run "$container" || true; done
done >/dev/null 2>&1 &
exec catatonit -- podman system service --time 0 unix:///run/docker.sock
"""


class Machine:
    """Runs commands as root in /root. A subclass says how, in `command`."""

    def command(self, script, has_terminal):
        raise NotImplementedError

    def shell(self, script, stdin=""):
        """Runs a script, and returns its standard output. Its standard input is a pipe."""
        return run(*self.command(script, has_terminal=False), input=stdin)

    def write(self, path, text):
        self.shell(f"cat >{path}", text)

    def type(self, commands):
        """Runs each line on a terminal as a user would, who answers every question with yes. Returns the output."""
        return "".join(run_on_terminal(self.command(line, has_terminal=True), line) for line in commands.splitlines())


class PodmanMachine(Machine):
    """Podman behind the `docker` command. It shares this process's network, and /mnt is a second disk."""

    def __init__(self, directory, files):
        """Starts the engine, with a copy of the directory `files` as /root."""
        changes = directory / "changes"
        for name in ["root", "work", "changes/etc/containers"]:
            (directory / name).mkdir(parents=True)
        shutil.copytree(files, changes / "root")
        (changes / "etc/containers/containers.conf").write_text(CONTAINERS_CONF)
        (changes / "etc/hosts").write_text(f"127.0.0.1 localhost {os.uname().nodename}\n")
        (changes / "etc/resolv.conf").touch()
        # A node treats a directory in memory as one that cannot last.
        for name in ["containers.img", "backups.img"]:
            run("mkfs.ext4", "-q", directory / name, "16G")

        isolate = ["unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--kill-child"]
        command = [*isolate, "env", "-i", f"PATH={PATH}", "sh", "-ec", START_PODMAN, debian_machine()]
        log = directory / "podman.log"
        with log.open("w") as output:
            self.process = subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=output, stderr=output)

        def is_serving():
            assert self.process.poll() is None, log.read_text()
            return Path(f"/proc/{self.process.pid}/root", "run/docker.sock").exists() and self.shell("docker version")

        eventually(is_serving, "Podman serves")

    def command(self, script, has_terminal):
        namespaces = f"/proc/{self.process.pid}/ns"
        enter = ["nsenter", f"--target={self.process.pid}", "--mount", "--uts", "--ipc"]
        enter.append(f"--pid={namespaces}/pid_for_children")
        variables = [f"PATH={PATH}", "HOME=/root", "DOCKER_HOST=unix:///run/docker.sock", "COMPOSE_ANSI=never"]
        return [*enter, "env", "-iC/root", *variables, "bash", "-eo", "pipefail", "-c", script]

    def load(self, image, name):
        """Adds an `Image` under the name that it would have on Docker Hub."""
        image.export(Path(f"/proc/{self.process.pid}/root", "tmp/image.tar"), name)
        self.shell("docker load --input /tmp/image.tar && rm /tmp/image.tar")

    def logs(self):
        return self.shell("for name in $(docker ps -a --format {{.Names}}); do docker logs -n 40 $name 2>&1; done")

    def stop(self):
        try:
            # This also removes their bridges and firewall rules from the shared network.
            self.shell("podman rm --all --force --time 0")
        finally:
            self.process.kill()
            self.process.wait()


class VirtualMachine(Machine):
    """An emulated x86-64 machine on the bridge of a `Network`. /var/backups is a second disk."""

    # The addresses of the machines for which `create_disks` prepares.
    ADDRESSES = {"n1": "10.77.1.1", "n2": "10.77.1.2", "n3": "10.77.1.3"}

    @classmethod
    def create_disks(cls, directory, files, libraries):
        """Writes the disks that all machines start from, with a copy of the directory `files` as /root.

        `libraries` are files of this machine that are copied to the same paths.
        """
        changes = directory / "changes"
        for name in ["root", "work", "changes/etc/systemd/network"]:
            (directory / name).mkdir(parents=True)
        shutil.copytree(files, changes / "root")
        copy_to_same_paths(libraries, changes)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")
        run("install", "-D", "--mode=600", directory / "key.pub", changes / "root/.ssh/authorized_keys")
        hosts = [f"{address} {name}\n" for name, address in cls.ADDRESSES.items()]
        (changes / "etc/hosts").write_text("".join(["127.0.0.1 localhost\n", *hosts]))
        (changes / "etc/resolv.conf").touch()
        (changes / "etc/fstab").write_text("LABEL=backups /var/backups ext4 defaults\n")
        for name, address in cls.ADDRESSES.items():
            settings = f"[Match]\nHost={name}\nName=e*\n[Network]\nAddress={address}/16\nLinkLocalAddressing=no\n"
            (changes / f"etc/systemd/network/{name}.network").write_text(settings)

        script = """
            mount -t overlay -o "lowerdir=$0,upperdir=changes,workdir=work" overlay root
            chroot root systemctl enable systemd-networkd
            chroot root systemctl mask apt-daily.timer apt-daily-upgrade.timer systemd-networkd-wait-online.service
            rm -f root/etc/systemd/system/*.wants/podman* root/etc/systemd/system/*.wants/netavark*
            mkfs.ext4 -q -L root -d root root.img 16G
            mkfs.ext4 -q -L backups backups.img 16G
        """
        run("unshare", "--mount", "sh", "-ec", script, debian_machine(), cwd=directory)

    def __init__(self, name, disks, log):
        """Powers the machine on. Its writes to `disks` are private, and are discarded when it stops."""
        self.name = name
        self.address = self.ADDRESSES[name]
        self.key = disks / "key"
        run("ip", "tuntap", "add", "dev", f"tap-{name}", "mode", "tap")
        run("ip", "link", "set", f"tap-{name}", "up", "master", "bridge0")

        [kernel] = debian_machine().glob("boot/vmlinuz-*")
        arguments = f"root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off systemd.hostname={name}"
        # Emulation needs no KVM, and creates no control group on this machine.
        command = ["qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "2G", "-display", "none"]
        command += ["-serial", f"file:{log}", "-kernel", kernel, "-append", f"{arguments} panic=-1", "-no-reboot"]
        # The kernel's driver for NVMe is built in. A second NVMe disk would race with the first for its name.
        command += ["-drive", f"file={disks}/root.img,format=raw,snapshot=on,if=none,id=root"]
        command += ["-device", "nvme,drive=root,serial=1"]
        command += ["-drive", f"file={disks}/backups.img,format=raw,snapshot=on,if=virtio"]
        mac = f"02:00:00:00:01:0{name[-1]}"
        command += ["-nic", f"tap,ifname=tap-{name},script=no,downscript=no,model=virtio-net-pci,mac={mac}"]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def wait_for_boot(self):
        def has_booted():
            assert self.process.poll() is None, "QEMU has exited"
            return self.shell("systemctl is-system-running --wait || true")

        eventually(has_booted, f"{self.name} has booted", interval=2)
        self.set_clock()

    def set_clock(self):
        """The emulated clock starts at a whole second, which is more skew than a cluster accepts."""
        script = 'while read -r time; do date --set "@$time" >/dev/null; echo; done'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(self.command(script, has_terminal=False), **pipes) as session:

            def is_set_promptly():
                now = time.time()
                print(now, file=session.stdin, flush=True)
                return session.stdout.readline() and time.time() - now < 0.2

            eventually(is_set_promptly, "the clock is set")

    def command(self, script, has_terminal):
        options = ["StrictHostKeyChecking=no", f"UserKnownHostsFile={self.key}.hosts", "LogLevel=error"]
        # A new connection takes seconds under emulation.
        options += ["ControlMaster=auto", "ControlPersist=yes", f"ControlPath=/run/netns/ssh-{self.name}"]
        options += ["ConnectTimeout=30", "ServerAliveInterval=60"]
        ssh = ["ssh", "-Fnone", "-tt" if has_terminal else "-T", f"-i{self.key}", *(f"-o{each}" for each in options)]
        return [*ssh, f"root@{self.address}", shlex.join(["env", "TERM=dumb", "bash", "-eo", "pipefail", "-c", script])]

    def logs(self):
        return self.shell("journalctl --unit bristlecone --lines 60 --no-pager")

    def stop(self):
        self.process.kill()
        self.process.wait()
        run("ip", "link", "delete", f"tap-{self.name}")


def debian_machine():
    return Path(os.environ["BRISTLECONE_DEBIAN_MACHINE"])


def copy_to_same_paths(files, root):
    for file in files:
        copy = root / file.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)


def run_on_terminal(command, description):
    """Runs a command on a new terminal, answers its questions with yes, and returns what it has printed."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(["setsid", "--ctty", "--wait", *command], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    output = ""
    answered = 0
    deadline = time.monotonic() + TIMEOUT
    # Reading fails once the command has closed the terminal.
    with contextlib.suppress(OSError):
        while select.select([ours], [], [], max(0, deadline - time.monotonic()))[0]:
            output += os.read(ours, 65536).decode(errors="replace")
            if len(re.findall(r"(?i)\[y/n\]", output)) > answered:
                os.write(ours, b"y\n")
                answered += 1

    try:
        status = process.wait(max(1, deadline - time.monotonic()))
    except subprocess.TimeoutExpired:
        process.kill()
        status = "a timeout"
    os.close(ours)
    print(f"$ {description}\n{output[-3000:]}")
    if status != 0:
        raise CommandFailed(f"`{description}` ended with {status}:\n{output[-3000:]}")
    return output
