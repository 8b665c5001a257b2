"""Opens the pages of Temporal's own Web UI against the secured cluster, and performs its actions.

BRISTLECONE_WEB_UI names the directory of the UI's server, which `need_web_ui` in scripts/needs.sh builds.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from harness import ROOT, TIMEOUT, Process, eventually, free_port, is_listening

pytestmark = pytest.mark.long

NAMESPACE = "official-ui"
HOME = f"/namespaces/{NAMESPACE}"
# Responses that an election or a stall can cause at any time.
TRANSIENT_STATUSES = (429, 503, 504)
# The error page, an error alert, and an error toast.
ERROR_BANNER = "[role=alert]:has-text('Uh oh'), .alert.error:visible, [role=log] .bg-surface-danger"
FOLLOW_LINK = "href => document.body.appendChild(Object.assign(document.createElement('a'), {href})).click()"

# The path of each page, and text that it shows once it has its data. Names in braces are keys of the `places` fixture.
PAGES = {
    "namespaces": ("/namespaces", NAMESPACE),
    "select-namespace": ("/select-namespace", "Select a Namespace to get started"),
    "namespace": (HOME, "Customer"),
    "workflows": (HOME + "/workflows", "order/1"),
    "workflows-filtered": (HOME + "/workflows?query=" + quote('`Customer`="ada"'), "1 Workflow"),
    "workflows-failing": (HOME + "/workflows?query=" + quote('TemporalReportedProblems="a"'), "No Workflows Found"),
    "workflow-latest-run": (HOME + "/workflows/greeting", "Hello, Bob"),
    "timeline": ("{order/1}/timeline", "greets the customer"),
    "history": ("{order/1}/history", "Nexus Operation Started"),
    "event": ("{order/1}/history/events/1", "Workflow Execution Started"),
    "relationships": ("{order/1}/relationships", "packing"),
    "relationships-of-child": ("{packing}/relationships", "order/1"),
    "nexus-links": ("{order/1}/nexus-links", "ship-1"),
    "nexus-links-of-handler": ("{ship-1}/nexus-links", "Inbound"),
    "workflow-workers": ("{order/1}/workers", "Host Name"),
    "versioned-workflow-workers": ("{invoice}/workers", "Pinned"),
    "pending-activities": ("{order/1}/pending-activities", "the card was declined"),
    "call-stack": ("{order/1}/call-stack", "Stack for"),
    "user-metadata": ("{order/1}/user-metadata", "Current Details"),
    "search-attributes": ("{order/1}/search-attributes", "ada"),
    "memo": ("{order/1}/memo", "wrap it"),
    "activities": (HOME + "/activities", "hello"),
    "activity": ("{activity}/details", "Hello, Cy"),
    "activity-workers": ("{activity}/workers", "Python"),
    "activity-search-attributes": ("{activity}/search-attributes", "Run ID"),
    "activity-metadata": ("{activity}/metadata", "No summary available"),
    "activity-start": (HOME + "/activities/start", "Activity Type"),
    "operations": (HOME + "/nexus-operations", "shipment"),
    "operation": ("{operation}/details", "Operation Token"),
    "operation-search-attributes": ("{operation}/search-attributes", "Run ID"),
    "operation-metadata": ("{operation}/metadata", "Run ID"),
    "operation-start": (HOME + "/nexus-operations/start", "Operation ID"),
    "schedules": (HOME + "/schedules", "nightly"),
    "schedule": (HOME + "/schedules/nightly", "report-"),
    "task-queue": (HOME + "/task-queues/orders", "Python"),
    "workers": (HOME + "/workers", "orders"),
    "worker": ("{worker}", "Python"),
    "deployments": (HOME + "/workers/deployments", "billing"),
    "deployment": (HOME + "/workers/deployments/billing", "v2"),
    "deployment-create": (HOME + "/workers/deployments/create", "Build ID"),
    "version-edit": (HOME + "/workers/deployments/billing/versions/v1/edit", "Lambda Function ARN"),
    "endpoints": ("/nexus", "warehouse"),
    "import": ("/import/events", "Import"),
}


class Visitor:
    """A page of the UI that records the API's error responses."""

    def __init__(self, context):
        self.page, self.errors, self.pending = context.new_page(), [], set()
        self.page.on("request", self._on_request)
        self.page.on("requestfinished", lambda request: self.pending.discard(request))
        self.page.on("requestfailed", lambda request: self.pending.discard(request))
        self.page.on("response", self._on_response)

    def open(self, path, text):
        """Goes to a page, and reloads it until it shows `text`. Most pages fetch their data only once."""
        # Following a link is much quicker than starting the application again.
        follows_link = self.page.url.startswith("http") and not self.page.url.endswith(path)

        def load():
            nonlocal follows_link
            if follows_link:
                follows_link = False
                previous = self.page.url
                self.page.evaluate(FOLLOW_LINK, path)
                # If the application stays where it is, the next attempt needs the time to load the page.
                expect(self.page).not_to_have_url(previous, timeout=TIMEOUT * 1000 / 4)
            else:
                self.restart(path)
            self.sees(text, timeout=TIMEOUT * 1000 / 2)
            return True

        eventually(load, f"{path} to show {text!r}")

    def restart(self, path):
        """Loads the application again, at `path`."""
        self.pending.clear()
        self.page.goto(path)

    def follow(self, name):
        """Loads the target of a link. A list navigates to itself just after it has appeared, which cancels a click."""
        self.restart(self.page.get_by_role("link", name=name).first.get_attribute("href"))

    def sees(self, text, **options):
        expect(self.page.get_by_text(text).locator("visible=true").first).to_be_visible(**options)

    def click(self, name):
        self.page.get_by_role("button", name=name, exact=True).first.click()

    def choose(self, action):
        """Selects an entry of the page's menu of actions."""
        self.click("More Actions")
        self.page.get_by_role("menuitem", name=action).first.click()

    def select(self, field, option):
        self.page.locator(f"[aria-controls={field}-select]:visible").click()
        self.page.get_by_role("option", name=option).locator("visible=true").first.click()

    def confirm(self, *texts):
        """Fills in the first text fields of the open dialog, and confirms it."""
        dialog = self.page.locator("dialog[open]")
        for index, text in enumerate(texts):
            dialog.get_by_role("textbox").nth(index).fill(text)
        with self.write():
            dialog.get_by_test_id("confirm-modal-button").click()

    def submit(self, button):
        """Submits a form, and waits for the redirect that would otherwise interrupt the next step."""
        self.page.get_by_test_id(button).click()
        expect(self.page).not_to_have_url(re.compile("/(create|edit)$"))

    def write(self):
        """Returns a context that waits for the response to a change."""
        return self.page.expect_response(lambda reply: reply.request.method != "GET" and "/query/" not in reply.url)

    def check(self):
        """Waits for the calls in flight, and fails if the UI has met an error."""
        eventually(lambda: self.page.evaluate("true") and not self.pending, "the page's calls to finish")
        errors, self.errors = self.errors, []
        assert not errors
        expect(self.page.locator(ERROR_BANNER)).to_have_count(0, timeout=1)

    def _on_request(self, request):
        if "/api/v1/" in request.url and not re.search("waitNewEvent=true|longPollToken=[^&]|/poll", request.url):
            self.pending.add(request)

    def _on_response(self, response):
        if "/api/v1/" in response.url and response.status >= 400 and response.status not in TRANSIENT_STATUSES:
            self.errors.append(f"{response.status} for {response.request.method} {response.url}")


@pytest.fixture(scope="module")
def ui_url(cluster, tmp_path_factory):
    """Runs the UI's server as docs/operate/console-access.md describes."""
    source, root = Path(os.environ["BRISTLECONE_WEB_UI"]), tmp_path_factory.mktemp("ui")
    (root / "config").mkdir()
    (root / "config/docker.yaml").write_text((source / "config/docker.yaml").read_text() + "host: 127.0.0.1\n")
    port = free_port()
    environment = {
        "TEMPORAL_ADDRESS": cluster.address(),
        "TEMPORAL_UI_PORT": str(port),
        "TEMPORAL_DISABLE_NEWS_FETCH": "true",
        "TEMPORAL_CSRF_COOKIE_INSECURE": "true",
        "TEMPORAL_TLS_CA": str(cluster.certs / "ca.crt"),
        "TEMPORAL_TLS_SERVER_NAME": "localhost",
        "TEMPORAL_TLS_ENABLE_HOST_VERIFICATION": "true",
    }
    command = [source / "server", "--root", root, "--env", "docker", "start"]
    with Process(command, root / "ui.log", env=os.environ | environment) as server:
        server.wait_until(lambda: is_listening(port), "the UI's server")
        yield f"http://127.0.0.1:{port}"


@pytest.fixture(scope="module")
def places(cluster):
    """Fills the namespace and runs its workers. Returns the UI's path of each workflow id, and of the other things."""
    environment = os.environ | cluster.variables(1) | {"PYTHONPATH": str(ROOT / "cluster-tests")}
    command = [sys.executable, Path(__file__).with_name("official_ui_data.py"), NAMESPACE]
    with Process(command, env=environment, stdout=subprocess.PIPE) as program:
        # The SDK prints its warnings there too.
        ids = json.loads(next(line for line in program.stdout if line.startswith(b"{")))
        yield {id: f"{HOME}/workflows/{quote(id, safe='')}/{run}" for id, run in ids["runs"].items()} | {
            "activity": f"{HOME}/activities/hello/{ids['activity']}",
            "operation": f"{HOME}/nexus-operations/shipment/{ids['operation']}",
            "worker": f"{HOME}/workers/{ids['worker']}",
        }


@pytest.fixture(scope="module")
def visitor(browser, cluster, ui_url, places):
    """A `Visitor` whose requests carry a credential, as they do after a sign-in."""
    headers = {"Authorization": f"Bearer {cluster.admin_key}"}
    viewport = {"width": 1400, "height": 900}
    with browser.new_context(base_url=ui_url, extra_http_headers=headers, viewport=viewport) as context:
        context.set_default_timeout(TIMEOUT * 1000)
        yield Visitor(context)


@pytest.fixture
def ui(visitor, request):
    """The shared `Visitor`. Any error that it meets fails the test."""
    yield visitor
    if directory := os.environ.get("BRISTLECONE_SCREENSHOTS"):
        visitor.page.screenshot(path=Path(directory) / f"official-{request.node.name}.png")
    visitor.check()


@pytest.mark.parametrize("name", PAGES)
def test_page(ui, places, name):
    path, text = PAGES[name]
    ui.open(path.format_map(places), text)


@pytest.mark.parametrize(
    ("page", "link", "text"), [("archival", "purged", "Hello, Dan"), ("workflows", "odd a", "Timeline")]
)
def test_a_list_links_to_a_purged_run_or_an_odd_id(ui, page, link, text):
    ui.open(f"{HOME}/{page}", link)
    ui.follow(link)
    ui.sees(text)


def test_the_ui_has_no_access_of_its_own(browser, ui_url):
    with browser.new_context(base_url=ui_url) as anonymous:
        assert anonymous.request.get("/api/v1/namespaces").status == 403


def test_signal_update_and_query(ui, places):
    ui.open(places["order/1"] + "/history", "Nexus Operation Started")
    ui.choose("Send a Signal")
    ui.select("signal-select", "note")
    ui.confirm()
    ui.choose("Send an Update")
    ui.select("update-select", "count")
    ui.confirm()
    ui.open(places["order/1"] + "/query", "Run Query")
    ui.select("query-select", "status")
    ui.click("Run Query")
    ui.sees("unpaid with 1 notes")


def test_pause_and_unpause_an_activity(ui, places):
    ui.open(places["order/1"] + "/pending-activities", "the card was declined")
    for action in ["Pause", "Unpause"]:
        ui.click(action)
        ui.confirm()


def test_cancel_terminate_and_reset(ui, places):
    ui.open(places["to-cancel"] + "/history", "Workflow Task Completed")
    ui.click("Request Cancellation")
    ui.confirm()
    ui.open(HOME + "/workflows?query=" + quote('ExecutionStatus="Canceled"'), "to-cancel")
    ui.open(places["to-terminate"] + "/history", "Workflow Task Completed")
    ui.choose("Terminate")
    ui.confirm("no longer needed")
    ui.open(HOME + "/workflows?query=" + quote('ExecutionStatus="Terminated"'), "to-terminate")
    ui.open(places["to-reset"] + "/history", "Workflow Task Completed")
    ui.choose("Reset")
    ui.select("reset-event-id", "4")
    ui.confirm()


def test_start_a_workflow_and_download_its_history(ui):
    ui.open(HOME + "/workflows/start-workflow", "Random UUID")
    for field, text in {"workflowId": "started", "taskQueue": "orders", "workflowType": "Waiting"}.items():
        ui.page.get_by_test_id(field).fill(text)
    with ui.write():
        ui.page.get_by_test_id("start-workflow-button").click()
    ui.open(HOME + "/workflows/started", "Download")
    ui.click("Download")
    with ui.page.expect_download() as download:
        ui.page.locator("dialog[open]").get_by_test_id("confirm-modal-button").click()
    assert json.loads(download.value.path().read_text())["events"]


def test_batch_operation(ui):
    ui.open(HOME + "/workflows?query=" + quote('`WorkflowId` STARTS_WITH "bulk-"'), "bulk-2")
    ui.page.locator("#select-visible-workflows").dispatch_event("click")
    ui.page.get_by_test_id("bulk-terminate-button").click()
    ui.confirm()
    ui.open(HOME + "/batch-operations", "Completed")
    ui.page.locator(f"table a[href*='{HOME}/batch-operations/']").first.click()
    ui.sees("2 succeeded")


def test_create_save_pause_and_delete_a_schedule(ui):
    ui.open(HOME + "/schedules/create", "Workflow Type")
    for field, text in {"name": "weekly", "type": "Waiting", "workflow-id": "weekly", "task-queue": "orders"}.items():
        ui.page.get_by_test_id(f"schedule-{field}-input").fill(text)
    ui.page.get_by_label("Cron expression").first.fill("0 0 1 1 *")
    ui.submit("create-schedule-button")
    ui.open(HOME + "/schedules/weekly/edit", "Workflow Type")
    ui.submit("create-schedule-button")
    ui.open(HOME + "/schedules/weekly", "Waiting")
    ui.click("Pause")
    ui.confirm("holidays")
    ui.sees("Unpause")
    ui.page.get_by_role("button", name="Schedule Actions").click()
    ui.page.get_by_test_id("delete-schedule").click()
    ui.confirm()


def test_make_a_version_current(ui):
    ui.open(HOME + "/workers/deployments/billing", "v2")
    row = ui.page.get_by_role("row").filter(has_text="v2").first
    row.get_by_role("button", name="Actions").click()
    ui.page.get_by_role("menuitem", name="Set Current Version").click()
    ui.confirm()
    expect(row).to_contain_text("Current")


def test_create_edit_and_delete_a_nexus_endpoint(ui):
    ui.open("/nexus/create", "Task Queue")
    ui.page.get_by_test_id("name").fill("payments")
    ui.page.get_by_test_id("target-namespace").fill(NAMESPACE)
    ui.page.get_by_role("option", name=NAMESPACE).click()
    ui.page.get_by_test_id("task-queue").fill("first")
    ui.submit("nexus-form-submit-button")
    ui.open("/nexus", "payments")
    ui.follow("payments")
    ui.page.locator("a[href$='/edit']:visible").click()
    ui.page.get_by_test_id("task-queue").fill("second")
    ui.submit("nexus-form-submit-button")
    ui.sees("second")
    ui.page.locator("a[href$='/edit']:visible").click()
    ui.click("Delete")
    ui.confirm("payments")
