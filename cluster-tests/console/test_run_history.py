"""Long histories and large payloads on the page of a run. Direct calls write the events faster than an SDK."""

import base64
import time
from datetime import timedelta

import pytest
from playwright.sync_api import expect
from temporalio.api.workflowservice.v1 import PollWorkflowTaskQueueRequest

from harness import eventually, unique
from pages import payload
from run_workflows import rows

pytestmark = pytest.mark.long

POLL_TIMEOUT = timedelta(seconds=40)
# Scrolls through the list for 200 frames, and returns the milliseconds that each took, sorted.
SCROLL = """async () => {
    const list = [...document.querySelectorAll('.vlist')].find((candidate) => candidate.offsetHeight);
    const times = [];
    for (let frame = 0; frame < 200; frame++) {
        const start = performance.now();
        list.scrollTop += 120;
        await new Promise(requestAnimationFrame);
        times.push(performance.now() - start);
    }
    return times.sort((a, b) => a - b);
}"""


def payloads(value):
    return {"payloads": [payload(value)]}


def marker(name, value):
    attributes = {"markerName": name, "details": {"value": payloads(value)}}
    return {"commandType": "COMMAND_TYPE_RECORD_MARKER", "recordMarkerCommandAttributes": attributes}


def timer(name):
    started = {"timerId": name, "startToFireTimeout": "3600s"}
    return [
        {"commandType": "COMMAND_TYPE_START_TIMER", "startTimerCommandAttributes": started},
        {"commandType": "COMMAND_TYPE_CANCEL_TIMER", "cancelTimerCommandAttributes": {"timerId": name}},
    ]


def record(cluster, client, batches, input=None):
    """Starts a workflow, completes a workflow task with each batch of commands, and returns the path of its page."""
    name = unique("long")
    common = {"namespace": "default", "taskQueue": {"name": name}}
    start = {"workflowId": name, "workflowType": {"name": "Long"}, "requestId": name, "input": payloads(input)}
    run_id = cluster.rpc("StartWorkflowExecution", **common, **start, workflowTaskTimeout="30s")["runId"]

    def complete(commands):
        poll = PollWorkflowTaskQueueRequest(namespace="default", task_queue={"name": name})
        task = client.run(client.sdk.workflow_service.poll_workflow_task_queue(poll, retry=True, timeout=POLL_TIMEOUT))
        token = base64.b64encode(task.task_token).decode()
        request = {"taskToken": token, "commands": commands, "forceCreateNewWorkflowTask": True}
        cluster.rpc("RespondWorkflowTaskCompleted", namespace="default", **request)
        return True

    for commands in batches:
        eventually(lambda commands=commands: complete(commands), "a workflow task")
    return f"/namespaces/default/workflows/{name}/{run_id}"


def test_renders_only_the_rows_in_view(page, cluster, client):
    batches = [[marker(f"m{batch}-{n}", f"value {batch}-{n}") for n in range(300)] for batch in range(3)]
    page.goto(record(cluster, client, batches) + "/history?event=400")
    expanded = page.locator(".run-event")
    expect(expanded).to_contain_text('"value 1-')
    expect(expanded).to_be_in_viewport()
    page.get_by_label("Search events").fill("m0-299")
    expect(rows(page, "Events").first).to_contain_text("m0-299")
    page.get_by_label("Search events").fill("")
    expect(rows(page, "Events").first).to_contain_text("Workflow task scheduled")
    assert rows(page, "Events").count() < 100


def test_reads_events_when_the_server_sends_raw_histories(open_page, dev_server):
    server = dev_server("--dynamic-config-value=frontend.sendRawWorkflowHistory=true")
    start = {"workflowId": "raw", "workflowType": {"name": "Raw"}, "taskQueue": {"name": "q"}, "requestId": "r"}
    assert server.visitor().rpc("StartWorkflowExecution", namespace="default", **start).status == 200
    page = open_page(url=server.url)
    page.goto("/namespaces/default/workflows/raw")
    # This needs every event from the forward read, which is the one that the setting changes.
    expect(page.get_by_text("The run has no activities")).to_be_visible()


def test_50_000_events_and_large_payloads(page, cluster, client):
    """Prints the measurements; run it with `-s`. The large markers push the first events out of the page's cache."""
    small = [[c for n in range(330) for c in [*timer(f"{batch}-{n}"), marker("step", n)]] for batch in range(51)]
    large = [[marker("large", "x" * 1_900_000)] for _ in range(10)]
    path = record(cluster, client, small[:25] + large + small[25:], input=["y" * 1_900_000])
    for suffix, name in (("", "Timeline"), ("/history", "Events")):
        begin = time.monotonic()
        page.goto(path + suffix)
        rows(page, name).first.wait_for()
        first = time.monotonic() - begin
        expect(page.locator(".card > header").filter(has_text="Loading")).to_have_count(0)
        whole = time.monotonic() - begin
        frames = page.evaluate(SCROLL)
        session = page.context.new_cdp_session(page)
        session.send("HeapProfiler.collectGarbage")
        heap = session.send("Runtime.getHeapUsage")["usedSize"] >> 20
        print(f"{name}: first rows {first:.2f} s, all {whole:.1f} s, heap {heap} MiB")
        print(f"{name}: frames of {frames[100]:.0f} ms (median), {frames[197]:.0f} ms (99th percentile)")
        assert heap < 100

    for search, text in (("execution started", "yyyy"), ("large", "xxxx")):
        page.get_by_label("Search events").fill(search)
        begin = time.monotonic()
        rows(page, "Events").last.click()
        expect(page.locator(".run-event")).to_contain_text(text)
        print(f"expanded a payload of 1.9 MB in {time.monotonic() - begin:.2f} s")
