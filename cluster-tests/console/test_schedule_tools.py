"""Picking a schedule's days, previewing its times, backfilling it, and the date of its removal."""

import re
from datetime import datetime, timedelta

import pytest
from playwright.sync_api import expect

from harness import eventually
from pages import assert_fits_a_phone, button, fill, refused, region, submit

pytestmark = pytest.mark.long

WORKFLOW = {"Workflow type": "Report", "Task queue": "reports", "Workflow ID": "report"}


def test_days_are_picked_with_a_preview_and_a_period_is_backfilled(cluster, page, screenshot):
    namespace = cluster.create_namespace("days")
    preview = page.get_by_role("status", name="Preview")
    page.goto(f"/namespaces/{namespace}/schedules/create")
    fill(page, WORKFLOW | {"Schedule ID": "report", "Create it paused": True, "Cron strings": "61 * * * *"})
    expect(preview).to_contain_text(re.compile("minute", re.IGNORECASE))
    fill(page, {"Cron strings": "", "Repeat": "On days of the week", "Time of day": "07:30", "Time zone": "Asia/Tokyo"})
    refused(page, "Create", "Choose at least one day")
    fill(page, {"Mon": True, "Sun": True, "From (UTC)": "2090-01-01T00:00"})
    expect(preview.locator("time")).to_have_count(5)
    expect(preview.locator("time").first).to_have_attribute("datetime", "2090-01-01T22:30:00Z")
    page.get_by_label("Schedule ID").focus()
    assert_fits_a_phone(page, screenshot, "schedule-days")
    submit(page, "Create")
    expect(region(page, "Rules")).to_contain_text("At 07:30 on Mon, Sun (Asia/Tokyo)")

    button(page, "Edit").click()
    expect(page.get_by_label("Sun", exact=True)).to_be_checked()
    fill(page, {"From (UTC)": "", "Time zone": "UTC", "Repeat": "On days of the month", "15": True, "Feb": False})
    assert_fits_a_phone(page, screenshot, "schedule-month")
    submit(page, "Save")

    button(page, "Backfill").click()
    fill(page, {"From (UTC)": "2020-01-15T07:30", "Until (UTC)": "2019-01-01T00:00"})
    refused(page, "Backfill", "The end is before the start")
    fill(page, {"Until (UTC)": "2020-04-15T07:30", "If a run is still open": "Start anyway"})
    expect(preview).to_contain_text("3 times in this period")
    assert_fits_a_phone(page, screenshot, "schedule-backfill")
    submit(page, "Backfill")

    def started():
        runs = cluster.rpc("ListWorkflowExecutions", namespace=namespace).get("executions", [])
        return sorted(run["execution"]["workflowId"] for run in runs)

    eventually(lambda: started() == [f"report-2020-0{month}-15T07:30:00Z" for month in (1, 3, 4)], "the runs")


def test_an_idle_schedule_shows_the_date_of_its_removal(cluster, page, screenshot):
    target = {"namespace": cluster.create_namespace("idle"), "scheduleId": "manual"}
    action = {"workflowId": "report", "workflowType": {"name": "Report"}, "taskQueue": {"name": "reports"}}
    cluster.create("CreateSchedule", **target, requestId="1", schedule={"action": {"startWorkflow": action}})
    created = datetime.fromisoformat(cluster.rpc("DescribeSchedule", **target)["info"]["createTime"])
    page.goto(f"/namespaces/{target['namespace']}/schedules/manual")
    removal = page.locator(".notice", has_text="will be removed on")
    expect(removal).to_contain_text(f"{created + timedelta(days=7):%Y-%m-%d %H:%M:%S}")
    assert_fits_a_phone(page, screenshot, "schedule-idle")
    button(page, "Pause").click()
    submit(page, "Pause")
    expect(removal).to_have_count(0)
