"""Finding stuck runs and failing schedules, and fixing them with batch actions."""

import asyncio
import base64
import json
import re
import threading
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from playwright.sync_api import expect
from temporalio import activity, workflow
from temporalio.api.command.v1 import Command
from temporalio.api.enums.v1 import CommandType, WorkflowTaskFailedCause
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory

from harness import IS_FULL, RpcError, eventually, unique
from pages import (
    SEARCH_INTERVAL,
    assert_fits,
    assert_fits_a_phone,
    button,
    go_to,
    heading,
    link,
    refresh,
    region,
    rows,
    search,
    start_workflow,
    submit,
    visit,
)

pytestmark = pytest.mark.long

HOUR = timedelta(hours=1)
RUNS = 10_000 if IS_FULL else 150
# The namespaces in which `charge` fails.
outages = set()


@activity.defn
async def charge(is_benign: bool):
    if activity.info().workflow_namespace in outages:
        delay = timedelta(milliseconds=1) if activity.info().attempt < 3 else HOUR
        category = ApplicationErrorCategory.BENIGN if is_benign else ApplicationErrorCategory.UNSPECIFIED
        raise ApplicationError("the gateway is down", next_retry_delay=delay, category=category)


@activity.defn
async def ship():
    pass


@workflow.defn
class Order:
    @workflow.run
    async def run(self, step: str, queue: str | None = None):
        options = {"start_to_close_timeout": timedelta(seconds=30), "task_queue": queue}
        if step == "ship":
            await workflow.execute_activity(ship, **options)
        elif step in ("charge", "poll"):
            await workflow.execute_activity(charge, step == "poll", **options)
        elif step == "delegate":
            await workflow.execute_child_workflow("Order", args=["ship", queue], id="child")
        elif step == "wait":
            await workflow.wait_condition(lambda: False)


def start_orders(client, namespace, prefix, count, *arguments, queue="orders"):
    sdk = Client(**{**client.sdk.config(), "namespace": namespace})

    async def start(numbers):
        options = {"args": arguments, "task_queue": queue}
        await asyncio.gather(*(sdk.start_workflow("Order", id=f"{prefix}-{n}", **options) for n in numbers))

    for first in range(0, count, 50):
        client.run(start(range(first, min(first + 50, count))))


def start_worker(client, namespace, queue="orders"):
    client.start_worker(queue, namespace, workflows=[Order], activities=[charge, ship])


async def run_old_code(service, namespace, count):
    """Gives each run a timer that `Order` does not start, and then fails its next task three times as a worker of the
    new code would. An SDK would take two task timeouts to get that far."""
    failures = Counter()
    while sum(times >= 3 for times in failures.values()) < count:
        poll = api.PollWorkflowTaskQueueRequest(namespace=namespace, task_queue={"name": "orders"})
        task = await service.poll_workflow_task_queue(poll, retry=True)
        common = {"namespace": namespace, "task_token": task.task_token}
        if task.previous_started_event_id:
            cause = WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR
            failure = {"message": "unexpected timer"}
            failed = api.RespondWorkflowTaskFailedRequest(cause=cause, failure=failure, **common)
            await service.respond_workflow_task_failed(failed, retry=True)
            failures[task.workflow_execution.workflow_id] += 1
        elif task.task_token:
            timer = {"timer_id": "1", "start_to_fire_timeout": {"nanos": 1_000_000}}
            command = Command(command_type=CommandType.COMMAND_TYPE_START_TIMER, start_timer_command_attributes=timer)
            completed = api.RespondWorkflowTaskCompletedRequest(commands=[command], **common)
            await service.respond_workflow_task_completed(completed, retry=True)


def count(cluster, namespace, query):
    return int(cluster.rpc("CountWorkflowExecutions", namespace=namespace, query=query).get("count", 0))


def wait_for_count(cluster, namespace, query, expected):
    def matches():
        assert count(cluster, namespace, query) == expected
        return True

    eventually(matches, f"{expected} runs with {query}", interval=SEARCH_INTERVAL)


def groups(cluster, namespace, condition=""):
    query = f"{condition} GROUP BY BristleconeStuck"
    counted = cluster.rpc("CountWorkflowExecutions", namespace=namespace, query=query)

    def name(group):
        return json.loads(base64.b64decode(group["groupValues"][0]["data"]))

    return {name(group): int(group["count"]) for group in counted.get("groups", [])}


def group(page, text):
    return page.locator(".groups > li").filter(has_text=text)


def confirm(page, action, affected, **fields):
    """Checks the count in the open dialog, and submits it."""
    dialog = page.get_by_role("dialog", name=action)
    expect(dialog).to_contain_text(f"This affects {affected} in namespace ")
    for label, value in (fields | {"Reason": "a test"}).items():
        dialog.get_by_label(label).fill(value)
    submit(page, action)


def expect_job(page, succeeded, failed=0):
    expect(region(page, "Summary")).to_contain_text("Completed")
    expect(page.locator(".stats")).to_have_text(f"Total{succeeded + failed}Succeeded{succeeded}Failed{failed}")


def choose(page, opener, action):
    button(page, opener).click()
    button(page.get_by_role("dialog"), action).click()


@pytest.mark.timeout(600 + RUNS // 10)
def test_fifty_runs_stuck_for_three_reasons_are_found_and_fixed(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("shop")
    outages.add(namespace)
    start_orders(client, namespace, "changed", 20, "ship")
    client.run(run_old_code(client.sdk.workflow_service, namespace, 20))
    start_worker(client, namespace)
    start_orders(client, namespace, "waiting", 10, "wait")
    start_orders(client, namespace, "polling", 1, "poll")
    start_orders(client, namespace, "done", RUNS - 61, "nothing")
    start_orders(client, namespace, "declined", 18, "charge")
    start_orders(client, namespace, "lost", 12, "ship", "shiping")
    for done in range((RUNS - 61) % 500, RUNS - 60, 500):
        eventually(
            lambda done=done: count(cluster, namespace, "ExecutionStatus = 'Completed'") >= done,
            "the healthy runs",
            interval=SEARCH_INTERVAL,
        )
    wait_for_count(cluster, namespace, "BristleconeStuck IS NOT NULL", 38)
    wait_for_count(cluster, namespace, "BristleconeWaitingFor = 'Activity:shiping'", 12)
    polling = {"namespace": namespace, "execution": {"workflowId": "polling-0"}}

    def pending():
        return cluster.rpc("DescribeWorkflowExecution", **polling).get("pendingActivities", [])

    eventually(lambda: any(each["attempt"] > 3 for each in pending()), "three benign failures")
    assert groups(cluster, namespace) == {"ActivityFailing:charge": 18, "WorkflowTaskNondeterministic:Order": 20}
    assert groups(cluster, namespace, "WorkflowId = 'declined-3'") == {"ActivityFailing:charge": 1}

    page.goto(f"/namespaces/{namespace}/workflows?status=Running")
    expect(rows(page).filter(has_text="No activity worker: shiping")).to_have_count(12)
    expect(rows(page).filter(has_text="Retrying")).to_have_count(18)
    assert_fits(page)
    screenshot("workflows-stuck")
    go_to(page, "Needs attention")
    expect(page.locator(".amount")).to_have_text(["20 workflows", "18 workflows", "12 workflows"])
    expect(group(page, "no longer matches")).to_contain_text("unexpected timer")
    expect(group(page, "Activity charge")).to_contain_text("the gateway is down")
    screenshot("attention")
    link(page, "20 workflows").click()
    expect(rows(page).filter(has_text="Task failing")).to_have_count(20)
    page.go_back()

    button(group(page, "no longer matches"), "Reset").click()
    page.get_by_label("Reset to").select_option("firstWorkflowTask")
    expect(page.get_by_role("dialog")).to_contain_text("This affects")
    screenshot("batch-reset")
    confirm(page, "Reset", "20 workflows")
    expect_job(page, 20)

    outages.remove(namespace)
    go_to(page, "Needs attention")
    button(group(page, "Activity charge"), "Retry activities now").click()
    confirm(page, "Retry activities now", "18 open workflows")
    expect_job(page, 18)

    go_to(page, "Needs attention")
    button(group(page, "shiping"), "Move activities").click()
    expect(page.get_by_label("Activity type")).to_have_value("ship")
    screenshot("batch-move")
    confirm(page, "Move activities", "12 open workflows", **{"To task queue": "orders"})
    expect_job(page, 12)

    wait_for_count(cluster, namespace, "ExecutionStatus = 'Completed'", RUNS - 11)
    assert count(cluster, namespace, "ExecutionStatus = 'Running'") == 11
    go_to(page, "Needs attention")
    expect(page.get_by_text("Nothing needs attention")).to_be_visible()
    screenshot("attention-empty")


def test_batch_actions_apply_to_the_selected_rows_or_the_filter(cluster, page, reader_page, screenshot):
    namespace = cluster.create_namespace("batch")
    for n in range(4):
        start_workflow(cluster, namespace, f"order-{n}")
    start_workflow(cluster, namespace, "refund", "Refund")
    listed = f"/namespaces/{namespace}/workflows"
    page.goto(listed)
    page.get_by_label("Select all on this page").check()
    expect(button(page, "Act on 5 selected…")).to_be_visible()
    button(page, "Clear selection").click()
    for name in ("order-0", "order-1"):
        page.get_by_label(f"Select {name}").check()
    button(page, "Refresh").click()
    screenshot("workflows-selected")
    button(page, "Act on 2 selected…").click()
    screenshot("batch-choose")
    button(page.get_by_role("dialog"), "Terminate").click()
    screenshot("batch-selected")
    confirm(page, "Terminate", "2 open workflows")
    expect_job(page, 2)
    assert count(cluster, namespace, "ExecutionStatus = 'Terminated' AND WorkflowId < 'order-2'") == 2

    # Closed runs leave nothing to terminate.
    go_to(page, "Workflows")
    page.get_by_label("Select order-0").check()
    choose(page, "Act on 1 selected…", "Terminate")
    page.get_by_label("Reason").fill("again")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_have_text("There is nothing to act on.")
    page.keyboard.press("Escape")

    # The status applies to both sides of an OR. Submitting again after a lost response starts no second job.
    search(page, 'WorkflowType = "Order" OR WorkflowId = "none" ORDER BY WorkflowId -- a comment')
    expect(rows(page)).to_have_count(4)
    page.route("**/StartBatchOperation", lambda route: route.fetch() and route.abort(), times=1)
    choose(page, "Act on all matching…", "Signal")
    confirm(page, "Signal", "2 open workflows", **{"Signal name": "approve", "Input": '"yes"'})
    expect_job(page, 2)
    history = cluster.rpc("GetWorkflowExecutionHistory", namespace=namespace, execution={"workflowId": "order-2"})
    assert json.dumps(history).count('"signalName": "approve"') == 1

    visit(page, f"{listed}?status=Terminated")
    choose(page, "Act on all matching…", "Delete")
    confirm(page, "Delete", "2 workflows")
    expect_job(page, 2)
    go_to(page, "Workflows")
    choose(page, "Act on all matching…", "Request cancellation")
    confirm(page, "Request cancellation", "3 open workflows")
    expect_job(page, 3)

    reader_page.goto("/namespaces/default/workflows")
    expect(button(reader_page, "Act on all matching…")).to_be_disabled()
    go_to(reader_page, "Needs attention")
    expect(reader_page.locator(".card").or_(reader_page.get_by_text("Nothing needs attention")).first).to_be_visible()


def test_a_job_shows_its_failures_and_can_be_stopped(cluster, page, screenshot):
    namespace = cluster.create_namespace("jobs")
    for n in range(3):
        start_workflow(cluster, namespace, f"order-{n}")

    def open_job(name, query="WorkflowType = 'Order'", **request):
        request |= {"resetOperation": {"options": {"buildId": "unknown"}}, "visibilityQuery": query}
        cluster.create("StartBatchOperation", namespace=namespace, jobId=name, reason="a test", **request)
        visit(page, f"/namespaces/{namespace}/batch-operations/{name}")

    open_job("failing")
    expect_job(page, 0, failed=3)
    expect(rows(region(page, "Failures"))).to_have_text([re.compile("order-.*Can't find reset point")] * 3)
    open_job("invalid", "Unknown = 1")
    expect(page.get_by_text("The job failed: invalid query")).to_be_visible()
    open_job("slow", maxOperationsPerSecond=0.001)
    expect(rows(region(page, "Failures"))).to_have_count(1)
    screenshot("batch-running")
    button(page, "Stop").click()
    page.get_by_label("Reason").fill("the wrong build")
    submit(page, "Stop job")
    expect(page.get_by_text("The job was stopped: the wrong build")).to_be_visible()
    expect(rows(region(page, "Failures"))).to_have_count(1)


def test_failing_schedules_are_listed_and_marked(cluster, page, screenshot):
    namespace = cluster.create_namespace("timed")
    start_workflow(cluster, namespace, "taken")

    def create(name, policies=None, **action):
        action = {"workflowId": name, "workflowType": {"name": "Report"}, "taskQueue": {"name": "reports"}} | action
        # Its only times are the three that a backfill covers.
        spec = {"interval": [{"interval": "3600s"}], "endTime": "2020-01-02T00:00:00Z"}
        schedule = {"spec": spec, "action": {"startWorkflow": action}, "policies": policies or {}}
        cluster.create("CreateSchedule", namespace=namespace, scheduleId=name, requestId=name, schedule=schedule)

    def patch(name, **patch):
        cluster.rpc("PatchSchedule", namespace=namespace, scheduleId=name, requestId=unique("r"), patch=patch)

    def backfill(name, policy):
        times = {"startTime": "2020-01-01T00:30:00Z", "endTime": "2020-01-01T03:30:00Z"}
        patch(name, backfillRequest=[times | {"overlapPolicy": f"SCHEDULE_OVERLAP_POLICY_{policy}"}])

    def stuck():
        found = cluster.rpc("ListSchedules", namespace=namespace, query="BristleconeStuck IS NOT NULL")
        return sorted(entry["scheduleId"] for entry in found.get("schedules", []))

    create("healthy")
    create("failing", workflowRunTimeout="0.1s")
    backfill("failing", "ALLOW_ALL")
    create("rejected", {"keepOriginalWorkflowId": True}, workflowId="taken")
    backfill("rejected", "ALLOW_ALL")
    create("cautious", {"pauseOnFailure": True}, workflowRunTimeout="0.1s")
    patch("cautious", triggerImmediately={})
    create("skipping")
    patch("skipping", triggerImmediately={})

    def info(name):
        return cluster.rpc("DescribeSchedule", namespace=namespace, scheduleId=name)["info"]

    eventually(lambda: info("skipping").get("runningWorkflows"), "a run")
    backfill("skipping", "SKIP")
    create("replacing")
    for hour in range(4):
        times = {"startTime": f"2020-01-01T0{hour}:30:00Z", "endTime": f"2020-01-01T0{hour + 1}:30:00Z"}
        patch("replacing", backfillRequest=[times | {"overlapPolicy": "SCHEDULE_OVERLAP_POLICY_TERMINATE_OTHER"}])
        eventually(lambda hour=hour: info("replacing").get("actionCount") == str(hour + 1), "the next run")
    failing = ["cautious", "failing", "rejected", "replacing", "skipping"]
    eventually(lambda: stuck() == failing, "the failing schedules", interval=SEARCH_INTERVAL)

    page.goto(f"/namespaces/{namespace}/attention")
    causes = {"failing": "have failed", "rejected": "already running", "cautious": "paused it", "skipping": "skipped"}
    causes["replacing"] = "overlap policy has ended"
    for name, text in causes.items():
        expect(rows(page).filter(has=link(page, name))).to_contain_text(text)
    assert_fits(page)
    screenshot("attention-schedules")
    go_to(page, "Schedules")
    expect(heading(page)).to_have_text("Schedules")
    expect(rows(page)).to_have_count(6)
    expect(page.locator(".stuck")).to_have_count(5)
    screenshot("schedules-stuck")

    patch("failing", pause="we know")
    patch("cautious", unpause="fixed")
    assert stuck() == ["rejected", "replacing", "skipping"]


def test_paused_and_standalone_activities_have_groups(cluster, client, page):
    namespace = cluster.create_namespace("paused")
    start_worker(client, namespace)
    queue = 'it\'s: a "queue"'
    start_orders(client, namespace, "order", 2, "ship", queue)
    waiting = f"BristleconeWaitingFor = {json.dumps('Activity:' + queue)}"
    wait_for_count(cluster, namespace, waiting, 2)
    cluster.rpc("PauseActivity", namespace=namespace, execution={"workflowId": "order-0"}, type="ship")
    standalone = {"activityType": {"name": "ship"}, "taskQueue": {"name": queue}, "startToCloseTimeout": "60s"}
    cluster.create("StartActivityExecution", namespace=namespace, activityId="alone", requestId="1", **standalone)

    for query, expected in {
        waiting: 1,
        f"NOT {waiting}": 1,
        f"{waiting} OR BristleconeStuck = 'ActivityPaused:ship'": 2,
        "BristleconeWaitingFor IS NOT NULL": 1,
        "BristleconeWaitingFor IN ('Activity:it', 'WorkflowTask:orders', 'nonsense')": 0,
    }.items():
        assert count(cluster, namespace, query) == expected, query
    with pytest.raises(RpcError, match="unable to sort"):
        cluster.rpc("ListWorkflowExecutions", namespace=namespace, query="ORDER BY BristleconeWaitingFor")

    page.goto(f"/namespaces/{namespace}/attention")
    expect(page.locator(".amount")).to_have_text(["1 workflow", "1 workflow", "1 standalone activity"])
    link(page, "1 standalone activity").click()
    expect(rows(page)).to_contain_text(["alone"])
    page.go_back()
    button(group(page, "1 standalone activity"), "Terminate").click()
    confirm(page, "Terminate", "1 open activity")
    expect_job(page, 1)
    go_to(page, "Needs attention")
    button(page, "Unpause activities").click()
    confirm(page, "Unpause activities", "1 open workflow")
    expect_job(page, 1)
    go_to(page, "Needs attention")
    expect(page.locator(".amount")).to_have_text(["2 workflows"])
    start_worker(client, namespace, queue)
    wait_for_count(cluster, namespace, "ExecutionStatus = 'Completed'", 2)
    refresh(page)
    expect(page.get_by_text("Nothing needs attention")).to_be_visible()


def test_a_move_to_a_queue_without_workers_is_warned_of_and_not_called_a_success(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("moves")
    start_worker(client, namespace)
    start_orders(client, namespace, "lost", 2, "ship", "shiping")
    start_orders(client, namespace, "parent", 1, "delegate", "shiping")
    start_workflow(cluster, namespace, "unpolled", queue="nobody")
    wait_for_count(cluster, namespace, "BristleconeNoWorker = 'Activity:shiping'", 3)

    def mark(workflow_id):
        return rows(page).filter(has=link(page, workflow_id)).locator(".stuck")

    page.goto(f"/namespaces/{namespace}/workflows")
    expect(mark("lost-0")).to_have_text("No activity worker: shiping")
    expect(mark("unpolled")).to_have_text("No worker")
    expect(mark("parent-0")).to_have_text("Child needs attention")
    assert_fits_a_phone(page, screenshot, "workflows-marks")

    dialog = page.get_by_role("dialog")

    def check_queue_field(label):
        field = dialog.get_by_label(label, exact=True)
        field.fill("ordres")
        expect(field).to_have_accessible_description(re.compile("No worker has recently polled ordres"))
        suggestions = dialog.locator(f"#{field.get_attribute('list')} option")
        expect(suggestions).to_have_attribute("value", "orders")
        screenshot(f"queue-field-{label}")
        field.fill("orders")
        expect(dialog.get_by_text("No worker has recently polled")).to_have_count(0)

    button(page, "Start workflow").click()
    check_queue_field("Task queue")
    visit(page, f"/namespaces/{namespace}/workflows/lost-0")
    button(region(page, "Pending activities"), "Edit options").click()
    check_queue_field("Task queue")

    visit(page, f"/namespaces/{namespace}/attention")
    for queue in ("shiping", "nobody"):
        expect(page.get_by_role("button", name=re.compile(f"^Terminate: .*{queue}"))).to_have_count(1)
    button(group(page, "shiping"), "Move activities").click()
    check_queue_field("To task queue")
    confirm(page, "Move activities", "3 open workflows", **{"To task queue": "ordres"})
    expect_job(page, 3)
    expect(page.get_by_text("3 workflows have no worker")).to_be_visible()
    expect(page.get_by_text("No workflow is stuck")).to_have_count(0)
    expect(link(region(page, "Summary"), "ordres")).to_be_visible()
    expect(region(page, "Summary")).to_contain_text("Started byAdmin key")
    expect(rows(page).locator(".stuck")).to_have_text(["No activity worker: ordres"] * 3)
    assert_fits_a_phone(page, screenshot, "batch-no-worker")

    # This job has no list of its runs, and they cease to match its filter.
    move = {"type": "ship", "activityOptions": {"taskQueue": {"name": "late"}}, "updateMask": "taskQueue.name"}
    job = {"visibilityQuery": "BristleconeNoWorker = 'Activity:ordres'", "updateActivityOptionsOperation": move}
    cluster.create("StartBatchOperation", namespace=namespace, jobId="by-filter", reason="a test", **job)
    visit(page, f"/namespaces/{namespace}/batch-operations/by-filter")
    expect(page.get_by_text("4 workflows have no worker")).to_be_visible()
    expect(page.get_by_text("This counts the whole namespace")).to_be_visible()

    page.go_back()
    start_worker(client, namespace, "late")
    start_worker(client, namespace, "ordres")
    wait_for_count(cluster, namespace, "ExecutionStatus = 'Completed'", 4)
    refresh(page)
    expect(page.get_by_text("No workflow is stuck again so far")).to_be_visible()


def test_a_queue_whose_workers_are_too_busy_to_poll_has_no_group(cluster, page):
    namespace = cluster.create_namespace("busy")
    now = datetime.now(UTC)
    busy = {"status": "WORKER_STATUS_RUNNING", "workflowTaskSlotsInfo": {"currentUsedSlots": 5}}
    workers = {
        "busy": {},
        "dead": {"heartbeatTime": (now - HOUR).isoformat()},
        "stopping": {"status": "WORKER_STATUS_SHUTTING_DOWN"},
        "versioned": {"deploymentVersion": {"deploymentName": "shop", "buildId": "1"}},
        "activities": {"workflowTaskSlotsInfo": {}, "activityTaskSlotsInfo": {"currentUsedSlots": 5}},
    }
    for name, fields in workers.items():
        start_workflow(cluster, namespace, name, queue=name)
        heartbeat = busy | {"workerInstanceKey": name, "taskQueue": name, "heartbeatTime": now.isoformat()} | fields
        cluster.rpc("RecordWorkerHeartbeat", namespace=namespace, workerHeartbeat=[heartbeat])

    page.goto(f"/namespaces/{namespace}/attention")
    expect(page.locator(".groups h3 code")).to_have_text(sorted(workers.keys() - {"busy"}))
    assert groups(cluster, namespace) == {}, "a missing worker is a property of the queue, not of its runs"
    go_to(page, "Workflows")
    link(page, "busy").first.click()
    expect(page.get_by_text("have no free slot")).to_be_visible()


def test_a_closed_run_has_a_group_while_its_callback_fails(cluster, page, screenshot):
    namespace = cluster.create_namespace("hooks")
    is_down = True

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(503 if is_down else 200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        origin = f"http://127.0.0.1:{server.server_port}"
        start_workflow(cluster, namespace, "order", completionCallbacks=[{"nexus": {"url": f"{origin}/done"}}])
        cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "order"})
        failing = {f"CallbackFailing:{origin}": 1}
        eventually(lambda: groups(cluster, namespace) == failing, "three failures", interval=SEARCH_INTERVAL)
        page.goto(f"/namespaces/{namespace}/attention")
        expect(group(page, origin).locator(".example")).to_contain_text("order")
        screenshot("attention-callbacks")
        link(page, "1 workflow").click()
        expect(rows(page)).to_contain_text(["Callback failing"])
        is_down = False
        eventually(lambda: groups(cluster, namespace) == {}, "the delivery", interval=SEARCH_INTERVAL)
        server.shutdown()


@pytest.mark.timeout(7200)
def test_the_page_loads_in_a_second_among_a_million_runs(cluster, page):
    namespace = cluster.create_namespace("large")
    runs, step = (1_000_000, 20_000) if IS_FULL else (1_000, 1_000)
    while count(cluster, namespace, "") < runs:
        cluster.cli("bench", "noop", "--namespace", namespace, "--count", step, "--quiet")
    for n in range(50):
        start_workflow(cluster, namespace, f"lost-{n}", queue="nobody")
    page.goto(f"/namespaces/{namespace}/schedules")
    expect(heading(page)).to_have_text("Schedules")
    began = time.monotonic()
    go_to(page, "Needs attention")
    link(group(page, "nobody"), "50 workflows").wait_for()
    if IS_FULL:
        assert time.monotonic() - began < 1
