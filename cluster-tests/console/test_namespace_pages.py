"""The pages of task queues, schedules, deployments, standalone activities, batch jobs, namespaces and Nexus."""

import asyncio
import re
from datetime import timedelta

import pytest
from playwright.sync_api import expect
from temporalio import activity, workflow
from temporalio.common import VersioningBehavior, WorkerDeploymentVersion
from temporalio.worker import WorkerDeploymentConfig

from harness import eventually, unique
from pages import assert_fits, button, go_to, heading, link, payload, refresh, region, rows, start_workflow, submit

pytestmark = pytest.mark.long


@activity.defn
async def export():
    await asyncio.Event().wait()


@workflow.defn
class Export:
    @workflow.run
    async def run(self):
        await workflow.execute_activity(export, start_to_close_timeout=timedelta(hours=1))


def test_a_task_queue_shows_why_its_tasks_wait(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("queues")
    cluster.rpc("SetConcurrencyLimit", namespace=namespace, taskQueue="exports", keyDefaultMax=1, reason="slow API")
    rate = {"rateLimit": {"requestsPerSecond": 50}}
    queue = {"namespace": namespace, "taskQueue": "exports", "taskQueueType": "TASK_QUEUE_TYPE_ACTIVITY"}
    cluster.rpc("UpdateTaskQueueConfig", **queue, updateQueueRateLimit=rate)
    for n in range(3):
        start_workflow(cluster, namespace, f"export-{n}", "Export", "exports", priority={"fairnessKey": "acme"})
    misspelled = {"activityType": {"name": "Send"}, "taskQueue": {"name": "emials"}, "startToCloseTimeout": "60s"}
    cluster.create("StartActivityExecution", namespace=namespace, activityId="a", requestId="a", **misspelled)
    page.goto(f"/namespaces/{namespace}/task-queues")
    expect(rows(page)).to_have_text([re.compile("emialsActivityNo worker1"), re.compile("exportsWorkflowNo worker3")])
    screenshot("task-queues")
    page.get_by_label("Task queue name").fill("ex")
    page.keyboard.press("Enter")
    expect(rows(page)).to_have_count(1)
    link(page, "exports").click()
    expect(page.get_by_text("No worker is polling for workflow tasks")).to_be_visible()
    expect(region(page, "Tasks by type")).to_contain_text("50/s (API)")

    client.start_worker("exports", namespace, workflows=[Export], activities=[export], identity="exporter@host-1")
    expect(rows(region(page, "Pollers"))).to_contain_text(["exporter@host-1"])
    expect(rows(region(page, "Concurrency limits"))).to_have_text([re.compile("acme.*Key limit")])
    expect(page.get_by_text("waiting for a concurrency limit")).to_be_visible()
    screenshot("task-queue")
    link(page, "Running workflows").click()
    expect(rows(page)).to_have_count(3)


def test_an_admin_changes_the_retention_of_outcomes(cluster, page, reader_page, screenshot):
    reader_page.goto("/namespaces/default")
    expect(button(reader_page, "Change retention")).to_be_disabled()

    namespace = cluster.create_namespace("kept", data={"bristlecone.retention.canceled": "2d"})
    page.goto(f"/namespaces/{namespace}")
    card = region(page, "Retention and archival")
    expect(card).to_contain_text("Canceled runs2d")
    button(page, "Change retention").click()
    for label, value in {"Default": "7d", "Completed": "36h", "Failed": "soon", "Canceled": ""}.items():
        page.get_by_role("dialog").get_by_label(label).fill(value)
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("failed must be a duration")
    screenshot("retention-dialog")
    page.get_by_role("dialog").get_by_label("Failed").fill("90d")
    submit(page, "Save")
    shown = "Default retention7d.*Completed runs36h.*Failed runs90d after they closeHist"
    expect(card).to_contain_text(re.compile(shown))
    screenshot("retention")
    page.goto(f"/namespaces?name={namespace}")
    expect(rows(page)).to_contain_text(["7dCompleted: 36hFailed: 90d"])


def test_a_shorter_retention_is_shown_first_and_can_be_undone(cluster, page, screenshot):
    namespace = cluster.create_namespace("shortened")
    start = {"workflowId": "order-1", "workflowType": {"name": "Order"}, "taskQueue": {"name": "none"}}
    cluster.rpc("StartWorkflowExecution", namespace=namespace, requestId="1", **start)
    cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "order-1"})
    question = page.get_by_role("dialog", name="Shorten the retention?")

    def state():
        config = cluster.rpc("DescribeNamespace", namespace=namespace)["config"]
        is_pending = "pending" in cluster.rpc("PreviewRetention", namespace=namespace)
        return config["workflowExecutionRetentionTtl"], is_pending

    def shorten_through_the_api():
        cluster.rpc("UpdateNamespace", namespace=namespace, config={"workflowExecutionRetentionTtl": "3600s"})
        page.reload()
        expect(page.get_by_role("main")).to_contain_text("from 90m to 1h. Nothing more is deleted until")

    page.goto(f"/namespaces/{namespace}")
    for answer, result in ("Cancel", "86400s"), ("Shorten the retention", "5400s"):
        button(page, "Change retention").click()
        page.get_by_role("dialog").get_by_label("Default").fill("90m")
        button(page, "Save").click()
        expect(question).to_contain_text(re.compile(f"{namespace}.*from 1d to 90m.*affected1.*at once0.*order-1"))
        screenshot("retention-question")
        button(question, answer).click()
        expect(page.get_by_role("dialog")).to_have_count(0)
        assert state() == (result, False)

    shorten_through_the_api()
    screenshot("retention-pending")
    button(page, "Undo").click()
    expect(button(page, "Undo")).to_have_count(0)
    assert state() == ("5400s", False)

    page.set_viewport_size({"width": 390, "height": 800})
    shorten_through_the_api()
    assert_fits(page)
    screenshot("retention-pending-phone")
    button(page, "Review and apply now").click()
    expect(question).to_contain_text("order-1")
    screenshot("retention-question-phone")
    submit(page, "Shorten the retention")
    assert state() == ("3600s", False)


def test_a_schedule_is_changed_only_with_the_role_and_after_a_confirmation(cluster, page, reader_page, screenshot):
    name = unique("report/../daily")
    spec = {"cronString": ["30 9 * * MON-FRI"], "interval": [{"interval": "8640000s"}], "timezoneName": "Asia/Tokyo"}
    start = {"workflowId": "report", "workflowType": {"name": "Report"}, "taskQueue": {"name": "reports"}}
    start["input"] = {"payloads": [payload({"format": "pdf"})]}
    schedule = {"spec": spec, "action": {"startWorkflow": start}}
    cluster.create("CreateSchedule", namespace="default", scheduleId=name, schedule=schedule, requestId=name)
    for each in (reader_page, page):
        each.goto("/namespaces/default/schedules")
        expect(rows(each).filter(has_text=name)).to_contain_text("At 09:30 on Mon–Fri (Asia/Tokyo)")
        screenshot("schedules", each)
        link(each, name).click()
        expect(rows(region(each, "Upcoming runs")).first).to_be_visible()
    for action in ("Pause", "Edit", "Trigger", "Delete"):
        expect(button(reader_page, action)).to_be_disabled()
    # The message disappears after a few seconds.
    reason = reader_page.get_by_text("Needs the write role in namespace default")
    eventually(lambda: button(reader_page, "Delete").press("Enter") or reason.count(), "the reason")
    expect(reader_page.get_by_role("dialog")).to_have_count(0)

    button(page, "Trigger").click()
    submit(page, "Trigger")
    expect(rows(region(page, "Recent runs")).first).to_contain_text("report-")
    screenshot("schedule")
    button(page, "Pause").click()
    page.get_by_label("Note").fill("<b>incident</b> 7")
    submit(page, "Pause")
    expect(page.get_by_text("This schedule is paused. <b>incident</b> 7")).to_be_visible()
    button(page, "Unpause").click()
    submit(page, "Unpause")
    expect(page.locator(".page-name .badge")).to_have_text("Active")

    # Enter takes the safe choice.
    button(page, "Delete").click()
    screenshot("confirm")
    page.keyboard.press("Enter")
    expect(button(page, "Delete")).to_be_focused()
    cluster.rpc("DescribeSchedule", namespace="default", scheduleId=name)
    button(page, "Delete").click()
    submit(page, "Delete")
    expect(heading(page)).to_have_text("Schedules")
    refresh(reader_page)
    expect(reader_page.get_by_role("alert")).to_contain_text(f"Not foundThe schedule “{name}” does not exist.")


def test_a_deployment_shows_its_routing_and_drainage(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("versions")
    deployment = {"namespace": namespace, "deploymentName": "billing"}
    for build in ("v1", "v2", "v3"):
        config = WorkerDeploymentConfig(
            version=WorkerDeploymentVersion("billing", build),
            use_worker_versioning=True,
            default_versioning_behavior=VersioningBehavior.PINNED,
        )
        client.start_worker("invoices", namespace, workflows=[Export], deployment_config=config)

    def route(role, **request):
        eventually(lambda: cluster.rpc(f"SetWorkerDeployment{role}Version", **deployment, **request), role)

    route("Current", buildId="v1")
    route("Current", buildId="v2")
    route("Ramping", buildId="v3", percentage=12.5)
    page.goto(f"/namespaces/{namespace}/worker-deployments")
    expect(rows(page)).to_have_text([re.compile("billing.*v2.*v3 at 12.5%")])
    screenshot("deployments")
    link(page, "billing").click()
    for text in ("Drain(ing|ed).*v1", "Current.*v2", "Ramping.*v3"):
        expect(rows(region(page, "Versions")).filter(has_text=re.compile(text))).to_have_count(1)
    expect(link(region(page, "Task queues"), "invoices").first).to_be_visible()
    screenshot("deployment")
    link(region(page, "Versions"), "Running").first.click()
    expect(page.get_by_text("Nothing matches this filter")).to_be_visible()
    go_to(page, "Task queues")
    link(page, "invoices").click()
    expect(region(page, "Versions")).to_contain_text("billing:v3 at 12.5%")


def test_settings_activities_batch_jobs_and_endpoints_are_shown(cluster, page, screenshot):
    namespace = cluster.create_namespace("misc", description="<i>Billing</i>", data={"__proto__": "team-7"})
    cluster.create("AddSearchAttributes", namespace=namespace, searchAttributes={"Total": "INDEXED_VALUE_TYPE_DOUBLE"})
    page.goto(f"/namespaces?name={namespace}")
    expect(rows(page)).to_contain_text(["<i>Billing</i>"])
    screenshot("namespaces")
    link(page, namespace).click()
    expect(region(page, "Retention and archival")).to_contain_text("1d after a workflow closes")
    expect(region(page, "Data")).to_contain_text("__proto__team-7")
    expect(rows(region(page, "Custom search attributes"))).to_have_text(["TotalDouble"])
    screenshot("namespace")

    email = {"activityType": {"name": "SendEmail"}, "taskQueue": {"name": "mail"}, "startToCloseTimeout": "60s"}
    email["input"] = {"payloads": [payload("ada@example.com")]}
    cluster.create("StartActivityExecution", namespace=namespace, activityId="..", requestId="1", **email)
    go_to(page, "Activities")
    link(page, "By type").click()
    expect(rows(page).get_by_role("cell")).to_have_text(["SendEmail", "1", "1"])
    link(page, "SendEmail").click()
    expect(page.get_by_role("combobox", name="Filter")).to_have_value('ActivityType = "SendEmail"')
    page.get_by_role("navigation", name="Status").get_by_role("link", name="Running 1").click()
    expect(rows(page)).to_contain_text(["SendEmail"])
    screenshot("activities")
    link(page, "..").click()
    expect(region(page, "Input")).to_contain_text("ada@example.com")
    screenshot("activity")

    start_workflow(cluster, namespace, "doomed")
    job = {"jobId": "clean-up", "visibilityQuery": 'WorkflowId = "doomed"', "reason": "a bad release"}
    cluster.create("StartBatchOperation", namespace=namespace, terminationOperation={}, **job)
    go_to(page, "Batch operations")
    expect(link(page, "clean-up")).to_be_visible()
    screenshot("batch-operations")
    link(page, "clean-up").click()
    expect(region(page, "Summary")).to_contain_text("a bad release")
    screenshot("batch-operation")
    error = {"code": 9, "message": "the workflow is quarantined: nodes have crashed 4 times"}
    headers = {"x-bristlecone-cause": "CAUSE_QUARANTINED"}
    page.route("**/DescribeBatchOperation", lambda route: route.fulfill(status=400, json=error, headers=headers))
    page.reload()
    expect(page.get_by_text("Quarantined: nodes have crashed 4 times.")).to_be_visible()
    expect(page.get_by_role("button", name="Stop", exact=True)).to_be_enabled()

    target = {"worker": {"namespace": namespace, "taskQueue": "payments"}}
    cluster.create("CreateNexusEndpoint", spec={"name": namespace, "target": target, "description": payload("Pays")})
    go_to(page, "Nexus endpoints")
    expect(rows(page).filter(has_text=namespace)).to_contain_text(f"payments in {namespace}Pays")
    assert_fits(page)
    screenshot("nexus")
