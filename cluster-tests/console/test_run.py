"""The page of a workflow run, with a real worker: why a run waits, its timeline and history, and the actions on it."""

import contextlib
import re
import time
from urllib.parse import quote

import pytest
from playwright.sync_api import expect
from temporalio.client import Client, WorkflowHistory
from temporalio.common import Priority
from temporalio.worker import Replayer

from harness import WORKFLOW_OPTIONS, RpcError, eventually, unique
from pages import region, submit
from run_workflows import HOUR, Steps, open_run, rows, start, start_failing, start_worker, wait_for_tasks

pytestmark = pytest.mark.long

HOSTILE = '<img src=x onerror="window.pwned=1">/../%2F?a#b\'"'
BIG_NUMBER = 2**63 - 1


@pytest.fixture(scope="module")
def queue(client):
    name = unique("runs")
    start_worker(client, name)
    return name


@pytest.fixture(scope="module", autouse=True)
def archiving(cluster, client):
    """A namespace that archives, and a run in it. It closes early, so that it is archived while other tests run."""
    enabled = "ARCHIVAL_STATE_ENABLED"
    namespace = cluster.create_namespace("kept", historyArchivalState=enabled, visibilityArchivalState=enabled)
    start_worker(client, "kept", namespace=namespace)
    sdk = Client(**client.sdk.config() | {"namespace": namespace})
    steps = [["echo", "from long ago"]]
    return namespace, client.run(sdk.start_workflow(Steps.run, steps, id="old", task_queue="kept", memo={"by": "ada"}))


def action(page, name):
    return page.locator(".page-header").get_by_role("button", name=name, exact=True)


def tab(page, name):
    return page.get_by_role("navigation", name="Run").get_by_role("button", name=name)


def status(page):
    return page.locator(".page-name .badge").first


def ask(page, button, expected, card="Response"):
    """Runs a query until its response has the expected text."""

    def responded():
        page.get_by_role("button", name=button).click()
        expect(region(page, card)).not_to_contain_text("Waiting for a worker")
        return expected in region(page, card).inner_text()

    eventually(responded, f"a response with {expected}")


def test_finds_a_stuck_workflow_and_frees_it(page, client, screenshot):
    queue, activities = unique("orders"), unique("payments")
    handle = start(client, queue, ["echo", BIG_NUMBER, activities], ["local", 1], ["sleep", 0.01], ["wait"])
    page.goto("/namespaces/default/workflows?query=" + quote(f"TaskQueue = '{queue}' AND ExecutionStatus = 'Running'"))
    page.get_by_role("link", name=handle.id).click()
    banner = region(page, "Status")
    expect(banner).to_contain_text(f"The workflow task cannot start, because no worker is polling task queue {queue}")
    expect(banner.get_by_role("link")).to_have_attribute("href", f"/namespaces/default/task-queues/{queue}")
    expect(region(page, "Input")).to_contain_text(str(BIG_NUMBER))
    expect(region(page, "Input")).to_be_in_viewport(ratio=0.5)

    start_worker(client, queue)
    expect(banner).to_contain_text(f"Activity echo cannot start, because no worker is polling task queue {activities}")
    expect(rows(page, "Timeline")).to_have_text([re.compile("echo.*Queued")])
    rows(page, "Timeline").first.click()
    screenshot("run-no-worker")
    assert region(page, "Result").bounding_box()["y"] < region(page, "Timeline").bounding_box()["y"]
    tab(page, "Workers").click()
    expect(region(page, "Workers of the workflow")).to_contain_text("Workflow, Activity")
    expect(region(page, "Workers of pending activities")).to_contain_text(f"{activities}No poll")
    screenshot("run-workers")
    tab(page, "Overview").click()
    start_worker(client, activities)
    expect(banner).to_contain_text("waiting for a signal or an update")
    # The expanded row has stayed open, and has gained the activity's later events.
    expect(page.get_by_role("heading", name="Activity task completed")).to_be_visible()
    rows(page, "Timeline").first.click()
    client.run(handle.execute_update(Steps.amend, 1))

    action(page, "Signal").click()
    page.get_by_label("Signal name").fill("approve")
    page.get_by_role("dialog").get_by_label("Input").fill("yes")
    page.get_by_role("button", name="Send signal").click()
    expect(page.get_by_role("dialog")).to_contain_text("not valid JSON")
    page.get_by_role("dialog").get_by_label("Input").fill('"yes"')
    submit(page, "Send signal")
    expect(status(page)).to_have_text("Completed")
    expect(region(page, "Result")).to_contain_text('"yes"')
    kinds = ["Activity echo.*Completed", "Local echo.*Completed", "Timer.*Fired", "Update amend.*Completed"]
    kinds.append("Signal approve")
    expect(rows(page, "Timeline")).to_have_text([re.compile(kind) for kind in kinds])
    expect(action(page, "Terminate")).to_be_disabled()

    with page.expect_download() as download:
        action(page, "Download").click()
    history = WorkflowHistory.from_json(handle.id, download.value.path().read_text())
    assert list(history.events) == list(client.run(handle.fetch_history()).events)
    tab(page, "JSON").click()
    shown = WorkflowHistory.from_json(handle.id, region(page, "History as JSON").locator("pre").inner_text())
    assert shown.events == history.events
    screenshot("run-json")
    client.run(Replayer(workflows=[Steps], **WORKFLOW_OPTIONS).replay_workflow(history))


def test_explains_what_the_server_reports(page, cluster, client, queue, screenshot):
    limited, slow = unique("limited"), unique("slow")
    limit = ("task-queue", "limit", "set", "--namespace", "default", "--task-queue", limited, "--key", "acme=0")
    eventually(lambda: cluster.cli(*limit) or True, "the limit")
    rate = {"taskQueueType": "TASK_QUEUE_TYPE_ACTIVITY", "updateQueueRateLimit": {"rateLimit": {}}}
    cluster.rpc("UpdateTaskQueueConfig", namespace="default", taskQueue=slow, **rate)
    start_worker(client, limited)
    start_worker(client, slow)
    retrying = start(client, queue, ["decline", "insufficient funds", 5])
    failing = start_failing(client, queue)
    expected = [
        (start(client, queue, ["echo", 1, limited], priority=Priority(fairness_key="acme")), "limit of key acme"),
        (start(client, queue, ["echo", 1, slow]), f"throttled by the rate limit of task queue {slow}"),
        (start(client, queue, start_delay=HOUR), "begins after its start delay"),
        (start(client, queue, ["sleep", 3600]), "waiting for timer 1, which fires at"),
        (failing, "The workflow task keeps failing"),
    ]
    for handle, sentence in expected:
        banner = open_run(page, handle)
        expect(banner).to_contain_text(sentence)
    banner.get_by_text("Failure details").click()
    expect(banner.locator("pre")).to_contain_text("in step_bug")
    screenshot("run-failing-task")
    client.run(failing.terminate())

    banner = open_run(page, retrying)
    expect(banner).to_contain_text(re.compile("starts attempt 2 of 5 at .*, after failing with"))
    expect(rows(page, "Timeline")).to_contain_text("attempt 2")
    screenshot("run-retry")
    cluster.rpc("PauseActivity", namespace="default", execution={"workflowId": retrying.id}, id="1", reason="outage")
    expect(banner).to_contain_text("Activity decline is paused: outage")

    # A closed run still lists its pending activity, which must not look alive.
    action(page, "Terminate").click()
    page.get_by_role("dialog").get_by_role("button", name="Terminate").click()
    expect(banner).to_contain_text("The run was terminated")
    expect(rows(page, "Timeline")).to_contain_text("Unfinished")
    expect(region(page, "Pending activities")).to_have_count(0)


def test_follows_relatives_and_shows_failures(page, client, queue, screenshot):
    handle = start(client, queue, ["continue", ["child", ["wait"], ["decline", "insufficient funds", 1]]])
    # While a workflow task is pending, the banner's link can change between finding it and clicking it.
    wait_for_tasks(client, handle.id, 2)
    wait_for_tasks(client, f"{handle.id}-child", 1)
    banner = open_run(page, handle)
    banner.get_by_role("link", name="View the next run").click()
    expect(page.get_by_label("Summary")).to_contain_text(f"Previous run{handle.result_run_id}")
    banner.get_by_role("link", name="View the child workflow").click()
    expect(page.get_by_label("Summary")).to_contain_text(f"Parent{handle.id}")
    banner.get_by_role("link", name="See where its code is waiting").click()
    ask(page, "Refresh", "Stack for", "Call stack")
    client.run(client.sdk.get_workflow_handle(f"{handle.id}-child").signal(Steps.approve, "go"))
    expect(status(page)).to_have_text("Failed")

    page.goto(f"/namespaces/default/workflows/{handle.id}")
    expect(banner).to_contain_text("The workflow failed with CardDeclined: insufficient funds")
    causes = ["Child workflow execution failure", "Activity failure", "CardDeclined", "ConnectionError"]
    expect(banner.locator("li strong")).to_have_text(causes)
    expect(banner.locator("pre:visible")).to_contain_text("in decline")
    screenshot("run-failed")

    tab(page, "History").click()
    expect(rows(page, "Events").first).to_contain_text("Workflow execution failed")
    page.get_by_label("Order").select_option("Oldest first")
    expect(rows(page, "Events").first).to_contain_text("Workflow execution started")
    page.get_by_label("Event type").select_option("Failures")
    page.get_by_label("Search events").fill("child declined")
    page.reload()
    expect(rows(page, "Events")).to_have_text([re.compile("Child workflow execution failed")])
    rows(page, "Events").press("Enter")
    page.locator(".run-event > dl > div:has(> dt:text('Initiated event')) a").click()
    expect(rows(page, "Events").filter(has_text="initiated")).to_have_attribute("aria-expanded", "true")
    expect(page.get_by_role("list", name="Events")).to_contain_text('"wait"')
    screenshot("run-history")


def test_acts_once_and_only_on_the_run_shown(page, client, queue, screenshot):
    handle = start(client, queue, ["wait"], ["sleep", 3600])
    banner = open_run(page, handle)
    expect(banner).to_contain_text("waiting for a signal")

    def lose_response(route):
        route.fetch()
        route.abort()

    page.route("**/SignalWorkflowExecution", lose_response, times=2)
    action(page, "Signal").click()
    # A corrected signal is a new one, and must not be taken for a repetition of this one.
    page.get_by_label("Signal name").fill("mistyped")
    page.get_by_role("button", name="Send signal").click()
    expect(page.get_by_role("dialog")).to_contain_text("cannot be reached")
    page.get_by_label("Signal name").fill("approve")
    page.get_by_role("dialog").get_by_label("Input").fill(f'{{"amount": {BIG_NUMBER}}}')
    submit(page, "Send signal")
    expect(banner).to_contain_text("waiting for timer")
    assert client.run(handle.query(Steps.received)) == [{"amount": BIG_NUMBER}]
    tab(page, "Query").click()
    ask(page, "received", str(BIG_NUMBER))
    screenshot("run-query")

    action(page, "Reset").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(handle.result_run_id)
    dialog.get_by_label("Workflow task").select_option("4")
    dialog.get_by_label("Reapply later signals").uncheck()
    screenshot("run-reset")
    submit(page, "Reset")
    expect(page.get_by_label("Summary")).to_contain_text(f"Reset from{handle.result_run_id}")
    expect(banner).to_contain_text("waiting for a signal")

    # The run is replaced while the dialog is open. The termination must not reach its successor.
    action(page, "Terminate").click()
    client.run(handle.terminate())
    successor = start(client, queue, ["wait"], id=handle.id)
    dialog.get_by_role("button", name="Terminate").click()
    expect(dialog.get_by_role("alert")).not_to_be_empty()
    open_run(page, successor)
    action(page, "Cancel").click()
    submit(page, "Request cancellation")
    expect(status(page)).to_have_text("Canceled")


def test_hostile_text_stays_inert(page, client, screenshot):
    queue = unique(HOSTILE)
    start_worker(client, queue, identity=HOSTILE)
    steps = ["echo", HOSTILE], ["echo", {"payloads": [1], "toString": 1}], ["decline", HOSTILE + "x" * 5000, 2]
    memo = {HOSTILE: HOSTILE, "__proto__": 1, "data": b"\xff\x00"}
    handle = start(client, queue, *steps, id=unique(HOSTILE + "\u202e" + "w" * 300), memo=memo, static_summary=HOSTILE)
    client.run(handle.signal(HOSTILE, HOSTILE))
    banner = open_run(page, handle)
    expect(page.get_by_role("heading", level=1)).to_contain_text(HOSTILE + "\\u202e")
    expect(banner).to_contain_text("after failing with")
    for name in ("Memo", "User metadata", "Timeline"):
        expect(region(page, name)).to_contain_text(HOSTILE)
    screenshot("run-hostile")
    tab(page, "History").click()
    page.reload()
    for text in ("Workflow execution signaled", "Workflow execution started"):
        page.get_by_label("Search events").fill(text)
        rows(page, "Events").filter(has_text=text).click()
        expect(page.locator(".run-event")).to_contain_text(HOSTILE)
    assert page.evaluate("[window.pwned, document.querySelector('img[src=x]')]") == [None, None]
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_reader_sees_why_but_cannot_act(reader_page, client, queue, archiving):
    page = reader_page
    expect(open_run(page, start(client, queue, ["echo", 1, unique("none")]))).to_contain_text("no worker is polling")
    for name in ("Start again", "Signal", "Update", "Reset", "Cancel", "Terminate"):
        expect(action(page, name)).to_be_disabled()
        expect(action(page, name)).to_have_attribute("title", "Needs the write role in namespace default")
    expect(action(page, "Download")).to_be_enabled()
    tab(page, "Call stack").click()
    ask(page, "Refresh", "Stack for", "Call stack")
    namespace, handle = archiving
    open_run(page, handle, namespace=namespace)
    expect(page.get_by_role("heading", name="You do not have access")).to_be_visible()


def test_missing_unavailable_and_quarantined_runs(page, client, queue):
    page.goto("/namespaces/default/workflows/no-such-workflow")
    expect(page.get_by_role("heading", name="Workflow not found")).to_be_visible()

    error = {"code": 14, "message": "shard 3 has no leader"}
    headers = {}
    page.route("**/DescribeWorkflowExecution", lambda route: route.fulfill(status=503, json=error, headers=headers))
    # By the browser's clock the start delay is over, so the page must use the node's.
    page.clock.set_system_time(time.time() + 7200)
    banner = open_run(page, start(client, queue, start_delay=HOUR))
    expect(page.get_by_role("heading", name="Temporarily unavailable")).to_be_visible()
    headers["x-bristlecone-cause"] = "CAUSE_QUARANTINED"
    error.update(code=9, message="the workflow is quarantined: corrupt rows")
    expect(banner).to_contain_text("bristlecone quarantine release")
    page.unroute("**/DescribeWorkflowExecution")
    expect(banner).to_contain_text("begins after its start delay")


def test_opens_an_archived_run(page, cluster, archiving, screenshot):
    namespace, handle = archiving
    eventually(lambda: cluster.rpc("ListArchivedWorkflowExecutions", namespace=namespace).get("executions"), "archival")

    def is_deleted():
        with contextlib.suppress(RpcError):
            cluster.rpc("DeleteWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": handle.id})
        return not cluster.rpc("ListWorkflowExecutions", namespace=namespace).get("executions")

    eventually(is_deleted, "the deletion")
    for path in (f"{handle.id}/{handle.result_run_id}", handle.id):
        page.goto(f"/namespaces/{namespace}/workflows/{path}")
        expect(page.locator(".page-name .badge")).to_have_text(["Completed", "Archived"])
        expect(page.get_by_label("Summary")).to_contain_text(handle.result_run_id)
        expect(region(page, "Result")).to_contain_text("from long ago")
        expect(region(page, "Memo")).to_contain_text("ada")
        expect(action(page, "Reset")).to_be_disabled()
    screenshot("run-archived")


@pytest.mark.kills_nodes
def test_stays_live_when_its_node_is_killed(open_page, cluster, client, queue):
    page = open_page(cluster.admin_key, cluster.url(2))
    handle = start(client, queue, ["wait"])
    expect(open_run(page, handle)).to_contain_text("waiting for a signal")
    cluster.kill(2)
    expect(page.get_by_text("This page is not up to date")).to_be_visible()
    cluster.start(2)
    signal = {"workflowExecution": {"workflowId": handle.id}, "signalName": "wake", "requestId": unique("signal")}
    cluster.rpc("SignalWorkflowExecution", namespace="default", **signal)
    expect(rows(page, "Timeline")).to_have_text([re.compile("Signal wake")])
    expect(page.get_by_text("This page is not up to date")).to_have_count(0)
