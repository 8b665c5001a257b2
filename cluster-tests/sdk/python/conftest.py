"""Fixtures and helpers for tests on a shared three-node cluster. Clients use node 2 and workers use node 3."""

import functools
import json
import subprocess
import uuid
from datetime import timedelta

import pytest
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker
from temporalio.worker.workflow_sandbox import SandboxRestrictions

import activities
import harness
import workflows
from harness import PROGRAM, Cluster, eventually, node_ports
from harness.wait import with_timeout

# Allocated before the cluster starts, so that tests can use the addresses as constants.
PORTS = {n: node_ports() for n in (1, 2, 3)}
NODES = [f"127.0.0.1:{ports['api']}" for ports in PORTS.values()]
HTTP_ADDRESS = f"127.0.0.1:{PORTS[3]['http']}"
FEATURES = (
    "frontend.WorkflowPauseEnabled",
    "frontend.workflowRulesAPIsEnabled",
    "frontend.enableCancelWorkerPollsOnShutdown",
    "frontend.WorkflowTimeSkippingEnabled",
)

# Default test timeout in seconds. A test overrides it with its `timeout_seconds` attribute.
TEST_TIMEOUT = 2 * harness.TIMEOUT
# Seconds that the cluster may take to settle after a restart. A node that stalls twice does not lead for two minutes.
SETTLE_TIMEOUT = harness.TIMEOUT + 120
# Seconds without a change after which the cluster counts as settled. Nodes choose task queue brokers twice a second.
SETTLE_QUIET_PERIOD = 1.5

# Here, an error in a condition fails the test at once.
until = functools.partial(harness.until, interval=0.05, retry_on=())

# For each run, the sandbox imports the test module that defines the workflow. It must not import these again.
SandboxRestrictions.default.passthrough_modules.update({"conftest", "harness"})


def pytest_collection_modifyitems(items):
    """Enforces each test's timeout inside its event loop, so that its workers still shut down cleanly."""
    items.sort(key=lambda item: not hasattr(item.obj, "runs_first"))
    for item in items:
        seconds = getattr(item.obj, "timeout_seconds", TEST_TIMEOUT)
        # pytest-timeout aborts the whole run, so it must fire after the test's own timeout and its teardown.
        item.add_marker(pytest.mark.timeout(seconds + SETTLE_TIMEOUT + 60))
        item.obj = with_timeout(item.obj, lambda seconds=seconds: seconds)


def before_restarts(test):
    """Runs a test before those that restart nodes, after which missing workers are unknown for 90 s."""
    test.runs_first = True
    return test


@pytest.fixture(scope="session")
def cluster():
    """The `harness.Cluster` whose addresses are `NODES`."""
    settings = ",".join(f"{feature}=true" for feature in FEATURES)
    with Cluster(is_secured=False, ports=PORTS, flags={"set": settings}) as cluster:
        yield cluster
        cluster.verify_visibility()


@pytest.fixture
async def client():
    return await Client.connect(NODES[1])


@pytest.fixture
async def worker_client():
    return await Client.connect(NODES[2])


@pytest.fixture
async def clients():
    """One client per node."""
    return [await Client.connect(node) for node in NODES]


@pytest.fixture
def name():
    """A unique prefix for the test's workflow ids and task queues."""
    return uuid.uuid4().hex[:12]


def make_worker(client, queue, **options):
    # Cancellation arrives in heartbeat responses. By default, heartbeats are sent at 80% of their timeout.
    options["max_heartbeat_throttle_interval"] = timedelta(milliseconds=200)
    # The sandbox tests nothing of the server, and imports the workflows again for each run.
    options.setdefault("workflow_runner", UnsandboxedWorkflowRunner())
    return Worker(client, task_queue=queue, workflows=workflows.ALL, activities=activities.ALL, **options)


@pytest.fixture
async def worker(worker_client, name):
    """A worker on node 3 that polls the task queue `name`."""
    async with make_worker(worker_client, name) as worker:
        yield worker


def settled_terms():
    """Returns each shard's Raft term, or None if the cluster is unhealthy or a leadership transfer is still due."""
    command = [PROGRAM, "cluster", "status", "--allow-too-few-nodes", "--output=json", f"--address={','.join(NODES)}"]
    result = subprocess.run(command, capture_output=True, timeout=harness.TIMEOUT)
    if result.returncode != 0:
        return None
    shards = [group for group in json.loads(result.stdout)["groups"] if group["kind"] == "shard"]
    if any(shard["leader"] != shard["preferred_leader"] for shard in shards):
        return None
    return {shard["id"]: shard["term"] for shard in shards}


def wait_until_settled():
    """Blocks until the cluster is healthy and leaders have stopped moving. Returns each shard's Raft term."""
    previous = None

    def unchanged_terms():
        nonlocal previous
        earlier, previous = previous, settled_terms()
        return previous == earlier and previous

    return eventually(unchanged_terms, "the cluster to settle", seconds=SETTLE_TIMEOUT, interval=SETTLE_QUIET_PERIOD)


@pytest.fixture(autouse=True)
def leave_cluster_settled(cluster):
    """Keeps a node that is down, and the leadership transfers that follow a restart, out of the next test."""
    before = dict(cluster.processes)
    yield
    if cluster.processes != before:
        for n in before:
            cluster.start(n)
        wait_until_settled()


async def tolerating(status, call):
    """Awaits a call that fails with `status` if it is retried after it has taken effect. Returns None in that case."""
    try:
        return await call
    except RPCError as error:
        if error.status != status:
            raise


async def rpc_error(call):
    """Awaits a call that must fail, and returns its status code and message."""
    with pytest.raises(RPCError) as error:
        await call
    return error.value.status, error.value.message
