"""`migrate export` against a real Temporal."""

import asyncio
import json
import time
from datetime import datetime, timedelta

import grpc
import pytest
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import WorkerDeploymentVersionStatus as VersionStatus
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice import v1 as api
from temporalio.client import (
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleState,
    WorkflowFailureError,
    WorkflowUpdateStage,
)
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.service import RPCError
from temporalio.worker import Replayer

from calls import OPTIONAL_FEATURES, Calls, activity, child, command, finish
from harness import NODES, WORKFLOW_OPTIONS, unique, until
from harness.proxy import proxy
from orders import (
    QUEUE,
    SLOW_QUEUE,
    WORKFLOWS,
    Counter,
    Invoice,
    Nap,
    Order,
    Part,
    counted,
    events_of,
    first_task_end,
    resting_order,
    worker,
)
from servers import DEFAULT_SETTINGS, temporal_server
from test_lifecycle import PATIENT, ran_every_second_once
from test_variety import has_event, parent_of, reset

pytestmark = pytest.mark.long

CUSTOMER = TypedSearchAttributes([SearchAttributePair(SearchAttributeKey.for_keyword("Customer"), "ada")])


async def export(cluster, namespace, temporal, *flags, succeeds=True):
    """Returns the final status, or the command's output if it is meant to fail."""
    flags = "--temporal-address", temporal.address, *flags, *(["--output=json"] if succeeds else [])
    output = await asyncio.to_thread(cluster.migrate, "export", namespace, *flags, succeeds=succeeds)
    return json.loads(output)["migrations"][0] if succeeds else output


def add_customer_attribute(cluster, namespace, *others):
    create = "operator", "search-attribute", "create", "-n", namespace, "--name=Customer", "--type=Keyword"
    cluster.temporal(*create, *others)


async def poll_slow_queue(client):
    poll = api.PollActivityTaskQueueRequest(namespace=client.namespace, task_queue=TaskQueue(name=SLOW_QUEUE))
    return (await client.workflow_service.poll_activity_task_queue(poll)).task_token


async def every_second(client, schedule_id, jitter=None, **state):
    # A run that stayed open would hide a second one for the same time.
    brief = timedelta(milliseconds=1)
    action = ScheduleActionStartWorkflow(Part.run, id=schedule_id, task_queue="nobody", execution_timeout=brief)
    spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=timedelta(seconds=1))], jitter=jitter)
    policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)
    await client.create_schedule(schedule_id, Schedule(action, spec, policy, ScheduleState(**state)))


async def test_workflows_finish_in_temporal_under_another_name(cluster, temporal, monkeypatch):
    name, new_name = cluster.create_namespace("orders", description="For sale"), unique("moved")
    kinds = "Text", "Int", "Double", "Bool", "Datetime", "KeywordList"
    others = [flag for kind in kinds for flag in (f"--name=Some{kind}", f"--type={kind}")]
    add_customer_attribute(cluster, name, *others)
    here = await cluster.connect(name)
    async with worker(here):
        order = await resting_order(here, "order", search_attributes=CUSTOMER, memo={"gift": True})
        await order.signal(Order.note, "fragile")
        await order.start_update(Order.track, id="where", wait_for_stage=WorkflowUpdateStage.ACCEPTED)
        await counted(here, "counter", range(1, 11))
        failed = await here.start_workflow(Invoice.run, False, id="failed", task_queue=QUEUE)
        with pytest.raises(WorkflowFailureError):
            await failed.result()
        stuck = await here.start_workflow(Invoice.run, True, id="stuck", task_queue=QUEUE)

        async def is_retried():
            return (await stuck.describe()).raw_description.pending_workflow_task.attempt > 1

        await until(is_retried, "a workflow task to fail")
        await here.start_workflow(Nap.run, 5, id="nap", task_queue=QUEUE)
    large = await here.start_workflow(Part.run, id="large", task_queue="nobody")
    for _ in range(12):
        await large.signal(Part.deliver, "x" * 450_000)
    await here.start_workflow(Nap.run, 0, id="delayed", task_queue=QUEUE, start_delay=timedelta(seconds=5))
    pack = "-n", name, "--workflow-id=order", "--activity-id=pack"
    await here.get_async_activity_handle(task_token=await poll_slow_queue(here)).fail(RuntimeError("jammed"))
    cluster.temporal("activity", "pause", *pack)
    options = "--start-to-close-timeout=2h", "--retry-maximum-attempts=5"
    cluster.temporal("activity", "update-options", *pack, *options)
    routing = {"namespace": name, "deploymentName": "shop", "buildId": "v2", "allowNoPollers": True}
    cluster.rpc("SetWorkerDeploymentCurrentVersion", **routing)
    cluster.rpc("SetWorkerDeploymentRampingVersion", **routing | {"buildId": "v3", "percentage": 25})
    queue = "--task-queue", SLOW_QUEUE, "--task-queue-type=activity"
    cluster.temporal("task-queue", "config", "set", "-n", name, *queue, "--queue-rps-limit=77")
    await every_second(here, "tick")
    await every_second(here, "tock", jitter=timedelta(seconds=1))
    await every_second(here, "paused", paused=True, note="on hold")
    for flag in "--cron=0 9 29 2 *", '--calendar={"month": "2", "dayOfMonth": "29"}':
        cluster.temporal("schedule", "create", "-n", name, "-s", flag[2:6], flag, "-t", "unused", "--type=Report")
    by_hand = ScheduleActionStartWorkflow(Part.run, id="task", task_queue="nobody")
    await here.create_schedule("triggered", Schedule(by_hand, ScheduleSpec()))
    # The second one waits for the first.
    for moment in "2026-01-01T00:00:00.5Z", "2026-01-01T00:00:01.5Z":
        trigger = {"scheduledTime": moment, "overlapPolicy": "SCHEDULE_OVERLAP_POLICY_BUFFER_ALL"}
        cluster.rpc("PatchSchedule", namespace=name, scheduleId="triggered", patch={"triggerImmediately": trigger})
    before = {it.run_id: it.id async for it in here.list_workflows() if it.id[:4] not in ("tick", "tock", "task")}

    status = await export(cluster, name, temporal, "--temporal-namespace", new_name)
    assert (status["phase"], status["schedules_copied"]) == ("exported", 6)
    with pytest.raises(RPCError):
        await order.signal(Order.note, "too late")

    there = await temporal.connect(new_name)
    replayer = Replayer(workflows=WORKFLOWS, namespace=new_name, **WORKFLOW_OPTIONS)
    for run_id, workflow_id in before.items():
        history = await there.get_workflow_handle(workflow_id, run_id=run_id).fetch_history()
        # The SDK's replayer hangs on a history without a workflow task, which "delayed" has after a quick export.
        if len(history.events) > 1:
            await replayer.replay_workflow(history, raise_on_replay_failure=workflow_id not in ("stuck", "large"))
    assert "For sale" in temporal.temporal("operator", "namespace", "describe", "-n", new_name)
    request = api.DescribeWorkerDeploymentRequest(namespace=new_name, deployment_name="shop")
    routed = (await there.workflow_service.describe_worker_deployment(request)).worker_deployment_info.routing_config
    versions = routed.current_deployment_version.build_id, routed.ramping_deployment_version.build_id
    assert (*versions, routed.ramping_version_percentage) == ("v2", "v3", 25)
    assert "77" in temporal.temporal("task-queue", "config", "get", "-n", new_name, *queue)
    state = (await there.get_schedule_handle("paused").describe()).schedule.state
    assert (state.paused, state.note) == (True, "on hold")
    order = there.get_workflow_handle("order")
    [pending] = (await order.describe()).raw_description.pending_activities
    assert (pending.paused, pending.activity_options.start_to_close_timeout.seconds) == (True, 7200)
    assert (pending.attempt, pending.activity_options.retry_policy.maximum_attempts) == (1, 4)
    temporal.temporal("activity", "unpause", "-n", new_name, *pack[2:])

    monkeypatch.setattr(Invoice, "is_broken", False)
    async with worker(there), worker(there, SLOW_QUEUE):
        await order.signal(Order.ship)
        assert await order.result() == ["early", "late", "packed", "fragile"]
        assert await order.get_update_handle("where").result() == "shipped"
        # The signals of its earlier runs have not been applied to the current one.
        await there.get_workflow_handle("counter").signal(Counter.add, -1)
        reset = api.ResetWorkflowExecutionRequest(
            namespace=new_name,
            workflow_execution=WorkflowExecution(workflow_id="failed"),
            workflow_task_finish_event_id=await first_task_end(there.get_workflow_handle("failed")),
            request_id="reset",
        )
        await there.workflow_service.reset_workflow_execution(reset)
        expected = {"counter": 55, "failed": "billed", "stuck": "billed", "nap": "rested", "delayed": "rested"}
        assert {it: await there.get_workflow_handle(it).result() for it in expected} == expected

    async def has_every_time_once():
        assert [it.id async for it in there.list_workflows("Customer = 'ada'")] == ["order"]
        ids = [it.id async for it in there.list_workflows(f"WorkflowId STARTS_WITH '{schedule.id}'")]
        times = sorted(datetime.fromisoformat(it.removeprefix(f"{schedule.id}-")) for it in ids)
        assert times == [times[0] + timedelta(seconds=n) for n in range(len(times))]
        return times[0] < (await schedule.describe()).info.created_at < times[-1]

    async def has_both_triggers():
        return (await there.count_workflows("WorkflowId STARTS_WITH 'task-'")).count == 2

    await until(has_both_triggers, "the buffered trigger to run")
    for schedule in map(there.get_schedule_handle, ("tick", "tock")):
        await until(has_every_time_once, "each scheduled time to run once", interval=0.5)
        assert bool((await schedule.describe()).schedule.spec.jitter) == (schedule.id == "tock")
        await schedule.delete()


async def test_namespaces_return_to_the_temporal_they_came_from_although_its_caches_are_slow(cluster):
    def delete_original(name):
        temporal.temporal("operator", "namespace", "delete", "-n", name, "--yes")

    async def move_here_and_back(is_renamed):
        name = await asyncio.to_thread(temporal.create_namespace, "orders", Customer="Keyword")
        there = await temporal.connect(name)
        async with worker(there):
            await resting_order(there, "order", search_attributes=CUSTOMER)
            await counted(there, "counter", [1, 2])
        await asyncio.to_thread(cluster.migrate, "start", name, "--temporal-address", temporal.address, "--wait")
        await asyncio.to_thread(cluster.migrate, "cutover", name, *PATIENT, "--watch-for=1s")
        here = await cluster.connect(name)
        await here.get_workflow_handle("order").signal(Order.note, "here")
        await every_second(here, "paused", paused=True)
        page = api.ListWorkflowExecutionsRequest(namespace=name, page_size=1)
        page.next_page_token = (await here.workflow_service.list_workflow_executions(page)).next_page_token

        new_name = unique("moved") if is_renamed else name
        async with one_export:
            if not is_renamed:
                await asyncio.to_thread(delete_original, name)
            await export(cluster, name, temporal, "--temporal-namespace", new_name)
        if is_renamed:
            await asyncio.to_thread(delete_original, name)
        assert len((await here.workflow_service.list_workflow_executions(page)).executions) == 1
        return await temporal.connect(new_name)

    async def has_no_deleted_namespace():
        request = api.ListNamespacesRequest(namespace_filter={"include_deleted": True})
        listed = await clients[0].workflow_service.list_namespaces(request)
        return not any("-deleted-" in it.namespace_info.name for it in listed.namespaces)

    one_export = asyncio.Lock()
    with temporal_server(settings=DEFAULT_SETTINGS | {"system.namespaceCacheRefreshInterval": "10s"}) as temporal:
        clients = await asyncio.gather(move_here_and_back(True), move_here_and_back(False))
        # The originals have the same run ids as the copies.
        await until(has_no_deleted_namespace, "Temporal to delete the original runs")
        for client in clients:
            assert [it.id async for it in client.list_workflows("Customer = 'ada'")] == ["order"]
            async with worker(client), worker(client, SLOW_QUEUE):
                order, counter = map(client.get_workflow_handle, ("order", "counter"))
                await asyncio.gather(order.signal(Order.ship), counter.signal(Counter.add, -1))
                assert (await order.result(), await counter.result()) == (["early", "late", "packed", "here"], 3)


async def test_a_failed_export_leaves_the_namespace_here(cluster, temporal):
    name = cluster.create_namespace("orders")
    add_customer_attribute(cluster, name)
    here = await cluster.connect(name)
    async with worker(here):
        order = await resting_order(here, "order", search_attributes=CUSTOMER)
    assert await poll_slow_queue(here)

    occupied = temporal.create_namespace("occupied")
    await (await temporal.connect(occupied)).start_workflow(Part.run, id="theirs", task_queue=QUEUE)
    await until(lambda: "theirs" in temporal.temporal("workflow", "list", "-n", occupied), "the listing")
    output = await export(cluster, name, temporal, "--temporal-namespace", occupied, succeeds=False)
    assert "has workflows or schedules" in output

    output = await export(cluster, name, temporal, "--drain-timeout=0s", succeeds=False)
    assert 'activities are running, for example in "order"' in output and "keeps the closed runs" in output
    await order.signal(Order.note, "first")

    cluster.temporal("operator", "search-attribute", "remove", "-n", name, "--name=Customer", "--yes")
    restart = "--drain-timeout=0s", "--restart-activities"
    output = await export(cluster, name, temporal, *restart, succeeds=False)
    assert '"order"' in output and "create it again" in output and "keeps the closed runs" in output

    # The closed runs are there, so this fails only once the namespace is held.
    add_customer_attribute(cluster, name)
    with proxy(temporal) as refusing:
        refusing.rejected["ImportWorkflowExecution"] = grpc.StatusCode.INVALID_ARGUMENT
        output = await export(cluster, name, refusing, *restart, succeeds=False)
    assert 'workflow "order' in output and "copy has been deleted" in output
    temporal.temporal("operator", "namespace", "describe", "-n", name, succeeds=False)
    await order.signal(Order.note, "second")

    status = await export(cluster, name, temporal, *restart)
    assert any("attempt 1" in finding["message"] for finding in status["findings"])
    # The name is the same, so applications can stay at our address.
    async with worker(here), worker(here, SLOW_QUEUE):
        await order.signal(Order.ship)
        result = await (await temporal.connect(name)).get_workflow_handle("order").result()
    assert result == ["early", "late", "packed", "first", "second"]
    cluster.migrate("abort", name, "--stop-forwarding", "--yes")
    cluster.temporal("operator", "namespace", "describe", "-n", name, succeeds=False)


async def test_what_cannot_move_is_named_before_anything_waits(cluster, temporal):
    name = cluster.create_namespace("orders")
    await (await cluster.connect(name)).start_workflow(Part.run, id="open", task_queue=QUEUE)
    output = await export(cluster, name, temporal, "--max-pause=1ms", succeeds=False)
    assert "1 open runs takes at least" in output and "with --max-pause" in output

    start = {"activityId": "lonely", "activityType": {"name": "pack"}, "taskQueue": {"name": SLOW_QUEUE}}
    cluster.rpc("StartActivityExecution", namespace=name, requestId="once", startToCloseTimeout="60s", **start)
    output = await export(cluster, name, temporal, succeeds=False)
    assert 'standalone activities or Nexus operations are open, for example in "lonely"' in output


async def test_a_dry_run_gives_the_pause_and_all_blockers_and_changes_nothing(cluster, temporal):
    name = cluster.create_namespace("orders")
    here, dry_run = Calls(await cluster.connect(name)), ("--temporal-address", temporal.address, "--dry-run")
    await here.start("session")
    assert "expected pause: for 1 open runs" in cluster.migrate("export", name, *dry_run)
    creation = activity("host")
    creation["schedule_activity_task_command_attributes"]["activity_type"] = {"name": "internalSessionCreationActivity"}
    await here.complete("session", creation)
    await here.PollActivityTaskQueue(task_queue={"name": "host"})
    await here.start("nightly", cron_schedule="0 3 * * *")
    predicted = cluster.migrate("export", name, *dry_run, succeeds=False)
    temporal.temporal("operator", "namespace", "describe", "-n", name, succeeds=False)
    for output in predicted, await export(cluster, name, temporal, succeeds=False):
        assert 'run twice after an import, for example in "nightly"' in output and "sessions are open" in output


async def test_a_worker_on_the_target_blocks_an_export(cluster, temporal, namespace):
    name, there = cluster.create_namespace("orders"), Calls(await temporal.connect(namespace))
    await Calls(await cluster.connect(name)).start("order")
    poll = asyncio.create_task(there.poll("order"))
    output = await export(cluster, name, temporal, "--temporal-namespace", namespace, succeeds=False)
    assert "worker worker polls task queue order" in output and not poll.done()
    poll.cancel()


async def test_an_id_whose_latest_run_was_deleted_needs_consent(cluster, temporal):
    name = cluster.create_namespace("orders")
    here = Calls(await cluster.connect(name))
    for request_id in "first", "second":
        await here.start("order", request_id=request_id)
        await here.complete("order", finish())
    await here.DeleteWorkflowExecution(workflow_execution={"workflow_id": "order"})
    await here.listed(1)
    output = await export(cluster, name, temporal, "--dry-run", succeeds=False)
    assert 'workflow "order"' in output and "--allow-earlier-runs" in output
    assert (await export(cluster, name, temporal, "--allow-earlier-runs"))["runs_copied"] == 1


async def test_an_export_stops_before_an_activity_that_it_holds_back_times_out(cluster, temporal):
    name = cluster.create_namespace("orders")
    here, restart = Calls(await cluster.connect(name)), ("--drain-timeout=25s", "--restart-activities")
    for id in "long", "endless", "short":
        await here.start(id)
    await here.complete("long", activity("slow", schedule_to_start_timeout={"seconds": 30}))
    await here.PollActivityTaskQueue(task_queue={"name": "slow"})
    assert "restarted activities would reach" in await export(
        cluster, name, temporal, *restart, "--dry-run", succeeds=False
    )

    await here.TerminateWorkflowExecution(workflow_execution={"workflow_id": "long"})
    await here.complete("endless", activity("endless"))
    await here.PollActivityTaskQueue(task_queue={"name": "endless"})
    exporting = asyncio.create_task(export(cluster, name, temporal, *restart, succeeds=False))
    await until(lambda: "export-draining" in cluster.migrate("status", name), "the drain")
    await here.complete("short", activity("quick", schedule_to_start_timeout={"seconds": 10}))
    assert (await here.PollActivityTaskQueue(task_queue={"name": "quick"})).activity_id == "quick"
    assert 'held back, for example in "short"' in await exporting


async def test_a_run_timeout_starts_over_only_if_the_operator_accepts_that(cluster, temporal):
    name = cluster.create_namespace("orders")
    here = Calls(await cluster.connect(name))
    await here.start("run", workflow_run_timeout={"seconds": 3600})
    await here.start("chain", workflow_execution_timeout={"seconds": 3600})
    for flags in ["--dry-run"], []:
        output = await export(cluster, name, temporal, *flags, succeeds=False)
        assert 'start over in Temporal, for example in "run";' in output
    assert (await export(cluster, name, temporal, "--restart-run-timeouts"))["runs_copied"] == 2


async def test_an_export_waits_for_a_local_activity_without_pausing_clients(cluster, temporal):
    name = cluster.create_namespace("orders")
    here, renewal = (
        Calls(await cluster.connect(name)),
        {"force_create_new_workflow_task": True, "return_new_workflow_task": True},
    )
    for id in "busy", "other", "failing":
        await here.start(id)
    # SDKs report only the first failure of a task, and let its retries time out.
    await here.RespondWorkflowTaskFailed(task_token=(await here.poll("failing")).task_token)
    await here.poll("failing")
    task = (await here.respond(await here.poll("busy"), **renewal)).workflow_task
    exporting = asyncio.create_task(export(cluster, name, temporal))
    await until(lambda: 'running, for example in "busy"' in cluster.migrate("status", name), "the wait", interval=0.3)
    for number in range(3):
        task = (await here.respond(task, **renewal)).workflow_task
        assert "export-copying" in cluster.migrate("status", name)
        await here.signal("other", str(number))
    await here.respond(task)
    assert (await exporting)["phase"] == "exported"


async def test_paused_workflows_and_children_from_before_a_reset_must_be_dealt_with_first(cluster, temporal):
    cluster.dynamic_config.write_text(json.dumps({key: [{"value": it}] for key, it in OPTIONAL_FEATURES.items()}))
    name = cluster.create_namespace("orders")
    here = Calls(await cluster.connect(name))
    await reset(here, "parent", await parent_of(here, "parent", child("inherited")))
    await here.start("paused")
    await here.complete("paused")

    async def is_paused():
        return await here.PauseWorkflowExecution(workflow_id="paused", request_id="pause")

    await until(is_paused, "the setting")
    output = await export(cluster, name, temporal, succeeds=False)
    assert 'cannot import, for example in "paused"' in output and 'in Temporal, for example in "parent"' in output

    await here.UnpauseWorkflowExecution(workflow_id="paused", request_id="unpause")
    await here.complete("parent", child("own"))
    await here.complete("inherited", finish())
    await has_event(here, "parent", "CHILD_WORKFLOW_EXECUTION_COMPLETED")
    await export(cluster, name, temporal)
    there = Calls(await temporal.connect(name))
    await there.complete("paused", finish())
    await there.complete("own", finish())
    await has_event(there, "parent", "CHILD_WORKFLOW_EXECUTION_COMPLETED", 2)


async def test_deployments_keep_their_state_and_workflows_keep_upgrading(cluster, temporal):
    name = cluster.create_namespace("orders")
    here, shop = Calls(await cluster.connect(name)), {"deployment_name": "shop", "identity": "controller"}

    async def complete(calls, build_id, *commands):
        options = {"deployment_name": "shop", "build_id": build_id, "worker_versioning_mode": 2}
        task = await calls.poll("upgrading", deployment_options=options)
        assert task.task_token
        await calls.respond(task, *commands, deployment_options=options, versioning_behavior=2)

    def promote(calls, build_id):
        options = {"build_id": build_id, "allow_no_pollers": True, "ignore_missing_task_queues": True}
        return calls.SetWorkerDeploymentCurrentVersion(**shop, **options)

    for build_id in ["v1", "v2"] * 4:
        await promote(here, build_id)
    await here.start("upgrading")
    await complete(here, "v2", command("continue_as_new_workflow_execution"))
    await complete(here, "v2")
    started = (await here.events("upgrading"))[0].workflow_execution_started_event_attributes
    assert started.inherited_auto_upgrade_info.source_deployment_revision_number > 4
    v2 = {"deployment_version": {"deployment_name": "shop", "build_id": "v2"}}
    await here.UpdateWorkerDeploymentVersionMetadata(**v2, upsert_entries={"image": {"data": b"shop:2"}})
    await here.SetWorkerDeploymentManager(**shop, manager_identity="controller")

    await export(cluster, name, temporal)
    there = Calls(await temporal.connect(name))
    info = (await there.DescribeWorkerDeployment(deployment_name="shop")).worker_deployment_info
    statuses = {it.deployment_version.build_id: VersionStatus.Name(it.status) for it in info.version_summaries}
    assert {build_id: it.rsplit("_")[-1] for build_id, it in statuses.items()} == {"v1": "DRAINING", "v2": "CURRENT"}
    assert info.manager_identity == "controller"
    version = (await there.DescribeWorkerDeploymentVersion(**v2)).worker_deployment_version_info
    assert version.metadata.entries["image"].data == b"shop:2"
    await promote(there, "v3")
    await there.signal("upgrading", "wake")
    await complete(there, "v3", finish())


async def test_the_credentials_for_forwarding_can_change_after_an_export(cluster, temporal):
    name = cluster.create_namespace("orders")
    here = await cluster.connect(name)
    with proxy(temporal, api_key="first") as target:
        await export(cluster, name, target, "--temporal-tls=false", "--temporal-api-key=first")
        await export(cluster, name, target, "--temporal-tls=false", "--temporal-api-key=wrong", succeeds=False)
        await here.count_workflows()
        target.api_key = "second"
        await export(cluster, name, target, "--temporal-tls=false", "--temporal-api-key=second")
        await here.count_workflows()


async def test_schedules_and_restores_wait_for_an_export(cluster, temporal, tmp_path):
    name = cluster.create_namespace("orders")
    here = await cluster.connect(name)
    busy = await here.start_workflow(Part.run, id="busy", task_queue="busy", task_timeout=timedelta(minutes=2))
    (tmp_path / "busy.json").write_text((await busy.fetch_history()).to_json())
    poll = api.PollWorkflowTaskQueueRequest(namespace=name, task_queue=TaskQueue(name="busy"))
    await here.workflow_service.poll_workflow_task_queue(poll)
    await every_second(here, "tick")

    def migration():
        return cluster.rpc("ListMigrations", namespace=name).get("migrations", [{}])[0].get("migration", {})

    exporting = asyncio.create_task(export(cluster, name, temporal, "--max-pause=1h", succeeds=False))
    await until(lambda: migration().get("phase") == "PHASE_EXPORT_QUIESCING", "the pause")
    restore = "workflow", "restore", "-n", name, "--workflow-id=other", "--from-history", tmp_path / "busy.json"
    assert "is being migrated" in cluster.cli(*restore, succeeds=False)
    # Three of the schedule's times pass. One action may have been on its way.
    began = time.time()
    await asyncio.sleep(3)
    started = [it async for it in here.list_workflows() if it.start_time.timestamp() > began]
    assert len(started) <= 1
    shown = await asyncio.to_thread(cluster.migrate, "abort", name, succeeds=False)
    assert "runs, such as" in shown and "add --yes" in shown
    await asyncio.to_thread(cluster.migrate, "abort", name, "--yes")
    await exporting

    await ran_every_second_once(here, "tick")
    await here.get_schedule_handle("tick").delete()


async def test_the_pause_ends_early_if_temporal_imports_too_slowly(cluster, temporal):
    name = cluster.create_namespace("orders")
    here = await cluster.connect(name)
    for group in range(10):
        await asyncio.gather(*(here.start_workflow(Part.run, id=f"{group}-{n}", task_queue=QUEUE) for n in range(30)))
    with proxy(temporal) as slow:
        slow.rewrite["ImportWorkflowExecution"] = lambda response: time.sleep(3) or response
        output = await export(cluster, name, slow, "--max-pause=20s", succeeds=False)
    assert "300 open runs takes at least" in output and "copy has been deleted" in output
    await here.get_workflow_handle("0-0").signal(Part.deliver, "still here")


async def test_temporal_must_accept_imports(cluster):
    with temporal_server(accepts_imports=False) as temporal:
        output = await export(cluster, cluster.create_namespace("orders"), temporal, succeeds=False)
    assert "enableGlobalNamespace" in output


async def test_an_export_survives_a_restart_of_all_nodes_in_each_long_phase(three_nodes, temporal):
    cluster = three_nodes
    name = cluster.create_namespace("orders")
    here = await cluster.connect(name)
    ids = [f"part-{n}" for n in range(240)]
    for n, workflow_id in enumerate(ids):
        handle = await here.start_workflow(Part.run, id=workflow_id, task_queue=QUEUE)
        if n % 4 == 0:
            await handle.terminate()
    before = {it: await events_of(here, it) for it in ids}
    busy = await here.start_workflow(Part.run, id="busy", task_queue="busy", task_timeout=timedelta(minutes=2))
    poll = api.PollWorkflowTaskQueueRequest(namespace=name, task_queue=TaskQueue(name="busy"))
    await here.workflow_service.poll_workflow_task_queue(poll)
    output = await export(cluster, name, temporal, "--drain-timeout=5s", succeeds=False)
    assert '--drain-timeout has passed, and workflow tasks are running, for example in "busy"' in output
    await busy.terminate()

    def phase():
        return cluster.rpc("ListMigrations", namespace=name)["migrations"][0]["migration"]["phase"]

    exporting = asyncio.create_task(export(cluster, name, temporal, "--max-pause=5m"))
    for wanted in ("PHASE_EXPORT_COPYING", "PHASE_EXPORT_HELD"):
        await until(lambda wanted=wanted: phase() == wanted, wanted)
        for n in NODES:
            cluster.kill(n)
        await asyncio.to_thread(cluster.start_all)
    assert (await exporting)["phase"] == "exported"
    there = await temporal.connect(name)
    assert {it: await events_of(there, it) for it in ids} == before
