"""Fixtures and helpers for tests against a running three-node cluster. Clients use node 2 and workers use node 3."""

import asyncio
import contextlib
import functools
import inspect
import itertools
import json
import os
import socket
import subprocess
import time
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.testing import WorkflowEnvironment
from temporalio.worker import Worker

import activities
import workflows

NODES = os.environ.get("BRISTLECONE_NODES", "127.0.0.1:7233,127.0.0.1:7333,127.0.0.1:7433").split(",")
CLUSTER = Path(__file__).parents[3] / "scripts" / "cluster"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", CLUSTER.parents[1] / "target"))
PROGRAM = os.environ.get("BRISTLECONE_BIN", str(TARGET / "release" / "bristlecone"))

# Default test timeout in seconds. A test overrides it with its `timeout_seconds` attribute.
TEST_TIMEOUT = 120
# Seconds that the cluster may take to settle after a restart. A node that stalls twice does not lead for two minutes.
SETTLE_TIMEOUT = 210
# Seconds without a change after which the cluster counts as settled. Nodes choose task queue brokers twice a second.
SETTLE_QUIET_PERIOD = 1.5

# Ports for the servers that tests start. They are below the ephemeral range, so that no other socket takes one first.
PORTS = range(16_000, 17_000)
port_numbers = itertools.count(os.getpid() * 101)

# The `scripts/cluster` commands that the current test has run.
cluster_commands = []


def pytest_collection_modifyitems(items):
    """Enforces each test's timeout inside its event loop, so that its workers still shut down cleanly."""
    for item in items:
        seconds = getattr(item.obj, "timeout_seconds", TEST_TIMEOUT)
        # pytest-timeout aborts the whole run, so it must fire after the test's own timeout and its teardown.
        item.add_marker(pytest.mark.timeout(seconds + SETTLE_TIMEOUT + 60))
        item.obj = with_timeout(item.obj, seconds)


def with_timeout(test, seconds):
    @functools.wraps(test)
    async def wrapper(*args, **kwargs):
        async with asyncio.timeout(seconds):
            await test(*args, **kwargs)

    assert inspect.iscoroutinefunction(test), test
    return wrapper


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
    return Worker(client, task_queue=queue, workflows=workflows.ALL, activities=activities.ALL, **options)


@pytest.fixture
async def worker(worker_client, name):
    """A worker on node 3 that polls the task queue `name`."""
    async with make_worker(worker_client, name) as worker:
        yield worker


def free_port():
    """Returns an unused port. Successive calls return different ports."""
    while True:
        port = PORTS[next(port_numbers) % len(PORTS)]
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


async def start_dev_server(**options):
    """Starts a development server."""
    return await launch(functools.partial(WorkflowEnvironment.start_local, dev_server_existing_path=PROGRAM, **options))


async def launch(start):
    """Starts a test environment. The SDK waits only 5 s for it, which a stall can exceed, so this tries again."""
    for _ in range(2):
        try:
            return await start()
        except RuntimeError as error:
            if "did not start within" not in str(error):
                raise
    return await start()


def cluster(*command):
    """Runs scripts/cluster. BRISTLECONE_CLUSTER_DIR selects the cluster."""
    cluster_commands.append(command)
    subprocess.run([CLUSTER, *command], check=True, timeout=60)


def settled_terms():
    """Returns each shard's Raft term, or None if the cluster is unhealthy or a leadership transfer is still due."""
    command = [PROGRAM, "cluster", "status", "--allow-too-few-nodes", "--output=json", f"--address={','.join(NODES)}"]
    result = subprocess.run(command, capture_output=True, timeout=60)
    if result.returncode != 0:
        return None
    shards = [group for group in json.loads(result.stdout)["groups"] if group["kind"] == "shard"]
    if any(shard["leader"] != shard["preferred_leader"] for shard in shards):
        return None
    return {shard["id"]: shard["term"] for shard in shards}


def wait_until_settled():
    """Blocks until the cluster is healthy and leaders have stopped moving. Returns each shard's Raft term."""
    deadline = time.monotonic() + SETTLE_TIMEOUT
    previous = None
    while (terms := settled_terms()) is None or terms != previous:
        assert time.monotonic() < deadline, "the cluster did not settle"
        previous = terms
        time.sleep(SETTLE_QUIET_PERIOD if terms else 0.25)
    return terms


@pytest.fixture(autouse=True)
def leave_cluster_settled():
    """Keeps the leadership transfers that follow a node restart out of the next test."""
    yield
    if cluster_commands:
        cluster_commands.clear()
        wait_until_settled()


async def until(condition, seconds=60):
    """Waits until an async condition holds."""
    async with asyncio.timeout(seconds):
        while not await condition():
            await asyncio.sleep(0.05)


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
