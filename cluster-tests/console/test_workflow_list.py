"""The lists of workflows: filters, counts, types, paging, starting a workflow, the archive, and hostile ids."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from harness import RpcError, eventually
from pages import (
    assert_fits,
    assert_fits_a_phone,
    button,
    go_to,
    heading,
    link,
    payload,
    region,
    rows,
    search,
    start_workflow,
    submit,
    visit,
)

pytestmark = pytest.mark.long

HOSTILE_IDS = [
    ".",
    "..",
    "$..",
    "__proto__",
    "a/../b %2F %2e%2e 100% + ?c=d&e#f (g:1)/",
    '<img src=x onerror=alert(1)> it\'s "quoted" \\ `x` ORDER BY -- y\ninvoice\u202egpj.exe',
    "w" * 1000,
]


def terminate(cluster, namespace, workflow_id):
    try:
        cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": workflow_id})
    except RpcError as error:
        # A retry finds the workflow closed.
        assert error.code == 5


def chip(page, name):
    return page.get_by_role("navigation", name="Status").get_by_role("link", name=name)


def type_rows(page):
    return rows(page.get_by_role("table", name="Types"))


def test_filters_counts_and_pages_are_in_the_url(cluster, page, screenshot):
    namespace = cluster.create_namespace("shop")
    customer = {"Customer": "INDEXED_VALUE_TYPE_KEYWORD"}
    cluster.create("AddSearchAttributes", namespace=namespace, searchAttributes=customer)
    page.goto(f"/namespaces/{namespace}/workflows")
    expect(page.get_by_text("No workflows yet")).to_be_visible()
    screenshot("workflows-empty")
    chip(page, "By type").click()
    expect(chip(page, "By type")).to_have_attribute("aria-current", "true")
    expect(page.get_by_text("No workflows yet")).to_be_visible()
    chip(page, "All").click()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: start_workflow(cluster, namespace, f"order-{n:03}"), range(102)))
    ada = {"indexedFields": {"Customer": payload("ada")}}
    start_workflow(cluster, namespace, "refund-1", "Refund", searchAttributes=ada)
    start_workflow(cluster, namespace, "refund-2", "Refund")
    terminate(cluster, namespace, "refund-2")
    page.reload()
    expect(chip(page, "All")).to_have_text("All 104")
    expect(rows(page)).to_have_count(50)
    screenshot("workflows")

    # Coming back from a run restores the scroll position.
    rows(page).last.get_by_role("link").first.click()
    expect(heading(page)).to_contain_text("order-")
    page.go_back()
    expect(rows(page).last).to_be_in_viewport()

    for number in (2, 3):
        expect(button(page, "Next")).to_be_enabled()
        button(page, "Next").press("Enter")
        expect(page.get_by_text(f"Page {number}")).to_be_visible()
        expect(button(page, "Next")).to_be_focused()
    expect(rows(page)).to_have_count(4)
    expect(button(page, "Next")).to_be_disabled()
    last_page = page.url
    button(page, "Previous").click()
    expect(page.get_by_text("Page 2")).to_be_visible()
    page.go_back()
    expect(rows(page)).to_have_count(4)
    button(page, "First").click()
    page.goto(last_page)
    expect(rows(page)).to_have_count(4)

    page.get_by_label("Page size").select_option("100")
    expect(rows(page)).to_have_count(100)
    go_to(page, "Workflows")
    expect(rows(page)).to_have_count(100)
    page.get_by_label("Page size").select_option("50")
    expect(rows(page)).to_have_count(50)

    # The status applies to both sides of an OR, and survives a comment and an ORDER BY.
    query = 'WorkflowType != "Order" OR WorkflowId = "order-007" ORDER BY WorkflowId DESC -- a comment'
    search(page, query)
    expect(rows(page)).to_have_text([re.compile(name) for name in ("refund-2", "refund-1", "order-007")])
    chip(page, "Running").click()
    expect(rows(page)).to_have_text([re.compile(name) for name in ("refund-1", "order-007")])
    page.reload()
    expect(chip(page, "Running")).to_have_attribute("aria-current", "true")
    expect(chip(page, "Terminated")).to_have_text("Terminated 1")
    field = page.get_by_role("combobox", name="Filter")
    expect(field).to_have_value(query)

    # The table of types keeps the filter, and a count in it opens exactly the runs that it has counted.
    chip(page, "By type").click()
    expect(page.get_by_role("columnheader")).to_have_text(["Type", "Running", "Terminated", "Total"])
    expect(type_rows(page).get_by_role("cell")).to_have_text(["Refund", "1", "1", "2", "Order", "1", "", "1"])
    assert_fits_a_phone(page, screenshot, "workflow-types")
    link(page, "Type").click()
    expect(type_rows(page)).to_contain_text(["Order", "Refund"])
    type_rows(page).filter(has_text="Refund").locator("[data-title=Running] a").click()
    expect(rows(page)).to_have_text([re.compile("refund-1")])
    page.go_back()
    link(type_rows(page), "Order").click()
    expect(rows(page)).to_have_text([re.compile("order-007")])
    page.go_back()
    expect(type_rows(page)).to_have_count(2)
    search(page, "WorkflowType = = 1")
    expect(page.get_by_role("alert")).to_contain_text("The filter is not valid")
    search(page, 'WorkflowType = "Order"')
    expect(type_rows(page).get_by_role("cell")).to_have_text(["Order", "102", "102"])
    chip(page, "Running").click()
    expect(rows(page)).to_have_count(50)

    # The form suggests every type of the namespace, whatever the list shows.
    button(page, "Start workflow").click()
    type_field = page.get_by_role("dialog").get_by_label("Workflow type")
    suggestions = page.locator(f"#{type_field.get_attribute('list')} option")
    expect(suggestions).to_have_count(2)
    assert suggestions.evaluate_all("(options) => options.map((option) => option.value)") == ["Order", "Refund"]
    page.keyboard.press("Escape")

    search(page, "WorkflowType = = 1")
    expect(page.get_by_role("alert")).to_contain_text("The filter is not valid")
    expect(page.get_by_role("alert")).to_contain_text("Syntax error: expected a value.")
    expect(page.locator("mark")).to_have_text("=")
    expect(field).to_have_attribute("aria-invalid", "true")
    screenshot("workflows-error")
    search(page, "order-10")
    expect(page.get_by_text("Nothing matches this filter")).to_be_visible()
    link(page, 'Show IDs that start with "order-10"').click()
    expect(rows(page)).to_have_count(2)

    field.fill("cust")
    expect(page.get_by_role("listbox").get_by_role("option")).to_have_text(["Customer Keyword"])
    for key in ("ArrowDown", "Enter", "ArrowDown", "Enter"):
        page.keyboard.press(key)
    page.keyboard.type('"ada" AND ExecutionStatus = ')
    screenshot("workflows-completion")
    page.get_by_role("option", name="Running").click()
    expect(field).to_have_value('Customer = "ada" AND ExecutionStatus = "Running" ')
    page.keyboard.press("Enter")
    expect(rows(page)).to_have_text([re.compile("refund-1")])

    # A count that never returns does not hold up the list.
    page.route("**/CountWorkflowExecutions", lambda route: None)
    page.reload()
    expect(rows(page)).to_have_count(1)


def test_a_count_that_is_too_expensive_leaves_the_list_and_is_not_repeated_soon(cluster, page, screenshot):
    namespace = cluster.create_namespace("large")
    start_workflow(cluster, namespace, "order-1")
    counts = []

    def refuse(route):
        counts.append(route.request.post_data)
        route.fulfill(status=400, json={"code": 9, "message": "too many runs to count; add a range of StartTime"})

    page.clock.install()
    page.route("**/CountWorkflowExecutions", refuse)
    page.goto(f"/namespaces/{namespace}/workflows?query=ParentWorkflowId+IS+NULL")
    expect(rows(page)).to_have_count(1)
    expect(page.get_by_text("Too many to count")).to_be_visible()
    screenshot("workflows-without-count")
    first_counts = len(counts)
    for _ in range(2):
        with page.expect_response("**/ListWorkflowExecutions"):
            page.clock.run_for(10_000)
    assert len(counts) == first_counts

    chip(page, "By type").click()
    expect(page.get_by_role("alert")).to_contain_text("add a range of StartTime")

    # The server returns only the first groups, so the last type may have runs with further statuses.
    def first_groups(route):
        groups = [
            {"groupValues": [payload(f"Type{number:03}"), payload(status)], "count": str(number + 1)}
            for number in range(300)
            for status in ("Running", "Failed")
        ]
        total = sum(int(group["count"]) for group in groups) + 7
        is_by_type = "WorkflowType" in route.request.post_data
        route.fulfill(json={"count": str(total), "groups": groups if is_by_type else []})

    page.route("**/CountWorkflowExecutions", first_groups)
    button(page, "Refresh").click()
    expect(type_rows(page)).to_have_count(299)
    expect(page.get_by_text("the first 299 by name, which leaves out 607 runs")).to_be_visible()
    expect(type_rows(page).first).to_contain_text("Type298")
    type_rows(page).last.scroll_into_view_if_needed()
    expect(page.get_by_role("columnheader", name="Failed")).to_be_in_viewport()
    screenshot("workflow-types-many")


def test_every_example_is_a_valid_filter(cluster, page):
    page.goto("/namespaces/default/workflows")
    methods = {"Workflows": "WorkflowExecutions", "Activities": "ActivityExecutions"}
    for section in ("Workflows", "Activities", "Schedules", "Workers"):
        go_to(page, section)
        button(page, "Examples").click()
        examples = page.get_by_role("dialog").get_by_role("link")
        expect(examples.first).to_be_visible()
        for query in examples.all_inner_texts():
            cluster.rpc(f"List{methods.get(section, section)}", namespace="default", query=query)
        page.keyboard.press("Escape")


def test_a_started_workflow_opens_and_is_listed_in_the_archive_once_closed(cluster, page, screenshot):
    enabled = "ARCHIVAL_STATE_ENABLED"
    namespace = cluster.create_namespace("kept", historyArchivalState=enabled, visibilityArchivalState=enabled)
    page.goto(f"/namespaces/{namespace}/workflows")
    button(page, "Start workflow").click()
    values = {"Workflow type": "Order", "Task queue": "orders", "Workflow ID": "by-hand", "Input": "{oops"}
    for label, value in values.items():
        page.get_by_role("dialog").get_by_label(label).fill(value)
    button(page, "Start").click()
    expect(page.get_by_role("dialog")).to_contain_text("not valid JSON")
    screenshot("start-workflow")
    page.get_by_label("Input").fill('9007199254740993\n"second"')
    submit(page, "Start")
    expect(heading(page)).to_have_text("by-hand")
    history = cluster.rpc("GetWorkflowExecutionHistory", namespace=namespace, execution={"workflowId": "by-hand"})
    started = history["history"]["events"][0]["workflowExecutionStartedEventAttributes"]
    assert started["input"]["payloads"] == [payload(9007199254740993), payload("second")]

    terminate(cluster, namespace, "by-hand")
    visit(page, "/namespaces/default/archival")
    expect(page.get_by_text("does not archive its workflows")).to_be_visible()
    eventually(lambda: cluster.rpc("ListArchivedWorkflowExecutions", namespace=namespace).get("executions"), "archival")
    page.goto(f"/namespaces/{namespace}/archival")
    expect(link(page, "by-hand")).to_be_visible()
    screenshot("archive")
    link(page, "by-hand").click()
    expect(heading(page)).to_have_text("by-hand")
    expect(page.locator(".page-header")).to_contain_text("Terminated")


def test_hostile_ids_survive_links_filters_and_reloads(cluster, page, screenshot):
    namespace = cluster.create_namespace("hostile")
    for name in HOSTILE_IDS:
        start_workflow(cluster, namespace, name, kind=name, queue=name)
    executions = cluster.rpc("ListWorkflowExecutions", namespace=namespace)["executions"]
    listed = [run["execution"]["workflowId"] for run in executions]
    page.goto(f"/namespaces/{namespace}/workflows")
    expect(rows(page)).to_have_count(len(HOSTILE_IDS))
    assert_fits(page)
    screenshot("hostile")

    def follow(column, name, method):
        """Follows a link in the row of `name`, and returns the request that the next page makes."""
        row = rows(page).nth(listed.index(name))
        expect(rows(page)).to_have_count(len(HOSTILE_IDS))
        with page.expect_request(f"**/{method}") as request:
            row.get_by_role("link").nth(column).click()
        return request.value.post_data_json

    for name in HOSTILE_IDS:
        shown = name.replace("\u202e", "\\u202e")
        assert follow(0, name, "DescribeWorkflowExecution")["execution"]["workflowId"] == name
        expect(heading(page)).to_have_text(shown)
        if name == ".." or "%" in name:
            page.reload()
            expect(heading(page)).to_have_text(shown)
        page.go_back()
        assert follow(2, name, "DescribeTaskQueue")["taskQueue"]["name"] == name
        expect(region(page, "Tasks by type")).to_be_visible()
        assert_fits(page)
        page.go_back()
        follow(1, name, "ListWorkflowExecutions")
        expect(rows(page)).to_have_count(1)
        expect(rows(page)).to_contain_text(shown.replace("\n", "\\n"))
        page.go_back()

    chip(page, "By type").click()
    for number, name in enumerate(sorted(HOSTILE_IDS)):
        link(type_rows(page).nth(number).locator("[data-title=Running]"), "1").click()
        expect(page.get_by_role("table", name="Workflows")).to_be_visible()
        expect(rows(page)).to_have_count(1)
        expect(rows(page)).to_contain_text(name.replace("\u202e", "\\u202e").replace("\n", "\\n"))
        page.go_back()
    expect(type_rows(page)).to_have_count(len(HOSTILE_IDS))
    assert_fits(page)
    assert_fits_a_phone(page, screenshot, "hostile-types")
    chip(page, "All").click()

    page.set_viewport_size({"width": 900, "height": 700})
    expect(rows(page)).to_have_count(len(HOSTILE_IDS))
    assert_fits(page)
    screenshot("narrow")
    go_to(page, "Task queues")
    expect(rows(page)).to_have_count(len(HOSTILE_IDS))
    assert_fits(page)
