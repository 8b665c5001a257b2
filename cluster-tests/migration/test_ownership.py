"""A namespace has one owner, despite forgotten workers, repeated commands, wrong addresses and a lost Temporal."""

import asyncio
from datetime import timedelta

import grpc
import pytest
from temporalio.api.workflowservice import v1 as api
from temporalio.service import RPCError, RPCStatusCode

from calls import Calls, activity
from harness.proxy import proxy
from servers import DEFAULT_SETTINGS, Balancer, temporal_server
from test_backups import Node
from test_lifecycle import PATIENT, Migration, direct_writers
from test_source import plan


@pytest.fixture(scope="module")
def node():
    """A second cluster, without TLS."""
    with Node() as node:
        yield node


def direct_workers(status):
    return [it["subject"] for it in status["findings"] if it["kind"] == "direct-worker"]


def brief_poll(client, queue, identity):
    request = api.PollActivityTaskQueueRequest(
        namespace=client.namespace, task_queue={"name": queue}, identity=identity
    )
    return client.workflow_service.poll_activity_task_queue(request, timeout=timedelta(seconds=3))


async def keep_polling(client, queue, identity):
    while True:
        await asyncio.gather(brief_poll(client, queue, identity), return_exceptions=True)


async def activity_rate(calls, queue):
    described = await calls.DescribeTaskQueue(task_queue={"name": queue}, task_queue_type=2, report_config=True)
    return described.config.queue_rate_limit.rate_limit.requests_per_second


@pytest.mark.parametrize("ending", ["none", pytest.param("stops", marks=pytest.mark.long)])
async def test_an_idle_worker_on_temporal_blocks_the_cutover_by_name(cluster, temporal, namespace, ending):
    old, migrate = await temporal.connect(namespace), Migration(cluster, temporal, namespace)
    await Calls(old).start("order")
    await migrate.listed(1)
    await migrate.start("--wait")
    moved = asyncio.create_task(keep_polling(await cluster.connect(namespace), "order", "moved"))
    forgotten = asyncio.create_task(keep_polling(old, "order", "forgotten"))
    try:
        output = await migrate("cutover", "--quiet-for=0s", "--max-pause=60s", succeeds=False)
        assert "aborted: worker forgotten polled task queue order" in output
        status = await migrate("status")
        assert (direct_workers(status), status["cutover"]["attempts"]) == (["worker forgotten"], 0)
        if ending == "stops":
            forgotten.cancel()
            await migrate("cutover", "--max-pause=60s", "--watch-for=1m")
            forgotten = asyncio.create_task(keep_polling(old, "order", "returned"))
            await migrate.until(lambda status: direct_workers(status) == ["worker returned"], "the late worker")
        else:
            await migrate("abort", "--yes")
    finally:
        moved.cancel()
        forgotten.cancel()


@pytest.mark.long
async def test_workers_are_found_in_every_partition_of_a_queue(node):
    with temporal_server(accepts_imports=False, settings=DEFAULT_SETTINGS) as temporal:
        namespace = temporal.create_namespace("shop")
        old, migrate = Calls(await temporal.connect(namespace)), Migration(node, temporal, namespace)
        await old.start("order")
        names = [f"forgotten-{n}" for n in range(10)]
        polls = asyncio.gather(*(old.PollActivityTaskQueue(task_queue={"name": "order"}, identity=it) for it in names))
        await migrate.start("--wait")
        assert sorted(direct_workers(await migrate("verify"))) == [f"worker {it}" for it in names]
        polls.cancel()
        await migrate("abort", "--yes")


async def test_a_busy_worker_and_a_late_schedule_on_temporal_are_named(node, temporal, namespace):
    old, new = Calls(await temporal.connect(namespace)), Calls(await node.connect(namespace))
    migrate, tokens = Migration(node, temporal, namespace), {}
    for name in "moved", "forgotten":
        await old.start(name)
        await old.complete(name, activity(name))
        tokens[name] = (await old.PollActivityTaskQueue(task_queue={"name": name}, identity=name)).task_token
    await old.listed(2)
    await migrate.start("--wait")
    await new.RecordActivityTaskHeartbeat(task_token=tokens["moved"])
    await old.RecordActivityTaskHeartbeat(task_token=tokens["forgotten"])
    assert "a heartbeat" in await migrate("cutover", "--quiet-for=1h", "--ignore-direct-workers", succeeds=False)
    assert [it["subject"] for it in direct_writers(await migrate("status"))] == ["client forgotten"]

    await migrate("cutover", *PATIENT, "--watch-for=30s")
    await old.schedule("late", timedelta(days=365))
    await migrate.until(lambda status: [it["subject"] for it in direct_writers(status)] == ["schedule late"], "it")


async def test_temporal_is_locked_and_a_second_cluster_needs_a_flag(cluster, node, temporal, namespace):
    old, first = Calls(await temporal.connect(namespace)), Migration(cluster, temporal, namespace)
    second = Migration(node, temporal, namespace)
    await old.start("order")
    await old.complete("order", activity("charge"))
    await old.limit("charge", 7)
    await old.schedule("yearly", timedelta(days=365))
    await old.listed(1)
    await asyncio.gather(first.start("--wait"), second.start("--wait"))
    await first("cutover", *PATIENT, "--watch-for=0s")
    assert "Revoke" in (await first.until(lambda it: it["phase"] == "completed", "the lock"))["summary"]

    assert [it["kind"] for it in plan(namespace, temporal.address, code=2)["findings"]] == ["handed-over", "locked"]
    assert "--ignore-handover" in await second("cutover", *PATIENT, succeeds=False)
    assert "--ignore-handover" in await second.start(succeeds=False)
    assert "already been moved here" in await first.start("--ignore-handover", succeeds=False)
    assert not (await brief_poll(old.client, "charge", "worker")).task_token
    with pytest.raises(RPCError, match="Deprecated"):
        await old.start("late")

    await second("abort", "--yes")
    await second.start("--ignore-handover")
    await second("abort", "--yes")
    assert "after a move to cluster" in plan(namespace, temporal.address, code=2)["findings"][0]["problem"]
    await second.start("--ignore-handover", "--wait")
    assert (await old.DescribeSchedule(schedule_id="yearly")).schedule.state.paused
    await second("cutover", *PATIENT, "--no-lock", "--watch-for=0s")
    assert await activity_rate(old, "charge") == 7
    for server in cluster, node:
        new = Calls(await server.connect(namespace))
        await new.start("late")
        assert not (await new.DescribeSchedule(schedule_id="yearly")).schedule.state.paused
        assert (await activity_rate(new, "charge"), (await new.DescribeNamespace()).namespace_info.data) == (7, {})


async def test_calls_do_not_loop_if_temporals_address_is_switched_to_this_cluster(node, temporal, namespace):
    migrate = Migration(node, temporal, namespace)
    async with Balancer(temporal.address) as name:
        await migrate.start("--wait", via=name)
        name.switch(node.address(1))
        service = (await node.connect(namespace)).workflow_service
        with pytest.raises(RPCError, match="must not be a name that is switched") as error:
            await service.list_schedules(api.ListSchedulesRequest(namespace=namespace), timeout=timedelta(seconds=10))
        assert error.value.status == RPCStatusCode.UNAVAILABLE
        await migrate.until(lambda status: "must not be a name that is switched" in status["error"], "the error")
        await migrate("abort", "--yes")


async def test_the_proxy_forwards_nothing_that_would_damage_temporal_or_block_the_cutover(node, temporal, namespace):
    migrate, new = Migration(node, temporal, namespace), Calls(await node.connect(namespace))
    await migrate.start()
    for change in [
        {"update_info": {"state": 3}},
        {"update_info": {"state": 2}},
        {"update_info": {"data": {"bristlecone.handover": ""}}},
        {"promote_namespace": True},
        {"replication_config": {"active_cluster_name": "other"}},
        {"config": {"history_archival_uri": "file:///etc"}},
    ]:
        with pytest.raises(RPCError, match="is not forwarded"):
            await new.UpdateNamespace(**change)
    for kind in "scheduler", "activity":
        with pytest.raises(RPCError, match="reserved"):
            await new.start(f"temporal-sys-{kind}:mine", task_queue={"name": "mine"})
    node.temporal("operator", "namespace", "update", "-n", namespace, "--description=forwarded")
    # Reading one of Temporal's own workflows does not make it a run to copy.
    await new.deploy()
    await new.describe("temporal-sys-worker-deployment:shop")
    assert (await migrate("cutover", *PATIENT, "--watch-for=0s"))["runs_copied"] == 0


async def test_a_wrong_address_is_explained_without_its_password(node, temporal, namespace):
    address = f"user:very-secret@{temporal.address}"
    output = node.migrate("start", namespace, f"--temporal-address={address}", succeeds=False)
    with pytest.raises(Exception, match="without a user name") as error:
        node.rpc("StartMigration", namespace=namespace, source={"address": address})
    assert "without a user name" in output and "very-secret" not in output + str(error.value)
    for command in "plan", "start":
        assert "gRPC port" in node.migrate(
            command, namespace, f"--temporal-address={temporal.http_address}", succeeds=False
        )


async def test_a_copy_is_served_if_temporal_is_lost(node, temporal, namespace):
    migrate, new = Migration(node, temporal, namespace), Calls(await node.connect(namespace))
    with proxy(temporal) as source:
        await migrate.start("--wait", via=source)
        await new.start("copied")
        await migrate("verify")
        assert "Temporal responds" in await migrate("cutover", "--without-temporal", "--yes", succeeds=False)
        source.rejected["DescribeMutableState"] = grpc.StatusCode.UNAVAILABLE
        await new.start("lost")
    await migrate.until(lambda status: status["error"], "the outage")
    assert "add --yes" in await migrate("cutover", "--without-temporal", succeeds=False)
    status = await migrate("cutover", "--without-temporal", "--yes")
    assert [it["subject"] for it in status["findings"]] == ["the cutover", "workflow lost"]
    assert (await new.poll("copied")).task_token
    await migrate.until(lambda status: status["phase"] == "completed", "the end")
