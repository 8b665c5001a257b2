"""Fixtures for browser tests of the web console: one cluster, one SDK client and one Chromium for the whole session.

Environment variables:
- BRISTLECONE_SCREENSHOTS: a directory for screenshots.
- BRISTLECONE_CONSOLE_ASSETS: if set, the browser gets /assets/ from the working tree, so edits need no rebuild.
"""

import contextlib
import os
import shutil
from pathlib import Path
from urllib.parse import urlparse

import pytest
from playwright.sync_api import Error as PlaywrightError
from playwright.sync_api import expect, sync_playwright

from harness import ROOT, TIMEOUT, BlockingClient, Cluster, eventually
from harness.cluster import SETTINGS
from visitor import ConsoleServer

ASSETS = ROOT / "src" / "api" / "console" / "assets"
# In order of preference. The headless shell needs less than half the CPU time of the whole browser.
BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser")
# Chromium logs every failed request as an error, but pages expect and handle those.
EXPECTED_LOG = "Failed to load resource"

expect.set_options(timeout=TIMEOUT * 1000)


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: item.get_closest_marker("kills_nodes") is not None)


@pytest.fixture(scope="session")
def cluster():
    """A `harness.Cluster`."""
    settings = ",".join([*SETTINGS, "frontend.enableCancelWorkerPollsOnShutdown=true", "worker.batcherRPS=1000"])
    with Cluster(flags={"set": settings}) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def restart_killed_nodes(request):
    """Restores the cluster after a test with the `kills_nodes` marker, even if it failed."""
    cluster = request.node.get_closest_marker("kills_nodes") and request.getfixturevalue("cluster")
    yield
    if cluster:
        cluster.start_all()


@pytest.fixture(scope="session")
def client(cluster):
    """A `harness.BlockingClient`. Start a test file's workers with `client.start_worker`, on its own task queues."""
    client = BlockingClient(cluster)
    yield client
    client.close()


@pytest.fixture
def dev_server(tmp_path):
    """`dev_server(*flags, certs=None)` starts a `visitor.ConsoleServer`, and waits until it serves."""
    with contextlib.ExitStack() as stack:
        yield lambda *flags, **options: stack.enter_context(ConsoleServer(*flags, directory=tmp_path, **options))


@pytest.fixture(scope="session")
def browser():
    program = next(filter(None, map(shutil.which, BROWSERS)), None)
    assert program, "chromium is not installed"
    with sync_playwright() as playwright:
        # Unlike a context's `ignore_https_errors`, the flag lets the browser cache the assets.
        flags = ["--ignore-certificate-errors"]
        # An emulated GPU costs more CPU time than drawing without one.
        flags.append("--disable-gpu")
        browser = playwright.chromium.launch(executable_path=program, args=flags)
        yield browser
        browser.close()


@pytest.fixture
def open_page(browser, request):
    """`open_page(credential=None, url=None, **context_options)` returns a page in a new browser profile.

    Paths in `goto` are relative to `url`, which defaults to node 1. An uncaught exception, a logged error or a
    violation of the content security policy fails the test.
    """
    contexts, errors = [], []

    def on_log(message):
        if message.type == "error" and not message.text.startswith(EXPECTED_LOG):
            errors.append(message.text)

    def open_page(credential=None, url=None, **options):
        url = url or request.getfixturevalue("cluster").url()
        defaults = {"viewport": {"width": 1360, "height": 860}, "locale": "en-US", "timezone_id": "UTC"}
        # Otherwise a spinner makes the browser draw 60 frames a second while a page loads.
        defaults["reduced_motion"] = "reduce"
        context = browser.new_context(base_url=url, ignore_https_errors=True, **defaults | options)
        contexts.append(context)
        context.set_default_timeout(TIMEOUT * 1000)
        context.on("console", on_log)
        context.on("weberror", lambda error: errors.append(error.error.stack or error.error.message))
        if os.environ.get("BRISTLECONE_CONSOLE_ASSETS"):
            context.route("**/assets/**", serve_from_working_tree)
        if credential:
            eventually(lambda: sign_in(context, url, credential), "a session")
        return context.new_page()

    yield open_page
    for context in contexts:
        context.close()
    assert not errors, "\n".join(errors)


@pytest.fixture
def page(open_page, cluster):
    """A page that is signed in as the cluster's admin."""
    return open_page(cluster.admin_key)


@pytest.fixture(scope="session")
def reader_key(cluster):
    """An API key with only the read role in the `default` namespace."""
    return cluster.create_key("reader", "read", "default")


@pytest.fixture
def reader_page(open_page, reader_key):
    """A page that is signed in with `reader_key`."""
    return open_page(reader_key)


@pytest.fixture
def screenshot(request):
    """`screenshot(name, page=None)` saves NAME.png and NAME-dark.png, by default of the `page` fixture."""

    def screenshot(name, page=None):
        if directory := os.environ.get("BRISTLECONE_SCREENSHOTS"):
            page = page or request.getfixturevalue("page")
            for scheme, suffix in (("dark", "-dark"), ("light", "")):
                page.emulate_media(color_scheme=scheme)
                page.screenshot(path=Path(directory) / f"{name}{suffix}.png", full_page=True, animations="disabled")

    return screenshot


def sign_in(context, url, credential):
    """Fails an assertion unless the node accepts the credential. One that has just restarted may not do so yet."""
    headers = {"X-Bristlecone-Console": "1", "Origin": url}
    try:
        response = context.request.post("/console/session", data={"credential": credential}, headers=headers)
    except PlaywrightError as error:
        raise AssertionError(error.message) from None
    assert response.ok, response.text()
    return True


def serve_from_working_tree(route):
    path = ASSETS / urlparse(route.request.url).path.partition("/assets/")[2]
    if path.is_file():
        route.fulfill(path=path)
    else:
        route.fulfill(status=404)
