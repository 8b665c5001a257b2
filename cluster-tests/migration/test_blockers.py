"""A move refuses what it does not understand, by name: ties to other namespaces, invalid settings, damaged entities."""

import asyncio
import time

import grpc
import pytest
from temporalio.api.enums.v1 import EventType
from temporalio.api.operatorservice.v1 import ListSearchAttributesResponse
from temporalio.api.workflowservice import v1 as api
from temporalio.service import RPCError

from calls import CROSS_NAMESPACE, Calls, child, command, finish, signal_to
from damage import Entities
from harness import until
from harness.proxy import proxy
from servers import Bristlecone
from test_lifecycle import PATIENT, Migration, direct_writers
from test_source import merging, plan

pytestmark = pytest.mark.long

ALLOW = "--allow-cross-namespace"
RETENTION = "bristlecone.retention.terminated"


def blockers(report):
    """Returns the name and the subject, without a run id, of each blocker in a plan or a status."""
    found = [it for it in report["findings"] if it.get("is_blocking") or it["kind"] == "refused"]
    return sorted((it.get("name", it["kind"]), it["subject"].split(",")[0]) for it in found)


def lost(status):
    return [it for it in status["findings"] if it.get("name") == "lost-message"]


async def signals_from_another_namespace(temporal, cluster, records_sender=True):
    """A workflow that stays signals one that moves: before the plan, during the copy and after the cutover."""
    names = temporal.create_namespace("orders"), temporal.create_namespace("ledger")
    orders, ledger = [Calls(await temporal.connect(name)) for name in names]
    migrate = Migration(cluster, temporal, names[0])

    async def send(sender, id, *values):
        before = await orders.signals("order")
        await sender.complete(id, *(signal_to(names[0], "order", value) for value in values))
        await orders.has_signals("order", len(before) + len(values))

    for calls, id in (orders, "order"), (orders, "friend"), (ledger, "order"):
        await calls.start(id)
    await send(orders, "friend", "paid")
    await orders.listed(2)
    assert blockers(plan(names[0], temporal.address)) == []

    # Neither the sender's id nor the signal differs from those of the namespace's own workflows.
    await send(ledger, "order", "paid")
    tie = "cross-namespace" if records_sender else "unknown-sender", "workflow order"
    for flags in [], ["--public-api"]:
        report = plan(names[0], temporal.address, *flags, code=2)
        assert blockers(report) == [tie]
    assert (names[1] in str(report["findings"])) == records_sender
    status = await migrate.start("--wait")
    assert blockers(status) == [tie] and ALLOW in status["findings"][0]["message"]
    assert ALLOW in await migrate("cutover", *PATIENT, succeeds=False)

    await send(ledger, "order", "during the copy")
    status = await migrate("cutover", *PATIENT, ALLOW, "--watch-for=1m")
    assert "system.enableCrossNamespaceCommands" in status["findings"][0]["message"] and not blockers(status)
    assert await Calls(await cluster.connect(names[0])).signals("order") == ["paid", "paid", "during the copy"]

    await send(ledger, "order", "late")
    target = {"namespace": names[0], "workflow_id": "order"}
    await ledger.complete(
        "order", command("request_cancel_external_workflow_execution", **target), child("late", namespace=names[0])
    )
    status = await migrate.until(lambda status: len(lost(status)) == 3, "the lost messages")
    received = {it["message"].partition(" received ")[2].split()[1] for it in direct_writers(status)}
    assert received == {"signal", "cancellation", "start"}
    # These are more than a page of the history, and more than the status has room for.
    await send(ledger, "order", *range(12))
    await migrate.until(lambda status: "have sent 15 messages" in str(lost(status)), "the count of lost messages")


async def test_signals_from_another_namespace_are_named_copied_and_then_reported(temporal, cluster):
    await signals_from_another_namespace(temporal, cluster)


async def test_two_namespaces_that_signal_each_other_move_in_turn(temporal):
    names = temporal.create_namespace("orders"), temporal.create_namespace("ledger")
    orders, ledger = [Calls(await temporal.connect(name)) for name in names]
    await orders.start("order")
    await ledger.start("book")
    await orders.complete("order", signal_to(names[1], "book", "before"))
    await ledger.has_signals("book", 1)
    await asyncio.gather(orders.listed(1), ledger.listed(1))
    report = plan(names[0], temporal.address, "--thorough", code=2)
    assert blockers(report) == [("cross-namespace", "workflow order")] and names[1] in str(report["findings"])

    with Bristlecone(size=1) as cluster:
        cluster.dynamic_config.write_text(f"{CROSS_NAMESPACE}: [{{value: true}}]")
        first, second = [Migration(cluster, temporal, name) for name in names]
        await asyncio.gather(first.start("--wait"), second.start("--wait"))
        # The next leader does not read the copied events from Temporal again.
        cluster.kill(1)
        await asyncio.to_thread(cluster.restart, 1)
        await asyncio.to_thread(cluster.wait_until_healthy)
        refusals = await asyncio.gather(*(it("cutover", *PATIENT, succeeds=False) for it in (first, second)))
        assert f"namespace {names[1]}" in refusals[0] and f"namespace {names[0]}" in refusals[1]

        await first("cutover", *PATIENT, ALLOW, "--watch-for=1m")
        new_orders, new_ledger = [Calls(await cluster.connect(name)) for name in names]
        await new_orders.complete("order", signal_to(names[1], "book", "between"))
        await new_ledger.complete("book", signal_to(names[0], "order", "between"))
        [message] = lost(await first.until(lost, "the lost signal"))
        assert message["subject"].startswith("workflow order") and "from workflow book" in message["message"]

        await second("cutover", *PATIENT, ALLOW, "--watch-for=0s")
        await new_ledger.has_signals("book", 2)
        assert await new_ledger.signals("book") == ["before", "between"]


async def test_a_deleted_sender_is_unknown_unless_it_was_a_child(temporal, namespace):
    calls = Calls(await temporal.connect(namespace))
    for id in "parent", "order", "stranger":
        await calls.start(id)
    await calls.complete("parent", child("child"))
    for sender, receiver in ("child", "parent"), ("stranger", "order"):
        await calls.complete(sender, signal_to("", receiver, "paid"))
        await calls.has_signals(receiver, 1)
        await calls.complete(sender, finish())

    async def has_seen_the_close():
        events = await calls.events("parent")
        return EventType.EVENT_TYPE_CHILD_WORKFLOW_EXECUTION_COMPLETED in [it.event_type for it in events]

    async def is_deleted(id):
        [outcome] = await asyncio.gather(calls.describe(id), return_exceptions=True)
        return isinstance(outcome, RPCError)

    await until(has_seen_the_close)
    for id in "child", "stranger":
        await calls.DeleteWorkflowExecution(workflow_execution={"workflow_id": id})
    for id in "child", "stranger":
        await until(lambda id=id: is_deleted(id), "the deletion")
    report = plan(namespace, temporal.address, code=2)
    assert blockers(report) == [("unknown-sender", "workflow order")]
    assert "workflow stranger" in str(report["findings"])


async def test_an_invalid_setting_is_named_and_left_out_until_it_is_repaired(temporal, cluster, namespace, tmp_path):
    old, migrate = Calls(await temporal.connect(namespace)), Migration(cluster, temporal, namespace)
    invalid = [("invalid-setting", f"the key {RETENTION} of the namespace's data")]
    await old.UpdateNamespace(update_info={"data": {RETENTION: "1s", "team": "shop"}})
    assert blockers(plan(namespace, temporal.address, code=2)) == invalid

    with proxy(temporal) as source:
        # With Elasticsearch, a namespace can have any number of attributes.
        listed = ListSearchAttributesResponse(custom_attributes={f"Count{n}": 3 for n in range(4)})
        source.rewrite["ListSearchAttributes"] = merging(listed)
        assert ("invalid-setting", "the 4 search attributes of type Int") in blockers(
            plan(namespace, source.address, code=2)
        )
        limits = tmp_path / "limits.yaml"
        limits.write_text("bristlecone.extraSearchAttributes: [{value: 1}]")
        assert blockers(plan(namespace, source.address, f"--dynamic-config={limits}", code=2)) == invalid
        source.rewrite.clear()

        assert blockers(await migrate.start("--wait", via=source)) == invalid
        assert RETENTION in await migrate("cutover", *PATIENT, succeeds=False)
        await old.UpdateNamespace(update_info={"data": {RETENTION: ""}})

        # The cutover records its handover after its sweep, so only its last read shows the key.
        late = merging(api.DescribeNamespaceResponse(namespace_info={"data": {"bristlecone.retention.failed": "1s"}}))
        source.rewrite["DescribeNamespace"] = lambda it: late(it) if "UpdateNamespace" in source.calls else it
        refusal = await migrate("cutover", *PATIENT, succeeds=False)
        assert "bristlecone.retention.failed" in refusal and RETENTION not in refusal
        source.rewrite.clear()
        await migrate("cutover", *PATIENT, "--watch-for=0s")
    assert cluster.rpc("DescribeNamespace", namespace=namespace)["namespaceInfo"]["data"] == {"team": "shop"}


@pytest.mark.parametrize("fault", ["INTERNAL", "DEADLINE_EXCEEDED"])
async def test_each_unreadable_entity_is_named_and_the_others_move(temporal, cluster, namespace, fault):
    old, migrate = Calls(await temporal.connect(namespace)), Migration(cluster, temporal, namespace)
    entities = Entities("damaged")
    await old.start("healthy")
    await entities.create(old)
    await old.listed(3)

    with proxy(temporal) as source:
        source.rejected["DescribeMutableState"] = grpc.StatusCode.INTERNAL
        assert "the proxy has rejected the call" in plan(namespace, source.address, code=1)
        source.rejected.clear()

        entities.damage(source, lambda: grpc.StatusCode[fault])
        expected = [("unreadable", subject) for subject in entities.subjects(namespace)]
        report = plan(namespace, source.address, code=2)
        assert (blockers(report), report["open_runs"]["count"]) == (expected, 2)

        await migrate.start("--wait", via=source)
        status = await migrate.until(lambda status: blockers(status) == expected, "the blockers")
        assert (status["runs_copied"], status["error"]) == (1, "")
        assert "1 equal" in await migrate("verify", succeeds=False)
        refusal = await migrate("cutover", *PATIENT, succeeds=False)
        assert all(subject in refusal for _, subject in expected), refusal

        source.damaged.clear()
        await migrate("cutover", *PATIENT, "--watch-for=0s")
    assert await entities.read(Calls(await cluster.connect(namespace))) == await entities.read(old)


async def test_a_pause_that_waits_for_a_slow_workflow_names_it(temporal, cluster, namespace):
    old, migrate = Calls(await temporal.connect(namespace)), Migration(cluster, temporal, namespace)
    ledger = Calls(await temporal.connect(temporal.create_namespace("ledger")))
    await old.start("slow")
    await ledger.start("book")
    await ledger.complete("book", signal_to(namespace, "slow", "paid"))
    await old.has_signals("slow", 1)
    await old.listed(1)

    def slow_in_the_cutover(response):
        if "UpdateNamespace" in source.calls:
            time.sleep(15)
        return response

    with proxy(temporal) as source:
        await migrate.start("--wait", via=source)
        # The pause reads the receivers of other namespaces' signals once more.
        source.rewrite["DescribeMutableState"] = slow_in_the_cutover
        flags = ALLOW, "--max-pause=10s", "--ignore-direct-workers"
        assert "still reading workflow slow" in await migrate("cutover", *flags, succeeds=False)
        await migrate("abort", "--yes")
