"""`migrate start`, `status`, `verify`, `cutover` and `abort` against a real Temporal."""

import asyncio
import json
import re
import shutil
import time
from datetime import timedelta
from urllib.request import Request

import pytest
from playwright.async_api import async_playwright, expect
from temporalio import workflow
from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.workflowservice import v1 as api
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleState,
)
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

from harness import TIMEOUT, WORKFLOW_OPTIONS, unique, until
from harness.proxy import proxy

pytestmark = pytest.mark.long

QUEUE = "lifecycle"
# The tests poll Temporal directly to fill a namespace.
PATIENT = "--max-pause=60s", "--quiet-for=0s", "--ignore-direct-workers"


@workflow.defn
class Collect:
    """Returns its signals once it has `count` of them."""

    def __init__(self):
        self.items = []

    @workflow.run
    async def run(self, count: int) -> list[str]:
        await workflow.wait_condition(lambda: len(self.items) >= count)
        return self.items

    @workflow.signal
    def add(self, item: str):
        self.items.append(item)


def worker(client, queue=QUEUE):
    return Worker(client, task_queue=queue, workflows=[Collect], build_id="test", **WORKFLOW_OPTIONS)


async def begin(client, workflow_id, count=2):
    return await client.start_workflow(Collect.run, count, id=workflow_id, task_queue=QUEUE)


def every_second(name, state):
    jitter = timedelta(seconds=1) if name.startswith("jittery") else None
    return Schedule(
        action=ScheduleActionStartWorkflow(Collect.run, 0, id=name, task_queue=QUEUE),
        spec=ScheduleSpec(intervals=[ScheduleIntervalSpec(every=timedelta(seconds=1))], jitter=jitter),
        policy=SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL),
        state=state,
    )


async def ran_every_second_once(client, name):
    """Waits until a schedule has run past now, and has left out no time since its first."""
    now = time.time()

    async def has_caught_up():
        runs = client.list_workflows(f"TemporalScheduledById = '{name}'")
        times = sorted([run.search_attributes["TemporalScheduledStartTime"][0].timestamp() async for run in runs])
        assert times and times[-1] > now and times == [times[0] + step for step in range(len(times))], times
        return True

    await until(has_caught_up, f"every time of schedule {name}", interval=0.5)


async def has_used_each_action_once(client, name, actions):
    """Temporal deducts an action before it starts the workflow, and counts it afterwards. Waits for a moment between
    two actions."""

    async def adds_up():
        described = await client.get_schedule_handle(name).describe()
        assert described.schedule.state.remaining_actions + described.info.num_actions == actions
        return True

    await until(adds_up, f"the actions of schedule {name}")


class Migration:
    """Runs the commands for one namespace."""

    def __init__(self, cluster, temporal, namespace):
        self.cluster, self.temporal, self.namespace = cluster, temporal, namespace

    async def __call__(self, command, *arguments, succeeds=True):
        """Returns the migration's status, or the output of a command that is meant to fail."""
        arguments = (*arguments, "--output=json") if succeeds else arguments
        output = await asyncio.to_thread(self.cluster.migrate, command, self.namespace, *arguments, succeeds=succeeds)
        return json.loads(output).get("migrations", [None])[0] if succeeds else output

    async def start(self, *arguments, via=None, rate=5000, **options):
        address = (via or self.temporal).address
        return await self("start", f"--temporal-address={address}", f"--rate={rate}", *arguments, **options)

    async def until(self, check, description, **options):
        async def checked():
            status = await self("status")
            assert check(status), status
            return status

        return await until(checked, description, interval=0.3, **options)

    async def listed(self, count):
        """Waits until Temporal's listings have `count` runs."""
        client = await self.temporal.connect(self.namespace)

        async def has_all():
            return (await client.count_workflows()).count == count

        await until(has_all, "the listing")


@pytest.fixture
def migrate(cluster, temporal, namespace):
    return Migration(cluster, temporal, namespace)


def direct_writers(status):
    return [finding for finding in status["findings"] if finding["kind"] == "direct-writer"]


def metrics(cluster):
    url, headers = f"https://{cluster.address(1, 'metrics')}/metrics", {"Authorization": f"Bearer {cluster.admin_key}"}
    with cluster.http.open(Request(url, headers=headers), timeout=TIMEOUT) as response:
        return response.read().decode()


@pytest.mark.ci
async def test_a_namespace_is_copied_verified_and_overridden(cluster, temporal, namespace, migrate):
    source = await temporal.connect(namespace)
    async with worker(source):
        await (await begin(source, "closed", count=0)).result()
        await (await begin(source, "closed", count=0)).result()
    for workflow_id in ["open", "deleted"]:
        await begin(source, workflow_id)
    await migrate.listed(4)

    status = await migrate.start("--wait", "--temporal-api-key=very-secret", "--temporal-tls=false")
    assert (status["phase"], status["runs_copied"], status["runs_total"]) == ("copying", 4, 4)
    assert "very-secret" not in json.dumps(cluster.rpc("ListMigrations"))
    assert "abort" in cluster.temporal("operator", "namespace", "delete", "-n", namespace, "--yes", succeeds=False)

    temporal.temporal("workflow", "delete", "-n", namespace, "-w", "deleted")
    temporal.temporal("operator", "namespace", "update", "-n", namespace, "--description=changed meanwhile")
    await migrate.listed(3)
    client = await cluster.connect(namespace)
    await client.get_workflow_handle("open").signal("add", "forwarded")
    verification = (await migrate("verify"))["verification"]
    assert (verification["runs_equal"], verification["runs_different"]) == (3, 0)

    status = await migrate("cutover", *PATIENT, "--watch-for=0s")
    assert (status["cutover"]["failure"], direct_writers(status)) == ("", [])
    await client.get_workflow_handle("open").signal("add", "local")
    async with worker(client):
        assert await client.get_workflow_handle("open").result() == ["forwarded", "local"]
    assert await client.get_workflow_handle("closed").result() == []
    assert sorted([run.id async for run in client.list_workflows()]) == ["closed", "closed", "open"]
    assert cluster.rpc("DescribeNamespace", namespace=namespace)["namespaceInfo"]["description"] == "changed meanwhile"
    assert len((await source.get_workflow_handle("open").fetch_history()).events) == 3
    await migrate.until(lambda status: status["phase"] == "completed", "the end of the watch")
    assert "add --yes" in await migrate("abort", succeeds=False)


async def test_a_cutover_that_is_too_slow_and_an_abort_leave_temporal_as_it_was(cluster, temporal, namespace, migrate):
    source = await temporal.connect(namespace)
    await begin(source, "open")
    states = {
        "noted": ScheduleState(note="mine"),
        "bare": ScheduleState(),
        "limited": ScheduleState(limited_actions=True, remaining_actions=1000),
        "paused": ScheduleState(note="off", paused=True),
        "jittery": ScheduleState(note="mine"),
        "jittery-limited": ScheduleState(limited_actions=True, remaining_actions=1000),
    }
    for name, state in states.items():
        await source.create_schedule(name, every_second(name, state))
    await migrate.start()
    await migrate.until(lambda status: status["schedules_copied"] == len(states), "the schedules")

    # A worker's polls keep the schedules paused for some of their times.
    client = await cluster.connect(namespace)
    async with worker(client, "idle"):
        assert "--max-pause" in await migrate("cutover", "--max-pause=1ms", "--quiet-for=0s", succeeds=False)

    async def check_and_delete(name, before):
        if not before.paused:
            await ran_every_second_once(source, name)
        described = await source.get_schedule_handle(name).describe()
        state = described.schedule.state
        assert (state.paused, state.note) == (before.paused, before.note)
        assert described.schedule.spec.jitter == every_second(name, before).spec.jitter
        if before.limited_actions:
            await has_used_each_action_once(source, name, before.remaining_actions)
        await source.get_schedule_handle(name).delete()

    await asyncio.gather(*(check_and_delete(name, before) for name, before in states.items()))

    shown = await migrate("abort", succeeds=False)
    assert re.search(rf'namespace {namespace}\. .* has \d+ runs?, .*".*add --yes', shown, re.DOTALL), shown
    assert (await migrate("status"))["phase"] == "copying"
    assert (await migrate("abort", "--yes"))["phase"] == "forwarding"
    await client.get_workflow_handle("open").signal("add", "still forwarded")
    assert len((await source.get_workflow_handle("open").fetch_history()).events) == 3
    assert (await migrate.start("--wait"))["runs_copied"] > 0
    await migrate("abort", "--yes")
    await migrate("abort", "--stop-forwarding", "--yes")
    with pytest.raises(RPCError) as error:
        await client.get_workflow_handle("open").signal("add", "refused")
    assert error.value.status == RPCStatusCode.NOT_FOUND


async def test_what_cannot_move_blocks_the_cutover_until_it_is_remedied(cluster, temporal, namespace, migrate):
    source = await temporal.connect(namespace)
    await source.create_schedule("wordy", every_second("wordy", ScheduleState(note="n" * 990)))
    await source.create_schedule("jittery", every_second("jittery", ScheduleState()))
    await migrate.start(rate=1000)
    await migrate.until(lambda status: "schedule wordy" in [it["subject"] for it in status["findings"]], "the finding")
    assert "shorten them" in await migrate("cutover", *PATIENT, succeeds=False)
    assert "schedule wordy" in cluster.cli("cluster", "status", "--allow-too-few-nodes")
    await until(lambda: 'cluster_problem{kind="migration",severity="warning"} 1' in metrics(cluster), "the gauge")

    await migrate.start()
    client = await cluster.connect(namespace)
    await client.get_schedule_handle("wordy").unpause(note="short")
    assert (await migrate("cutover", *PATIENT, "--watch-for=0s"))["findings"] == []
    await ran_every_second_once(client, "wordy")
    await ran_every_second_once(client, "jittery")
    await client.get_schedule_handle("jittery").pause()
    state = (await client.get_schedule_handle("wordy").describe()).schedule.state
    assert (state.paused, state.note) == (False, "short")
    assert (await source.get_schedule_handle("wordy").describe()).schedule.state.paused
    await client.get_schedule_handle("wordy").pause()


async def test_settings_that_no_listing_shows_are_overridden(cluster, temporal, namespace, migrate):
    with proxy(temporal) as lagging:
        lagging.rewrite["ListWorkerDeployments"] = lambda _: b""
        await migrate.start("--wait", via=lagging)
        service = (await cluster.connect(namespace)).workflow_service
        deployment = {"namespace": namespace, "deployment_name": "shop"}
        version = deployment | {"build_id": "b1", "identity": "me", "allow_no_pollers": True}
        await service.set_worker_deployment_current_version(api.SetWorkerDeploymentCurrentVersionRequest(**version))
        queue = {"namespace": namespace, "task_queue_type": TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY}
        limit = {"update_queue_rate_limit": {"rate_limit": {"requests_per_second": 7}}}
        await service.update_task_queue_config(api.UpdateTaskQueueConfigRequest(**queue, task_queue="unused", **limit))
        await migrate("cutover", *PATIENT, "--watch-for=0s")
        await migrate.until(lambda status: status["phase"] == "completed", "the end of the watch")
    described = await service.describe_worker_deployment(api.DescribeWorkerDeploymentRequest(**deployment))
    assert described.worker_deployment_info.routing_config.current_deployment_version.build_id == "b1"
    request = api.DescribeTaskQueueRequest(**queue, task_queue={"name": "unused"}, report_config=True)
    assert (await service.describe_task_queue(request)).config.queue_rate_limit.rate_limit.requests_per_second == 7


async def test_a_copy_that_differs_is_reported_and_made_again(cluster, temporal, namespace, migrate):
    await (await begin(await temporal.connect(namespace), "order")).signal("add", "original")
    await migrate.listed(1)
    with proxy(temporal) as damaging:
        damaging.rewrite["GetWorkflowExecutionRawHistory"] = lambda it: it.replace(b"original", b"tampered")
        await migrate.start("--wait", via=damaging)
        output = await migrate("verify", succeeds=False)
        assert "1 different" in output and "workflow order: event 3" in output
        damaging.rewrite.clear()
        # The run may have been copied again while the damage lasted.
        await until(lambda: cluster.migrate("verify", namespace), "the repair")
        assert (await migrate("verify"))["verification"]["runs_equal"] == 1
        await migrate("abort", "--yes")


async def test_copying_keeps_to_its_rate(cluster, temporal, namespace, migrate):
    source = await temporal.connect(namespace)
    for number in range(50):
        await begin(source, f"order-{number}")
    await migrate.listed(50)
    with proxy(temporal) as counting:
        began = time.monotonic()
        assert (await migrate.start("--wait", via=counting, rate=10))["runs_copied"] == 50
        # The limiter starts with one second's calls, and the command makes a few by itself.
        assert 100 <= len(counting.calls) <= 10 * (time.monotonic() - began + 2)
        await migrate("abort", "--yes")


async def test_only_an_empty_namespace_is_replaced(cluster, temporal, namespace, migrate):
    assert "127.0.0.1:1" in await migrate("start", "--temporal-address=127.0.0.1:1", succeeds=False)
    assert "no such namespace" in await Migration(cluster, temporal, unique("missing")).start(succeeds=False)
    cluster.rpc("RegisterNamespace", namespace=namespace, workflowExecutionRetentionPeriod="86400s")
    local = await begin(await cluster.connect(namespace), "local")
    assert "is not empty" in await migrate.start(succeeds=False)
    await local.signal("add", "kept")

    cluster.temporal("operator", "namespace", "delete", "-n", namespace, "--yes")
    cluster.rpc("RegisterNamespace", namespace=namespace, workflowExecutionRetentionPeriod="86400s")
    await migrate.start()
    original = json.loads(temporal.temporal("operator", "namespace", "describe", "-n", namespace, "-o", "json"))
    described = cluster.rpc("DescribeNamespace", namespace=namespace)
    assert described["namespaceInfo"]["id"] == original["namespaceInfo"]["id"]
    await migrate("abort", "--yes")


async def test_the_console_shows_a_migration_and_cuts_it_over(cluster, temporal, namespace, migrate):
    await begin(await temporal.connect(namespace), "open")
    await migrate.listed(1)
    await migrate.start("--wait")
    program = next(filter(None, map(shutil.which, ["chromium-headless-shell", "chromium", "chromium-browser"])), None)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program)
        page = await browser.new_page(ignore_https_errors=True)
        headers = {"X-Bristlecone-Console": "1", "Origin": cluster.url()}
        session = f"{cluster.url()}/console/session"
        await page.request.post(session, data={"credential": cluster.admin_key}, headers=headers)
        await page.goto(f"{cluster.url()}/namespaces/{namespace}")
        card = page.get_by_role("region", name="Migration")
        await expect(card).to_contain_text("1 of 1", timeout=TIMEOUT * 1000)
        await card.get_by_role("button", name="Cut over").click()
        await page.get_by_role("dialog").get_by_role("button", name="Cut over").click()
        await migrate.until(lambda status: (status["cutover"] or {}).get("finished"), "the cutover")
        # The default pause may have been too short for a busy machine. Otherwise this does nothing.
        await migrate("cutover", *PATIENT)
        await page.reload()
        await expect(card).to_contain_text("This cluster owns the namespace", timeout=TIMEOUT * 1000)
        defaults = page.get_by_role("region", name="Inherited defaults")
        await expect(defaults).to_contain_text("history.timerProcessorMaxTimeShift")
        await browser.close()


async def test_a_direct_writer_blocks_the_cutover_and_is_reported_after_it(three_nodes, temporal, namespace):
    cluster, migrate = three_nodes, Migration(three_nodes, temporal, namespace)
    straggler = await temporal.connect(namespace, identity="straggler")
    await begin(straggler, "order", count=9)
    await migrate.listed(1)
    assert direct_writers(await migrate.start("--wait")) == []
    # A node attributes the writes of its first second to its previous process, and the cluster may have just started.
    await asyncio.sleep(1)
    moved = await cluster.connect(namespace, identity="moved")
    await moved.get_workflow_handle("order").signal("add", "forwarded")
    await straggler.get_workflow_handle("order").signal("add", "direct")
    await begin(await temporal.connect(namespace, identity="starter"), "other")
    # Neither is hidden by a client with the same identity that has moved.
    for identity, workflow_id in [("straggler", "order"), ("starter", "other")]:
        await (await cluster.connect(namespace, identity=identity)).get_workflow_handle(workflow_id).signal("add", "ok")

    assert "directly" in await migrate("cutover", "--max-pause=60s", "--quiet-for=1h", succeeds=False)
    status = await migrate("status")
    assert status["phase"] == "copying"
    assert [it["subject"] for it in direct_writers(status)] == ["client starter", "client straggler"]

    assert direct_writers(await migrate("cutover", *PATIENT, "--watch-for=1m")) == []
    assert len((await moved.get_workflow_handle("order").fetch_history()).events) == 5
    await straggler.get_workflow_handle("order").signal("add", "lost")
    [finding] = direct_writers(await migrate.until(direct_writers, "the late write"))
    assert "order" in finding["message"]
    await until(lambda: "straggler" in cluster.cli("cluster", "status"), "the problem", interval=0.3)
    await until(lambda: '{kind="writes-after-cutover",severity="error"} 1' in metrics(cluster), "the gauge")


async def test_a_cutover_outlives_the_node_that_began_it(three_nodes, temporal, namespace):
    cluster, migrate = three_nodes, Migration(three_nodes, temporal, namespace)
    client = await temporal.connect(namespace)
    await begin(client, "open")
    await migrate.start("--wait")
    [meta] = [it for it in cluster.rpc("ClusterStatus", overview=True)["overview"]["groups"] if it.get("isMeta")]
    [name] = [it["name"] for it in cluster.rpc("ClusterStatus")["members"] if it["nodeId"] == meta["leader"]]
    leader = int(name.removeprefix("n"))
    client = await cluster.connect(namespace, n=leader % 3 + 1)
    async with worker(client):
        # The worker's polls keep the cutover in this phase for a moment.
        await client.get_workflow_handle("open").signal("add", "before")
        cluster.rpc("CutOverMigration", namespace=namespace, pauseMax="60s", quiet="0s")
        await migrate.until(lambda status: status["phase"] != "copying", "the cutover")
        cluster.kill(leader)
        try:
            await client.get_workflow_handle("open").signal("add", "after")
            await migrate.until(lambda status: status["phase"] == "watching", "the commit")
            assert await client.get_workflow_handle("open").result() == ["before", "after"]
        finally:
            await asyncio.to_thread(cluster.start_all)
