"""Runs the commands of a new user's first pages in their order, each page in one shell."""

import os
import re
import shlex
import sys
import tarfile

import pytest

from harness import PROGRAM, ROOT, inherited_variables
from support import documented_blocks, documented_commands, run

QUICK_START = "start/quick-start.md"
FIRST_WORKFLOW = "start/first-workflow.md"
# Gives each of three machines a directory, an address and a host name. `on N SCRIPT` runs a script on one of them.
THREE_MACHINES = """
mount -t tmpfs tmpfs /run
printf '%s\\n' '127.0.0.1 localhost' '10.0.0.1 m1' '10.0.0.2 m2' '10.0.0.3 m3' >hosts
mount --bind hosts /etc/hosts
ip link add switch up type bridge
for n in 1 2 3; do
  mkdir m$n && cp bristlecone-*.tar.gz m$n
  ip netns add m$n
  ip link add m$n up master switch type veth peer name eth0 netns m$n
  ip -n m$n address add 10.0.0.$n/24 dev eth0
  ip -n m$n link set eth0 up
  ip -n m$n link set lo up
done
on() { (cd m$1 && nsenter --net=/run/netns/m$1 unshare --uts bash -ec "hostname m$1; $2"); }
"""


def commands(page, *headings):
    script = "".join(block for heading in headings for block in documented_commands(page, heading))
    # The tests have no network, so they use the SDK that is installed already.
    script = re.sub(r"python3 -m venv .*", "", script)
    return re.sub(r"\S+/bin/python", sys.executable, script)


@pytest.fixture
def shell(tmp_path):
    """Returns a function that runs a script in a directory that has an archive with the binary and the examples."""
    with tarfile.open(tmp_path / "bristlecone-test.tar.gz", "w:gz") as archive:
        binary = tarfile.TarInfo("bristlecone-test/bristlecone")
        binary.type, binary.linkname = tarfile.SYMTYPE, os.path.abspath(PROGRAM)
        archive.addfile(binary)
        archive.add(ROOT / "docs/examples/python", "bristlecone-test/docs/examples/python")
    # Skip Python's finalization: it crashes if one of the SDK's native threads is still inside a callback.
    (tmp_path / "sitecustomize.py").write_text("import atexit, os\natexit.register(os._exit, 0)\n")
    environment = inherited_variables() | {"PYTHONPATH": str(tmp_path)}
    # The namespaces give the page its ports, and end the servers that it leaves running.
    isolate = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    return lambda script: run(*isolate, "bash", "-ec", f"ip link set lo up\n{script}", cwd=tmp_path, env=environment)


def test_quick_start(shell):
    steps = ["1. Get the binary", "2. Start a node", "3. Run a workflow", "4. Add two nodes"]
    create_key = commands(FIRST_WORKFLOW, "With TLS and an API key")
    with_own_key = f"TEMPORAL_API_KEY=$({create_key}) {sys.executable} docs/examples/python/hello.py\n"
    script = commands(QUICK_START, *steps)
    # The page describes these steps in words. The last job that it started is n3.
    start_n3 = re.search(r"\(set -a.*\n.*--node-name n3 .*", script)[0]
    failure = f"""
kill -9 $!; wait $! 2>/dev/null || true
TEMPORAL_ADDRESS=127.0.0.1:7333 {sys.executable} docs/examples/python/hello.py
{start_n3}
until bristlecone cluster health --address 127.0.0.1:7433 2>/dev/null | grep -x healthy; do kill -0 $!; sleep 1; done
TEMPORAL_ADDRESS=127.0.0.1:7433 {sys.executable} docs/examples/python/hello.py
"""
    output = shell(script + with_own_key + failure + commands(QUICK_START, "5. Clean up"))

    def rows(text):
        # The new nodes get their ids in the order in which they join, and may take a moment to report their health.
        return sorted(re.sub(r"^\d +(\S+ +\S+) +\S+", r"\1", line).split() for line in text.splitlines())

    shown = "".join(block for step in steps for block in documented_blocks(QUICK_START, step, "text"))
    assert rows(output) == rows(shown + "healthy\n" + 3 * "Hello, Python!\n")


def test_a_node_of_the_quick_start_does_not_restart_without_its_secrets(shell):
    restarts = """
kill -9 $!; wait
rm trial/n1/local.toml
timeout 60 bristlecone start 2>&1 || echo "exit code $?"
timeout 60 bristlecone start-dev --db-filename trial/n1 2>&1 || true
# A start that fails must not turn anything off. This machine does not have that address.
timeout 60 bristlecone start --insecure --listen 192.0.2.1:7233 2>&1 || true
bristlecone config validate 2>&1 || true

timeout 60 bristlecone start --secrets-dir trial/mistyped 2>&1 || true
bristlecone config validate --secrets-dir trial/mistyped 2>&1 || true
bristlecone config validate --secrets-dir trial/secrets
test ! -e trial/mistyped
bristlecone cert init --dir trial/new >/dev/null
bristlecone start --secrets-dir trial/new >trial/n1.log 2>&1 &
until bristlecone auth whoami 2>/dev/null; do kill -0 $!; sleep 0.2; done
kill -9 $!; wait

bristlecone start --insecure >trial/n1.log 2>&1 &
until bristlecone auth whoami 2>/dev/null; do kill -0 $!; sleep 0.2; done
bristlecone config validate
"""
    output = shell(commands(QUICK_START, "1. Get the binary", "2. Start a node") + restarts)
    refusals = re.findall(r"last started with TLS and authorization, .* --secrets-dir \S+/trial/secrets\.", output)
    assert len(refusals) == 3 and "exit code 1" in output, output
    assert "cannot listen on 192.0.2.1" in output
    typos = re.findall(r"trial/mistyped does not have ca.key, .* secrets in \S+/trial/secrets\.", output)
    assert len(typos) == 2, output
    assert "this node does not check credentials" in output


def test_quick_start_on_three_machines(shell):
    unpack = commands(QUICK_START, "1. Get the binary")
    create, join = documented_commands(QUICK_START, "On three machines")
    joining = unpack + "cp ../../m1/bristlecone-test/invite.env .\n" + join
    workflow = f"""{unpack}
export TEMPORAL_ADDRESS=m3:7233
{commands(QUICK_START, "3. Run a workflow").replace("trial/", "")}"""
    wait = f"{unpack}until BRISTLECONE_DATA_DIR=data bristlecone cluster health | grep 'any one node'; do sleep 1; done"
    scripts = [(1, unpack + create), (2, joining), (3, joining), (1, wait), (2, workflow)]

    output = shell(THREE_MACHINES + "".join(f"on {n} {shlex.quote(script)}\n" for n, script in scripts))
    assert output.splitlines() == ["healthy", "survives: any one node", "Hello, Python!"]


def test_first_workflow(shell):
    page = commands(FIRST_WORKFLOW, "Your first workflow", "Python", "Use the Temporal CLI")
    output = shell(commands(QUICK_START, "1. Get the binary") + page)
    assert "Hello, Python!" in output and "order-1" in output


def test_the_readme_quotes_the_workflow_that_its_demo_runs():
    quoted = (ROOT / "README.md").read_text().split("```python\n")[1].split("```")[0]
    assert quoted in (ROOT / "docs/examples/python/hello.py").read_text()
