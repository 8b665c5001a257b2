"""A namespace that has moved keeps the defaults of its Temporal, until the operator changes them."""

import asyncio
import json
import time
from datetime import timedelta

import pytest
from temporalio import activity as sdk_activity
from temporalio import workflow
from temporalio.worker import Worker

from calls import Calls, activity, command
from harness import WORKFLOW_OPTIONS, unique, until
from test_lifecycle import PATIENT, Migration
from test_source import plan

pytestmark = pytest.mark.long

EAGER, DURABLE = "system.enableActivityEagerExecution", "bristlecone.durableWorkflowTaskStarts"
PAYMENTS, PER_SECOND = 6, 2


@sdk_activity.defn
async def charge() -> float:
    return time.monotonic()


@workflow.defn
class Payment:
    @workflow.run
    async def run(self) -> float:
        return await workflow.execute_activity(charge, start_to_close_timeout=timedelta(minutes=1))


async def time_of_payments(client):
    """Returns the seconds from the start of a worker with its own rate limit to its last activity."""
    queue = unique("payments")
    starts = [client.start_workflow(Payment.run, id=f"{queue}-{n}", task_queue=queue) for n in range(PAYMENTS)]
    handles = await asyncio.gather(*starts)
    options = WORKFLOW_OPTIONS | {"max_activities_per_second": PER_SECOND}
    began = time.monotonic()
    async with Worker(client, task_queue=queue, workflows=[Payment], activities=[charge], **options):
        times = [await handle.result() for handle in handles]
    return max(times) - began


async def starts_eagerly(calls):
    """Returns whether a new workflow's worker gets the eager activity that it asks for."""
    await calls.start(id := unique("eager"))
    response = await calls.respond(await calls.poll(id), activity(id, request_eager_execution=True))
    return bool(response.activity_tasks)


async def stores_task_starts(calls):
    """Returns whether a workflow task's start is stored at once. A rejected update then leaves its task's events."""
    await calls.start(id := unique("durable"))
    await calls.complete(id)
    request = {"meta": {"update_id": "refund"}, "input": {"name": "refund"}}
    update = asyncio.create_task(calls.UpdateWorkflowExecution(workflow_execution={"workflow_id": id}, request=request))
    # The server rejects an update that the worker ignores.
    await calls.complete(id)
    await update
    return len(await calls.events(id)) > 4


def configure(cluster, settings):
    draft = cluster.dynamic_config.with_suffix(".new")
    draft.write_text(json.dumps(settings))
    draft.rename(cluster.dynamic_config)


def inherited(cluster, namespace):
    listed = json.loads(cluster.cli("namespace", "list-defaults", "-n", namespace, "-o", "json"))
    return {row["key"]: row for row in listed}


@pytest.mark.newer
async def test_a_namespace_from_the_newer_release_still_starts_activities_eagerly(cluster, temporal, namespace):
    assert await starts_eagerly(Calls(await temporal.connect(namespace)))
    migrate = Migration(cluster, temporal, namespace)
    await migrate.start("--wait")
    assert EAGER not in (await migrate("cutover", *PATIENT, "--watch-for=0s"))["inherited_defaults"]
    assert await starts_eagerly(Calls(await cluster.connect(namespace)))


@pytest.mark.not_newer
async def test_a_namespace_keeps_its_defaults_until_they_are_configured_or_dropped(cluster, temporal, namespace):
    migrate, old = Migration(cluster, temporal, namespace), Calls(await temporal.connect(namespace))
    # A busy machine only makes the time longer.
    time_min = (PAYMENTS - PER_SECOND) / PER_SECOND
    assert await time_of_payments(old.client) > time_min
    assert not await starts_eagerly(old)

    def kept(**options):
        return {row["key"] for row in plan(namespace, temporal.address, **options)["changes"] if row["is_kept"]}

    assert kept() & {EAGER, DURABLE} == {EAGER}
    status = await migrate.start("--wait")
    assert status["inherited_defaults"][EAGER] == "false" and DURABLE not in status["inherited_defaults"]
    assert "being moved" in cluster.cli("namespace", "unset-defaults", "-n", namespace, "--all", succeeds=False)

    # The first local activity runs just before the cutover.
    new = Calls(await cluster.connect(namespace))
    await new.start("local")
    await new.complete("local", command("record_marker", marker_name="core_local_activity"))
    assert (await migrate("cutover", *PATIENT, "--watch-for=0s"))["inherited_defaults"][DURABLE] == "true"
    assert not await starts_eagerly(new) and await stores_task_starts(new)
    assert await time_of_payments(new.client) > time_min
    # The handover is a blocker now.
    await until(lambda: DURABLE in kept(code=2), "the plan to find the local activity")
    assert f"{EAGER}=false" in cluster.migrate("status", namespace)

    native = Calls(await cluster.connect(cluster.create_namespace("native")))
    assert await starts_eagerly(native) and not await stores_task_starts(native)

    # The namespace's own admin sees them, but neither changes nor loses them.
    tenant = f"--api-key={cluster.create_key(unique('tenant'), 'admin', namespace)}"
    unset = "namespace", "unset-defaults", "-n", namespace
    assert EAGER in cluster.cli("namespace", "list-defaults", "-n", namespace, tenant)
    cluster.cli(*unset, "--all", tenant, succeeds=False)
    cluster.rpc("UpdateNamespace", namespace=namespace, updateInfo={"description": "moved"})
    assert inherited(cluster, namespace)[EAGER] == dict(key=EAGER, inherited="false", usual="true", configured=None)

    try:
        configure(cluster, {EAGER: [{"value": True, "constraints": {"namespace": namespace}}]})
        await until(lambda: inherited(cluster, namespace)[EAGER]["configured"] == "true", "the reload", interval=0.3)
        assert await starts_eagerly(new)
    finally:
        configure(cluster, {})

    assert "has not inherited" in cluster.cli(*unset, "--key=frontend.rps", succeeds=False)
    cluster.cli(*unset, f"--key={DURABLE}")
    assert inherited(cluster, namespace).keys() & {EAGER, DURABLE} == {EAGER}
    assert not await stores_task_starts(new)
    assert "no inherited defaults" in cluster.cli(*unset, "--all")
