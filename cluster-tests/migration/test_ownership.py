"""A namespace has one owner, despite forgotten workers, repeated commands, wrong addresses and a lost Temporal."""

import asyncio
import re
from datetime import timedelta

import grpc
import pytest
from temporalio.api.workflowservice import v1 as api
from temporalio.client import ScheduleState
from temporalio.service import RPCError, RPCStatusCode

from calls import Calls, activity
from harness import until
from harness.proxy import proxy
from servers import DEFAULT_SETTINGS, Balancer, temporal_server
from test_backups import Node
from test_lifecycle import PATIENT, Migration, begin, direct_writers, every_second, worker
from test_source import merging, plan

pytestmark = pytest.mark.long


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


@pytest.mark.parametrize("ending", ["none", "stops"])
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
    # After a single change of its limit, about one queue in seven still dispatches a task.
    queues = ["charge", *(f"mail-{n}" for n in range(24))]
    await old.complete("order", *map(activity, queues))
    await old.limit("charge", 7)
    await old.schedule("yearly", timedelta(days=365))
    await old.listed(1)
    await asyncio.gather(first.start("--wait"), second.start("--wait"))
    await first("cutover", *PATIENT, "--watch-for=0s")
    assert "migrate lock" in (await first.until(lambda it: it["phase"] == "completed", "the watch"))["summary"]
    assert [it["kind"] for it in plan(namespace, temporal.address, code=2)["findings"]] == ["handed-over"]

    address = f"--temporal-address={temporal.address}"
    assert re.search("cannot be undone.*add --yes", await first("lock", address, succeeds=False), re.DOTALL)
    with pytest.raises(Exception, match="cannot be undone"):
        cluster.rpc("LockMigration", namespace=namespace, source={"address": temporal.address})
    assert "pass --temporal-address" in await first("lock", "--yes", succeeds=False)
    assert "needs a completed cutover" in await second("lock", address, "--yes", succeeds=False)
    with proxy(temporal) as source:
        through_proxy = f"--temporal-address={source.address}", "--yes"
        source.rejected["UpdateNamespace"] = grpc.StatusCode.PERMISSION_DENIED
        assert "incomplete" in await first("lock", *through_proxy, succeeds=False)
        source.rewrite["DescribeNamespace"] = merging(api.DescribeNamespaceResponse(namespace_info={"id": "other"}))
        for command in "lock", "abort":
            assert "another id" in await first(command, *through_proxy, succeeds=False)
    assert await activity_rate(old, "charge") == 7
    for _ in range(2):
        assert "Revoke" in (await first("lock", address, "--yes"))["summary"]
        tasks = await asyncio.gather(*(brief_poll(old.client, queue, "worker") for queue in queues))
        assert [task.activity_id for task in tasks if task.task_token] == []
    assert "too late" in await first("abort", succeeds=False)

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
    await second("cutover", *PATIENT, "--watch-for=0s")
    assert "too late" in await second("abort", address, "--yes", succeeds=False)
    assert "that cluster's migration" in await first("lock", address, "--yes", succeeds=False)
    assert await activity_rate(old, "charge") == 7
    for server in cluster, node:
        new = Calls(await server.connect(namespace))
        await new.start("late")
        assert not (await new.DescribeSchedule(schedule_id="yearly")).schedule.state.paused
        assert (await activity_rate(new, "charge"), (await new.DescribeNamespace()).namespace_info.data) == (7, {})


async def scheduled_times(client):
    return {run.id async for run in client.list_workflows("TemporalScheduledById = 'tick'")}


async def test_until_the_lock_an_abort_returns_the_namespace_to_temporal(node, temporal, namespace):
    old, new = await temporal.connect(namespace), await node.connect(namespace)
    migrate, address = Migration(node, temporal, namespace), f"--temporal-address={temporal.address}"
    order = await begin(old, "order")
    await order.signal("add", "before")
    schedule = await old.create_schedule("tick", every_second("tick", ScheduleState(note="mine")))
    await migrate.start()
    await migrate.until(lambda status: status["schedules_copied"] == 1, "the schedule")
    await migrate("cutover", *PATIENT, "--watch-for=0s")

    await begin(new, "unknown")
    await new.get_workflow_handle("order").signal("add", "lost")
    async with worker(new):
        assert await new.get_workflow_handle("order").result() == ["before", "lost"]

    async def only_here():
        return await scheduled_times(new) - await scheduled_times(old)

    ran_here = await until(only_here, "a scheduled time")
    with pytest.raises(Exception, match="loses everything"):
        node.rpc("AbortMigration", namespace=namespace)
    shown = await migrate("abort", address, succeeds=False)
    losses = 'unknown to Temporal: .*\n.*open again in Temporal: .*"order".*\n.*set back(?s:.*)add --yes'
    assert re.search(losses, shown), shown
    status = await migrate("abort", address, "--yes")
    assert (status["phase"], status["findings"]) == ("forwarding", [])

    # Both addresses now lead to Temporal.
    await new.get_workflow_handle("order").signal("add", "after")
    async with worker(old):
        assert await order.result() == ["before", "after"]
        assert await (await begin(old, "unknown", count=0)).result() == []

    async def runs_again():
        return any(time > max(ran_here) for time in await scheduled_times(old))

    await until(runs_again, "the schedule in Temporal")
    assert (await schedule.describe()).schedule.state == ScheduleState(note="mine")
    assert not ran_here & await scheduled_times(old)

    await schedule.delete()
    await migrate.start()
    await migrate("cutover", *PATIENT, "--watch-for=1m")
    assert await new.get_workflow_handle("order").result() == ["before", "after"]
    # The watch still has the credentials, and continues.
    status = await migrate("lock", "--yes")
    assert (status["phase"], status["lock"]["failure"]) == ("watching", "")


async def test_an_untested_release_needs_a_flag_and_a_verification(node, temporal, namespace):
    migrate, flag = Migration(node, temporal, namespace), "--allow-untested-release"
    with proxy(temporal) as source:

        def upgrade(version):
            source.rewrite["GetSystemInfo"] = merging(api.GetSystemInfoResponse(server_version=version))

        await migrate.start("--public-api", "--wait", via=source)
        upgrade("1.98.0")
        assert flag in await migrate("cutover", *PATIENT, succeeds=False)
        assert flag in await migrate.start(via=source, succeeds=False)
        assert [it["is_blocking"] for it in plan(namespace, source.address, flag)["findings"]] == [False]
        await migrate.start(flag, via=source)
        assert "has not been verified" in await migrate("cutover", *PATIENT, succeeds=False)

        await migrate("verify")
        upgrade("1.99.0")
        await migrate.start(via=source)
        assert "with another version" in await migrate("cutover", *PATIENT, succeeds=False)
        await migrate("verify")
        await Calls(await node.connect(namespace)).start("order")
        await migrate("cutover", *PATIENT, "--watch-for=0s")
        await migrate.until(lambda status: status["phase"] == "completed", "the watch")
    # The repeated starts have kept --public-api.
    assert "DescribeMutableState" not in source.calls


async def test_our_rules_hold_while_changes_are_forwarded(cluster, temporal, namespace):
    migrate = Migration(cluster, temporal, namespace)
    await migrate.start()
    old, admin = Calls(await temporal.connect(namespace)), Calls(await cluster.connect(namespace))
    tenant = Calls(await cluster.connect(namespace, api_key=cluster.create_key(namespace, "admin", namespace)))

    def retain(calls, days):
        return calls.UpdateNamespace(config={"workflow_execution_retention_ttl": timedelta(days=days)})

    async def assert_reserved():
        for change in [
            retain(tenant, 2),
            tenant.UpdateNamespace(update_info={"data": {"bristlecone.retention.failed": "2d"}}),
            tenant.UpdateNamespace(update_info={"data": {"bristlecone.release": "all"}}),
            tenant.UpdateNamespace(delete_bad_binary="broken"),
            tenant.limit("charge", 1000),
        ]:
            with pytest.raises(RPCError, match="cluster admin") as error:
                await change
            assert error.value.status == RPCStatusCode.PERMISSION_DENIED
        assert (await tenant.DescribeNamespace()).config.workflow_execution_retention_ttl.ToTimedelta().days == 30
        assert await activity_rate(tenant, "charge") == 1
        await retain(tenant, 30)

    await retain(tenant, 2)
    # Whichever comes first, the admin's value stays.
    changes = *(retain(tenant, 2) for _ in range(3)), retain(admin, 30), retain(tenant, 2)
    await asyncio.gather(*changes, return_exceptions=True)
    await admin.add_bad_binary("broken")
    await admin.limit("charge", 1)
    await assert_reserved()

    for data in {"bristlecone.retention.terminated": "1s"}, {"bristlecone.retention.typo": "9d"}:
        with pytest.raises(RPCError, match="bristlecone.retention") as error:
            await admin.UpdateNamespace(update_info={"data": data})
        assert error.value.status == RPCStatusCode.INVALID_ARGUMENT
    await admin.limit("mail", 1)
    await admin.UpdateNamespace(update_info={"data": {"bristlecone.release": "rate limit of activity queue mail"}})
    await tenant.limit("mail", 2)
    assert (await old.DescribeNamespace()).namespace_info.data == {}

    await migrate("cutover", *PATIENT, "--watch-for=0s")
    await assert_reserved()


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
        {"replication_config": {"clusters": [{"cluster_name": "active"}, {"cluster_name": "other"}]}},
        {"config": {"history_archival_uri": "file:///etc"}},
    ]:
        with pytest.raises(RPCError, match="is not forwarded"):
            await new.UpdateNamespace(**change)
    described = await new.DescribeNamespace()
    info = {"owner_email": "shop@example.com", "state": described.namespace_info.state}
    await new.UpdateNamespace(
        update_info=info, config=described.config, replication_config=described.replication_config
    )
    assert (await new.DescribeNamespace()).namespace_info.owner_email == "shop@example.com"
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
