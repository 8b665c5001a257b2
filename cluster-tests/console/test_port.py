"""The console's port without a browser: files, headers, forged requests, sessions, roles and single sign-on."""

import os
import re
import socket
import subprocess
from urllib.parse import parse_qs, quote, urlencode, urljoin, urlsplit

import pytest

from harness import NODES, PROGRAM, OidcProvider, Process, eventually, free_port, is_listening, unique
from visitor import SCRIPT_HEADERS, Visitor, settled


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("certs")
    for arguments in (["init"], ["issue-client", "alice"]):
        subprocess.run([PROGRAM, "cert", *arguments, "--dir", directory], check=True, capture_output=True)
    return directory


def test_serves_only_its_own_files_with_security_headers(dev_server):
    server = dev_server("--ui-public-path=/a/ui/", "--ui-codec-endpoint=https://codec.test:8/x", "--ui-asset-path=x")
    eventually(lambda: "ignoring --ui-asset-path" in server.output(), "the warning")
    visitor = Visitor(server.url.removesuffix("/a/ui"))
    for path in ("/", "/a/ui"):
        assert visitor.get(path).headers["Location"] == "/a/ui/"
    page = visitor.get("/a/ui/namespaces/default/workflows/a%2Fb.js/assets?query=%3Cscript%3E")
    assert '<base href="/a/ui/">' in page.text

    script = visitor.get("/a/ui/assets/app.js")
    assert script.headers["Content-Type"].startswith("text/javascript")
    assert script.headers["Cache-Control"] == page.headers["Cache-Control"] == "no-cache"
    for tag, status in [(script.headers["ETag"], 304), (f"W/{script.headers['ETag']}", 304), ('"old"', 200)]:
        assert visitor.get("/a/ui/assets/app.js", {"If-None-Match": tag}).status == status
    for path in ("../mod.rs", "%2e%2e/mod.rs", "..%2f..%2f..%2fCargo.toml", "/etc/passwd", "lib", "app.js%00", "a.js"):
        assert visitor.get(f"/a/ui/assets/{path}").status == 404, path

    paths = ("console/session", "api/v1/namespaces/default", "console/x")
    data = [settled(lambda path=path: visitor.get(f"/a/ui/{path}")) for path in paths]
    data.append(visitor.get("/assets/app.js"))
    assert [reply.status for reply in data] == [200, 200, 404, 404]
    assert {reply.headers["Cache-Control"] for reply in data} == {"no-store"}
    assert (data[0].json["authRequired"], data[0].json["codecEndpoint"]) == (False, "https://codec.test:8/x")
    for reply in [page, script, *data]:
        policy = reply.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "connect-src 'self' https://codec.test:8;" in policy
        assert (reply.headers["X-Content-Type-Options"], reply.headers["X-Frame-Options"]) == ("nosniff", "DENY")
        assert reply.headers["Referrer-Policy"] == "same-origin"


def test_rejects_requests_that_another_site_could_send(dev_server):
    visitor = dev_server().visitor()
    assert visitor.get("/console/session", {"Host": "rebound.example"}).status == 403
    for path in ("/console/rpc/RegisterNamespace", "/api/v1/namespaces", "/console/session"):
        for headers in (
            {"X-Bristlecone-Console": None},
            {"X-Bristlecone-Console": None, "Authorization": "Bearer added-by-a-proxy"},
            {"Content-Type": "text/plain; application/json"},
            {"Content-Type": "application/x-www-form-urlencoded"},
            {"Origin": "http://127.0.0.1:1"},
            {"Origin": "null"},
            {"Sec-Fetch-Site": "same-site"},
            {"Host": "rebound.example", "Origin": "http://rebound.example"},
        ):
            body = {"namespace": "forged", "workflowExecutionRetentionPeriod": "86400s"}
            assert visitor.post(path, body, headers).status == 403, (path, headers)
        preflight = visitor.send("OPTIONS", path, headers={"Origin": "https://evil.example"})
        assert "Access-Control-Allow-Origin" not in preflight.headers
    assert visitor.send("DELETE", "/console/session").status == 403
    assert visitor.get("/console/rpc/RegisterNamespace?namespace=forged").status == 405
    assert visitor.rpc("DescribeNamespace", namespace="forged").status == 404

    assert visitor.rpc("ClusterStatus").json["answeredBy"] == visitor.session()["nodeId"]
    assert "unknown field" in visitor.rpc("ClusterStatus", nonsense=1).json["message"]
    assert visitor.rpc("DrainNode", nodeId="1" * 40_000).status == 400
    assert visitor.rpc("NoSuchMethod").status == 404


def test_the_default_port_yields_but_a_chosen_one_does_not(dev_server):
    port = free_port()
    with socket.create_server(("127.0.0.1", port + 1000)):
        server = dev_server(f"--port={port}")
        assert f"(port {port + 1000} is in use)" in server.output()
        assert server.visitor().get("/").status == 200
        with pytest.raises(RuntimeError, match="--ui-port.*cannot listen"):
            dev_server(f"--ui-port={port + 1000}")


def test_a_node_without_a_cluster_says_so(tmp_path, request):
    port = free_port()
    command = [PROGRAM, "start", f"--data-dir={tmp_path}/data", "--listen=127.0.0.1:0"]
    environment = os.environ | {"BRISTLECONE_UI_PORT": str(port)}
    node = Process(command, tmp_path / "node.log", env=environment)
    request.addfinalizer(node.close)
    node.wait_until(lambda: is_listening(port), "the port")
    visitor = Visitor(f"http://127.0.0.1:{port}")
    eventually(lambda: "belongs to no cluster yet" in visitor.get("/cluster").text, "the reason")
    assert visitor.get("/cluster").headers["Refresh"]
    assert visitor.get("/assets/styles/notice.css").status == 200
    assert visitor.get("/console/session").json["code"] == 14


def test_a_session_hides_its_credential_and_cannot_be_forged_or_outlast_its_lifetime(dev_server, certs):
    server = dev_server(certs=certs)
    visitor = server.visitor()
    assert visitor.rpc("ClusterStatus").status == visitor.get("/api/v1/namespaces").status == 401
    assert visitor.session({"Authorization": "Basic cHJveHk="})["reason"] == ""
    header = visitor.sign_in(f" Bearer {server.admin_key}\n").headers["Set-Cookie"]
    assert {"HttpOnly", "Secure", "SameSite=Strict", "Max-Age=43200"} <= set(header.split("; "))
    assert server.admin_key not in header
    assert visitor.session({"Authorization": "Basic cHJveHk="})["permissions"] == ["temporal-system:admin"]
    assert not visitor.session({"Authorization": "Bearer wrong"})["signedIn"]
    assert settled(lambda: visitor.get("/api/v1/namespaces")).status == 200

    [(name, value)] = visitor.cookies.items()
    changed = value[:30] + ("A" if value[30] != "A" else "B") + value[31:]
    for forged in (changed, value[:-4], "255" + value[1:], "1.", server.admin_key):
        assert visitor.post("/console/rpc/ClusterStatus", {}, {"Cookie": f"{name}={forged}"}).status == 401
    assert server.visitor().session({"Authorization": f"Bearer {server.admin_key}"})["method"] == "admin-key"

    # Another cluster on this host, with the same admin key, neither accepts nor replaces the session.
    other = dev_server(f"--admin-key-file={certs}/admin-key").visitor()
    other.cookies = visitor.cookies
    assert not other.session()["signedIn"]
    assert "Secure" not in other.sign_in(server.admin_key).headers["Set-Cookie"]
    proxied = {"Origin": "https://proxy.example", "Sec-Fetch-Site": "same-origin"}
    assert "Secure" in other.sign_in(server.admin_key, proxied).headers["Set-Cookie"]
    assert visitor.session()["signedIn"] and other.session()["signedIn"]
    other.send("DELETE", "/console/session", headers=SCRIPT_HEADERS)
    assert visitor.cookies == {name: value}

    alice = "[[certificate]]\ncommon-name = 'alice'\npermissions = ['default:read']"
    server.configure(f"[console]\nsession-lifetime = '1s'\n{alice}")
    eventually(lambda: visitor.rpc("ClusterStatus").status == 401, "the session to expire")
    assert server.visitor(client_certificate="alice").rpc("DescribeNamespace", namespace="default").status == 200


def test_failed_sign_ins_are_limited_and_audited(dev_server, certs):
    server = dev_server(certs=certs)
    user, attacker = server.visitor(), server.visitor()
    user.sign_in(server.admin_key)
    assert not attacker.session({"Authorization": "Bearer guessed-secret"})["signedIn"]
    eventually(lambda: re.search('outcome="denied".*method="SignIn"', server.output()), "the record of the token")
    for credential in ("", "a\r\nb: c", "x" * 17_000, "guessed-secret"):
        assert attacker.post("/console/session", {"credential": credential}).status == 401
    assert attacker.post("/console/session", ["guessed-secret", 1]).status == 400
    eventually(lambda: attacker.post("/console/session", {"credential": "guessed-secret"}).status == 429, "the limit")
    assert not attacker.cookies
    assert user.rpc("DrainNode", nodeId="99").status == 404
    eventually(lambda: re.search('outcome="denied".*the credential is empty', server.output()), "the audit record")
    for outcome, method in [("ok", "SignIn"), ("failed", "DrainNode")]:
        eventually(
            lambda outcome=outcome, method=method: re.search(
                f'outcome="{outcome}".*method="{method}"', server.output()
            ),
            "the audit record",
        )
    assert "guessed-secret" not in server.output() and server.admin_key not in server.output()


def test_roles_and_revocation_apply_on_every_node(cluster):
    other = cluster.create_namespace("other")
    key = cluster.create_key("visitor", "read", "default")
    visitor = Visitor(cluster.url(), cluster.certs)
    assert visitor.sign_in(key).json["permissions"] == ["default:read"]
    execution = {"workflowId": unique("protected")}
    for n in NODES:
        visitor.url = cluster.url(n)
        assert visitor.rpc("ListWorkflowExecutions", namespace="default").status == 200
        assert visitor.rpc("ListConcurrencyLimits", namespace="default").status == 200
        for method, request in [
            ("TerminateWorkflowExecution", {"namespace": "default", "workflowExecution": execution}),
            ("ListWorkflowExecutions", {"namespace": other}),
            ("ListConcurrencyLimits", {"namespace": other}),
            ("DeleteNamespace", {"namespace": other}),
            ("ClusterStatus", {}),
            ("CreateApiKey", {}),
        ]:
            reply = visitor.rpc(method, **request)
            assert (reply.status, "needs the" in reply.json["details"][0]["reason"]) == (403, True), method
        assert settled(lambda: visitor.get(f"/api/v1/namespaces/{other}/workflows")).status == 403

    eventually(lambda: cluster.cli("auth", "key", "revoke", key) is not None, "the revocation")
    for n in NODES:
        visitor.url = cluster.url(n)
        eventually(lambda: visitor.rpc("ListWorkflowExecutions", namespace="default").status == 401, "the denial")
        assert "was revoked" in visitor.session()["reason"]


@pytest.mark.long
@pytest.mark.kills_nodes
def test_without_a_quorum_an_api_key_reads_only_the_cluster_status(cluster):
    key = cluster.create_key("on-call", "read")
    earlier, later = Visitor(cluster.url(3), cluster.certs), Visitor(cluster.url(3), cluster.certs)
    earlier.sign_in(key)
    # A node replays only the entries that it knows to be committed. A graceful stop saves all that it has applied.
    cluster.stop(3)
    cluster.kill_all()
    # After a restart, the node has never confirmed its copy of the keys.
    cluster.start(3)
    eventually(lambda: is_listening(cluster.ports[3]["ui"]), "the port")
    later.sign_in(key)
    assert later.get("/cluster").status == 200
    assert list(earlier.rpc("ClusterStatus").json["nodes"]) == [later.session()["nodeId"]]
    reply = later.post("/console/rpc/DescribeNamespace", {"namespace": "default"})
    assert (reply.status, "cannot confirm" in reply.text) == (503, True)


def test_single_sign_on_with_a_real_provider(dev_server, certs, tmp_path, request):
    server = dev_server("--ui-public-path=/ui", certs=certs)
    assert server.visitor().get("/console/sso").status == 404
    callback = f"{server.url}/console/sso/callback"
    provider = OidcProvider(tmp_path, certs, callback)
    request.addfinalizer(provider.close)
    issuer = provider.wait_until_listening().issuer
    (tmp_path / "secret").write_text(f"{provider.CLIENT_SECRET}\n")

    def location():
        return server.visitor().get("/console/sso").headers.get("Location", "")

    def configure(scope, settings):
        server.configure(
            f"[[jwt]]\nissuer = '{issuer}'\naudience = ['bristlecone', 'console']\nca-file = '{certs}/ca.crt'\n"
            f"[jwt.console]\nclient-id = 'console'\nclient-secret-file = 'secret'\nredirect-uri = '{callback}'\n"
            f"scopes = ['{scope}']\n{settings}"
        )
        eventually(lambda: f"scope=openid+{scope}&" in location(), "the configuration")

    def authorize(visitor, user, page="/"):
        """Signs in at the provider, and returns the URL to which it sends the browser."""
        url = settled(lambda: visitor.get(f"/console/sso?return={quote(page)}")).headers["Location"]
        at_provider = Visitor(issuer, certs)
        while not url.startswith(callback):
            reply = at_provider.get(url)
            if reply.status == 200:
                form = {"prompt": re.search('name="prompt" value="(.*?)"', reply.text)[1], "login": user}
                headers = {"Content-Type": "application/x-www-form-urlencoded"}
                reply = at_provider.send("POST", url, urlencode(form), headers)
            url = urljoin(url, reply.headers["Location"])
        return url

    configure("access", "parameters = { resource = 'urn:bristlecone' }")
    visitor = server.visitor()
    assert visitor.session()["sso"]
    first_tab = authorize(visitor, "many", "/ui/cluster?a=b")
    second_tab = authorize(visitor, "alice", "/\\evil.example")
    # Another browser cannot finish the attempt, so an attacker cannot sign a victim in to the attacker's account.
    # Such requests are not failed sign-ins either, or any site could lock its visitors out.
    assert {server.visitor().get(first_tab).status for _ in range(12)} == {401}
    reply = visitor.get(first_tab)
    assert reply.headers["Location"] == "/ui/cluster?a=b", reply.text
    assert all(len(header) < 4096 for header in reply.headers.get_all("Set-Cookie"))
    assert len(visitor.session()["permissions"]) == 401
    assert visitor.get(first_tab).status == 401
    assert visitor.get(second_tab).headers["Location"] == "/ui/"
    assert (visitor.session()["subject"], len(visitor.cookies)) == ("alice", 1)
    assert visitor.rpc("ListWorkflowExecutions", namespace="default").status == 200
    assert visitor.rpc("ClusterStatus").status == 403

    started = visitor.get("/console/sso")
    assert "SameSite=Lax" in started.headers["Set-Cookie"]
    [state] = parse_qs(urlsplit(started.headers["Location"]).query)["state"]
    assert "&lt;b&gt;" in visitor.get(f"{callback}?state={state}&error=%3Cb%3E").text
    # A code that was issued for another attempt fails the check of PKCE.
    stolen = re.sub("state=[^&]+", f"state={state}", authorize(server.visitor(), "victim"))
    assert "invalid_grant" in visitor.get(stolen).text

    configure("opaque", "")
    assert "is not a JWT" in visitor.get(authorize(visitor, "bob")).text
    configure("id", "token = 'id'")
    assert visitor.get(authorize(visitor, "bob")).status == 303
    assert (visitor.session()["subject"], visitor.session()["permissions"]) == ("bob", ["default:read"])
