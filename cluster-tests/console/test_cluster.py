"""The cluster page and `cluster status --watch`, under load and while nodes fail."""

import contextlib
import json
import os
import pty
import re
import signal
import subprocess
import threading

import pytest
from playwright.sync_api import expect

from harness import PROGRAM, TIMEOUT, Process, RpcError, eventually, unique
from pages import go_to

pytestmark = pytest.mark.long

HOSTILE = '<img src=x onerror="alert(1)">'
NONZERO = r"(0\.0*)?[1-9]"


def test_charts_show_the_load(page, cluster, screenshot):
    page.goto("/cluster?range=1m")
    expect(headline(page)).to_contain_text("Tolerates 1 more node failure. Survives the loss of any one node.")
    expect(page.get_by_role("meter", name="Disk")).to_have_count(3)
    expect(page.get_by_role("meter", name="Memory")).to_have_count(3)
    expect(page.get_by_text("Not configured")).to_be_visible()
    with load(cluster):
        expect_reading(page, "Requests", f"Requests {NONZERO}")
        expect_reading(page, "Workflows", f"Started {NONZERO}.*Closed {NONZERO}")
        expect_reading(page, "Request latency", r"p50 \d.*p99 \d")
        expect_reading(page, "Commit latency", r"p50 \d.*p99 \d")
        expect_reading(page, "Memory", r"Node \d+ \d.*Node \d+ \d.*Node \d+ \d")
        screenshot("cluster")

    # The cursor is shared, stays where it is put, and keeps the focus while the page refreshes.
    chart(page, "Requests").press("End")
    chart(page, "Requests").press("ArrowLeft")
    at = chart(page, "Requests").get_attribute("aria-valuenow")
    expect(chart(page, "CPU")).to_have_attribute("aria-valuenow", at)
    with page.expect_response("**/ClusterStatus"):
        pass
    expect(chart(page, "Requests")).to_be_focused()
    chart(page, "Requests").press("Escape")
    expect(page.locator(".cluster-chart .cursor")).to_have_count(0)
    # A problem that appears above the charts can move them away from the pointer.
    eventually(lambda: chart(page, "CPU").hover() or page.locator(".cluster-chart .cursor").count(), "a cursor")

    ordinary = cluster.rpc("ClusterStatus")
    assert "statistics" not in ordinary and "overview" not in ordinary
    assert not any("samples" in reply for reply in ordinary["nodes"].values())
    assert "statistics" not in cluster.rpc("ClusterStatus", statisticsSince="9999-01-01T00:00:00Z")


def test_shows_zones_splits_and_moves_among_a_hundred_shards(page, cluster, screenshot):
    status = healthy_status(cluster)
    ids = [node["nodeId"] for node in status["overview"]["nodes"]]
    for member, zone in zip(status["members"], "abc", strict=False):
        member["locality"] = {"region": "west", "zone": zone}
    status["cluster"]["placement"] = {"preferredRegion": "west"}
    status["survives"] = "any one zone"
    groups = status["overview"]["groups"]
    groups[1:] = [shard(number, ids) for number in range(100)]
    groups[7]["currentSplit"] = "splitting off the slots from 26 as shard 102"
    groups[90]["currentMove"] = "adding a replica on node 4, waiting"
    page.route("**/ClusterStatus", lambda route: route.fulfill(json=status))
    page.goto("/cluster")
    expect(headline(page)).to_contain_text("Survives the loss of any one zone")
    expect(page.locator("td", has_text="west/")).to_have_text(["west/a", "west/b", "west/c"])
    expect(page.get_by_text("Leaders prefer the region west")).to_be_visible()
    expect(page.locator(".cluster-changes li")).to_contain_text(["Shard 8: splitting", "Shard 91: adding a replica"])
    expect(page.locator(".cluster-grid table")).to_have_count(4)
    screenshot("cluster-zones")


def test_many_shards_and_hostile_names(page, cluster, screenshot):
    status = healthy_status(cluster)
    ids = [node["nodeId"] for node in status["overview"]["nodes"]]
    status["members"][0]["name"] = HOSTILE
    status["problems"] = [dict.fromkeys(["kind", "summary", "meaning", "remedy"], HOSTILE) | {"commands": [HOSTILE]}]
    status["overview"]["groups"][1:] = [shard(number, ids) for number in range(256)]
    status["overview"]["groups"][40]["replicas"][1] |= {"lag": "4900", "isFarBehind": True}
    status["overview"]["groups"][70]["replicas"][1]["role"] = "learner"
    status["members"][1]["locality"] = {"zone": HOSTILE}
    page.route("**/ClusterStatus", lambda route: route.fulfill(json=status))
    page.goto("/cluster")
    # Queries by role are slow on a page with this many elements.
    expect(page.get_by_title(f"Shard 41 on node {ids[1]}: Follower, lag 4,900")).to_have_text("!")
    expect(page.get_by_title(f"Shard 71 on node {ids[1]}: Learner")).to_have_text("+")
    expect(page.locator(".cluster-problems h3")).to_have_text(HOSTILE)
    expect(page.locator(".cluster img")).to_have_count(0)
    screenshot("cluster-many-shards")
    page.locator("button", has_text="Table").click()
    expect(page.locator("tr", has_text="Shard 41 ")).to_contain_text("lag 4,900")
    expect(page).to_have_url(re.compile("shards=table"))


def test_a_namespace_role_is_not_enough(reader_page, reader_key, cluster, screenshot):
    reader_page.goto("/cluster")
    expect(reader_page.get_by_role("heading", name="You need a cluster role")).to_be_visible()
    screenshot("cluster-denied", reader_page)
    with watch(cluster, 1, key=reader_key, stderr=subprocess.PIPE) as process:
        assert process.wait(TIMEOUT) == 1
        assert "permission denied" in process.stderr.read()


def test_watch_redraws_a_terminal_and_appends_to_a_pipe(cluster):
    ours, theirs = pty.openpty()
    with open(ours, "rb", buffering=0) as terminal, watch(cluster, 1, stdout=theirs) as process:
        os.close(theirs)
        screen = b""
        while screen.count(b"\x1b[H") < 2 or b"requests/s" not in screen:
            screen += terminal.read(65536)
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 0

    with watch(cluster, 1, stderr=subprocess.PIPE) as process:
        frames = 0
        while frames < 2:
            line = process.stdout.readline()
            assert line and "\x1b" not in line
            frames += line.startswith("latency: requests")
        process.stdout.close()
        assert (process.wait(TIMEOUT), process.stderr.read()) == (0, "")


@pytest.mark.kills_nodes
def test_a_dead_node_shows_on_every_page_but_only_to_cluster_roles(page, reader_page, cluster, screenshot):
    reader_calls = []
    reader_page.on("request", lambda request: reader_calls.append(request.url))
    namespace = cluster.create_namespace("degraded")
    page.goto(f"/namespaces/{namespace}/workflows")
    cluster.kill(3)
    try:
        expect(health_mark(page)).to_have_text("Degraded")
        go_to(page, "Needs attention")
        expect(page.locator(".cluster-trouble")).to_contain_text("(n3) is unreachable")
        expect(page.get_by_text("Nothing else needs attention")).to_be_visible()
        expect(health_mark(page)).to_have_text("Degraded")
        screenshot("attention-degraded")

        with reader_page.expect_response("**/CountWorkflowExecutions"):
            reader_page.goto("/namespaces/default/attention")
        expect(health_mark(reader_page)).to_be_empty()
        expect(reader_page.locator(".cluster-trouble")).to_be_empty()
        assert not [url for url in reader_calls if url.endswith("/ClusterStatus")]
    finally:
        cluster.start_all()
    expect(health_mark(page)).not_to_have_text("Degraded")

    # A status that cannot be loaded must not look like a healthy cluster.
    page.route("**/ClusterStatus", lambda route: route.abort())
    page.reload()
    expect(health_mark(page)).to_have_text("Unknown")


@pytest.mark.kills_nodes
def test_failover_lost_quorum_and_recovery(page, cluster, screenshot):
    page.goto("/cluster?range=1m")
    expect(headline(page)).to_contain_text("Healthy")
    with watch(cluster, 3, "-o", "json") as process:
        first = next_document(process, lambda status: status.get("activity") and status["healthy"])
        node_id = next(node["id"] for node in first["nodes"] if node["name"] == "n3")

        cluster.kill(3)
        expect(node_row(page, 3)).to_contain_text("Unreachable")
        expect(headline(page)).to_contain_text("Tolerates no further node failure")
        expect(page.get_by_text("Start the node with its data directory")).to_be_visible()
        expect(page.get_by_text("cluster remove")).to_have_count(0)
        expect(node_row(page, 3)).to_contain_text(f"0 of {len(first['groups'])}")
        expect(replicas(page).get_by_text("Leader", exact=True)).to_have_count(len(first["groups"]))
        expect_reading(page, "Memory", f"Node {node_id} —")
        expect(page.get_by_text("Nodes missing").first).to_be_visible()
        screenshot("cluster-failover")
        # Only another member can report this.
        down = f"node {node_id} (n3) is unreachable"
        next_document(process, lambda status: any(down in found["summary"] for found in status.get("findings", [])))

        # A suspended node keeps its connections open, and never responds.
        cluster.processes[2].send_signal(signal.SIGSTOP)
        try:
            expect(headline(page)).to_contain_text("Quorum lost")
            page.reload()
            expect(headline(page)).to_contain_text("Quorum lost")
            expect(node_row(page, 2)).to_contain_text("Unreachable")
            expect(page.get_by_text("Start the missing nodes")).to_be_visible()
            expect(health_mark(page)).to_have_text("Quorum lost")
            expect(page.get_by_role("status", name="Node health")).to_contain_text("is not ready")
            screenshot("cluster-no-quorum")
        finally:
            cluster.kill(2)

        cluster.kill(1)
        expect(headline(page)).to_contain_text(re.compile(r"This data is stale.*last update was at \d\d:\d\d:\d\d"))
        screenshot("cluster-stale")
        assert next_document(process, lambda status: "error" in status)["last_success"]

        cluster.start_all()
        expect(headline(page)).to_contain_text("Healthy")
        next_document(process, lambda status: status.get("healthy"))


def healthy_status(cluster):
    def attempt():
        status = cluster.rpc("ClusterStatus", overview=True)
        return status["overview"].get("healthy") and status

    return eventually(attempt, "a healthy cluster")


def headline(page):
    return page.locator(".cluster-headline")


def health_mark(page):
    return page.locator('[aria-label="Cluster health"]')


def node_row(page, n):
    return page.get_by_role("table", name="Nodes").get_by_role("row").filter(has=page.get_by_text(f"n{n}", exact=True))


def replicas(page):
    return page.get_by_role("table", name="Replicas")


def chart(page, title):
    return page.get_by_role("slider", name=f"{title} chart", exact=True)


def expect_reading(page, title, pattern):
    expect(chart(page, title)).to_have_attribute("aria-valuetext", re.compile(pattern))


def shard(number, node_ids):
    """Returns a made-up `Overview.Group`."""
    leader = node_ids[number % len(node_ids)]
    replicas = [{"nodeId": id, "role": "leader" if id == leader else "follower", "lag": "0"} for id in node_ids]
    slots = {"firstSlot": number * 4, "endSlot": number * 4 + 4}
    return {"groupId": str(number + 2), "leader": leader, "term": "1", "replicas": replicas, **slots}


@contextlib.contextmanager
def load(cluster):
    """Starts and terminates workflows in the background."""
    namespace, stop = cluster.create_namespace("load"), threading.Event()

    def run():
        while not stop.wait(0.05):
            id = unique("load")
            start = {"workflowType": {"name": "Load"}, "taskQueue": {"name": "load"}, "requestId": id}
            # A retried termination finds the workflow closed.
            with contextlib.suppress(RpcError):
                cluster.rpc("StartWorkflowExecution", namespace=namespace, workflowId=id, **start)
                cluster.rpc("TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": id})

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def watch(cluster, n, *arguments, key=None, **options):
    """Runs `cluster status --watch` with the address of only one node."""
    command = [PROGRAM, "cluster", "status", "--watch", "--interval=200ms", f"--address={cluster.address(n)}"]
    command += [f"--tls-ca-path={cluster.certs / 'ca.crt'}", *arguments]
    environment = {"TERM": "xterm", "TEMPORAL_API_KEY": key or cluster.admin_key}
    return Process(command, env=environment, text=True, **{"stdout": subprocess.PIPE} | options)


def next_document(process, matches):
    """Returns the next line of JSON output that `matches`. Every line on the way must be a document."""

    def matching_document():
        document = json.loads(process.stdout.readline())
        assert matches(document), document
        return document

    return eventually(matching_document, "a matching document", interval=0)
