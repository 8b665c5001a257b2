"""Runs the commands of docs/start/install.md in a minimal Debian, which has no compiler and no running systemd."""

import os
import shutil
from pathlib import Path

import pytest

from harness import ROOT
from support import documented_commands, run

pytestmark = pytest.mark.long

WORKFLOW = """
until bristlecone cluster members >/dev/null 2>&1; do sleep 0.2; done
python3 -m venv /sdk && /sdk/bin/pip install --quiet temporalio
/sdk/bin/python first_workflow.py 127.0.0.1:7233
"""
# Does what systemd would do with the unit's user, directories and command.
START_UNIT = """
setting() { sed -n "s/^$1=//p" /usr/lib/systemd/system/bristlecone.service; }
(cd /var/lib && install -d -o "$(setting User)" -m "$(setting StateDirectoryMode)" $(setting StateDirectory))
setpriv --reuid "$(setting User)" --regid "$(setting Group)" --clear-groups $(setting ExecStart) >node.log 2>&1 &
"""
# Prints the owner and mode of what the unit needs besides its state directories.
UNIT_PATHS = "stat --format='%U %a' /var/backups/bristlecone /etc/bristlecone/secrets /etc/bristlecone/environment"
UNIT_PATH_OWNERS = "bristlecone 700\nbristlecone 700\nroot 600\n"


def procedure(heading):
    return documented_commands("start/install.md", heading)


@pytest.fixture
def debian(release_files, tmp_path):
    """Returns a function that runs a script as root in a copy of Debian, with its own network and processes."""
    root, changes, work = (tmp_path / name for name in ["root", "changes", "work"])
    for directory in root, changes, work:
        directory.mkdir()
    layers = f"lowerdir={os.environ['BRISTLECONE_DEBIAN_ROOT']},upperdir={changes},workdir={work}"
    run("mount", "-t", "overlay", "-o", layers, "overlay", root)
    shutil.copytree(release_files, root / "files", ignore=shutil.ignore_patterns("*.image.tar"))
    shutil.copy(Path(__file__).with_name("first_workflow.py"), root / "files")
    for name, script in {"sudo": 'exec "$@"', "systemctl": 'echo "$*" >>/systemctl.log'}.items():
        (root / "usr/bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / "usr/bin" / name).chmod(0o755)

    def shell(script):
        prepare = 'ip link set lo up && mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc" && exec "$@"'
        isolate = ["unshare", "--net", "--mount", "--pid", "--kill-child", "sh", "-c", prepare, root, "chroot", root]
        env = ["env", "-iC/files", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/wheels"]
        return run(*isolate, *env, "bash", "-eo", "pipefail", "-c", script)

    assert shell("command -v cc c++ rustc || true") == ""
    yield shell
    run("umount", root)


def test_the_wheel_runs_a_workflow_for_an_ordinary_user(debian):
    example = (ROOT / "docs/start/install.md").read_text().split("```python\n")[1].split("```")[0]
    [install] = procedure("Python wheel")
    output = debian(f"""
useradd developer && chown developer .
setpriv --reuid developer --regid developer --clear-groups bash -e <<'END'
{install}
python first_workflow.py
python -c '{example}import asyncio, os; asyncio.run(test_server()); os._exit(0)'
bristlecone start-dev &
until bristlecone cluster members >/dev/null 2>&1; do sleep 0.2; done
python first_workflow.py 127.0.0.1:7233
kill $! && wait $!
END""")
    assert output.count("Hello, world") == 2


def test_the_archive_runs_a_workflow_and_installs_as_a_service(debian):
    install, add_service = procedure("Archive")
    assert "Hello, world" in debian(f"{install}bristlecone start-dev & {WORKFLOW}")
    debian(add_service + configure_cluster_node())
    assert debian(UNIT_PATHS) == UNIT_PATH_OWNERS


def configure_cluster_node():
    """Returns a script that also checks that the unit's user can use the settings."""
    [install] = procedure("A cluster with systemd")
    return f"""{install}
install -d -o bristlecone /var/lib/bristlecone
setpriv --reuid bristlecone --regid bristlecone --clear-groups \\
  bristlecone config validate --config /etc/bristlecone/node.toml --data-dir /var/lib/bristlecone
"""


def test_the_debian_package_runs_a_workflow_and_keeps_settings_and_data(debian):
    install, enable = procedure("Debian package")[0].splitlines()
    # As in a container, where systemd does not run.
    debian(f"{install}\ntest ! -e /systemctl.log")
    assert debian(UNIT_PATHS) == UNIT_PATH_OWNERS
    console = "python3 -c 'import urllib.request as r; r.urlopen(\"http://127.0.0.1:8233\")'"
    assert "Hello, world" in debian(f"{enable}{START_UNIT}{WORKFLOW}{console}")

    def calls_to_systemd(script):
        return debian(f"mkdir -p /run/systemd/system; : >/systemctl.log; ({script}) >&2; cat /systemctl.log")

    debian(configure_cluster_node())
    upgrade = calls_to_systemd("dpkg --install bristlecone_*.deb")
    assert upgrade.splitlines() == ["daemon-reload", "is-active --quiet bristlecone"]
    assert "n1.example.com" in debian("cat /etc/bristlecone/node.toml")

    assert calls_to_systemd("apt purge --yes bristlecone").splitlines() == [
        "disable --now bristlecone",
        "daemon-reload",
    ]
    assert debian(UNIT_PATHS) == UNIT_PATH_OWNERS
    assert set(debian("stat --format=%U /var/lib/bristlecone/*").split()) == {"bristlecone"}
    assert "first" in debian(f"""{install}{START_UNIT}
until bristlecone cluster members >/dev/null 2>&1; do sleep 0.2; done
python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read())' \\
  http://127.0.0.1:7243/api/v1/namespaces/default/workflows
""")
