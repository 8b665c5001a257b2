"""The ways of being stuck that no pending activity shows, and the retry of workflow tasks."""

import base64
import re
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect
from temporalio import activity, workflow
from temporalio.api.workflowservice.v1 import PollActivityTaskQueueRequest, PollWorkflowTaskQueueRequest
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

from harness import BlockingClient, Cluster, RpcError, eventually, free_port
from pages import (
    SEARCH_INTERVAL,
    assert_fits_a_phone,
    button,
    fill,
    go_to,
    link,
    payload,
    refresh,
    region,
    rows,
    start_workflow,
    submit,
    visit,
)
from visitor import Visitor

pytestmark = pytest.mark.long

# The length of a queue's name that fits into the key of an index row, but not into that of a task row.
TOO_LONG_FOR_A_TASK = 16 * 1024 - 56


@activity.defn
async def look_up(is_long: bool):
    # The SDK uses a timer for a backoff of over a minute.
    delay = timedelta(hours=1) if is_long and activity.info().attempt >= 3 else None
    raise ApplicationError("the directory is down", next_retry_delay=delay)


@workflow.defn
class LongBackoff:
    @workflow.run
    async def run(self):
        await retry_locally(True)


@workflow.defn
class ShortBackoff:
    @workflow.run
    async def run(self):
        await retry_locally(False)


@workflow.defn
class Failing:
    @workflow.run
    async def run(self):
        raise ApplicationError("the ledger is closed")


async def retry_locally(is_long):
    policy = RetryPolicy(initial_interval=timedelta(milliseconds=500), backoff_coefficient=1)
    options = {"start_to_close_timeout": timedelta(seconds=30), "retry_policy": policy}
    await workflow.execute_local_activity(look_up, is_long, **options)


def group(page, text):
    return page.locator(".groups > li").filter(has_text=text)


def wait_for_reasons(cluster, namespace, expected):
    def matches():
        for reason, count in expected.items():
            query = f"BristleconeStuck = '{reason}'"
            counted = cluster.rpc("CountWorkflowExecutions", namespace=namespace, query=query)
            assert int(counted.get("count", 0)) == count, reason
        return True

    eventually(matches, "the reasons", interval=SEARCH_INTERVAL)


def take_task(client, namespace, queue):
    poll = PollWorkflowTaskQueueRequest(namespace=namespace, task_queue={"name": queue})
    task = client.run(client.sdk.workflow_service.poll_workflow_task_queue(poll, retry=True))
    return {"namespace": namespace, "taskToken": base64.b64encode(task.task_token).decode()}


def test_failing_runs_and_local_activities_are_listed(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("loops")
    client.start_worker("orders", namespace, workflows=[Failing, LongBackoff, ShortBackoff], activities=[look_up])
    policy = {"initialInterval": "0.001s", "backoffCoefficient": 1000, "maximumInterval": "3600s"}
    start_workflow(cluster, namespace, "retried", "Failing", retryPolicy=policy)
    start_workflow(cluster, namespace, "cron", "Failing", cronSchedule="@every 1s")
    start_workflow(cluster, namespace, "long", "LongBackoff")
    start_workflow(cluster, namespace, "short", "ShortBackoff", workflowTaskTimeout="3s")
    local = {"LocalActivityFailing:look_up": 1, "LocalActivityRetrying:ShortBackoff": 1}
    wait_for_reasons(cluster, namespace, local | {"WorkflowRunsFailing:Failing": 2})

    page.goto(f"/namespaces/{namespace}/workflows?status=Running")
    expect(link(page, "3 problems")).to_be_visible()
    assert_fits_a_phone(page, screenshot, "workflows-problems")
    link(page, "3 problems").click()
    expect(group(page, "Three runs or more of Failing")).to_contain_text("the ledger is closed")
    expect(group(page, "Local activity look_up")).to_contain_text("the directory is down")
    assert_fits_a_phone(page, screenshot, "attention-loops")
    for name, text in {
        "retried": "The last 3 runs of this workflow have failed",
        "short": "A local activity keeps failing",
        "long": "Local activity look_up starts attempt 4",
    }.items():
        visit(page, f"/namespaces/{namespace}/workflows/{name}")
        expect(region(page, "Status")).to_contain_text(text)
    screenshot("run-local-activity")
    cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "short"})

    # The cron workflow keeps starting new runs while the dialog is open.
    go_to(page, "Needs attention")
    button(group(page, "Three runs or more"), "Terminate").click()
    expect(page.get_by_role("dialog")).to_contain_text("2 open workflows")
    fill(page, {"Reason": "a test"})
    submit(page, "Terminate")
    wait_for_reasons(cluster, namespace, {"WorkflowRunsFailing:Failing": 0, "LocalActivityFailing:look_up": 1})


def test_failing_workflow_tasks_are_retried_now(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("fixed")
    names = ["alone", "first", "second"]

    def task(name):
        described = cluster.rpc("DescribeWorkflowExecution", namespace=namespace, execution={"workflowId": name})
        return described["pendingWorkflowTask"]

    for name in names:
        start_workflow(cluster, namespace, name, queue=name)
        for _ in range(10):
            failure = {"failure": {"message": "bad deploy"}}
            cluster.rpc("RespondWorkflowTaskFailed", **take_task(client, namespace, name), **failure)
        # As an SDK does, leave the attempt to its timeout, which is now ten minutes.
        take_task(client, namespace, name)
    start_workflow(cluster, namespace, "healthy", workflowStartDelay="3600s")
    assert cluster.rpc("RetryWorkflowTask", namespace=namespace, execution={"workflowId": "healthy"}) == {}

    page.goto(f"/namespaces/{namespace}/workflows/alone")
    expect(region(page, "Status")).to_contain_text("The next attempt is due at")
    shown = datetime.fromisoformat(region(page, "Status").locator("time").get_attribute("datetime"))
    assert round((shown - datetime.fromisoformat(task("alone")["startedTime"])).total_seconds()) == 610
    assert_fits_a_phone(page, screenshot, "run-next-attempt")
    button(page, "Retry now").click()
    eventually(lambda: task("alone")["attempt"] == 12, "the next attempt")
    cluster.rpc("RespondWorkflowTaskCompleted", **take_task(client, namespace, "alone"))
    assert task("first")["attempt"] == 11

    go_to(page, "Needs attention")
    button(page, "Retry now").click()
    expect(page.get_by_role("dialog")).to_contain_text(f"2 workflows in namespace {namespace}")
    assert_fits_a_phone(page, screenshot, "attention-retry-now")
    submit(page, "Retry now")
    eventually(lambda: all(task(name)["attempt"] == 12 for name in names[1:]), "the next attempts")


def test_a_schedule_behind_a_run_that_hangs_is_listed_and_has_a_banner(cluster, page, screenshot):
    namespace = cluster.create_namespace("behind")
    past = {"startTime": "2020-01-01T00:00:00Z", "endTime": "2020-01-01T00:00:09Z"}
    for name, policy in {"backfilling": "BUFFER_ALL", "buffering": "BUFFER_ALL", "canceling": "CANCEL_OTHER"}.items():
        is_backfill = name == "backfilling"
        action = {"workflowId": name, "workflowType": {"name": "Report"}, "taskQueue": {"name": "reports"}}
        soon = {"endTime": (datetime.now(UTC) + timedelta(seconds=30)).isoformat()}
        schedule = {
            "spec": {"interval": [{"interval": "1s"}]} | (past if is_backfill else soon),
            "action": {"startWorkflow": action},
            "policies": {"overlapPolicy": f"SCHEDULE_OVERLAP_POLICY_{policy}"},
        }
        request = {"schedule": schedule, "initialPatch": {"backfillRequest": [past] if is_backfill else []}}
        cluster.create("CreateSchedule", namespace=namespace, scheduleId=name, requestId=name, **request)

    def stuck():
        found = cluster.rpc("ListSchedules", namespace=namespace, query="BristleconeStuck = 'ScheduleBackedUp'")
        return sorted(entry["scheduleId"] for entry in found.get("schedules", []))

    eventually(lambda: stuck() == ["buffering", "canceling"], "the schedules", interval=SEARCH_INTERVAL)
    page.goto(f"/namespaces/{namespace}/attention")
    expect(rows(region(page, "Failing schedules"))).to_have_count(2)
    assert_fits_a_phone(page, screenshot, "attention-backed-up")
    link(page, "buffering").click()
    expect(page.locator(".notice.tone-danger")).to_contain_text("waiting for an earlier run to close")
    expect(link(page, "View the open run")).to_be_visible()
    expect(page.locator(".page-name .tone-success")).to_have_count(0)
    assert_fits_a_phone(page, screenshot, "schedule-failing")


def test_runs_that_wait_for_a_limit_a_delay_or_a_circuit_breaker_are_shown(cluster, page, screenshot):
    namespace = cluster.create_namespace("waits")
    cluster.rpc("SetConcurrencyLimit", namespace=namespace, workflowType="Export", queueMax=0)
    start_workflow(cluster, namespace, "export", "Export")
    start_workflow(cluster, namespace, "later", workflowStartDelay="3600s")
    start_workflow(cluster, namespace, "lost", queue="a-queue-with-a-long-name-and-no-worker")
    origin = f"http://127.0.0.1:{free_port()}"
    callbacks = [{"nexus": {"url": f"{origin}/{n}"}} for n in range(8)]
    start_workflow(cluster, namespace, "hooked", completionCallbacks=callbacks)
    cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "hooked"})

    page.goto(f"/namespaces/{namespace}/workflows")
    expect(page.locator(".badge.waiting")).to_have_text(["Delayed", "At limit"])
    screenshot("workflows-waiting")
    go_to(page, "Task queues")
    expect(rows(page)).to_contain_text(["a-queue"])
    assert_fits_a_phone(page, screenshot, "task-queues")
    go_to(page, "Needs attention")
    expect(region(page, "Waiting for capacity")).to_contain_text("The limit on Export has 1 workflow waiting")
    expect(region(page, "Quotas and circuit breakers")).to_contain_text(f"Calls to {origin} are suspended")
    assert_fits_a_phone(page, screenshot, "attention-waiting")
    assert origin not in cluster.rpc("ListBlockedWork", namespace="default").get("openCircuits", [])


def test_the_setting_of_an_exceeded_limit_is_shown(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("limits")
    value_size = "frontend.searchAttributesSizeOfValueLimit"
    failure_size = "limit.mutableStateActivityFailureSize.error"

    def decide(workflow_id, kind, attributes_field, attributes):
        start_workflow(cluster, namespace, workflow_id)
        commands = [{"commandType": f"COMMAND_TYPE_{kind}", f"{attributes_field}CommandAttributes": attributes}]
        cluster.rpc("RespondWorkflowTaskCompleted", **take_task(client, namespace, "orders"), commands=commands)

    too_large = {"searchAttributes": {"indexedFields": {"TemporalChangeVersion": payload(["x" * 3000])}}}
    with pytest.raises(RpcError, match="exceeds size limit 2048$"):
        decide("ended", "UPSERT_WORKFLOW_SEARCH_ATTRIBUTES", "upsertWorkflowSearchAttributes", too_large)
    charge = {"activityId": "1", "activityType": {"name": "Charge"}, "taskQueue": {"name": "orders"}}
    charge |= {"startToCloseTimeout": "600s", "retryPolicy": {"initialInterval": "0.001s"}}
    decide("retrying", "SCHEDULE_ACTIVITY_TASK", "scheduleActivityTask", charge)
    poll = PollActivityTaskQueueRequest(namespace=namespace, task_queue={"name": "orders"})
    for _ in range(3):
        token = client.run(client.sdk.workflow_service.poll_activity_task_queue(poll, retry=True)).task_token
        report = {"taskToken": base64.b64encode(token).decode()}
        report["failure"] = {"message": "x" * 9000, "applicationFailureInfo": {}}
        cluster.rpc("RespondActivityTaskFailed", namespace=namespace, **report)
    wait_for_reasons(cluster, namespace, {"ActivityFailing:Charge": 1})

    page.goto(f"/namespaces/{namespace}/workflows/ended")
    expect(region(page, "Status")).to_contain_text(f"exceeds size limit 2048.This limit is set by {value_size}.")
    assert_fits_a_phone(page, screenshot, "run-limit")
    go_to(page, "Needs attention")
    expect(group(page, "Activity Charge")).to_contain_text(f"This limit is set by {failure_size}.")
    assert_fits_a_phone(page, screenshot, "attention-limit")
    link(page, "retrying").click()
    expect(page.get_by_text(failure_size).first).to_be_visible()

    # The shard's leader rejects this signal, so two of the three nodes have to pass the setting on.
    signal = {"namespace": namespace, "workflowExecution": {"workflowId": "retrying"}, "signalName": "x" * 1001}
    for node in 1, 2, 3:
        visitor = Visitor(cluster.url(node), cluster.certs)
        visitor.sign_in(cluster.admin_key)
        reply = visitor.rpc("SignalWorkflowExecution", **signal)
        assert reply.json["message"] == "SignalName length exceeds limit."
        assert reply.headers["bristlecone-setting"] == "limit.maxIDLength"
    button(page, "Signal").click()
    fill(page, {"Signal name": signal["signalName"]})
    button(page.get_by_role("dialog"), "Send signal").click()
    expect(page.get_by_role("dialog")).to_contain_text("SignalName length exceeds limit. (setting: limit.maxIDLength)")


@pytest.fixture
def strict_node():
    settings = "limit.maxIDLength=20000,bristlecone.maxOpenWorkflows=2"
    with Cluster(size=1, is_secured=False, flags={"set": settings}) as node:
        yield node


def test_a_quarantine_and_the_messages_that_it_blocks_are_listed(strict_node, open_page, screenshot):
    node, other = strict_node, strict_node.create_namespace("other")
    start_workflow(node, "default", "broken", queue="q" * TOO_LONG_FOR_A_TASK, workflowStartDelay="0.1s")
    start_workflow(node, "default", "sender")
    eventually(lambda: node.rpc("ListBlockedWork", namespace="default"), "the quarantine")
    assert node.rpc("ListBlockedWork", namespace=other) == {}
    signal = {"execution": {"workflowId": "broken"}, "signalName": "hello"}
    command = {
        "commandType": "COMMAND_TYPE_SIGNAL_EXTERNAL_WORKFLOW_EXECUTION",
        "signalExternalWorkflowExecutionCommandAttributes": signal,
    }
    with closing(BlockingClient(node)) as client:
        node.rpc("RespondWorkflowTaskCompleted", **take_task(client, "default", "orders"), commands=[command])

    page = open_page(url=node.url())
    page.goto("/namespaces/default/workflows/sender")
    expect(region(page, "Status")).to_contain_text("cannot be delivered, because the receiver is quarantined")
    go_to(page, "Needs attention")
    expect(region(page, "Quarantined")).to_contain_text(re.compile("Workflow broken is quarantined: .*storage limit"))
    expect(region(page, "Blocked messages")).to_contain_text("A signal to another workflow")
    expect(region(page, "Quotas and circuit breakers")).to_contain_text("maxOpenWorkflows: 2 of 2")
    assert_fits_a_phone(page, screenshot, "attention-quarantine")
    button(page, "Release").click()
    submit(page, "Release")
    node.rpc("DeleteWorkflowExecution", namespace="default", workflowExecution={"workflowId": "broken"})
    wait_for_reasons(node, "default", {"SignalBlocked:Quarantine": 0})
    refresh(page)
    expect(region(page, "Quarantined")).to_have_count(0)
