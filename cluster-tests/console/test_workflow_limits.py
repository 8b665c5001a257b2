"""The page of workflow limits, and the page of a run that waits for one."""

import re

import pytest
from playwright.sync_api import expect

from pages import assert_fits, button, go_to, link, region, rows, start_workflow, submit, visit

pytestmark = pytest.mark.long


def test_a_workflow_limit_is_managed_and_explains_why_a_run_waits(cluster, page, reader_page, screenshot):
    namespace = cluster.create_namespace("limits")
    page.goto(f"/namespaces/{namespace}/workflows")
    go_to(page, "Workflow limits")
    button(page, "Set a limit").click()
    page.get_by_label("Workflow type").fill("Order")
    page.get_by_label("Running workflows").fill("1")
    submit(page, "Save")
    expect(rows(page)).to_have_text([re.compile("Order.*Has room")])
    for n in range(3):
        start_workflow(cluster, namespace, f"order-{n}", priority={"fairnessKey": "acme"})
    expect(rows(page).get_by_role("cell")).to_contain_text(["Order", "At its limit", "1", "1", "2"])

    link(page, "Order").click()
    keys = region(page, "Fairness keys")
    button(keys, "Edit").click()
    page.get_by_label("Running workflows").fill("7")
    submit(page, "Save")
    expect(rows(keys).get_by_role("cell")).to_contain_text(["acme", "Total limit reached", "7", "1", "2"])
    screenshot("workflow-limits")
    assert_fits(page)

    link(page, "2").click()
    link(page, "order-2").click()
    expect(page.get_by_text("for the limit on type Order: 1 running, 1 allowed")).to_be_visible()
    expect(page.get_by_text("no worker is polling")).to_have_count(0)
    screenshot("run-waits-for-limit")
    link(page, "View the workflow limits").click()
    button(page, "Remove").click()
    submit(page, "Remove")
    expect(page.get_by_text("No workflow limits")).to_be_visible()
    visit(page, f"/namespaces/{namespace}/workflows/order-2")
    expect(page.get_by_text("no worker is polling")).to_be_visible()

    reader_page.goto("/namespaces/default/workflow-limits")
    expect(button(reader_page, "Set a limit")).to_be_disabled()
