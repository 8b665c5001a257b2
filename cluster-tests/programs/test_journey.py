"""The first tier: the Python SDK on one secured cluster, through search, archival, a failover, a join and a restore.

The tests run in this order. They need only the server and the packages in harness/requirements.txt, and no privileges.
Clients keep the SDK's default retries, so that a test fails if an application would see an error.
"""

import asyncio
import collections
import contextlib
from datetime import timedelta

import pytest
from temporalio import activity, workflow
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest, ListArchivedWorkflowExecutionsRequest
from temporalio.client import WorkflowExecutionStatus
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

from harness import NODES, PROGRAM, ROOT, WORKFLOW_OPTIONS, Cluster, eventually, unique, until

pytestmark = pytest.mark.quick

CUSTOMER = SearchAttributeKey.for_keyword("Customer")
# A task that a killed node was handing out is retried after this time.
TASK_TIMEOUT = timedelta(seconds=5)


@activity.defn
async def echo(value: int) -> int:
    return value


@workflow.defn
class Echo:
    @workflow.run
    async def run(self, value: int) -> int:
        return await workflow.execute_activity(echo, value, start_to_close_timeout=TASK_TIMEOUT)


@workflow.defn
class Collector:
    """Passes each value that it is sent through an activity, and returns the results once it has `count`."""

    def __init__(self) -> None:
        self.values: list[int] = []

    @workflow.run
    async def run(self, count: int) -> list[int]:
        results: list[int] = []
        while len(results) < count:
            await workflow.wait_condition(lambda: len(self.values) > len(results))
            value = self.values[len(results)]
            results.append(await workflow.execute_activity(echo, value, start_to_close_timeout=TASK_TIMEOUT))
        return results

    @workflow.signal
    def add(self, value: int) -> None:
        self.values.append(value)


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.wait_until_healthy()
        yield cluster


@pytest.fixture
def queue():
    return unique("journey")


def worker(client, queue):
    # Without a build id, the SDK hashes all loaded modules, which is slow.
    options = WORKFLOW_OPTIONS | {"build_id": "test", "sticky_queue_schedule_to_start_timeout": TASK_TIMEOUT}
    return Worker(client, task_queue=queue, workflows=[Echo, Collector], activities=[echo], **options)


async def start(client, queue, run, argument, **options):
    """Starts a workflow, and returns a handle that names its run."""
    options |= {"id": unique(queue), "task_queue": queue, "task_timeout": TASK_TIMEOUT}
    started = await client.start_workflow(run, argument, **options)
    return client.get_workflow_handle(started.id, run_id=started.result_run_id)


async def status_of_failure(call):
    with pytest.raises(RPCError) as error:
        await call
    return error.value.status


def shards(status):
    return [group for group in status["groups"] if group["kind"] == "shard"]


def test_the_quick_build_says_what_it_is_and_is_never_packaged(cluster, tmp_path):
    notice = "This is a quick build."
    assert notice in cluster.cli("version")
    eventually(lambda: notice in cluster.log_file(1).read_text(), "the notice in the log")
    assert notice in cluster.cli("bench", "noop", "--count=5", "--warmup=0", "--quiet")
    release = ROOT / "scripts" / "deploy" / "release", "--out", tmp_path, "archive"
    assert "never packaged" in cluster.run(*release, variables={"BRISTLECONE_BIN": PROGRAM}, succeeds=False)
    assert not list(tmp_path.iterdir())


async def test_a_worker_with_an_api_key_runs_a_workflow_over_tls(cluster, queue):
    key = cluster.create_key("worker", "write", "default")
    async with worker(await cluster.connect(n=3, api_key=key), queue):
        handle = await start(await cluster.connect(n=2, api_key=key), queue, Echo.run, 7)
        assert await handle.result() == 7


async def test_a_call_without_an_api_key_or_without_tls_is_refused(cluster):
    for key in (None, "wrong"):
        client = await cluster.connect(api_key=key, lazy=True)
        with pytest.raises((RPCError, RuntimeError), match="Request unauthorized"):
            await client.count_workflows()
    with pytest.raises(RuntimeError, match="Failed client connect"):
        await cluster.connect(tls=False)


async def test_lists_and_counts_by_a_custom_search_attribute_include_every_write(cluster, queue):
    client, reader = await cluster.connect(n=1), await cluster.connect(n=2)
    attributes = {CUSTOMER.name: IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD}
    request = AddSearchAttributesRequest(namespace="default", search_attributes=attributes)
    await client.operator_service.add_search_attributes(request, retry=True)

    def start_for(customer):
        attributes = TypedSearchAttributes([SearchAttributePair(CUSTOMER, customer)])
        return start(client, queue, Echo.run, 1, search_attributes=attributes)

    handles = [await start_for(customer) for customer in ("ada", "ada", "ada", "bob")]
    await handles[0].terminate()
    # No wait: search is consistent, also on another node.
    listed = [run.id async for run in reader.list_workflows("Customer = 'ada'", page_size=2)]
    assert sorted(listed) == sorted(handle.id for handle in handles[:3])
    assert (await reader.count_workflows("Customer = 'ada' AND ExecutionStatus = 'Running'")).count == 2
    assert (await reader.count_workflows("Customer = 'bob'")).count == 1


async def test_a_deleted_workflow_is_read_from_the_archive(cluster, queue):
    states = dict.fromkeys(["historyArchivalState", "visibilityArchivalState"], "ARCHIVAL_STATE_ENABLED")
    client = await cluster.connect(namespace := cluster.create_namespace("archived", **states))
    async with worker(client, queue):
        handle = await start(client, queue, Echo.run, 7)
        await handle.result()
    history = await handle.fetch_history()

    async def archived_ids():
        request = ListArchivedWorkflowExecutionsRequest(namespace=namespace)
        listed = await client.workflow_service.list_archived_workflow_executions(request, retry=True)
        return [info.execution.workflow_id for info in listed.executions]

    async def is_deleted():
        return (await client.count_workflows()).count == 0

    assert await until(archived_ids) == [handle.id]
    request = DeleteWorkflowExecutionRequest(namespace=namespace, workflow_execution={"workflow_id": handle.id})
    await client.workflow_service.delete_workflow_execution(request, retry=True)
    await until(is_deleted)
    assert await status_of_failure(handle.describe()) == RPCStatusCode.NOT_FOUND
    assert await handle.fetch_history() == history
    assert any(path.is_file() for path in (cluster.directory / "archive").rglob("*"))


async def test_workflows_continue_when_a_leader_is_killed(cluster, queue):
    values = list(range(6))
    status = cluster.wait_until_healthy()
    [(leader, _)] = collections.Counter(shard["leader"] for shard in shards(status)).most_common(1)
    [victim] = [int(node["name"].removeprefix("n")) for node in status["nodes"] if node["id"] == leader]
    client, worker_client = [await cluster.connect(n=n) for n in NODES if n != victim]

    async def send(handle, values):
        for value in values:
            await handle.signal(Collector.add, value)

    try:
        async with worker(worker_client, queue):
            handles = [await start(client, queue, Collector.run, len(values)) for _ in range(8)]
            await asyncio.gather(*(send(handle, values[:3]) for handle in handles))
            # The worker is still busy with the first signals, and the others are in flight.
            sending = [send(handle, values[3:]) for handle in handles]
            await asyncio.gather(*sending, asyncio.to_thread(cluster.kill, victim))
            late = await start(client, queue, Echo.run, 7)
            assert await asyncio.gather(*(handle.result() for handle in handles)) == [values] * len(handles)
            assert await late.result() == 7
    finally:
        cluster.start_all()
    cluster.wait_until_healthy()
    restarted = await cluster.connect(n=victim)
    for handle in handles:
        assert await restarted.get_workflow_handle(handle.id).result() == values


async def test_a_fourth_node_joins_gets_replicas_and_serves(cluster, queue):
    earlier = await start(await cluster.connect(), queue, Collector.run, 1)
    n = cluster.add()

    def has_a_replica():
        status = cluster.status()
        [node] = [node["id"] for node in status["nodes"] if node["name"] == f"n{n}"]
        return any(node in shard["voters"] for shard in shards(status))

    client = await cluster.connect(n=n)
    async with worker(client, queue):
        await until(has_a_replica)
        handle = client.get_workflow_handle(earlier.id)
        await handle.signal(Collector.add, 7)
        assert await handle.result() == [7]


async def test_a_backup_is_restored_into_a_new_cluster(cluster, queue):
    async def runs(client):
        return {(run.id, run.run_id, run.status) async for run in client.list_workflows()}

    client = await cluster.connect()
    async with worker(client, queue):
        unfinished = await start(client, queue, Collector.run, 2)
        await unfinished.signal(Collector.add, 1)
        finished = await start(client, queue, Echo.run, 7)
        await finished.result()
    history, before = await finished.fetch_history(), await runs(client)
    assert (unfinished.id, unfinished.run_id, WorkflowExecutionStatus.RUNNING) in before
    cluster.verify_visibility()
    uri = (cluster.directory / "backups").as_uri()
    cluster.cli("backup", "run", "--to", uri)
    # A takeover without the bucket does not wait for the old cluster to stop.
    cluster.kill_all()

    with contextlib.closing(Cluster(size=1)) as restored:
        restored.cli("backup", "restore", "--from", uri, "--data-dir", restored.data_dir(1), variables={})
        restored.start_all()
        client = await restored.connect()
        assert await runs(client) == before
        assert await client.get_workflow_handle(finished.id).fetch_history() == history
        restored.take_over()
        async with worker(client, queue):
            handle = client.get_workflow_handle(unfinished.id)
            await handle.signal(Collector.add, 2)
            assert await handle.result() == [1, 2]
        restored.verify_visibility()
