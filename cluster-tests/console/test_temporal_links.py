"""Every address of Temporal's Web UI opens the same thing in the console, or the nearest page with a note.

The addresses are those of `src/routes` and `src/lib/utilities/route-for.ts` in temporalio/ui, and some that its earlier
releases had. With the console's own addresses, they open every page, which makes this the gate's test of the console.
"""

import re
from urllib.parse import quote, urlsplit

from playwright.sync_api import expect

from conftest import ASSETS
from harness import eventually, unique
from pages import heading, link, payload, region, rows, start_workflow, visit
from run_workflows import Steps, start_worker
from run_workflows import rows as event_rows

WORKFLOW_ID = "order/7 %"


def routes():
    """Returns the routes of app.js, each with a regular expression for its paths."""
    patterns = {}
    for source in re.findall(r"\{ path: (.+?), page: ", (ASSETS / "app.js").read_text()):
        route = "/" + re.sub(r"\$\{NS\}|^NS$", "namespaces/:namespace", source.strip("'`"))
        with_optional_parts = re.sub(r"/:\w+\?", "(/[^/]+)?", route)
        patterns[route] = re.compile(re.sub(r":\w+", "[^/]+", with_optional_parts))
    assert "/namespaces/:namespace/workflows" in patterns
    return patterns


def test_links_of_temporals_ui_open_the_same_thing(cluster, client, page, screenshot):
    namespace = cluster.create_namespace("links")
    customer = {"Customer": "INDEXED_VALUE_TYPE_KEYWORD"}
    cluster.create("AddSearchAttributes", namespace=namespace, searchAttributes=customer)
    start_worker(client, "orders", namespace=namespace, identity="the-worker")
    attributes = {"indexedFields": {"Customer": payload("ada")}}
    steps = [["sleep", 0.01], ["echo", "in stock", "nobody"]]
    request = {"input": {"payloads": [payload(steps)]}, "memo": {"fields": {"by": payload("ada")}}}
    start_workflow(cluster, namespace, WORKFLOW_ID, Steps.__name__, searchAttributes=attributes, **request)
    start_workflow(cluster, namespace, "other", queue="nobody")

    alone = {"activityId": "alone", "activityType": {"name": "mail"}, "taskQueue": {"name": "orders-mail"}}
    alone |= {"namespace": namespace, "requestId": "1", "startToCloseTimeout": "60s", "searchAttributes": attributes}
    activity_run = cluster.rpc("StartActivityExecution", **alone)["runId"]
    action = {"workflowId": "report", "workflowType": {"name": "Report"}, "taskQueue": {"name": "reports"}}
    schedule = {"spec": {}, "action": {"startWorkflow": action}}
    cluster.create("CreateSchedule", namespace=namespace, scheduleId="nightly", requestId="1", schedule=schedule)
    cluster.create("CreateWorkerDeployment", namespace=namespace, deploymentName="shop", requestId="1")
    job = {"jobId": "job", "reason": "a test", "visibilityQuery": "WorkflowId = 'none'", "terminationOperation": {}}
    cluster.create("StartBatchOperation", namespace=namespace, **job)
    endpoints = [unique("payments"), unique("mail")]
    target = {"worker": {"namespace": namespace, "taskQueue": "orders"}}
    created = [cluster.rpc("CreateNexusEndpoint", spec={"name": name, "target": target}) for name in endpoints]
    endpoint_id = created[0]["endpoint"]["id"]

    def describe():
        described = cluster.rpc("DescribeWorkflowExecution", namespace=namespace, execution={"workflowId": WORKFLOW_ID})
        return described.get("pendingActivities") and described

    described = eventually(describe, "the activity")
    run_id = described["workflowExecutionInfo"]["execution"]["runId"]
    [request_id] = described["workflowExtendedInfo"]["requestIdInfos"]
    base = f"/namespaces/{namespace}"
    workflow = f"{base}/workflows/{quote(WORKFLOW_ID, safe='')}"
    run = f"{workflow}/{run_id}"
    activity = f"{base}/activities/alone/{activity_run}"
    deployments = f"{base}/workers/deployments"
    events = event_rows(page, "Events")
    dialog = page.get_by_role("dialog")

    def shows(locator, text):
        return lambda: expect(locator).to_contain_text(text)

    def lists(locator, *texts):
        return lambda: expect(locator).to_have_text([re.compile(text) for text in texts])

    def titled(text):
        return lambda: expect(heading(page)).to_have_text(text)

    def noted(text):
        return shows(page.get_by_role("note").filter(has_text=text), text)

    def focuses(card):
        return lambda: expect(region(page, card)).to_be_focused()

    def expands(number):
        return shows(page.locator(".run-event h3"), f"Event {number} ")

    def fills(label, value):
        return lambda: expect(dialog.get_by_label(label, exact=True)).to_have_value(re.compile(value))

    timeline = lists(event_rows(page, "Timeline"), "Timer", "echo")
    json_view = shows(region(page, "History as JSON"), "EVENT_TYPE_TIMER_FIRED")
    only_other = lists(rows(page), "other")
    query = quote('`WorkflowId`="other"')
    links = {
        f"{run}/history/events/5": expands(5),
        f"{run}/history/events/{request_id}": expands(1),
        f"{run}/history/events/999": noted("has no event 999"),
        f"{run}/history/event-groups/5": expands(5),
        f"{run}/history/events/type/TimerFired": lists(events, "Timer fired"),
        f"{run}/history": shows(events.first, "Activity task scheduled"),
        f"{run}/history/feed?sort=ascending": shows(events.first, "Workflow execution started"),
        f"{run}/history?category=timer,activity&sort=ascending": lists(events, "Timer started", "fired", "Activity"),
        f"{run}/history?status=pending&refresh_off=true": lists(events, "Activity task scheduled"),
        f"{run}/history/compact": timeline,
        f"{run}/history/json": json_view,
        f"{run}/history.json": json_view,
        f"{run}/timeline?json": json_view,
        f"{run}/timeline?sort=descending": timeline,
        f"{run}/timeline?category=timer": lists(events, "Timer fired", "Timer started"),
        run: timeline,
        workflow: timeline,
        f"{run}/call-stack": shows(region(page, "Call stack"), "Stack for"),
        f"{run}/stack-trace": shows(region(page, "Call stack"), "Stack for"),
        f"{run}/query": shows(region(page, "Query"), "Query type"),
        f"{run}/workers": shows(region(page, "Workers of the workflow"), "the-worker"),
        f"{run}/relationships": shows(page.locator(".tabs [aria-current]"), "Relationships"),
        f"{run}/pending-activities": focuses("Pending activities"),
        f"{run}/memo": focuses("Memo"),
        f"{run}/search-attributes": focuses("Search attributes"),
        f"{run}/user-metadata": noted("has no user metadata"),
        f"{run}/metadata": noted("has no user metadata"),
        f"{run}/nexus-links": noted("Nexus links"),
        f"{run.replace('/workflows/', '/archival/')}/history?sort=ascending": shows(events.first, "execution started"),
        f"{base}/archival": titled("Archive"),
        f"{base}/workflows?query={query}&page=1": only_other,
        f"{base}/workflows?query={query}&page=3": noted("page 3"),
        f"{base}/workflows?query={query}&savedQuery=Mine": noted("Mine"),
        f"{base}/workflows?per-page=250": lambda: expect(page.get_by_label("Page size")).to_have_value("250"),
        f"{base}/workflows/start-workflow?workflowId=&runId=&taskQueue=q&workflowType=T": fills("Task queue", "^q$"),
        f"{base}/workflows/start-workflow?workflowId={quote(WORKFLOW_ID)}&runId={run_id}": fills("Input", "in stock"),
        f"{base}/activities?query={quote('`ActivityId`=' + repr('alone'))}": lists(rows(page), "alone"),
        f"{base}/activities/start?activityId=a": noted("cannot start a standalone activity"),
        f"{activity}/details": shows(region(page, "Summary"), "orders-mail"),
        f"{activity}/workers": focuses("Workers"),
        f"{activity}/search-attributes": focuses("Search attributes"),
        f"{activity}/metadata": noted("has no user metadata"),
        f"{base}/nexus-operations": noted("standalone Nexus operations"),
        f"{base}/nexus-operations/start": noted("standalone Nexus operations"),
        f"{base}/nexus-operations/a/b/details": noted("standalone Nexus operations"),
        f"{base}/schedules": lists(rows(page), "nightly"),
        f"{base}/schedules/nightly": titled("nightly"),
        f"{base}/schedules/nightly/edit": fills("Workflow type", "Report"),
        f"{base}/schedules/create": shows(dialog, "Create a schedule"),
        f"{base}/task-queues": titled("Task queues"),
        f"{base}/task-queues/orders": shows(region(page, "Pollers"), "the-worker"),
        f"{base}/batch-operations": lists(rows(page), "job"),
        f"{base}/batch-operations/job": shows(region(page, "Summary"), "a test"),
        f"{base}/workers": titled("Workers"),
        f"{base}/worker-deployments": lists(rows(page), "shop"),
        f"{base}/worker-deployments/shop": titled("shop"),
        deployments: lists(rows(page), "shop"),
        f"{deployments}/shop": titled("shop"),
        f"{deployments}/shop/version/v1": lambda: expect(page).to_have_url(re.compile(r"/shop\?build=v1$")),
        f"{deployments}/create": noted("no form"),
        f"{deployments}/shop/versions/create": noted("no form"),
        f"{deployments}/shop/versions/v1/edit": noted("no form"),
        f"{base}/catalog/hello": noted("no catalog"),
        f"{base}?time-range=1": titled(namespace),
        "/namespaces": titled("Namespaces"),
        "/select-namespace": titled("Namespaces"),
        "/common-errors": noted("common errors"),
        "/import": titled("Import a history"),
        "/import/events": titled("Import a history"),
        "/import/events/default/workflow/run/history/feed": titled("Import a history"),
        f"/nexus?search={endpoints[1]}": lists(rows(page), endpoints[1]),
        f"/nexus/{endpoint_id}": lists(rows(page), endpoints[0]),
        f"/nexus/{endpoint_id}/edit": fills("Name", endpoints[0]),
        "/nexus/create": shows(dialog, "Create a Nexus endpoint"),
        f"/login?returnUrl={quote(f'https://temporal.example{run}/history/events/5', safe='')}": expands(5),
        "/signin?returnUrl=//elsewhere.example": titled("Workflows"),
    }
    heartbeat = {"workerInstanceKey": "key", "workerIdentity": "the-busy-one", "taskQueue": "orders"}
    cluster.rpc("RecordWorkerHeartbeat", namespace=namespace, workerHeartbeat=[heartbeat])
    links |= {
        "/": titled("Workflows"),
        f"{base}/attention": titled("Needs attention"),
        f"{base}/workflow-limits": titled("Workflow limits"),
        f"{base}/workers/key": titled("the-busy-one"),
        "/cluster": titled("Cluster"),
    }
    opened = set()
    for address, check in links.items():
        visit(page, address)
        try:
            check()
        except AssertionError as error:
            raise AssertionError(f"{address} has opened {page.url}") from error
        opened |= {urlsplit(address).path, urlsplit(page.url).path}
    missing = [route for route, pattern in routes().items() if not any(map(pattern.fullmatch, opened))]
    assert not missing, f"add an address for each of these routes: {missing}"

    visit(page, f"{deployments}/create")
    expect(link(page, "shop")).to_be_visible()
    screenshot("link-note")
    for endpoint in created:
        cluster.rpc("DeleteNexusEndpoint", id=endpoint["endpoint"]["id"], version=endpoint["endpoint"]["version"])
