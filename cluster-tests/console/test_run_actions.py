"""Fixing a run from its page: its activities, updates, and starting it again."""

import re
from base64 import b64encode

import pytest
from playwright.sync_api import expect

from harness import unique
from pages import button, fill, heading, payload, refused, region, start_workflow, submit, visit
from run_workflows import Steps, open_run, start, start_worker

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def queue(client):
    name = unique("actions")
    start_worker(client, name)
    return name


def first_event(cluster, namespace, workflow_id):
    history = cluster.rpc("GetWorkflowExecutionHistory", namespace=namespace, execution={"workflowId": workflow_id})
    return history["history"]["events"][0]


def test_an_activity_is_retried_paused_reset_and_moved(page, reader_page, client, queue, screenshot):
    handle = start(client, queue, ["decline", "insufficient funds", 9])
    banner = open_run(page, handle)
    expect(banner).to_contain_text("starts attempt 2 of 9")
    screenshot("activity-actions")
    open_run(reader_page, handle)
    for name in ("Retry now", "Pause", "Reset attempts", "Edit options"):
        expect(button(region(reader_page, "Status"), name)).to_be_disabled()
    reader_page.close()

    button(banner, "Retry now").click()
    screenshot("activity-retry")
    submit(page, "Retry now")
    expect(banner).to_contain_text("starts attempt 3 of 9")
    button(region(page, "Pending activities"), "Pause").click()
    fill(page, {"Reason": "outage"})
    submit(page, "Pause")
    expect(banner).to_contain_text(re.compile("is paused by .*: outage"))
    button(banner, "Reset attempts").click()
    fill(page, {"Keep it paused": True})
    screenshot("activity-reset")
    submit(page, "Reset")
    button(banner, "Unpause").click()
    submit(page, "Unpause")
    expect(banner).to_contain_text("starts attempt 2 of 9")

    handle = start(client, queue, ["echo", "moved", unique("misspelled")])
    open_run(page, handle)
    expect(banner).to_contain_text("Activity echo cannot start")
    button(banner, "Edit options").click()
    fill(page, {"Task queue": queue, "Heartbeat timeout": "soon"})
    refused(page, "Save", "is not a duration")
    screenshot("activity-options")
    fill(page, {"Heartbeat timeout": "1m", "Maximum attempts": "3"})
    submit(page, "Save")
    assert client.run(handle.result()) == ["moved"]


def test_a_standalone_activity_is_paused_and_moved(page, cluster, queue, screenshot):
    name = unique("standalone")
    echo = {"activityType": {"name": "echo"}, "taskQueue": {"name": name}, "input": {"payloads": [payload("back")]}}
    echo["startToCloseTimeout"] = "60s"
    cluster.create("StartActivityExecution", namespace="default", activityId=name, requestId=name, **echo)
    page.goto(f"/namespaces/default/activities/{name}")
    button(page, "Pause").click()
    submit(page, "Pause")
    button(page, "Edit options").click()
    fill(page, {"Task queue": queue})
    submit(page, "Save")
    screenshot("standalone-actions")
    button(page, "Unpause").click()
    submit(page, "Unpause")
    expect(region(page, "Result")).to_contain_text("back")


def test_a_run_is_paused_and_unpaused(open_page, dev_server):
    server = dev_server("--dynamic-config-value=frontend.WorkflowPauseEnabled=true")
    start_workflow(server.visitor(), "default", "held")
    page = open_page(url=server.url)
    page.goto("/namespaces/default/workflows/held")
    button(page, "Pause run").click()
    submit(page, "Pause")
    expect(page.locator(".page-name .badge")).to_have_text("Paused")
    button(page, "Unpause").click()
    submit(page, "Unpause")
    expect(page.locator(".page-name .badge")).to_have_text("Running")


def test_pages_say_what_is_turned_off_or_soft_deleted(open_page, dev_server):
    server = dev_server()
    visitor, page = server.visitor(), open_page(url=server.url)
    activity = {"activityId": "lost", "activityType": {"name": "mail"}, "taskQueue": {"name": "nobody"}}
    request = {"namespace": "default", "requestId": "1", "startToCloseTimeout": "9s"}
    assert visitor.rpc("StartActivityExecution", **activity, **request).status == 200
    page.goto("/namespaces/default/attention")
    setting = re.compile("turn on frontend.enableBatchOperationsForStandaloneActivities")
    expect(button(page, "Terminate")).to_have_attribute("title", setting)
    expect(button(page, "Terminate")).to_be_disabled()
    start_workflow(visitor, "default", "order")
    page.goto("/namespaces/default/workflows/order")
    expect(button(page, "Pause run")).to_have_attribute("title", re.compile("turn on frontend.WorkflowPauseEnabled"))
    expect(button(page, "Pause run")).to_be_disabled()
    assert visitor.rpc("SoftDeleteNamespace", namespace="default").status == 200
    for path in "", "/workflows", "/attention", "/task-queues", "/workflow-limits":
        page.goto(f"/namespaces/default{path}")
        expect(page.get_by_text("bristlecone namespace undelete --namespace default")).to_be_visible()


def test_an_update_is_rejected_or_shows_its_result(page, client, queue, screenshot):
    handle = start(client, queue, ["wait"], ["sleep", 3600])
    open_run(page, handle)
    dialog = page.get_by_role("dialog")
    button(page, "Update").click()
    fill(page, {"Update name": "amend", "Input": '"invalid"'})
    refused(page, "Send update", "no such amendment")
    screenshot("update")
    fill(page, {"Input": "9007199254740993"})
    button(page, "Send update").click()
    expect(page.get_by_role("dialog", name="Result of the update")).to_contain_text("9007199254740993")
    screenshot("update-result")
    button(dialog, "Done").click()

    button(page, "Update").click()
    fill(page, {"Update name": "next_message"})
    button(page, "Send update").click()
    result = page.get_by_role("dialog", name="Result of the update")
    expect(result).to_contain_text("Accepted")
    client.run(handle.signal(Steps.approve, "at last"))
    expect(result).to_contain_text("at last")


def test_a_copy_of_a_run_differs_only_in_what_was_edited(page, cluster, screenshot):
    namespace = cluster.create_namespace("again")
    types = {"Total": "INDEXED_VALUE_TYPE_INT", "Customer": "INDEXED_VALUE_TYPE_KEYWORD"}
    cluster.create("AddSearchAttributes", namespace=namespace, searchAttributes=types)

    def encoded(value, **metadata):
        return payload(value) | {"metadata": {key: b64encode(text.encode()).decode() for key, text in metadata.items()}}

    message = {"encoding": "json/protobuf", "messageType": "shop.Order"}
    binary = encoded("opaque", encoding="binary/protobuf")
    common = {
        "searchAttributes": {"indexedFields": {"Total": payload(2**63 - 1), "Customer": payload("ada")}},
        "memo": {"fields": {"a = b": payload(1), "blob": binary}},
        "header": {"fields": {"tenant": payload("acme")}},
        "workflowRunTimeout": "90061s",
        "retryPolicy": {"maximumAttempts": 3},
        "priority": {"fairnessKey": "acme"},
        "userMetadata": {"summary": payload("An order")},
    }
    arguments = [payload(2**63 - 1), encoded({"n": 1}, **message)]
    start_workflow(cluster, namespace, "json", input={"payloads": arguments}, **common)
    start_workflow(cluster, namespace, "binary", input={"payloads": [binary, payload(1)]}, **common)

    def copy(original, values):
        """Returns the fields of the first event in which the copy differs."""
        visit(page, f"/namespaces/{namespace}/workflows/{original}")
        button(page, "Start again").click()
        fill(page, {"Workflow ID": f"{original}-2"} | values)
        screenshot(f"start-again-{original}")
        submit(page, "Start")
        expect(heading(page)).to_have_text(f"{original}-2")
        events = [first_event(cluster, namespace, name) for name in (original, f"{original}-2")]
        assert events[0]["userMetadata"] == events[1]["userMetadata"]
        old, new = (event["workflowExecutionStartedEventAttributes"] for event in events)
        names = (name for name in old | new if not re.search("Id$|identity", name))
        return {name: new.get(name) for name in names if old.get(name) != new.get(name)}

    assert copy("binary", {}) == {}
    edits = {"Input": f'{2**63 - 1}\n{{"n": 2}}', "Memo": '"a = b" = 2\nblob = (unchanged)', "Copy the headers": False}
    assert copy("json", edits) == {
        "input": {"payloads": [arguments[0], encoded({"n": 2}, **message)]},
        "memo": {"fields": {"a = b": payload(2), "blob": binary}},
        "header": None,
    }

    # This is the path of Temporal's UI.
    page.goto(f"/namespaces/{namespace}/workflows/start-workflow?workflowId=new&workflowType=Order&taskQueue=q")
    fill(page, {"Search attributes": "Total = 7", "Start delay": "1h"})
    submit(page, "Start")
    expect(region(page, "Status")).to_contain_text("begins after its start delay")
    assert cluster.rpc("CountWorkflowExecutions", namespace=namespace, query="Total = 7") == {"count": "1"}
