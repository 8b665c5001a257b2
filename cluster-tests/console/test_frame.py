"""The frame around the pages: signing in, roles, navigation, the keyboard, themes, and the health banner."""

import json
import re
from base64 import b64encode

import pytest
from playwright.sync_api import expect

from harness import eventually, unique
from pages import button, go_to, heading, link, payload, refresh, rows, start_workflow, submit

pytestmark = pytest.mark.long


def sign_in(page, credential):
    page.get_by_label("Key or token").fill(credential)
    button(page, "Sign in").click()


def banner(page):
    return page.get_by_role("status", name="Node health")


def test_signing_in_leads_to_the_requested_page_and_a_revoked_key_leads_back(cluster, open_page, screenshot):
    namespace = cluster.create_namespace("team")
    key = cluster.create_key("grace", "read", namespace)
    page = open_page()
    deep_link = f"/namespaces/{namespace}/workflows?query=WorkflowId+%3D+%22a%22"
    page.goto(deep_link)
    expect(page).to_have_title("Sign in · Bristlecone")
    expect(page.get_by_label("Key or token")).to_be_focused()
    expect(page.get_by_text("single sign-on")).to_have_count(0)
    screenshot("sign-in", page)
    sign_in(page, "not a key")
    expect(page.get_by_role("alert")).to_contain_text("Could not sign in")
    sign_in(page, key)
    expect(page.get_by_role("combobox", name="Filter")).to_have_value('WorkflowId = "a"')
    expect(page.locator(".user")).to_contain_text("grace")

    # This user cannot list namespaces, and has no role in `default`.
    link(page, "Bristlecone").click()
    expect(page).to_have_url(f"/namespaces/{namespace}/workflows")
    expect(button(page, "Start workflow")).to_be_disabled()
    expect(button(page, "Start workflow")).to_have_attribute("title", f"Needs the write role in namespace {namespace}")
    go_to(page, "Namespaces")
    expect(rows(page)).to_have_text([re.compile(f"^{namespace}")])
    go_to(page, "Nexus endpoints")
    expect(page.get_by_role("alert")).to_contain_text("Needs the admin role for the cluster")

    # A forbidden page says so, and does not ask to sign in again.
    page.get_by_role("button", name="Namespace").click()
    expect(page.get_by_role("dialog").get_by_role("option")).to_have_text([re.compile(namespace)])
    page.get_by_role("combobox", name="Namespace").fill("default")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text('needs the read role in namespace "default"')
    screenshot("forbidden", page)

    page.goto(deep_link)
    expect(heading(page)).to_have_text("Workflows")
    cluster.rpc("RevokeApiKey", id=key.split("_")[1])
    refresh(page)
    expect(page.get_by_role("alert")).to_contain_text("Your session has ended")
    sign_in(page, cluster.admin_key)
    expect(page.get_by_role("combobox", name="Filter")).to_have_value('WorkflowId = "a"')
    button(page, "Sign out").click()
    expect(page).to_have_url("/")
    expect(heading(page)).to_have_text("Sign in to Bristlecone")

    page.route("**/console/session", lambda route: route.fulfill(json={"authRequired": True, "sso": True}))
    page.goto("/cluster?a=b")
    sso = link(page, "Continue with single sign-on")
    expect(sso).to_have_attribute("href", "/console/sso?return=%2Fcluster%3Fa%3Db")


def test_the_keyboard_reaches_everything_and_settings_are_remembered(cluster, open_page, screenshot):
    namespace = cluster.create_namespace("keys")
    start_workflow(cluster, namespace, "only")
    page = open_page(cluster.admin_key, timezone_id="Asia/Kolkata")
    press = page.keyboard.press
    page.goto("/no/such/page")
    expect(page).to_have_title("Page not found · Bristlecone")
    screenshot("not-found", page)
    press("Tab")
    expect(button(page, "Skip to content")).to_be_in_viewport()
    press("Enter")
    expect(page.get_by_role("main")).to_be_focused()

    press("n")
    page.keyboard.type(namespace[:-1])
    expect(page.get_by_role("dialog").get_by_role("option").first).to_have_text(namespace)
    screenshot("switcher", page)
    press("Enter")
    expect(rows(page)).to_have_count(1)
    press("j")
    expect(link(page, "only")).to_be_focused()
    # A refresh adds a row, and leaves the focus where it is.
    start_workflow(cluster, namespace, "newer")
    refresh(page)
    expect(rows(page)).to_have_count(2)
    expect(link(page, "only")).to_be_focused()

    # Without a connection, the rows stay and the page says how old they are.
    page.context.set_offline(True)
    refresh(page)
    expect(banner(page)).to_contain_text("is not responding")
    expect(page.get_by_text("Showing data from")).to_be_visible()
    expect(link(page, "only")).to_be_focused()
    page.context.set_offline(False)
    refresh(page)
    expect(page.get_by_text("is not responding")).to_have_count(0)

    started = rows(page).first.locator("time")
    expect(started).to_have_attribute("title", re.compile(r"GMT\+5:30$"))
    page.get_by_label("Time zone").select_option("UTC")
    expect(started).to_have_attribute("title", re.compile("UTC$"))
    light, dark = "rgb(246, 247, 248)", "rgb(16, 19, 21)"
    page.emulate_media(color_scheme="dark")
    expect(page.locator("body")).to_have_css("background-color", dark)
    page.get_by_label("Theme").select_option("Light")
    page.reload()
    expect(started).to_have_attribute("title", re.compile("UTC$"))
    expect(page.locator("body")).to_have_css("background-color", light)
    page.get_by_label("Theme").select_option("System theme")

    page.get_by_role("main").focus()
    page.keyboard.type("gs")
    expect(page).to_have_title("Schedules · Bristlecone")
    page.keyboard.type("/gw")
    expect(page.get_by_role("combobox", name="Filter")).to_have_value("gw")
    page.get_by_role("main").focus()
    press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_be_visible()
    screenshot("shortcuts", page)
    page.get_by_label("Use keyboard shortcuts").uncheck()
    press("Escape")
    page.keyboard.type("gw")
    assert page.url.endswith("/schedules")


def test_the_switcher_searches_thousands_of_namespaces(page):
    def list_namespaces(route):
        start = int(route.request.post_data_json.get("nextPageToken", 0))
        names = [{"namespaceInfo": {"name": f"tenant-{n:04}"}, "config": {}} for n in range(start, start + 1000)]
        route.fulfill(json={"namespaces": names} | ({"nextPageToken": str(start + 1000)} if start < 4000 else {}))

    page.route("**/ListNamespaces", list_namespaces)
    page.goto("/namespaces")
    expect(page.get_by_text("Showing 100 of 5,000")).to_be_visible()
    page.get_by_role("searchbox").fill("4999")
    expect(rows(page)).to_have_count(1)
    page.get_by_role("button", name="Namespace").click()
    expect(page.get_by_role("dialog").get_by_role("option")).to_have_count(50)
    page.keyboard.type("4321")
    page.keyboard.press("Enter")
    expect(page).to_have_url("/namespaces/tenant-4321/workflows")
    # That namespace does not exist, so the root does not lead back to it.
    expect(page.get_by_role("alert")).to_contain_text("Not found")

    def leads_to_the_list():
        """The root does lead back if the node is slow to say that the namespace is missing."""
        link(page, "Bristlecone").click()
        return heading(page).inner_text() == "Namespaces"

    eventually(leads_to_the_list, "the list of namespaces")


def test_works_below_a_public_path_without_a_sign_in_and_with_a_codec_server(open_page, dev_server):
    def codec(route):
        """Wraps payloads in an encoding that the console cannot read, or unwraps them."""
        payloads = route.request.post_data_json["payloads"]
        calls.add((route.request.url, route.request.headers["x-namespace"], route.request.headers.get("authorization")))
        if route.request.url.endswith("/encode"):
            payloads = [each | {"metadata": {"encoding": b64encode(b"binary/secret").decode()}} for each in payloads]
        else:
            payloads = [each | {"metadata": payload(None)["metadata"]} for each in payloads]
        route.fulfill(json={"payloads": payloads}, headers={"Access-Control-Allow-Origin": "*"})

    calls, endpoint = set(), "http://127.0.0.1:18999/{namespace}/codec"
    server = dev_server("--ui-public-path=/tools/ui", f"--ui-codec-endpoint={endpoint}")
    page = open_page(url=server.url)
    page.route("**/codec/*", codec)
    page.goto(server.url)
    expect(page).to_have_url("/tools/ui/namespaces/default/workflows")
    expect(button(page, "Sign out")).to_have_count(0)
    button(page, "Start workflow").click()
    for label, value in {"Workflow type": "A", "Task queue": "q", "Workflow ID": "..", "Input": '"hush"'}.items():
        page.get_by_role("dialog").get_by_label(label).fill(value)
    submit(page, "Start")
    expect(heading(page)).to_have_text("..")
    page.reload()
    expect(page.get_by_text('"hush"').first).to_be_visible()
    # Failures and summaries are decoded before they are put into words. Other payloads wait until they are shown.
    plain = payload("text")
    secret = plain | {"metadata": {"encoding": b64encode(b"binary/secret").decode()}}

    def event(label):
        return {"failure": {"cause": {"encodedAttributes": label}}, "userMetadata": {"summary": label}, "input": secret}

    decode = """async (json) => {
        const { decodeLabels } = await import('/tools/ui/assets/lib/payloads.js');
        return decodeLabels(JSON.parse(json), { namespace: 'default' });
    }"""
    eventually(lambda: page.evaluate(decode, json.dumps([event(secret)])) == [event(plain)], "decoded labels")
    base = endpoint.format(namespace="default")
    assert calls == {(f"{base}/{direction}", "default", None) for direction in ("encode", "decode")}
    page.route("**/codec/*", lambda route: route.abort())
    page.reload()
    expect(page.get_by_text("The codec server could not decode").first).to_be_visible()
    expect(page.get_by_text("binary/secret").first).to_be_visible()


@pytest.mark.kills_nodes
def test_the_banner_reports_a_dead_node_and_a_lost_quorum(cluster, open_page, screenshot):
    name = unique("outage")
    start_workflow(cluster, "default", name)
    page, other = open_page(cluster.admin_key), open_page(cluster.admin_key, url=cluster.url(3))
    for each in (page, other):
        each.goto(f'/namespaces/default/workflows?query=WorkflowId="{name}"')
        expect(rows(each)).to_have_count(1)
    cluster.kill(3)
    cluster.kill(2)
    expect(banner(other)).to_contain_text("is not responding")
    expect(other.get_by_text("Showing data from")).to_be_visible()
    expect(rows(other)).to_have_count(1)
    screenshot("unreachable", other)

    page.reload()
    expect(banner(page)).to_contain_text("is not ready")
    expect(link(banner(page), "See the cluster")).to_have_attribute("href", "/cluster")
    screenshot("no-quorum", page)
    cluster.start_all()
    for each in (page, other):
        expect(each.locator('.banner[aria-label="Node health"]')).to_be_empty()
        expect(rows(each)).to_have_count(1)
