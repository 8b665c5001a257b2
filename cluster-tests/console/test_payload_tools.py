"""Sending protobuf input, reading long payloads as text, and downloading the list."""

import base64
import json

import pytest
from playwright.sync_api import expect

from pages import assert_fits_a_phone, button, fill, heading, payload, refused, region, rows, start_workflow, submit

pytestmark = pytest.mark.long

PROTOBUF = {"Encoding": "Protobuf, as JSON"}


def test_input_is_sent_as_json_or_protobuf(cluster, page, screenshot):
    namespace = cluster.create_namespace("typed")

    def sent(workflow_id, event):
        history = cluster.rpc("GetWorkflowExecutionHistory", namespace=namespace, execution={"workflowId": workflow_id})
        name = f"workflowExecution{event}EventAttributes"
        (found,) = (each[name] for each in history["history"]["events"] if name in each)
        return [sorted(map(base64.b64decode, each["metadata"].values())) for each in found["input"]["payloads"]]

    page.goto(f"/namespaces/{namespace}/workflows")
    button(page, "Start workflow").click()
    start = {"Workflow type": "Order", "Task queue": "orders", "Workflow ID": "order", "Input": '{"id": 1}\n2'}
    fill(page, start | PROTOBUF | {"Message type": "shop.Order"})
    refused(page, "Start", "one message type for each argument")
    fill(page, {"Message type": "shop.Order,"})
    assert_fits_a_phone(page, screenshot, "start-protobuf")
    submit(page, "Start")
    assert sent("order", "Started") == [[b"json/protobuf", b"shop.Order"], [b"json/plain"]]

    button(page, "Signal").click()
    fill(page, {"Signal name": "add", "Input": "{}"} | PROTOBUF | {"Message type": "shop.Item"})
    submit(page, "Send signal")
    assert sent("order", "Signaled") == [[b"json/protobuf", b"shop.Item"]]

    button(page, "Start again").click()
    expect(page.get_by_label("Message type")).to_have_value("shop.Order, ")
    fill(page, {"Workflow ID": "plain", "Encoding": "JSON"})
    submit(page, "Start")
    expect(heading(page)).to_have_text("plain")
    assert sent("plain", "Started") == [[b"json/plain"]] * 2


def test_a_long_payload_is_shown_as_text(cluster, page, screenshot):
    namespace = cluster.create_namespace("texts")
    text = "\n".join(f'Line {n} of a "long" answer, in a café' for n in range(2500))
    nested = {"id": 2**63 - 1, "messages": [{"content": "one\ntwo"}]}
    start_workflow(cluster, namespace, "chat", input={"payloads": [payload(text), payload(nested)]})
    page.goto(f"/namespaces/{namespace}/workflows/chat")
    for index, expected in enumerate([text, f"id: {2**63 - 1}\nmessages.0.content:\none\ntwo\n"]):
        button(region(page, "Input"), "View as text").nth(index).click()
        assert page.get_by_role("dialog").locator("pre").text_content() == expected
        assert_fits_a_phone(page, screenshot, f"payload-text-{index}")
        button(page, "Close").click()


def test_the_download_has_all_pages_of_the_filtered_list(cluster, page):
    namespace = cluster.create_namespace("saved")
    for n in range(4):
        start_workflow(cluster, namespace, f"order-{n}")
    start_workflow(cluster, namespace, "refund", "Refund")
    cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "order-3"})

    def with_small_pages(route):
        route.continue_(post_data=json.dumps(route.request.post_data_json | {"pageSize": 2}))

    page.route("**/ListWorkflowExecutions", with_small_pages)
    page.goto(f"/namespaces/{namespace}/workflows?query=WorkflowType='Order'&status=Running")
    expect(rows(page)).to_have_count(2)
    button(page, "Download list").click()
    with page.expect_download() as saved:
        submit(page, "Download")
    runs = json.loads(saved.value.path().read_text())
    assert sorted(run["execution"]["workflowId"] for run in runs) == ["order-0", "order-1", "order-2"]
