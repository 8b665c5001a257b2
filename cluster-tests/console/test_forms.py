"""The forms that change schedules, deployments and Nexus endpoints."""

import re

import pytest
from playwright.sync_api import expect
from temporalio.common import VersioningBehavior, WorkerDeploymentVersion
from temporalio.worker import WorkerDeploymentConfig

from harness import eventually, unique
from pages import button, fill, heading, payload, refresh, refused, region, rows, submit
from run_workflows import start_worker

pytestmark = pytest.mark.long


def test_a_schedule_is_created_and_an_edit_keeps_the_rest(cluster, page, screenshot):
    namespace = cluster.create_namespace("plans")
    target = {"namespace": namespace, "scheduleId": "report"}
    page.goto(f"/namespaces/{namespace}/schedules/create")
    workflow = {"Workflow type": "Report", "Task queue": "reports", "Workflow ID": "report", "Input": '"pdf"\n2'}
    fill(page, {"Schedule ID": "report", "Cron strings": "61 * * * *", "Create it paused": True} | workflow)
    refused(page, "Create", re.compile("minute", re.IGNORECASE))
    rules = {"Cron strings": "*/15 9-17 * * MON-FRI", "Time zone": "Asia/Tokyo"}
    fill(page, rules | {"Intervals": "2d/1h", "Runs left": "5", "Until (UTC)": "2099-01-01T00:00"})
    screenshot("schedule-create")
    submit(page, "Create")
    expect(heading(page)).to_have_text("report")
    expect(region(page, "Rules")).to_contain_text("Every 15m from 09:00 to 17:45 on Mon–Fri (Asia/Tokyo)")
    expect(region(page, "Rules")).to_contain_text("Every 2d, offset by 1h")

    # Another client adds what the form has no fields for, while the form is open.
    button(page, "Edit").click()
    fill(page, {"Jitter": "1m"})
    schedule = cluster.rpc("DescribeSchedule", **target)["schedule"]
    assert schedule["state"] == {"paused": True, "limitedActions": True, "remainingActions": "5"}
    assert schedule["action"]["startWorkflow"]["input"] == {"payloads": [payload("pdf"), payload(2)]}
    august = schedule["spec"]["structuredCalendar"][0] | {"month": [{"start": 8}]}
    schedule["spec"]["excludeStructuredCalendar"] = [august]
    schedule["action"]["startWorkflow"] |= {"retryPolicy": {"maximumAttempts": 2}, "priority": {"priorityKey": 1}}
    cluster.rpc("UpdateSchedule", **target, schedule=schedule, requestId="other")
    refused(page, "Save", "has changed since you opened this form")

    before = cluster.rpc("DescribeSchedule", **target)["schedule"]
    page.goto(f"/namespaces/{namespace}/schedules/report/edit")
    expect(page.get_by_label("Cron strings", exact=True)).to_have_value("*/15 9-17 * * 1-5")
    screenshot("schedule-edit")
    fill(page, {"Cron strings": "*/15 9-18 * * 1-5", "Task queue": "slow", "If a run is still open": "Start anyway"})
    submit(page, "Save")
    before["spec"]["structuredCalendar"][0]["hour"][0]["end"] = 18
    before["action"]["startWorkflow"]["taskQueue"]["name"] = "slow"
    before["policies"]["overlapPolicy"] = "SCHEDULE_OVERLAP_POLICY_ALLOW_ALL"
    assert cluster.rpc("DescribeSchedule", **target)["schedule"] == before


def test_a_version_is_ramped_and_made_current(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("rollout")
    target = {"namespace": namespace, "deploymentName": "shop"}
    for build in ("v1", "v2"):
        config = WorkerDeploymentConfig(WorkerDeploymentVersion("shop", build), True, VersioningBehavior.PINNED)
        start_worker(client, "orders", namespace=namespace, deployment_config=config)

    def has_queues(build):
        version = {"deploymentName": "shop", "buildId": build}
        described = cluster.rpc("DescribeWorkerDeploymentVersion", namespace=namespace, deploymentVersion=version)
        return len(described.get("versionTaskQueues", [])) >= 2

    eventually(lambda: has_queues("v1") and has_queues("v2"), "the workers")
    page.goto(f"/namespaces/{namespace}/workers/deployments/shop")
    routing = region(page, "Routing")

    def change(role, label, values, expected):
        button(routing, f"Set {role} version").click()
        fill(page, values)
        screenshot(f"deployment-{role}")
        submit(page, label)
        expect(routing).to_contain_text(expected)

    change("current", "Set current", {"Version": "v1"}, "Current versionv1")
    change("ramping", "Set ramp", {"Version": "v2", "Percentage": "12.5"}, "v2 at 12.5%")
    change("ramping", "Set ramp", {"Version": "None: end the ramp"}, "Ramping versionNone")
    button(routing, "Set current version").click()
    eventually(lambda: cluster.rpc("SetWorkerDeploymentCurrentVersion", **target, buildId="v2"), "another change")
    fill(page, {"Version": "Unversioned workers"})
    refused(page, "Set current", "has changed since you opened this form")
    refresh(page)
    expect(routing).to_contain_text("Current versionv2")


def test_an_endpoint_is_created_edited_and_deleted(cluster, page, screenshot):
    name = unique("pay")
    page.goto("/nexus")
    button(page, "Create endpoint").click()
    fill(page, {"Name": name, "Namespace": "missing", "Task queue": "payments", "Description": "Takes **cards**"})
    refused(page, "Create", "missing")
    screenshot("nexus-create")
    fill(page, {"Namespace": "default"})
    submit(page, "Create")
    row = rows(page).filter(has_text=name)
    expect(row.locator("strong")).to_have_text("cards")
    screenshot("nexus-list")

    button(row, "Edit").click()
    [endpoint] = cluster.rpc("ListNexusEndpoints", name=name)["endpoints"]
    cluster.rpc("UpdateNexusEndpoint", id=endpoint["id"], version=endpoint["version"], spec=endpoint["spec"])
    refused(page, "Save", "version")
    page.goto(f"/nexus/{endpoint['id']}/edit")
    fill(page, {"Target": "Another server", "URL": "https://pay.test/nexus"})
    submit(page, "Save")
    expect(row).to_contain_text("https://pay.test/nexusTakes cards")
    button(row, "Delete").click()
    submit(page, "Delete")
    expect(row).to_have_count(0)
    assert cluster.rpc("ListNexusEndpoints", name=name) == {}
