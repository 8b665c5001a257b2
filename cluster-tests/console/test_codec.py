"""A codec server on another origin that authenticates users, over real HTTP so that the browser applies CORS."""

import asyncio
import contextlib
import itertools
import json
import re
import subprocess
import threading
import time
from base64 import b64decode, b64encode, urlsafe_b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from google.protobuf.json_format import ParseDict
from playwright.sync_api import expect
from temporalio.api.failure.v1 import Failure
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client
from temporalio.service import RPCError

from harness import PROGRAM, TIMEOUT
from pages import button, fill, heading, link, payload, refused, region, start_workflow, submit

pytestmark = pytest.mark.long

SECRET = b64encode(b"binary/secret").decode()


def seal(plain):
    return {"metadata": {"encoding": SECRET}, "data": b64encode(json.dumps(plain).encode()[::-1]).decode()}


def unseal(sealed):
    return json.loads(b64decode(sealed["data"])[::-1]) if sealed["metadata"]["encoding"] == SECRET else sealed


class Codec(BaseHTTPRequestHandler):
    """Serves requests that have the header `server.needs`, once `server.is_open` is set. A GET sets a cookie."""

    def do_OPTIONS(self):
        self.reply(204)

    def do_GET(self):
        self.reply(200, b"Signed in", {"Set-Cookie": "user=ada; SameSite=None; Secure", "Content-Type": "text/plain"})

    def do_POST(self):
        payloads = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["payloads"]
        self.server.credentials.add((self.headers["Authorization"], self.headers["Cookie"]))
        self.server.is_open.wait(TIMEOUT)
        if self.path.startswith("/moved/"):
            return self.reply(307, headers={"Location": "/decode"})
        name, value = self.server.needs
        if self.headers[name] != value:
            return self.reply(401)
        convert = seal if self.path.endswith("/encode") else unseal
        self.reply(200, json.dumps({"payloads": list(map(convert, payloads))}).encode())

    def reply(self, status, body=b"", headers=None):
        self.send_response(status)
        allowed = {"Origin": self.headers["Origin"], "Credentials": "true"}
        allowed["Headers"] = "Content-Type, X-Namespace, Authorization"
        for name, value in ({f"Access-Control-Allow-{n}": v for n, v in allowed.items()} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def codec():
    with ThreadingHTTPServer(("127.0.0.1", 0), Codec) as server:
        server.credentials, server.is_open = set(), threading.Event()
        server.is_open.set()
        server.url = f"http://localhost:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def secured(dev_server, tmp_path):
    """`secured(*flags)` starts a server with authorization. Its `token` is a JWT with the write role."""

    def run(*command):
        return subprocess.run(command, check=True, capture_output=True, cwd=tmp_path).stdout

    def encode(value):
        return urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).decode().rstrip("=")

    run(PROGRAM, "cert", "init", "--dir", "certs")
    run("openssl", "genpkey", "-algorithm", "ed25519", "-out", "key")
    public = run("openssl", "pkey", "-in", "key", "-pubout", "-outform", "DER")[-32:]
    key = {"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": encode(public)}
    (tmp_path / "keys").write_text(json.dumps({"keys": [key]}))
    claims = {"iss": "https://login.test", "aud": "b", "sub": "ada", "exp": int(time.time()) + 3600}
    signed = f"{encode({'alg': 'EdDSA', 'kid': '1'})}.{encode(claims | {'permissions': ['default:write']})}"
    (tmp_path / "signed").write_text(signed)
    signature = run("openssl", "pkeyutl", "-sign", "-rawin", "-inkey", "key", "-in", "signed")
    issuer = f"issuer = '{claims['iss']}'\naudience = 'b'\njwks-uris = ['file://{tmp_path}/keys']"
    (tmp_path / "auth.toml").write_text(f"[[jwt]]\n{issuer}\nalgorithms = ['EdDSA']\n")

    def start(*flags):
        server = dev_server(*flags, certs=tmp_path / "certs")
        server.token = f"{signed}.{encode(signature)}"
        return server

    return start


def start_secret_run(server, credential=None):
    """Starts a run whose payloads are all encoded, and returns the path of its page."""
    visitor = server.visitor()
    if credential:
        visitor.sign_in(credential)
    hush = seal(payload("**hush**"))
    fields = {"input": {"payloads": [hush]}, "memo": {"fields": {"a": hush, "b": hush}}}
    start_workflow(visitor, "default", "secret", userMetadata={"summary": hush}, **fields)
    return "/namespaces/default/workflows/secret"


def warning(page):
    return page.get_by_text("The codec server could not decode")


def test_cookies_are_sent_and_decoded_text_stays_in_the_browser(open_page, dev_server, codec, screenshot):
    codec.needs = ("Cookie", "user=ada")
    server = dev_server(f"--ui-codec-endpoint={codec.url}", "--ui-codec-auth=cookies")
    page = open_page(url=server.url.replace("localhost", "127.0.0.1"))
    sent = []
    page.on("request", lambda request: "/console/" in request.url and sent.append(request.post_data or ""))
    page.goto(start_secret_run(server))
    expect(page.get_by_text("Not decoded")).to_have_count(4)
    expect(warning(page)).to_contain_text("denied you access (HTTP 401)")
    screenshot("codec-denied", page)
    button(page, "Signal").click()
    fill(page, {"Signal name": "tell", "Input": '"hush"'})
    refused(page, "Send signal", "could not encode")
    page.keyboard.press("Escape")

    with page.expect_popup() as popup:
        link(page, "Sign in to the codec server").click()
    expect(popup.value.get_by_text("Signed in")).to_be_visible()
    popup.value.close()
    codec.is_open.clear()
    page.reload()
    expect(region(page, "Input")).to_contain_text("Decoding…")
    codec.is_open.set()
    page.reload()
    expect(region(page, "Input")).to_contain_text("**hush**")
    expect(region(page, "User metadata")).to_contain_text("**hush**")
    expect(warning(page)).to_have_count(0)
    screenshot("codec-decoded", page)

    button(page, "Start again").click()
    expect(page.get_by_role("dialog").get_by_label("Input")).to_have_value('"**hush**"')
    fill(page, {"Workflow ID": "copy", "Input": '"hush again"'})
    submit(page, "Start")
    expect(heading(page)).to_have_text("copy")
    expect(region(page, "Input")).to_contain_text("hush again")
    plain = ("hush", payload("**hush**")["data"], payload("hush again")["data"], payload("hush")["data"])
    assert [body for body in sent if any(text in body for text in plain)] == []
    button(page, "Format as Markdown").click()
    expect(region(page, "User metadata").locator("strong")).to_have_text("hush")


async def fail_tasks(server, attempts):
    """Fails `attempts` workflow tasks with an encoded failure. With None, completes them and fails all queries."""
    service = (await Client.connect(re.search(r"Server: +(\S+)", server.output())[1])).workflow_service
    encoded = seal(payload({"message": "out of stock"}))
    failure = ParseDict({"message": "Encoded failure", "encodedAttributes": encoded}, Failure())
    poll = api.PollWorkflowTaskQueueRequest(namespace="default", task_queue={"name": "orders"})
    with contextlib.suppress(RPCError):
        for _ in range(attempts) if attempts else itertools.count():
            task = await service.poll_workflow_task_queue(poll)
            token = {"namespace": "default", "task_token": task.task_token}
            if attempts:
                failed = api.RespondWorkflowTaskFailedRequest(failure=failure, **token)
                await service.respond_workflow_task_failed(failed)
            elif task.HasField("query"):
                result = {"completed_type": "QUERY_RESULT_TYPE_FAILED", "error_message": failure.message}
                failed = api.RespondQueryTaskCompletedRequest(failure=failure, **result, **token)
                await service.respond_query_task_completed(failed)
            elif task.task_token:
                await service.respond_workflow_task_completed(api.RespondWorkflowTaskCompletedRequest(**token))


def test_encoded_failures_of_a_stuck_run_and_of_a_query_are_decoded(open_page, dev_server, codec):
    codec.needs = ("Cookie", None)
    server = dev_server(f"--ui-codec-endpoint={codec.url}")

    def work(attempts):
        return threading.Thread(target=asyncio.run, args=[fail_tasks(server, attempts)], daemon=True)

    start_workflow(server.visitor(), "default", "stuck")
    work(3).start()
    page = open_page(url=server.url)
    page.goto("/namespaces/default/attention")
    expect(page.locator(".example")).to_have_text("1× out of stock stuck")
    run = page.locator(".example a").get_attribute("href")
    work(None).start()
    expect(page.locator(".example")).to_have_count(0)
    page.goto(f"{run}/call-stack")
    expect(region(page, "Call stack")).to_contain_text("out of stock")


def test_a_token_is_sent_but_never_a_key(open_page, secured, codec):
    server = secured(f"--ui-codec-endpoint={codec.url}", "--ui-codec-auth=token")
    codec.needs = ("Authorization", f"Bearer {server.token}")
    path = start_secret_run(server, server.admin_key)
    page = open_page(server.admin_key, server.url)
    page.goto(path)
    expect(warning(page)).to_contain_text("sign in with single sign-on or a JWT")
    assert codec.credentials == {(None, None)}
    page = open_page(server.token, server.url)
    page.goto(path)
    expect(region(page, "Input")).to_contain_text("hush")


def test_the_session_is_not_given_away_with_cookies(open_page, secured, codec):
    server = secured(f"--ui-codec-endpoint={codec.url}", "--ui-codec-auth=cookies")
    page = open_page(server.token, server.url.replace("127.0.0.1", "localhost"))
    page.goto(start_secret_run(server, server.token))
    expect(warning(page)).to_contain_text("needs a host name of its own")
    assert codec.credentials == set()
    assert page.request.get("/console/session").json()["codecToken"] is None


def test_a_redirect_is_not_followed(open_page, dev_server, codec):
    codec.needs = ("Cookie", None)
    server = dev_server(f"--ui-codec-endpoint={codec.url}/moved")
    page = open_page(url=server.url)
    page.goto(start_secret_run(server))
    expect(warning(page)).to_contain_text("responded with a redirect")


def test_credentials_need_a_codec_server_that_can_keep_them():
    for flags, reason in (
        (["--ui-codec-auth=token"], "needs --ui-codec-endpoint"),
        (["--ui-codec-auth=token", "--ui-codec-endpoint=http://codec.test"], "https://"),
        (["--ui-codec-auth=token,key", "--ui-codec-endpoint=https://codec.test"], "neither cookies nor token"),
    ):
        result = subprocess.run([PROGRAM, "start-dev", "--port=0", *flags], capture_output=True, timeout=TIMEOUT)
        assert result.returncode != 0 and reason in result.stderr.decode()
