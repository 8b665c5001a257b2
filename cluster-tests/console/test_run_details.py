"""What the page of a run tells beyond its events: Markdown, relatives, markers, payload search, imported histories."""

import json
import re

import pytest
from playwright.sync_api import expect

from harness import unique
from pages import button, heading, link, region
from pages import rows as table_rows
from run_workflows import open_run, rows, start, start_worker, wait_for_tasks
from visitor import Visitor

pytestmark = pytest.mark.long

DETAILS = """## Order 17
For **Ada**, see [the ticket](https://tickets.test/17) or [this](javascript:alert(1)).

| Item | Count |
| --- | --- |
| `tea` | 2 |

- [x] paid
- ![receipt](https://tracker.test/pixel.png) <img src=x onerror=alert(1)>
"""


@pytest.fixture(scope="module")
def queue(client):
    name = unique("details")
    start_worker(client, name)
    return name


def test_an_approval_shows_its_details_as_markdown(page, client, queue, screenshot):
    step = ["approval", "Needs **approval** by finance"]
    handle = start(client, queue, step, static_summary="A *large* order", static_details=DETAILS)
    banner = open_run(page, handle)
    expect(banner).to_contain_text("unless a signal or an update wakes it first")
    expect(banner.get_by_label("Current details").locator("strong")).to_have_text("approval")
    expect(banner).to_contain_text("Signals: approve")
    expect(page.get_by_label("Summary")).to_contain_text(re.compile(r"SDKpython \d"))
    metadata = region(page, "User metadata")
    expect(metadata.locator("em")).to_have_text("large")
    expect(metadata.get_by_role("cell", name="tea")).to_be_visible()
    expect(metadata).to_contain_text("<img src=x onerror=alert(1)>")
    addresses = metadata.locator("a, img").evaluate_all("(all) => all.map((at) => at.href)")
    assert addresses == ["https://tickets.test/17", "https://tracker.test/pixel.png"]
    screenshot("run-approval")


def test_markdown_needs_a_user_and_has_limits(cluster, reader_key):
    visitor = Visitor(cluster.url(), cluster.certs)
    assert visitor.post("/console/markdown", {"text": "*a*"}).status == 401
    visitor.sign_in(reader_key)
    assert visitor.post("/console/markdown", {"text": "*a*"}).status == 200
    repeated_link = f"[a]: https://a.test/{'x' * 2000}\n\n" + "[a] " * 9000
    for text in (">" * 1000, "*a* " * 9000, repeated_link):
        assert visitor.post("/console/markdown", {"text": text}).status == 400


def test_a_parent_shows_the_problem_of_a_descendant_and_its_family(page, client, queue, screenshot):
    handle = start(client, queue, ["child", ["child", ["decline", "insufficient funds", 5]]])
    child, grandchild = f"{handle.id}-child", f"{handle.id}-child-child"
    wait_for_tasks(client, handle.id, 2)
    banner = open_run(page, handle)
    expect(banner).to_contain_text(re.compile(f"{grandchild} has a problem. Activity decline .*insufficient funds"))
    button(page, "Relationships").click()
    family = region(page, "Parents and children")
    expect(table_rows(family)).to_contain_text([f"{handle.id}This run", child, grandchild])
    screenshot("run-relationships")
    link(family, grandchild).click()
    expect(heading(page)).to_have_text(grandchild)
    button(page, "Relationships").click()
    expect(table_rows(family)).to_contain_text([handle.id, child, f"{grandchild}This run"])
    expect(table_rows(region(page, "Runs with this ID"))).to_have_count(1)


def test_rows_are_told_apart_searched_and_imported(page, client, queue, tmp_path, screenshot):
    long = {"padding": "x" * 500, "name": "Zoë", "to": "Søren"}
    steps = ["echo", "first"], ["echo", "second"], ["echo", long], ["nap"], ["patch", "new-tax"]
    handle = start(client, queue, *steps)
    client.run(handle.result())
    open_run(page, handle)
    timeline = ['#1 "first"', '#2 "second"', "#3 .*Zoë", r"Local nap.*Completed≈[\d.]+m?s$", "Patch new-tax"]
    expect(rows(page, "Timeline")).to_have_text([re.compile(text) for text in timeline])
    screenshot("run-markers")
    page.get_by_label("Search rows").fill("second")
    expect(rows(page, "Timeline")).to_have_count(1)

    page.set_viewport_size({"width": 1360, "height": 600})
    open_run(page, handle, "/history?event=5")
    expect(page.get_by_role("heading", name="Event 5")).to_be_in_viewport(ratio=1)
    page.set_viewport_size({"width": 1360, "height": 860})
    page.get_by_label("Search events").fill("activity søren")
    expect(page.get_by_text("No events match")).to_be_visible()
    page.get_by_label("In payloads too").check()
    expect(rows(page, "Events")).to_contain_text(["Activity task completed", "Activity task scheduled"])
    screenshot("run-payload-search")

    with page.expect_download() as download:
        button(page, "Download").click()
    events = json.loads(download.value.path().read_text())["events"]

    def choose(content):
        (tmp_path / "history.json").write_text(json.dumps(content))
        page.get_by_label("History file").set_input_files(tmp_path / "history.json")

    link(page.get_by_label("Breadcrumb"), "Workflows").click()
    link(page, "Import history").click()
    for content, reason in (({"a": 1}, "no list of events"), (events[:2] + events[3:], "event 3 is missing")):
        choose(content)
        expect(page.get_by_role("alert")).to_contain_text(reason)
    screenshot("import")
    calls = []

    def record(request):
        # The frame asks for the cluster's problems on every page.
        if request.method == "POST" and not request.url.endswith("/ClusterStatus"):
            calls.append(request.url)

    page.on("request", record)
    choose({"events": events})
    expect(page.locator(".page-name .badge")).to_have_text(["Completed", "Imported"])
    expect(rows(page, "Timeline")).to_have_text([re.compile(text) for text in timeline])
    screenshot("imported")
    rows(page, "Timeline").first.click()
    link(page, "Event 5").click()
    expect(page.get_by_role("list", name="Events").locator(".run-event")).to_contain_text('"first"')

    # An open run, as older tools write it: a bare list, with other names for the types, and a bare payload.
    old = [event | {"eventType": event["eventType"][11:].title().replace("_", "")} for event in events[:5]]
    old[0]["workflowExecutionStartedEventAttributes"]["input"] = {"payloads": [{"bare": True}]}
    link(page, "Import another history").click()
    choose(old)
    expect(page.locator(".page-name .badge")).to_have_text(["Unfinished", "Imported"])
    expect(region(page, "Input")).to_contain_text('"bare": true')
    assert calls == []
