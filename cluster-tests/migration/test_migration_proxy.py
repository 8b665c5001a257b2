"""Calls of a moving namespace: how they are forwarded, and how their tokens and waits survive the cutover."""

import asyncio
import json
import signal
import urllib.error
import urllib.request
from datetime import timedelta

import grpc
import pytest
from temporalio import workflow
from temporalio.api.command.v1 import Command
from temporalio.api.common.v1 import Payloads
from temporalio.api.enums.v1 import CommandType, EventType
from temporalio.api.workflowservice import v1 as api
from temporalio.client import WorkflowExecutionStatus, WorkflowUpdateStage
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

from harness import TIMEOUT, WORKFLOW_OPTIONS, until
from harness.proxy import proxy
from servers import Balancer

pytestmark = pytest.mark.long

HOUR = timedelta(hours=1)
LONG = {"timeout": timedelta(seconds=TIMEOUT)}
CUTOVER = "--quiet-for=0s", "--max-pause=30s", "--ignore-direct-workers"


@pytest.fixture
def cluster(three_nodes):
    return three_nodes


@workflow.defn
class Basket:
    def __init__(self):
        self.items = []

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: "done" in self.items)
        return self.items

    @workflow.signal
    def add(self, item):
        self.items.append(item)

    @workflow.update
    async def count_after(self, item):
        await workflow.wait_condition(lambda: item in self.items)
        return len(self.items)

    @workflow.query
    def content(self):
        return self.items


def worker(client):
    return Worker(client, task_queue="baskets", workflows=[Basket], build_id="test", **WORKFLOW_OPTIONS)


async def migrate(cluster, command, namespace, *arguments):
    return await asyncio.to_thread(cluster.migrate, command, namespace, *arguments)


async def start_migration(cluster, namespace, address):
    await migrate(cluster, "start", namespace, "--temporal-address", address, "--wait")


async def error_of(call):
    with pytest.raises(RPCError) as caught:
        await call
    return caught.value


async def post(cluster, path, body):
    headers = {"Authorization": f"Bearer {cluster.admin_key}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"https://{cluster.address(2, 'http')}/{path}", json.dumps(body).encode(), headers)
    await asyncio.to_thread(cluster.http.open, request, timeout=TIMEOUT)


async def poll(client, kind, queue):
    """Returns a task, where `kind` is "workflow" or "activity"."""
    request = api.PollWorkflowTaskQueueRequest if kind == "workflow" else api.PollActivityTaskQueueRequest
    call = getattr(client.workflow_service, f"poll_{kind}_task_queue")
    task = await call(request(namespace=client.namespace, task_queue={"name": queue}, identity="test"), **LONG)
    assert task.task_token
    return task


async def complete(client, task, *commands):
    fields = {"namespace": client.namespace, "task_token": task.task_token, "identity": "test", "commands": commands}
    request = api.RespondWorkflowTaskCompletedRequest(**fields)
    await client.workflow_service.respond_workflow_task_completed(request, retry=True)


async def start_activity(client, name):
    """Starts a workflow with one activity, and returns the token of its first attempt."""
    await client.start_workflow("Manual", id=name, task_queue=name, task_timeout=timedelta(minutes=2))
    attributes = {"activity_id": "a", "activity_type": {"name": "A"}, "task_queue": {"name": name}}
    attributes |= {"start_to_close_timeout": HOUR, "retry_policy": {"initial_interval": timedelta(milliseconds=1)}}
    kind = CommandType.COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK
    command = Command(command_type=kind, schedule_activity_task_command_attributes=attributes)
    await complete(client, await poll(client, "workflow", name), command)
    return (await poll(client, "activity", name)).task_token


def signals(history):
    kind = EventType.EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED
    return [it.workflow_execution_signaled_event_attributes for it in history.events if it.event_type == kind]


async def test_calls_of_every_transport_are_forwarded_and_waits_outlast_a_broken_connection(
    cluster, temporal, namespace
):
    async with Balancer(temporal.address) as link:
        await start_migration(cluster, namespace, link.address)
        client, direct = await cluster.connect(namespace), await temporal.connect(namespace)
        async with worker(await cluster.connect(namespace, n=2)):
            basket = await client.start_workflow(Basket.run, id="basket", task_queue="baskets")
            result = asyncio.create_task(basket.result())
            count = asyncio.create_task(basket.execute_update(Basket.count_after, "http"))
            with pytest.raises(WorkflowAlreadyStartedError) as taken:
                await client.start_workflow(Basket.run, id="basket", task_queue="baskets")
            assert taken.value.run_id == basket.result_run_id
            await basket.signal(Basket.add, "grpc")
            assert await basket.query(Basket.content) == ["grpc"]

            link.switch(temporal.address)
            await until(basket.describe, "a new connection")
            await post(cluster, f"api/v1/namespaces/{namespace}/workflows/basket/signal/add", {"input": ["http"]})
            assert await count == 2
            fields = {"namespace": namespace, "execution": {"workflowId": "basket"}}
            run = await asyncio.to_thread(cluster.rpc, "DescribeWorkflowExecution", **fields)
            assert run["workflowExecutionInfo"]["execution"]["runId"] == basket.result_run_id
            await basket.signal(Basket.add, "done")
            assert await result == await direct.get_workflow_handle("basket").result() == ["grpc", "http", "done"]

        # A page can be larger than any request.
        large = await client.start_workflow("Large", id="large", task_queue="none")
        for _ in range(3):
            await large.signal("add", "x" * 1_500_000)
        assert len(signals(await large.fetch_history())) == 3

        command = "operator", "search-attribute", "create", "-n", namespace, "--name=Shelf", "--type=Keyword"
        await asyncio.to_thread(cluster.temporal, *command)
        assert "Shelf" in temporal.temporal("operator", "search-attribute", "list", "-n", namespace)

        await migrate(cluster, "abort", namespace, "--yes")
        await large.terminate()
        assert (await direct.get_workflow_handle("large").describe()).status == WorkflowExecutionStatus.TERMINATED
        await migrate(cluster, "abort", namespace, "--stop-forwarding", "--yes")


async def test_forwarded_calls_pass_this_clusters_checks_first(cluster, temporal, namespace):
    other = temporal.create_namespace("other")
    foreign_token = await start_activity(await temporal.connect(other), "foreign")
    await start_migration(cluster, namespace, temporal.address)
    client = await cluster.connect(namespace)
    await client.start_workflow("Idle", id="idle", task_queue="none")

    reader = await cluster.connect(namespace, api_key=cluster.create_key(f"{namespace}-reader", "read", namespace))
    await reader.get_workflow_handle("idle").describe()
    assert (await error_of(reader.get_workflow_handle("idle").signal("x"))).status == RPCStatusCode.PERMISSION_DENIED
    assert not signals(await client.get_workflow_handle("idle").fetch_history())

    foreign = await error_of(client.get_async_activity_handle(task_token=foreign_token).complete())
    assert (foreign.status, foreign.message) == (RPCStatusCode.INVALID_ARGUMENT, "Error deserializing task token.")

    batch = api.StartBatchOperationRequest(namespace=namespace, job_id="job", reason="test", visibility_query="true")
    refusal = await error_of(client.workflow_service.start_batch_operation(batch))
    assert refusal.status == RPCStatusCode.FAILED_PRECONDITION and "after the cutover" in refusal.message

    with pytest.raises(urllib.error.HTTPError) as nexus:
        await post(cluster, f"namespaces/{namespace}/task-queues/none/nexus-services/service/operation", {})
    assert nexus.value.code == 503 and b"Temporal owns" in nexus.value.read()

    async def is_limited():
        request = api.DescribeWorkflowExecutionRequest(namespace=namespace, execution={"workflow_id": "idle"})
        calls = (client.workflow_service.describe_workflow_execution(request) for _ in range(10))
        return any("namespace rate limit" in str(it) for it in await asyncio.gather(*calls, return_exceptions=True))

    limit = {"frontend.namespaceRPS": [{"value": 1, "constraints": {"namespace": namespace}}]}
    cluster.dynamic_config.write_text(json.dumps(limit))
    await until(is_limited, "the rate limit")
    await migrate(cluster, "abort", namespace, "--yes")


async def test_temporal_gets_the_migrations_key_and_nothing_from_a_held_cluster(cluster, temporal, namespace):
    client = await cluster.connect(namespace)
    request = api.CountWorkflowExecutionsRequest(namespace=namespace)

    async def count():
        return await client.workflow_service.count_workflow_executions(request, **LONG)

    with proxy(temporal, api_key="first") as source:
        endpoint = "--temporal-address", source.address, "--temporal-tls=false"
        await migrate(cluster, "start", namespace, *endpoint, "--temporal-api-key=first", "--rate=77")
        await count()
        source.api_key = "second"
        refusal = await error_of(count())
        assert refusal.status == RPCStatusCode.UNAVAILABLE and "credentials of the migration" in refusal.message
        await migrate(cluster, "start", namespace, *endpoint, "--temporal-api-key=second")
        await count()
        assert cluster.rpc("ListMigrations", namespace=namespace)["migrations"][0]["migration"]["options"]["rate"] == 77

        await asyncio.to_thread(cluster.cli, "cluster", "hold")
        try:
            assert (await error_of(count())).status == RPCStatusCode.UNAVAILABLE
        finally:
            await asyncio.to_thread(cluster.cli, "cluster", "resume")
        await count()
        await migrate(cluster, "abort", namespace, "--yes")

    headers = {"Authorization": f"Bearer {cluster.admin_key}"}
    scrape = urllib.request.Request(f"https://{cluster.address(1, 'metrics')}/metrics", headers=headers)
    assert b'migration_proxy_calls{event="forwarded"}' in cluster.http.open(scrape, timeout=TIMEOUT).read()


async def test_tokens_and_waits_from_before_the_cutover_work_after_it(cluster, temporal, namespace):
    await start_migration(cluster, namespace, temporal.address)
    client = await cluster.connect(namespace)
    service = client.workflow_service
    running, retried = await start_activity(client, "running"), await start_activity(client, "retried")
    await client.start_workflow("Manual", id="thinking", task_queue="thinking", task_timeout=timedelta(minutes=2))
    thinking = await poll(client, "workflow", "thinking")
    later = asyncio.create_task(poll(client, "workflow", "later"))
    sticky = {"name": "sticky", "kind": "TASK_QUEUE_KIND_STICKY", "normal_name": "later"}
    sticky = api.PollWorkflowTaskQueueRequest(namespace=namespace, task_queue=sticky)
    sticky = asyncio.create_task(service.poll_workflow_task_queue(sticky, **LONG))

    paged = await client.start_workflow("Idle", id="paged", task_queue="none")
    for number in range(4):
        await paged.signal("add", number)
    pages = api.GetWorkflowExecutionHistoryRequest(namespace=namespace, execution={"workflow_id": "paged"})
    pages.maximum_page_size = 2
    first_page = await service.get_workflow_execution_history(pages)
    assert first_page.next_page_token
    fields = {"namespace": namespace, "execution": pages.execution, "maximum_page_size": 2}
    backwards = api.GetWorkflowExecutionHistoryReverseRequest(**fields)
    newest = await service.get_workflow_execution_history_reverse(backwards)
    backwards.next_page_token = newest.next_page_token
    runs = api.ListWorkflowExecutionsRequest(namespace=namespace, page_size=1)

    async def list_token():
        return (await service.list_workflow_executions(runs)).next_page_token

    runs.next_page_token = await until(list_token, "a list with two pages")

    async with worker(client):
        basket = await client.start_workflow(Basket.run, id="basket", task_queue="baskets")
        result = asyncio.create_task(basket.result())
        # Until it is accepted, Temporal shows its tentative events to a follower, and again later.
        update = await basket.start_update(Basket.count_after, "after", wait_for_stage=WorkflowUpdateStage.ACCEPTED)
        count = asyncio.create_task(update.result())

        async def follow():
            return [event.event_id async for event in basket.fetch_history_events(wait_new_event=True)]

        followed = asyncio.create_task(follow())
        await basket.signal(Basket.add, "before")
        await migrate(cluster, "cutover", namespace, *CUTOVER, "--watch-for=1m")
        # Otherwise it would wait for a minute, and a Go worker might poll nothing else meanwhile.
        assert not (await asyncio.wait_for(sticky, 30)).task_token
        assert len((await service.list_workflow_executions(runs)).executions) == 1
        older = await service.get_workflow_execution_history_reverse(backwards)
        assert older.history.events[0].event_id == newest.history.events[-1].event_id - 1
        await basket.signal(Basket.add, "after")
        assert await count == 2
        await basket.signal(Basket.add, "done")
        assert await result == ["before", "after", "done"]
        assert await followed == [event.event_id for event in (await basket.fetch_history()).events]

    await client.start_workflow("Manual", id="later", task_queue="later")
    assert (await later).workflow_execution.workflow_id == "later"

    kind, attributes = CommandType.COMMAND_TYPE_COMPLETE_WORKFLOW_EXECUTION, {"result": Payloads()}
    command = Command(command_type=kind, complete_workflow_execution_command_attributes=attributes)
    await complete(client, thinking, command)
    assert (await client.get_workflow_handle("thinking").describe()).status == WorkflowExecutionStatus.COMPLETED

    await client.get_async_activity_handle(task_token=running).heartbeat()
    await client.get_async_activity_handle(task_token=running).complete()
    await client.get_async_activity_handle(task_token=retried).fail(RuntimeError("again"))
    assert (await poll(client, "activity", "retried")).attempt == 2
    # Anybody can write an unsigned token. This appends `attempt: 2`.
    for token in running, retried, retried + b"\x28\x02":
        refusal = await error_of(client.get_async_activity_handle(task_token=token).complete())
        assert refusal.status == RPCStatusCode.NOT_FOUND

    events, page = list(first_page.history.events), first_page
    while page.next_page_token:
        pages.next_page_token = page.next_page_token
        page = await service.get_workflow_execution_history(pages)
        events += page.history.events
    assert [event.event_id for event in events] == list(range(1, 7))


async def test_a_node_that_missed_the_cutover_acknowledges_nothing_for_temporal(cluster, temporal, namespace):
    await start_migration(cluster, namespace, temporal.address)
    client, stale = await cluster.connect(namespace), await cluster.connect(namespace, n=3)
    basket = await client.start_workflow("Idle", id="basket", task_queue="none")
    deleted = await client.start_workflow("Idle", id="deleted", task_queue="none")
    await stale.get_workflow_handle("basket").signal("before")
    execution = {"workflow_id": "deleted"}
    request = api.DeleteWorkflowExecutionRequest(namespace=namespace, workflow_execution=execution)
    await client.workflow_service.delete_workflow_execution(request)

    cluster.processes[3].send_signal(signal.SIGSTOP)
    try:
        during = asyncio.create_task(stale.get_workflow_handle("basket").signal("during", rpc_timeout=LONG["timeout"]))
        await migrate(cluster, "cutover", namespace, *CUTOVER, "--watch-for=1s")
        await basket.signal("after")
    finally:
        cluster.processes[3].send_signal(signal.SIGCONT)
    # By now the SDK may not retry any more, so an error is possible. An acknowledgement must be true.
    [failure] = await asyncio.gather(during, return_exceptions=True)
    names = [it.signal_name for it in signals(await basket.fetch_history())]
    assert names == ["before", "after", "during"] or (failure and names == ["before", "after"])
    assert (await error_of(deleted.describe())).status == RPCStatusCode.NOT_FOUND
    await asyncio.to_thread(cluster.start_all)


def test_temporals_admin_service_names_its_replacements(cluster):
    credentials = grpc.ssl_channel_credentials((cluster.certs / "ca.crt").read_bytes())
    with grpc.secure_channel(cluster.address(), credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        for method, replacement in [
            ("DescribeMutableState", "temporal workflow describe"),
            ("ImportWorkflowExecution", "bristlecone workflow restore"),
            ("GetDLQTasks", "bristlecone quarantine list"),
            ("StreamWorkflowReplicationMessages", "bristlecone migrate"),
        ]:
            with pytest.raises(grpc.RpcError) as caught:
                channel.unary_unary(f"/temporal.server.api.adminservice.v1.AdminService/{method}")(b"", timeout=TIMEOUT)
            assert caught.value.code() == grpc.StatusCode.UNIMPLEMENTED and replacement in caught.value.details()
            program, *command = replacement.split()
            (cluster.temporal if program == "temporal" else cluster.cli)(*command, "--help")

        # The two methods that are served need credentials, like the RPCs that serve them.
        for method in ["GetSearchAttributes", "AddSearchAttributes"]:
            with pytest.raises(grpc.RpcError) as caught:
                channel.unary_unary(f"/temporal.server.api.adminservice.v1.AdminService/{method}")(b"", timeout=TIMEOUT)
            assert caught.value.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
