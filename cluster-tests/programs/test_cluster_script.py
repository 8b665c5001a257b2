"""`scripts/cluster`, as the README and docs/start/failover.md use it."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import urllib.request

import pytest

from harness import PROGRAM, ROOT, TIMEOUT, Endpoint, Process, eventually, free_port, inherited_variables, is_listening

pytestmark = pytest.mark.long

SCRIPT = ROOT / "scripts" / "cluster"
STEPS = ROOT / "docs" / "examples" / "steps.py"


class LocalCluster(Endpoint):
    """Calling it runs the script, with a directory and ports that no other cluster uses."""

    def __init__(self, directory):
        self.directory, self.target, self.first_port = directory / "cluster", directory / "target", free_port()
        self.program = PROGRAM
        # The tests have no network, so `demo` has to find the SDK installed.
        (self.target / "tools").mkdir(parents=True)
        (self.target / "tools" / "python").symlink_to(sys.prefix)

    def __call__(self, *arguments, **options):
        return self.run(SCRIPT, *arguments, **options)

    def variables(self):
        return {
            "BRISTLECONE_BIN": str(self.program),
            "BRISTLECONE_CLUSTER_DIR": str(self.directory),
            "BRISTLECONE_FIRST_PORT": str(self.first_port),
            "CARGO_TARGET_DIR": str(self.target),
        }

    def port(self, n):
        return self.first_port + 100 * (n - 1)

    def address(self, n):
        return f"127.0.0.1:{self.port(n)}"

    def listening(self):
        """Returns the numbers of the nodes that accept connections."""
        return [n for n in range(1, 5) if is_listening(self.port(n))]

    def cli(self, arguments):
        """Runs a `bristlecone` command in a shell that the output of `env` has set up."""
        return self.run("bash", "-ec", f'eval "$("$0" env)"; "$1" {arguments}', SCRIPT, PROGRAM)

    def status_of(self, link):
        """Checks that the console serves the link to a run, and returns the status that its page would show."""
        origin, workflow_id, run_id = re.fullmatch(r"(.*)/namespaces/default/workflows/([^/]+)/([^/]+)", link).groups()
        handlers, headers, certs = [urllib.request.ProxyHandler({})], {}, self.directory / "certs"
        if certs.exists():
            handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certs / "ca.crt")))
            headers["Authorization"] = f"Bearer {(certs / 'admin-key').read_text().strip()}"

        def get(url):
            request = urllib.request.Request(url, headers=headers)
            with urllib.request.build_opener(*handlers).open(request, timeout=TIMEOUT) as response:
                return response.read().decode()

        assert "<base href=" in get(link)
        url = f"{origin}/api/v1/namespaces/default/workflows/{workflow_id}?execution.runId={run_id}"
        described = eventually(lambda: get(url), "the run", retry_on=OSError)
        return json.loads(described)["workflowExecutionInfo"]["status"]


@pytest.fixture
def cluster(tmp_path):
    cluster = LocalCluster(tmp_path)
    yield cluster
    if cluster.directory.exists():
        # pytest shows this only for a test that has failed.
        for log in sorted(cluster.directory.glob("n*/log")):
            print(f"-- end of {log}", *log.read_text().splitlines()[-30:], sep="\n")
        cluster("clean")


def run_demo(cluster):
    """Runs `demo`, checks its output, and returns its link."""
    output = cluster("demo")
    assert "Hello, Python!" in output
    [link] = re.findall(r"^Console: (\S+)$", output, re.MULTILINE)
    assert cluster.status_of(link) == "WORKFLOW_EXECUTION_STATUS_COMPLETED"
    return link


@pytest.mark.ci
def test_a_cluster_is_started_changed_stopped_and_deleted(cluster):
    assert "scripts/cluster up" in cluster("demo", succeeds=False)
    assert f"node 3: {cluster.address(3)}" in cluster("up", "--detach")
    assert cluster("env") == f"export TEMPORAL_ADDRESS={cluster.address(1)}\nexport TEMPORAL_TLS=false\n"
    first = run_demo(cluster)

    cluster("stop", "1")
    assert cluster.listening() == [2, 3]
    assert run_demo(cluster) != first
    cluster("start", "1")
    assert cluster.listening() == [1, 2, 3]
    assert "there is no node 4" in cluster("kill", "4", succeeds=False)
    assert f"node 4: {cluster.address(4)}" in cluster("add")
    assert "not running" not in eventually(lambda: cluster("status"), "a healthy cluster")

    cluster("down")
    assert cluster.listening() == []
    assert "not running" in cluster("demo", succeeds=False)
    assert "created without --secure" in cluster("up", "--detach", "--secure", succeeds=False)
    # Without arguments, it runs the same nodes with their data, until Ctrl-C.
    with Process([SCRIPT], cluster.target / "up.log", env=inherited_variables() | cluster.variables()) as up:
        up.wait_until(lambda: "press Ctrl-C" in up.output(), "the cluster")
        assert cluster.status_of(first) == "WORKFLOW_EXECUTION_STATUS_COMPLETED"
        # Ctrl-C has the same handler, but SIGINT is ignored if a shell has started the tests in the background.
        up.send_signal(signal.SIGTERM)
        assert up.wait(TIMEOUT) == 0
    assert cluster.listening() == []
    cluster("clean")
    assert not cluster.directory.exists()


def test_a_process_that_has_reused_the_id_of_a_node_is_left_alone(cluster, tmp_path):
    program = tmp_path / "bristlecone"
    program.symlink_to(shutil.which("sleep"))
    with Process([program, "600"], tmp_path / "stranger.log") as stranger:
        (cluster.directory / "n1").mkdir(parents=True)
        (cluster.directory / "n1" / "pid").write_text(str(stranger.pid))
        (cluster.directory / "n1" / "started").write_text("before the last boot")
        cluster("down")
        assert stranger.poll() is None


def test_a_secured_cluster_tells_clients_how_to_connect(cluster, tmp_path):
    # The script must also find and stop the nodes if their binary has another name.
    cluster.program = tmp_path / "renamed"
    cluster.program.symlink_to(PROGRAM)
    output = cluster("up", "--detach", "--secure")
    assert "TEMPORAL_API_KEY" in output and "not running" not in output
    assert (cluster.directory / "certs" / "admin-key").read_text().strip() not in cluster("env")
    assert "admin-key" in cluster.cli("auth whoami")
    assert run_demo(cluster).startswith("https://")
    cluster("clean")
    assert cluster.listening() == [] and not cluster.directory.exists()


def test_failover_demo_finishes_after_the_workers_node_is_killed(cluster, tmp_path):
    def steps(role, *arguments):
        command = [sys.executable, "-u", STEPS, role, *arguments]
        return Process(command, tmp_path / f"{role}.log", env=inherited_variables())

    cluster("up", "--detach")
    with steps("worker", cluster.address(1)) as worker, steps("client", cluster.address(2), "8") as client:
        worker.wait_until(lambda: "step 2\n" in worker.output(), "the second step")
        cluster("kill", "1")
        assert cluster.listening() == [2, 3]
        assert re.search(r"node 1: .* \(not running\)", cluster("status", succeeds=False))
        cluster("start", "1")
        # A task that was handed to the killed node's poll is retried only after its timeout.
        client.wait(TIMEOUT)
        # Not the exit status: the SDK's native threads can abort the interpreter while it finalizes.
        assert "36" in client.output().splitlines()
    eventually(lambda: cluster("status"), "a healthy cluster")
    cluster.cli("visibility verify")


def write_python(path, version):
    """Writes an interpreter that claims to have this version."""
    path.unlink(missing_ok=True)
    claim = f'set -- -c "import sys; sys.version_info = {version}; $2"'
    path.write_text(f'#!/bin/sh\n[ "$1" != -c ] || {claim}\nexec "{sys.executable}" "$@"\n')
    path.chmod(0o755)


def test_a_virtualenv_of_an_old_python_is_replaced_only_by_a_supported_one(tmp_path):
    venv = tmp_path / "venv"
    versioned_name = "python" + (ROOT / ".python-version").read_text().strip()
    current, old = sys.version_info[:2], (3, 9)

    def need_virtualenv():
        command = ["bash", "-c", '. "$0" && need_virtualenv "$1" /dev/null', ROOT / "scripts" / "lib.sh", venv]
        env = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        return subprocess.run(command, env=env, capture_output=True, text=True)

    def version_of_virtualenv():
        command = [venv / "bin" / "python", "-c", "import sys; print(sys.version_info[:2])"]
        return subprocess.check_output(command, text=True).strip()

    write_python(tmp_path / "python3", current)
    write_python(tmp_path / versioned_name, old)
    assert need_virtualenv().returncode == 0

    write_python(venv / "bin" / "python", old)
    write_python(tmp_path / "python3", old)
    refused = need_virtualenv()
    assert refused.returncode != 0 and "or newer is needed" in refused.stderr
    assert version_of_virtualenv() == str(old)

    write_python(tmp_path / versioned_name, current)
    assert need_virtualenv().returncode == 0
    assert version_of_virtualenv() == str(current)
