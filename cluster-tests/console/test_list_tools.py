"""Columns, sorting, saved views, the filter builder, and the list of workers."""

import re

import pytest
from playwright.sync_api import expect

from harness import unique
from pages import (
    assert_fits,
    assert_fits_a_phone,
    button,
    fill,
    go_to,
    heading,
    link,
    payload,
    region,
    rows,
    search,
    start_workflow,
    submit,
)
from run_workflows import start_worker

pytestmark = pytest.mark.long


def test_a_built_filter_is_sorted_by_a_custom_column_and_saved(cluster, page, screenshot):
    namespace = cluster.create_namespace("views")
    types = {"Total": "INDEXED_VALUE_TYPE_INT", "due-at": "INDEXED_VALUE_TYPE_DATETIME"}
    types["Note"] = "INDEXED_VALUE_TYPE_TEXT"
    cluster.create("AddSearchAttributes", namespace=namespace, searchAttributes=types)
    for name, total in (("small", 9), ("huge", 2**63 - 1), ("large", 100), ("none", 0)):
        fields = {"Total": payload(total), "due-at": payload("2030-01-02T03:04:05Z"), "Note": payload("by hand")}
        start_workflow(cluster, namespace, name, 'It"s', searchAttributes={"indexedFields": fields})
    page.goto(f"/namespaces/{namespace}/workflows")
    button(page, "Builder").click()
    conditions = ("WorkflowType", "is", 'It"s'), ("Total", "is above", "0"), ("due-at", "is after", "2030-01-01T00:00")
    for index, (attribute, operator, value) in enumerate(conditions):
        if index > 0:
            button(page, "Add a condition").click()
        row = page.get_by_role("group", name="Condition").last
        row.get_by_label("Attribute").select_option(attribute)
        row.get_by_label("Operator").select_option(label=operator)
        row.get_by_label("Value").fill(value)
    screenshot("filter-builder")
    submit(page, "Apply")
    expect(rows(page)).to_have_count(3)

    button(page, "Columns").click()
    fill(page, {"Total": True, "due-at": True, "Task queue": False, "Run ID": False})
    screenshot("columns")
    submit(page, "Apply")
    link(page, "Total").click()
    expect(rows(page)).to_contain_text([f"2030-01-02 03:04:05{2**63 - 1}", "large", "small"])
    link(page, "Total").click()
    expect(page.get_by_role("columnheader", name="Total")).to_have_attribute("aria-sort", "ascending")
    expect(rows(page)).to_contain_text(["small", "large", "huge"])
    button(page, "Save view").click()
    fill(page, {"Name": "Cheapest first"})
    screenshot("save-view")
    submit(page, "Save")
    assert_fits(page)
    screenshot("workflows-view")

    page.goto(f"/namespaces/{namespace}/workflows")
    expect(rows(page)).to_have_count(4)
    expect(link(page, "Total")).to_be_visible()
    link(page, "Cheapest first").click()
    expect(rows(page)).to_contain_text(["small", "large", "huge"])
    button(page, "Delete view").click()
    expect(link(page, "Cheapest first")).to_have_count(0)

    button(page, "Columns").click()
    fill(page, {"Note": True})
    submit(page, "Apply")
    expect(rows(page).first).to_contain_text("by hand")
    link(page, "Note").click()
    expect(page.get_by_text("A Text attribute cannot be sorted by")).to_be_visible()

    run = cluster.rpc("DescribeWorkflowExecution", namespace=namespace, execution={"workflowId": "none"})
    search(page, run["workflowExecutionInfo"]["execution"]["runId"])
    expect(rows(page)).to_have_text([re.compile("none")])


def test_a_pasted_id_is_exact_and_the_rows_are_near(cluster, open_page, screenshot):
    namespace = cluster.create_namespace("ships")
    for name in ("ship-1", "ship-10", "ship-11"):
        start_workflow(cluster, namespace, name)
    cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "ship-11"})
    page = open_page(cluster.admin_key, permissions=["clipboard-read", "clipboard-write"])
    page.goto(f"/namespaces/{namespace}/workflows")
    search(page, "ship-1")
    expect(rows(page)).to_have_count(1)
    button(page, "Act on all matching…").click()
    button(page.get_by_role("dialog"), "Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text("This affects 1 workflow in")
    page.keyboard.press("Escape")
    screenshot("workflows-exact-id", page)

    # The run id is shortened, but both ways to copy it give all of it.
    run = cluster.rpc("DescribeWorkflowExecution", namespace=namespace, execution={"workflowId": "ship-1"})
    run_id = run["workflowExecutionInfo"]["execution"]["runId"]
    page.get_by_text(run_id).locator("..").click()
    assert page.evaluate("getSelection().toString()").strip() == run_id
    page.get_by_role("button", name="Copy run ID").click()
    expect(page.get_by_text("Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == run_id

    link(page, 'Show IDs that start with "ship-1"').click()
    expect(rows(page)).to_have_count(3)
    expect(rows(page).filter(has_text="ship-11").locator("[data-title=Closed] time")).to_be_visible()
    for view, attribute in (("Today", "StartTime"), ("Last hour", "NOW"), ("Parent workflows", "ParentWorkflowId")):
        link(page, view).click()
        expect(link(page, view)).to_have_attribute("aria-current", "true")
        expect(page.get_by_role("combobox", name="Filter")).to_have_value(re.compile(attribute))
        # A new day may have begun since the starts.
        expect(page.get_by_role("navigation", name="Status")).to_contain_text(re.compile("All [03]"))
    expect(rows(page)).to_have_count(3)

    page.get_by_role("combobox", name="Filter").press("Tab")
    screenshot("workflows-skip", page)
    page.keyboard.press("Enter")
    expect(rows(page).first.get_by_role("link").first).to_be_focused()

    for width in (1360, 1250, 900, 390):
        page.set_viewport_size({"width": width, "height": 844})
        assert_fits(page)
    assert rows(page).first.bounding_box()["y"] < 844 / 2
    screenshot("workflows-phone", page)
    button(page, "Tools").click()
    for control in (button(page, "Columns"), page.get_by_label("Page size"), link(page, "Started")):
        expect(control).to_be_visible()
    assert_fits(page)
    screenshot("workflows-phone-tools", page)


def test_workers_are_listed_with_their_sdk_and_slots(cluster, client, page, screenshot):
    namespace, queue = cluster.create_namespace("fleet"), unique("mail")
    page.goto(f"/namespaces/{namespace}/workflows")
    go_to(page, "Workers")
    expect(page.get_by_text("No worker’s heartbeat is known")).to_be_visible()
    assert_fits_a_phone(page, screenshot, "workers-empty")
    start_worker(client, queue, namespace=namespace, identity="mailer@host-1", max_concurrent_activities=77)
    search(page, f'TaskQueue = "{queue}"')
    expect(rows(page)).to_have_text([re.compile(f"Runningmailer@host-1{queue}.*temporal-python")])
    screenshot("workers")
    link(page, "mailer@host-1").click()
    expect(heading(page)).to_have_text("mailer@host-1")
    expect(rows(region(page, "Tasks by type")).filter(has_text="Activity").first).to_contain_text(re.compile(r"7\d"))
    screenshot("worker")
