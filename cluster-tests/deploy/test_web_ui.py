"""Runs Temporal's Web UI server with the chart's settings, and checks what its visitors may do."""

import base64
import functools
import http.server
import json
import os
import subprocess
import threading
import time
import urllib.error
import urllib.request

import pytest

from containers import GATEWAY, Image
from control_plane import http_client
from support import eventually, run

pytestmark = pytest.mark.long

ISSUER = f"http://{GATEWAY}:8000"
SINGLE_NODE = {"replicas": 1, "bootstrap": {"expect": 1, "replicationFactor": 1}}


@pytest.fixture(autouse=True, scope="module")
def ui_image(nodes, tmp_path_factory):
    """The official image's program and configuration template, which scripts/test has built."""
    files = os.environ["BRISTLECONE_WEB_UI"]
    image = Image(tmp_path_factory.mktemp("ui"), [], ["/server", "--env", "docker", "start"], files)
    nodes.add_image(image, f"temporalio/ui:{files.rsplit('-v')[-1]}")


@pytest.fixture
def issue_token(network, tmp_path):
    """Serves an identity provider's discovery document and key. Returns a function that signs its tokens."""
    key, public = tmp_path / "issuer.key", tmp_path / "issuer"
    run("openssl", "genrsa", "-out", key, "2048")
    modulus = bytes.fromhex(run("openssl", "rsa", "-in", key, "-noout", "-modulus").split("=")[1])
    (public / ".well-known").mkdir(parents=True)
    (public / ".well-known/openid-configuration").write_text(
        json.dumps({"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"})
    )
    (public / "keys").write_text(json.dumps({"keys": [{"kty": "RSA", "kid": "k", "e": "AQAB", "n": encode(modulus)}]}))

    def issue(permissions):
        claims = {"iss": ISSUER, "aud": "ui", "sub": "user", "exp": int(time.time()) + 3600, "permissions": permissions}
        text = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "k"}, claims])
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", key], input=text.encode())
        return f"{text}.{encode(signature)}"

    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=public)
    with http.server.ThreadingHTTPServer((GATEWAY, 8000), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield issue
        server.shutdown()


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def call_ui(namespace, path, token=None, body=None):
    """Returns the HTTP status of a call to the UI's API for the Temporal namespace `default`."""
    url = f"http://bristlecone-ui.{namespace.name}.svc:8080/api/v1/namespaces/default/{path}"
    # Any client can satisfy the check against cross-site requests.
    headers = {"Cookie": "_csrf=x", "X-CSRF-Token": "x"} | ({"Authorization": f"Bearer {token}"} if token else {})
    try:
        with http_client(None).open(
            urllib.request.Request(url, body and json.dumps(body).encode(), headers)
        ) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def start_workflow(namespace, token=None):
    body = {"workflowType": {"name": "T"}, "taskQueue": {"name": "q"}}
    return call_ui(namespace, f"workflows/{time.time_ns()}", token, body)


def test_visitors_have_the_permissions_of_their_token(release, namespace, issue_token):
    namespace.create_secret("oidc", {"client-secret": "unused"})
    oidc = {"providerUrl": ISSUER, "clientId": "ui", "existingSecret": "oidc", "callbackUrl": "https://ui.test/cb"}
    jwt = {"issuer": ISSUER, "audience": "ui", "allow-http": True}
    release.deploy({**SINGLE_NODE, "ui": {"enabled": True, "oidc": oidc}, "auth": {"jwt": [jwt]}})
    reader, writer = issue_token(["default:read"]), issue_token(["default:write"])
    eventually(lambda: call_ui(namespace, "workflows", reader) == 200, "a reader can list")
    assert call_ui(namespace, "workflows") == 401
    assert [start_workflow(namespace, token) for token in [None, reader, writer]] == [401, 403, 200]


def test_is_read_only_without_a_sign_in(release, namespace):
    release.deploy({**SINGLE_NODE, "insecure": True, "ui": {"enabled": True}})
    eventually(lambda: call_ui(namespace, "workflows") == 200, "a visitor can list")
    assert start_workflow(namespace) == 405
