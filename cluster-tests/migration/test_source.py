"""What is read from Temporal: the report of `migrate plan`, what it refuses, and the state that histories lack."""

import asyncio
import json
import subprocess
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from temporalio.api.history.v1 import HistoryEvent
from temporalio.api.operatorservice.v1 import ListSearchAttributesResponse
from temporalio.api.workflowservice import v1 as api
from temporalio.client import ScheduleBackfill, ScheduleOverlapPolicy

from calls import FAILURE, HOUR, Calls, activity, attributes, child, fail, finish, nested, payloads
from harness import PROGRAM, TIMEOUT, unique, until
from harness.proxy import proxy

pytestmark = pytest.mark.long

CUTOVER = "--watch-for=1s", "--max-pause=60s", "--ignore-direct-workers"


def plan(namespace, address, *flags, code=0):
    """Runs `migrate plan`, and returns its JSON, or its error if `code` is 1. Leaves out the tests' own polls."""
    command = [PROGRAM, "migrate", "plan", "-n", namespace, "--temporal-address", address, "-o", "json", *flags]
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=TIMEOUT)
    assert result.returncode == code, result.stdout + result.stderr
    if code == 1:
        return json.loads(result.stderr.splitlines()[-1])["error"]
    report = json.loads(result.stdout)
    return report | {"findings": [it for it in report["findings"] if it["subject"] != "worker worker"]}


@pytest.fixture(scope="module")
def shop(temporal):
    """A namespace for the tests that only plan. The first of them fills it."""
    return temporal.create_namespace("plan", Customer="Keyword")


@pytest.fixture
async def filled(temporal, shop):
    calls = Calls(await temporal.connect(shop))
    if not (await calls.client.count_workflows()).count:
        await calls.start("open", search_attributes=attributes(Customer="ann"))
        await calls.complete("open", activity("charge"))
        await calls.PollActivityTaskQueue(task_queue={"name": "charge"})
        await calls.start("closed")
        for n in range(6):
            await calls.signal("closed", str(n), "x" * 30_000)
        await calls.complete("closed", finish())
        await calls.limit("charge", 5)
        await calls.deploy()
        await calls.schedule("yearly", timedelta(days=365))
        await calls.listed(1, "ExecutionStatus = 'Completed'")
        await calls.listed(2)
    return shop


async def test_a_plan_counts_what_would_move_and_only_reads(temporal, filled):
    with proxy(temporal) as source:
        report = plan(filled, source.address)

    assert [report[name]["count"] for name in ("open_runs", "closed_runs")] == [1, 1]
    assert report["closed_runs"]["history_bytes"] > 180_000 > report["open_runs"]["history_bytes"] > 0
    counts = "pending_activities busy_runs schedules worker_deployments task_queue_settings search_attributes".split()
    assert {name: report[name] for name in counts} == dict.fromkeys(counts, 1)
    assert (report["histories_read"], report["findings"], report["export"]["blocker"]) == (2, [], None)
    assert report["pause_seconds"] > 0 < report["export"]["pause_seconds_min"] < report["export"]["pause_seconds_max"]
    assert all(name.startswith(("Describe", "Get", "List", "Count")) for name in source.calls), source.calls


async def test_a_plan_connects_with_mutual_tls_and_an_api_key(temporal, filled, tmp_path):
    for command in ["init"], ["issue-client", "migration", "--out", tmp_path]:
        subprocess.run([PROGRAM, "cert", *command, "--dir", tmp_path / "certs"], check=True, capture_output=True)
    (tmp_path / "key").write_text("s3cret\n")
    ca, key = ["--temporal-tls-ca-path", tmp_path / "certs/ca.crt"], ["--temporal-api-key-file", tmp_path / "key"]
    pair = [f"--temporal-tls-cert-path={tmp_path}/migration.crt", f"--temporal-tls-key-path={tmp_path}/migration.key"]

    with proxy(temporal, certs=tmp_path / "certs", api_key="s3cret") as source:
        assert plan(filled, source.address, *ca, *pair, *key)["open_runs"]["count"] == 1
        assert "--temporal-tls-ca-path" in plan(filled, source.address, *pair, *key, code=1)
        assert "--temporal-api-key" in plan(filled, source.address, *ca, *pair, code=1)
        assert "cannot reach Temporal" in plan(filled, source.address, *ca, *key, code=1)


async def test_a_closed_admin_service_needs_consent_to_the_public_api(temporal, filled):
    with proxy(temporal, is_admin_closed=True) as source:
        assert "--public-api" in plan(filled, source.address, code=1)
        report = plan(filled, source.address, "--public-api")

    assert [(it["kind"], it["is_blocking"]) for it in report["findings"]] == [("public-api", False)]
    assert (report["pending_activities"], report["histories_read"]) == (1, 2) and report["export"]["blocker"]


async def test_history_pages_shrink_to_fit_a_proxy(temporal, filled):
    with proxy(temporal, response_bytes_max=80_000) as source:
        report = plan(filled, source.address, "--thorough")

    assert (report["histories_read"], report["findings"]) == (2, [])


def with_events(change):
    """Returns a rewrite of a public history page. `change` maps the encoded events to others."""

    def rewrite(encoded):
        events = api.GetWorkflowExecutionHistoryResponse.FromString(encoded).history.events
        changed = change([event.SerializeToString() for event in events])
        # The message would not take a damaged event, so these pages carry them as stored batches.
        batches = [{"encoding_type": 1, "data": b"\x0a" + varint(len(event)) + event} for event in changed]
        return api.GetWorkflowExecutionHistoryResponse(raw_history=batches).SerializeToString()

    return rewrite


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def orphan(encoded):
    """Turns an event into the completion of an activity that was never scheduled."""
    event = HistoryEvent.FromString(encoded)
    event.event_type = "EVENT_TYPE_ACTIVITY_TASK_COMPLETED"
    event.activity_task_completed_event_attributes.scheduled_event_id = 1
    return event.SerializeToString()


@pytest.mark.parametrize(
    "change, kind, problem",
    [
        (lambda events: [*events[:-1], events[-1] + b"\xb8\x3e\x01"], "unknown-history", "field 999 of HistoryEvent"),
        (lambda events: [*events[:-1], events[-1] + b"\x18\xe7\x07"], "unknown-history", "event type 999"),
        (lambda events: [events[0], *events[2:]], "bad-history", "event 3 is in the place of event 2"),
        (lambda events: [], "bad-history", "event 1 is missing"),
        (lambda events: [it.replace(b"Order", b"Orde\xff") for it in events], "bad-history", "UTF-8"),
        (lambda events: [*events[:-1], orphan(events[-1])], "not-importable", "event"),
    ],
    ids=["field", "type", "gap", "empty", "text", "importer"],
)
async def test_what_a_history_would_lose_is_refused_by_name(temporal, filled, change, kind, problem):
    with proxy(temporal) as source:
        source.rewrite["GetWorkflowExecutionHistory"] = with_events(change)
        report = plan(filled, source.address, "--public-api", code=2)

    findings = [it for it in report["findings"] if it["is_blocking"]]
    assert sorted(it["subject"].split(",")[0] for it in findings) == ["workflow closed", "workflow open"]
    assert all(it["kind"] == kind and problem in it["problem"] for it in findings), findings


def merging(message):
    """Returns a rewrite that adds the fields of a message to a response."""
    return lambda encoded: encoded + message.SerializeToString()


@pytest.mark.parametrize(
    "info, kind",
    [
        ({"assigned_build_id": "v1"}, "build-id-versioning"),
        ({"parent_namespace_id": "other", "parent_execution": {"workflow_id": "a"}}, "relative-in-other-namespace"),
    ],
)
async def test_only_open_runs_are_refused_for_their_state(temporal, filled, info, kind):
    with proxy(temporal) as source:
        described = api.DescribeWorkflowExecutionResponse(workflow_execution_info=info)
        source.rewrite["DescribeWorkflowExecution"] = merging(described)
        findings = plan(filled, source.address, "--public-api", code=2)["findings"]

    assert [(it["kind"], it["subject"].split(",")[0]) for it in findings if it["is_blocking"]] == [
        (kind, "workflow open")
    ]


async def test_a_closed_run_whose_callback_keeps_failing_is_named(temporal, filled):
    callback = {"callback": {"nexus": {"url": "https://example.com"}}, "state": 3, "attempt": 9}
    with proxy(temporal) as source:
        source.rewrite["DescribeWorkflowExecution"] = merging(
            api.DescribeWorkflowExecutionResponse(callbacks=[callback])
        )
        findings = plan(filled, source.address, "--public-api", code=2)["findings"]

    assert ("failing-callback", "workflow closed") in [(it["kind"], it["subject"].split(",")[0]) for it in findings]


async def test_buffered_actions_without_a_scheduler_workflow_are_named(temporal, filled):
    other = api.DescribeWorkflowExecutionResponse(workflow_execution_info={"type": {"name": "other"}})
    with proxy(temporal) as source:
        source.rewrite["DescribeSchedule"] = merging(api.DescribeScheduleResponse(info={"buffer_size": 1}))
        source.rewrite["DescribeWorkflowExecution"] = merging(other)
        findings = plan(filled, source.address, code=2)["findings"]

    assert [(it["kind"], it["subject"]) for it in findings] == [("buffered-actions", "schedule yearly")]


def test_settings_that_cannot_move_are_named(temporal, shop):
    described = {"replication_config": {"clusters": [{}]}, "config": {"history_archival_state": 2}}
    with proxy(temporal) as source:
        source.rewrite["DescribeNamespace"] = merging(api.DescribeNamespaceResponse(**described))
        listed = ListSearchAttributesResponse(custom_attributes={"BristleconeStuck": 2})
        source.rewrite["ListSearchAttributes"] = merging(listed)
        findings = plan(shop, source.address, code=2)["findings"]

    expected = {"replicated-namespace": True, "reserved-attribute": True, "archival": False}
    assert {it["kind"]: it["is_blocking"] for it in findings} == expected


async def test_an_untested_release_is_surveyed_but_not_moved(temporal, cluster, filled):
    assert "no such namespace" in plan("missing", temporal.address, code=1)
    with proxy(temporal) as source:
        source.rewrite["GetSystemInfo"] = merging(api.GetSystemInfoResponse(server_version="1.3.1"))
        start = "start", filled, "--temporal-address", source.address
        assert "Temporal 1.3.1: only releases" in cluster.migrate(*start, succeeds=False)
        # A basic visibility store rejects queries.
        source.rejected["ListWorkflowExecutions"] = grpc.StatusCode.INVALID_ARGUMENT
        report = plan(filled, source.address, code=2)

    assert [it["kind"] for it in report["findings"]] == ["basic-visibility", "untested-version"]
    assert [report[name]["count"] for name in ("open_runs", "closed_runs")] == [1, 1]
    assert "1.31 or later" in report["export"]["blocker"]


async def test_a_plan_names_what_only_temporal_can_continue(temporal, namespace):
    calls, endpoint = Calls(await temporal.connect(namespace)), unique("billing")
    target = f"--target-namespace={namespace}", "--target-task-queue=billing"
    temporal.temporal("operator", "nexus", "endpoint", "create", f"--name={endpoint}", *target)
    await calls.start("hidden", search_attributes=attributes(TemporalNamespaceDivision="Internal"))
    await calls.start("done", search_attributes=attributes(TemporalNamespaceDivision="TemporalBatcher"))
    await calls.complete("done", finish())
    await calls.start("job", search_attributes=attributes(TemporalNamespaceDivision="TemporalBatcher"))
    await calls.start("handler", completion_callbacks=[{"nexus": {"url": "temporal://system"}}])
    await calls.start("caller")
    operation = {"endpoint": endpoint, "service": "Billing", "operation": "charge"}
    await calls.complete("caller", {"command_type": 17, "schedule_nexus_operation_command_attributes": operation})
    fields = {"activity_type": {"name": "Mail"}, "task_queue": {"name": "mail"}, "start_to_close_timeout": HOUR}
    await calls.StartActivityExecution(activity_id="mail", request_id="mail", **fields)
    await calls.start("temporal-sys-activity:mine", task_queue={"name": "mine"})
    await calls.start("deep")
    await calls.complete("deep", fail(nested(85)))
    expected = {
        "hidden-workflow": "workflow hidden",
        "batch-job": "batch job job",
        "closed-hidden-workflow": "workflow done",
        "nexus-caller": "workflow handler",
        "pending-nexus-operation": "workflow caller",
        "nexus-endpoint": f"Nexus endpoint {endpoint}",
        "running-standalone": "standalone activities",
        "reserved-id": "workflow temporal-sys-activity:mine",
        "bad-history": "workflow deep",
    }

    def names_all():
        findings = plan(namespace, temporal.address, code=2)["findings"]
        assert {it["kind"]: it["subject"].split(",")[0] for it in findings} == expected
        return all(it["remedy"] and it["is_blocking"] != it["kind"].startswith("closed") for it in findings)

    await until(names_all, "the findings")


@pytest.mark.parametrize("flags", [[], ["--public-api"]], ids=["admin", "public"])
async def test_the_state_that_histories_lack_moves(temporal, cluster, flags):
    namespace = temporal.create_namespace("state", Customer="Keyword")
    old = Calls(await temporal.connect(namespace))
    await old.start("order", search_attributes=attributes(Customer="ann"))
    await old.complete("order", activity("running"), activity("waiting", timedelta(hours=1)), activity("paused"))
    for queue in "running", "waiting":
        task = await old.PollActivityTaskQueue(task_queue={"name": queue}, identity="first")
        await old.RespondActivityTaskFailed(task_token=task.task_token, failure=FAILURE)
    running = await old.PollActivityTaskQueue(task_queue={"name": "running"}, identity="second")
    await old.RecordActivityTaskHeartbeat(task_token=running.task_token, details=payloads(7))
    await old.PauseActivity(execution={"workflow_id": "order"}, id="paused", identity="ann", reason="audit")
    await old.start("long")
    for n in range(30):
        await old.signal("long", str(n), "x" * 3000)
    await old.deploy()
    await old.limit("running", 5)
    await old.schedule("report", timedelta(seconds=1), ScheduleOverlapPolicy.BUFFER_ALL)
    await old.complete("report", finish("first"))
    await old.listed(4)

    with proxy(temporal, is_admin_closed=bool(flags)) as source:
        cluster.migrate("start", namespace, "--temporal-address", source.address, "--wait", "--rate=5000", *flags)
        new = Calls(await cluster.connect(namespace))
        await new.signal("long", "late")
        if not flags:
            await new.start("busy")
            task = await new.poll("busy")
            await new.signal("busy", "buffered")
        cluster.migrate("cutover", namespace, *CUTOVER)
        assert "GetWorkflowExecutionHistoryReverse" in source.calls

    for id in "order", "long":
        assert await new.events(id) == await old.events(id)
    fields = "state attempt heartbeat_details last_started_time last_failure next_attempt_schedule_time pause_info"
    described = [(await side.describe("order")).pending_activities for side in (old, new)]
    before, after = [{it.activity_id: [getattr(it, f) for f in fields.split()] for it in side} for side in described]
    assert after == before
    await new.RespondActivityTaskCompleted(task_token=running.task_token)
    assert (await new.client.count_workflows("Customer = 'ann'")).count == 1
    assert (await new.start("order")).run_id == running.workflow_execution.run_id

    infos = [(await it.DescribeWorkerDeployment(deployment_name="shop")).worker_deployment_info for it in (old, new)]
    assert infos[1].routing_config == infos[0].routing_config
    assert [it.status for it in infos[1].version_summaries] == [it.status for it in infos[0].version_summaries]
    queue = await new.DescribeTaskQueue(task_queue={"name": "running"}, task_queue_type=2, report_config=True)
    assert queue.config.queue_rate_limit.rate_limit.requests_per_second == 5

    # The buffered actions follow each other without a gap, and each gets the result of the one before.
    await new.complete("report", fail())
    third = (await new.poll("report")).history.events[0].workflow_execution_started_event_attributes
    assert json.loads(third.last_completion_result.payloads[0].data) == "first"
    actions = (await new.DescribeSchedule(schedule_id="report")).info.recent_actions
    assert [it.schedule_time.seconds - actions[0].schedule_time.seconds for it in actions] == [0, 1, 2]
    await new.DeleteSchedule(schedule_id="report")

    if not flags:
        await new.signal("long", "late")
        assert await new.events("long") == await old.events("long")
        await new.RespondWorkflowTaskCompleted(task_token=task.task_token)
        assert sum(it.HasField("workflow_execution_signaled_event_attributes") for it in await new.events("busy")) == 1


async def test_a_cutover_waits_until_a_parent_has_seen_its_child_close(temporal, cluster, namespace):
    old = Calls(await temporal.connect(namespace))
    await old.start("parent")
    await old.complete("parent", child("child"))
    task = await old.poll("child")
    await old.listed(2)

    with proxy(temporal) as source:
        source.freeze("parent")
        cluster.migrate("start", namespace, "--temporal-address", source.address, "--wait", "--rate=5000")
        new = Calls(await cluster.connect(namespace))
        await new.RespondWorkflowTaskCompleted(task_token=task.task_token, commands=[finish()], identity="worker")
        await old.listed(1, "ExecutionStatus = 'Completed'")
        report, output = await asyncio.gather(
            asyncio.to_thread(plan, namespace, source.address, code=2),
            asyncio.to_thread(cluster.migrate, "cutover", namespace, *CUTOVER, succeeds=False),
        )
        assert [it["kind"] for it in report["findings"]] == ["stalled"]
        assert "workflow child: for over 15s, its parent parent has not seen it close" in output
        assert (
            "attempts"
            not in cluster.rpc("ListMigrations", namespace=namespace)["migrations"][0]["migration"]["cutover"]
        )
        source.frozen.clear()
        cluster.migrate("cutover", namespace, *CUTOVER)

    assert (await new.events("parent"))[-1].HasField("child_workflow_execution_completed_event_attributes")


async def test_a_failure_during_the_cutover_pauses_its_schedule(temporal, cluster, namespace):
    old = Calls(await temporal.connect(namespace))
    await (await old.schedule("report", timedelta(days=365), pause_on_failure=True)).trigger()
    task = await old.poll("report")
    await old.listed(1)

    with proxy(temporal) as source:
        cluster.migrate("start", namespace, "--temporal-address", source.address, "--wait", "--rate=5000")
        new, loop = Calls(await cluster.connect(namespace)), asyncio.get_running_loop()

        def fail_once_paused(response):
            asyncio.run_coroutine_threadsafe(new.respond(task, fail()), loop).result(TIMEOUT)
            del source.rewrite["GetWorkflowExecutionHistory"]
            return response

        # That is the cutover's first reading of the schedule's last result.
        source.rewrite["GetWorkflowExecutionHistory"] = fail_once_paused
        await asyncio.to_thread(cluster.migrate, "cutover", namespace, *CUTOVER)

    state = (await new.DescribeSchedule(schedule_id="report")).schedule.state
    assert state.paused and state.notes.endswith(FAILURE["message"])


async def test_a_deletion_that_temporal_has_not_finished_takes_effect(temporal, cluster, namespace):
    old = Calls(await temporal.connect(namespace))
    await old.start("order")
    await old.complete("order", finish())
    await old.listed(1, "ExecutionStatus = 'Completed'")

    with proxy(temporal) as source:
        cluster.migrate("start", namespace, "--temporal-address", source.address, "--wait", "--rate=5000")
        new = Calls(await cluster.connect(namespace))
        source.ignored.add("DeleteWorkflowExecution")
        await new.DeleteWorkflowExecution(workflow_execution={"workflow_id": "order"})
        cluster.migrate("cutover", namespace, *CUTOVER)

    assert (await new.client.count_workflows()).count == 0


async def test_a_backfill_that_is_starting_workflows_prevents_a_cutover(temporal, cluster, namespace):
    old = Calls(await temporal.connect(namespace))
    schedule = await old.schedule("report", timedelta(days=1), ScheduleOverlapPolicy.ALLOW_ALL)
    cluster.migrate("start", namespace, "--temporal-address", temporal.address, "--wait", "--rate=5000")
    await schedule.backfill(ScheduleBackfill(*[datetime(it, 1, 1, tzinfo=UTC) for it in (1990, 2020)]))
    await old.poll("report")

    assert "running-backfill" in plan(namespace, temporal.address, code=2)["finding_counts"]
    assert "a backfill is starting" in cluster.migrate("cutover", namespace, *CUTOVER, succeeds=False)
    await schedule.delete()


async def test_the_settings_of_many_task_queues_move(temporal, cluster, namespace):
    old, queues = Calls(await temporal.connect(namespace)), [f"queue-{n:03}" for n in range(300)]
    await old.start("order")
    await old.complete("order", *map(activity, queues))
    await old.limit(queues[-1], 5)
    await old.listed(1)

    cluster.migrate("start", namespace, "--temporal-address", temporal.address, "--wait", "--rate=5000")
    cluster.migrate("cutover", namespace, *CUTOVER)

    new = Calls(await cluster.connect(namespace))
    queue = await new.DescribeTaskQueue(task_queue={"name": queues[-1]}, task_queue_type=2, report_config=True)
    assert queue.config.queue_rate_limit.rate_limit.requests_per_second == 5
