"""A batch action reaches only what it has shown, and only what still matches at its turn."""

import asyncio
import contextlib
import json
import os
import re
from datetime import UTC, datetime
from urllib.parse import quote

import pytest
from google.protobuf.json_format import ParseDict
from playwright.sync_api import expect
from temporalio.api.workflowservice import v1 as api

from harness import RpcError, eventually, unique
from pages import assert_fits, button, fill, go_to, link, refresh, region, rows, search, start_workflow, submit, visit
from test_attention import choose, confirm, count, expect_job, group, start_orders

pytestmark = pytest.mark.long

NOT_FOUND = 5
TERMINATE = {"terminationOperation": {}}


class Shop:
    """A new namespace, with a worker that the test drives step by step."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.name = cluster, client, cluster.create_namespace("shop")

    def rpc(self, method, **request):
        return self.cluster.rpc(method, namespace=self.name, **request)

    def send(self, method, token=None, **fields):
        request = ParseDict(fields, getattr(api, f"{method}Request")(namespace=self.name))
        if token:
            request.task_token = token
        name = re.sub("(?<!^)(?=[A-Z])", "_", method).lower()
        return getattr(self.client.sdk.workflow_service, name)(request, retry=True)

    def call(self, method, token=None, **fields):
        return self.client.run(self.send(method, token, **fields))

    def poll(self, kind, queue="orders"):
        def task():
            polled = self.call(f"Poll{kind}TaskQueue", taskQueue={"name": queue})
            return polled.task_token and polled

        return eventually(task, "a task")

    def complete_task(self, *commands, queue="orders", **fields):
        task = self.poll("Workflow", queue)
        self.call("RespondWorkflowTaskCompleted", task.task_token, commands=[*commands], **fields)

    def fail_activity(self, queue, kind="Error", message="failed"):
        """Fails three attempts, after which the next is an hour away."""
        for delay in ("0.001s", "0.001s", "3600s"):
            failure = {"message": message, "applicationFailureInfo": {"type": kind, "nextRetryDelay": delay}}
            self.call("RespondActivityTaskFailed", self.poll("Activity", queue).task_token, failure=failure)

    def fail_tasks(self):
        for _ in range(3):
            cause = "WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR"
            self.call("RespondWorkflowTaskFailed", self.poll("Workflow").task_token, cause=cause)

    def start(self, *ids, **options):
        for workflow_id in ids:
            start_workflow(self.cluster, self.name, workflow_id, **options)

    def terminate(self, workflow_id):
        self.rpc("TerminateWorkflowExecution", workflowExecution={"workflowId": workflow_id})

    def report_busy(self, queue="orders", **fields):
        fields |= {"status": "WORKER_STATUS_RUNNING", "workflowTaskSlotsInfo": {"currentUsedSlots": 1}}
        fields |= {"workerInstanceKey": unique("w"), "taskQueue": queue, "heartbeatTime": datetime.now(UTC).isoformat()}
        self.rpc("RecordWorkerHeartbeat", workerHeartbeat=[fields])

    def register(self, build):
        """Adds a version of the deployment `app`, whose worker then stops."""
        options = {"deploymentName": "app", "buildId": build}
        options["workerVersioningMode"] = "WORKER_VERSIONING_MODE_VERSIONED"
        worker = {"identity": build, "workerInstanceKey": build}

        def has_polled():
            return any(f"app:{build}" in queue["versions"] for queue in self.rpc("ListTaskQueues").get("queues", []))

        async def run():
            poll = self.send("PollWorkflowTaskQueue", taskQueue={"name": "orders"}, deploymentOptions=options, **worker)
            poll = asyncio.ensure_future(poll)
            await asyncio.to_thread(eventually, has_polled, "the poll")
            await self.send("ShutdownWorker", taskQueue="orders", stickyTaskQueue=build, **worker)
            await poll

        self.client.run(run())

    def ids(self, query="ExecutionStatus = 'Running'"):
        listed = self.rpc("ListWorkflowExecutions", query=query).get("executions", [])
        return sorted(run["execution"]["workflowId"] for run in listed)

    def pending(self, workflow_id):
        described = self.rpc("DescribeWorkflowExecution", execution={"workflowId": workflow_id})
        return {each["activityId"]: each for each in described["pendingActivities"]}

    def preview(self, query, operation="TERMINATE_WORKFLOW"):
        return self.rpc("PreviewBatch", query=query, operation=f"BATCH_OPERATION_TYPE_{operation}")

    def start_job(self, query, **request):
        """Returns a function that describes the job."""
        job = {"jobId": unique("job"), "namespace": self.name}
        query = query if isinstance(query, str) else json.dumps(query)
        self.cluster.create("StartBatchOperation", reason="a test", visibilityQuery=query, **job, **request)
        return lambda: self.cluster.rpc("DescribeBatchOperation", **job)

    def run_job(self, query, **request):
        return end_of(self.start_job(query, **request))


def end_of(job):
    eventually(lambda: "closeTime" in job(), "the end of the job")
    assert "failureOperationCount" not in job()
    return job()["state"].removeprefix("BATCH_OPERATION_STATE_")


def schedule(activity_id, kind="charge"):
    """Returns the command for an activity, whose task queue is named after its id."""
    attributes = {"activityId": activity_id, "activityType": {"name": kind}, "taskQueue": {"name": activity_id}}
    attributes["startToCloseTimeout"] = "3600s"
    return {"commandType": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK", "scheduleActivityTaskCommandAttributes": attributes}


def continue_as(kind):
    return {
        "commandType": "COMMAND_TYPE_CONTINUE_AS_NEW_WORKFLOW_EXECUTION",
        "continueAsNewWorkflowExecutionCommandAttributes": {"workflowType": {"name": kind}},
    }


@pytest.fixture
def shop(cluster, client):
    return Shop(cluster, client)


@contextlib.contextmanager
def phone(page):
    size = page.viewport_size
    page.set_viewport_size({"width": 390, "height": 844})
    yield
    page.set_viewport_size(size)


@pytest.fixture
def screenshots(page, screenshot):
    def screenshots(name):
        if os.environ.get("BRISTLECONE_SCREENSHOTS"):
            screenshot(name)
            with phone(page):
                screenshot(f"{name}-phone")

    return screenshots


def test_under_a_ramp_a_group_has_only_the_runs_of_the_version_without_a_worker(shop, page, screenshots):
    shop.register("v1")
    shop.register("v2")
    shop.rpc("SetWorkerDeploymentCurrentVersion", deploymentName="app", buildId="v1")
    shop.rpc("SetWorkerDeploymentRampingVersion", deploymentName="app", buildId="v2", percentage=30)
    shop.report_busy(deploymentVersion={"deploymentName": "app", "buildId": "v1"})

    def backlogs():
        [queue] = shop.rpc("ListTaskQueues")["queues"]
        return [int(queue["versions"].get(f"app:{it}", {}).get("backlogCount", 0)) for it in ("v1", "v2")]

    start_orders(shop.client, shop.name, "order", 20)
    healthy, stranded = backlogs()
    assert healthy > stranded > 1
    page.goto(f"/namespaces/{shop.name}/attention")
    expect(page.locator(".amount")).to_have_text([f"{stranded} workflows"])
    ramped = shop.ids("BristleconeNoWorker IS NOT NULL")
    assert len(shop.ids("BristleconeNoWorker != 'WorkflowTask:orders'")) == healthy
    screenshots("attention-ramp")
    with phone(page):
        assert page.locator(".cause").bounding_box()["width"] > 280
    button(page, "Terminate").click()
    expect(page.get_by_role("dialog")).to_contain_text(f"in namespace {shop.name}.")
    screenshots("batch-terminate")
    confirm(page, "Terminate", f"{stranded} open workflows")
    expect_job(page, stranded)
    assert backlogs() == [healthy, 0]

    shop.start(ramped[0])
    go_to(page, "Needs attention")
    button(page, "Change version").click()
    expect(page.locator("datalist option")).to_have_text(["app:v1", "app:v2"])
    screenshots("batch-version")
    confirm(page, "Change version", "1 open workflow", **{"Deployment and build": "app:v1"})
    expect_job(page, 1)
    assert backlogs() == [healthy + 1, 0]

    shop.start(ramped[1])
    go_to(page, "Needs attention")
    button(page, "End the ramp").click()
    screenshots("end-the-ramp")
    submit(page, "End the ramp")
    eventually(lambda: backlogs() == [healthy + 2, 0], "the end of the ramp")


def test_a_worker_that_returns_while_the_dialog_is_open_saves_its_runs(shop, page, screenshots):
    shop.start("a", "b")
    page.goto(f"/namespaces/{shop.name}/attention")
    button(page, "Terminate").click()
    page.get_by_label("Reason").fill("a test")
    shop.report_busy()
    submit(page, "Terminate")
    expect(region(page, "Summary")).to_contain_text("Completed")
    assert shop.ids() == ["a", "b"]
    expect(page.locator(".stats")).to_contain_text("Succeeded0Skipped2")
    screenshots("batch-skipped")


@pytest.mark.parametrize("padding", [0, 500])
def test_a_run_that_stops_matching_during_a_job_is_left_alone(shop, padding):
    ids = [f"order-{n}" for n in range(12)]
    shop.start(*ids)
    listed = ", ".join(map(repr, ids + [f"{n:040}" for n in range(padding)]))
    query = f"WorkflowId IN ({listed}) AND TemporalPriorityKey IS NULL"
    job = shop.start_job(query, maxOperationsPerSecond=2, **TERMINATE)
    eventually(lambda: len(shop.ids()) < len(ids), "the first termination")
    saved, change = [], {"workflowExecutionOptions": {"priority": {"priorityKey": 1}}, "updateMask": "priority"}
    for workflow_id in ids:
        try:
            shop.rpc("UpdateWorkflowExecutionOptions", workflowExecution={"workflowId": workflow_id}, **change)
            saved.append(workflow_id)
        except RpcError as error:
            assert error.code == NOT_FOUND
    assert end_of(job) == "COMPLETED"
    assert shop.ids() == sorted(saved)


@pytest.mark.parametrize(("kind", "operation"), [("TERMINATE", TERMINATE), ("DELETE", {"deletionOperation": {}})])
def test_a_job_keeps_to_the_workflows_of_its_preview(shop, kind, operation):
    for name in ("unchanged", "continued", "changed", "reused"):
        shop.start(name, queue=name)
    shop.start("matches-later", kind="Other")
    preview = shop.preview("WorkflowType = 'Order'", f"{kind}_WORKFLOW")
    assert (preview["count"], preview.get("isEverything")) == ("4", None)
    shop.complete_task(continue_as("Order"), queue="continued")
    shop.complete_task(continue_as("Other"), queue="changed")
    shop.complete_task(continue_as("Order"))
    shop.terminate("reused")
    shop.start("reused", "new")
    assert shop.run_job(preview["plan"], **operation) == "COMPLETED"
    assert shop.ids() == ["changed", "matches-later", "new", "reused"]


def test_a_reset_spares_the_workflow_that_has_reused_an_id(shop):
    for name in ("free", "reused"):
        shop.start(name)
        shop.complete_task()
        shop.terminate(name)
    plan = shop.preview("WorkflowType = 'Order'", "RESET_WORKFLOW")["plan"]
    # The new workflow matches the filter too, but the preview has not shown it.
    shop.start("reused")
    assert shop.run_job(plan, resetOperation={"options": {"firstWorkflowTask": {}}}) == "COMPLETED"
    assert shop.ids("ExecutionStatus = 'Running'") == shop.ids("ExecutionStatus = 'Terminated'") == ["free", "reused"]
    with pytest.raises(RpcError, match="needs a reset"):
        shop.start_job(plan | {"resetBeforeActivity": "charge"}, **TERMINATE)


def test_a_reset_without_a_preview_spares_open_runs_that_do_not_match(shop):
    for name in ("free", "reused"):
        shop.start(name)
        shop.complete_task()
        shop.terminate(name)
    shop.start("continued")
    shop.complete_task(continue_as("Other"))
    shop.start("reused", kind="Other")
    assert shop.run_job("WorkflowType = 'Order'", resetOperation={"options": {"firstWorkflowTask": {}}}) == "COMPLETED"
    assert shop.ids("WorkflowType = 'Other' AND ExecutionStatus = 'Running'") == ["continued", "reused"]
    assert shop.ids("WorkflowType = 'Order' AND ExecutionStatus = 'Running'") == ["free"]


def test_a_plan_that_cannot_list_its_runs_is_bounded_by_their_count_and_start(shop):
    start_orders(shop.client, shop.name, "x" * 990, 270)
    preview = shop.preview("")
    plan = preview["plan"]
    assert (preview["count"], preview["isEverything"], plan["countMax"], "runs" in plan) == ("270", True, "270", False)
    # As in a plan for more runs than it can have fingerprints.
    del plan["fingerprints"]
    shop.start("new")
    shop.run_job(plan | {"query": "WorkflowId = 'new'"}, **TERMINATE)
    shop.run_job(plan | {"countMax": 3}, **TERMINATE)
    assert count(shop.cluster, shop.name, "ExecutionStatus = 'Terminated'") == 3

    # The runs that continue a selected workflow do not use up the count.
    plan = shop.preview("ExecutionStatus != 'Terminated'", "DELETE_WORKFLOW")["plan"]
    del plan["fingerprints"]
    for _ in range(5):
        shop.complete_task(continue_as("Order"))
    shop.run_job(plan, deletionOperation={})
    assert count(shop.cluster, shop.name, "ExecutionStatus != 'Terminated'") == 0


def test_a_job_on_everything_spares_a_workflow_that_is_reopened_after_its_preview(shop):
    shop.start("old")
    shop.complete_task()
    shop.terminate("old")
    start_orders(shop.client, shop.name, "x" * 990, 270)
    plan, resets = shop.preview("")["plan"], shop.preview("ExecutionStatus = 'Terminated'", "RESET_WORKFLOW")["plan"]
    reset = {"workflowExecution": {"workflowId": "old"}, "workflowTaskFinishEventId": 4, "requestId": unique("r")}
    run_id = shop.rpc("ResetWorkflowExecution", reason="a recovery", **reset)["runId"]
    shop.run_job(plan, **TERMINATE)
    shop.run_job(resets, resetOperation={"options": {"firstWorkflowTask": {}}})
    [open_run] = shop.rpc("ListWorkflowExecutions", query="ExecutionStatus = 'Running'")["executions"]
    assert open_run["execution"]["runId"] == run_id


def test_a_query_with_only_an_order_is_blank(shop):
    shop.start("order")
    assert shop.run_job("ORDER BY StartTime", **TERMINATE) == "FAILED"


def test_an_invalid_filter_selects_nothing_and_a_pasted_id_is_searched(shop, page, screenshots):
    ids = ["order-1", "#7", "--x"]
    shop.start(*ids, "payroll")
    for text in [*ids, "WorkflowId = 'a') OR (WorkflowId != 'a'", "Status = 'Running'"]:
        visit(page, f"/namespaces/{shop.name}/workflows?status=Running&query={quote(text)}")
        expect(page.get_by_role("alert")).to_contain_text("The filter is not valid")
        expect(button(page, "Act on all matching…")).to_be_disabled()
        expect(page.get_by_role("navigation", name="Status")).not_to_contain_text("4")
    expect(page.get_by_role("alert")).to_contain_text("did you mean 'ExecutionStatus'?")
    screenshots("workflows-suggestion")
    for text in ids:
        search(page, text)
        expect(rows(page)).to_have_text([re.compile(text)])
    go_to(page, "Workflows")
    expect(rows(page)).to_have_count(4)
    choose(page, "Act on all matching…", "Delete")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(f"4 workflows in namespace {shop.name}. That is all workflows of the namespace.")
    expect(dialog).to_contain_text("payroll")
    screenshots("batch-everything")
    page.keyboard.press("Escape")

    page.route("**/PreviewBatch", lambda route: route.abort())
    choose(page, "Act on all matching…", "Delete")
    expect(dialog).to_contain_text("is not known")
    expect(button(dialog, "Delete")).to_have_count(0)


def test_a_group_shows_each_failure_and_its_remedies_spare_healthy_activities(shop, page, screenshots):
    for name in ("a", "b"):
        shop.start(name)
        shop.complete_task(schedule(name))
        shop.fail_activity(name, "GatewayError", "gateway returned 503")
    shop.start("c")
    shop.complete_task(schedule("c"), schedule("healthy"), schedule("lost"))
    shop.fail_activity("c", "KeyError", "'price'")
    running = shop.poll("Activity", "healthy")
    page.goto(f"/namespaces/{shop.name}/attention")
    failures = group(page, "Activity charge").locator(".example > div")
    expect(failures).to_contain_text(["2× GatewayError: gateway returned 503", "1× KeyError: 'price' c"])
    assert_fits(page)
    screenshots("attention-failures")
    button(page, "Retry activities now").click()
    confirm(page, "Retry activities now", "3 open workflows")
    expect_job(page, 3)
    assert shop.pending("c")["c"]["attempt"] == 1
    assert not shop.call("RecordActivityTaskHeartbeat", running.task_token).activity_reset

    go_to(page, "Needs attention")
    button(group(page, "lost"), "Move activities").click()
    confirm(page, "Move activities", "1 open workflow", **{"To task queue": "found"})
    expect_job(page, 1)
    expect(page.get_by_text("1 workflow has no worker")).to_be_visible()
    queues = {name: each["activityOptions"]["taskQueue"]["name"] for name, each in shop.pending("c").items()}
    assert queues == {"c": "c", "healthy": "healthy", "lost": "found"}


def test_a_nondeterministic_group_is_reset_to_before_an_activity_or_a_build(shop, page, screenshots):
    shop.start("order")
    for step in ("charge", "email", "ship"):
        shop.complete_task(schedule(step, step), workerVersionStamp={"buildId": f"with-{step}"})
        shop.call("RespondActivityTaskCompleted", shop.poll("Activity", step).task_token)
    shop.fail_tasks()
    for fields, kept in (
        ({"Reset to": "Before the first task of a build", "Build ID": "with-ship"}, ["charge", "email"]),
        ({"Reset to": "Before the first activity of a type", "Activity type": "email"}, ["charge"]),
    ):
        page.goto(f"/namespaces/{shop.name}/attention")
        button(page, "Reset").click()
        expect(page.get_by_label("Reset to")).to_have_value("")
        fill(page, fields)
        screenshots("batch-reset-point")
        confirm(page, "Reset", "1 workflow")
        expect_job(page, 1)
        expect(page.get_by_text("No workflow is stuck again")).to_be_visible()
        events = shop.rpc("GetWorkflowExecutionHistory", execution={"workflowId": "order"})["history"]["events"]
        scheduled = filter(None, (event.get("activityTaskScheduledEventAttributes") for event in events))
        assert [each["activityId"] for each in scheduled] == kept
        shop.fail_tasks()
        refresh(page)
        expect(page.get_by_text("1 workflow is stuck again")).to_be_visible()
    screenshots("batch-stuck-again")


def test_a_failed_read_is_not_shown_as_an_absence(shop, page, screenshots):
    for method in ("DescribeUsage", "ListMigrations"):
        page.route(f"**/{method}", lambda route: route.abort())
    page.goto(f"/namespaces/{shop.name}")
    for name in ("Usage", "Migration"):
        expect(region(page, name)).to_contain_text("could not be read")
    screenshots("namespace-unreadable")


def test_an_abort_shows_the_copy_that_it_deletes(shop, page, screenshots):
    shop.start("order-1", "order-2")
    status = {"namespace": shop.name, "summary": "Copying.", "migration": {"phase": "PHASE_COPYING"}}
    page.route("**/ListMigrations", lambda route: route.fulfill(json={"migrations": [status]}))
    page.goto(f"/namespaces/{shop.name}")
    button(page, "Abort").click()
    expect(page.get_by_role("dialog")).to_contain_text(re.compile(f"namespace {shop.name}.* 2 runs.*order-"))
    screenshots("migration-abort")


def test_the_cli_shows_a_namespace_before_it_stops_or_deletes_it(shop):
    shop.start("order-1", "order-2")
    for command in (["namespace", "soft-delete"], ["migrate", "abort", "--stop-forwarding"]):
        shown = shop.cluster.cli(*command, "--namespace", shop.name, succeeds=False, input="y")
        assert re.search(f'namespace {shop.name} .* 2 runs, such as "order-.*add --yes', shown, re.DOTALL), shown
    assert len(shop.ids()) == 2


@pytest.mark.kills_nodes
def test_after_a_restart_a_busy_worker_is_unknown_and_not_missing(shop, cluster, page, screenshots):
    def state():
        return shop.rpc("ListTaskQueues")["queues"][0]["state"]

    shop.start("order")
    shop.report_busy()
    assert state() == "STATE_POLLED"
    cluster.stop(1)
    assert "unknown" in eventually(lambda: cluster.cli("task-queue", "list", "--namespace", shop.name), "the list")
    cluster.start_all()
    assert (state(), shop.ids("BristleconeNoWorker IS NOT NULL")) == ("STATE_UNKNOWN", [])
    page.goto(f"/namespaces/{shop.name}/attention")
    expect(page.get_by_text("It is not known yet whether task queue orders has a worker")).to_be_visible()
    expect(button(page, "Terminate").or_(page.get_by_text(re.compile("Nothing.*attention")))).to_have_count(0)
    screenshots("attention-unknown")
    go_to(page, "Workflows")
    expect(page.locator(".badge.stuck")).to_have_text("Worker unknown")
    expect(page.get_by_text("1 task queue unknown")).to_be_visible()
    for section, name in (("Task queues", "orders"), ("Workflows", "order")):
        go_to(page, section)
        link(page, name).click()
        expect(page.get_by_text("not known yet whether")).to_be_visible()
        screenshots(f"unknown-{name}")
    shop.report_busy()
    assert state() in ("STATE_POLLED", "STATE_BEHIND")
