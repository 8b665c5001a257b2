"""A plain HTTP client and a development server, for tests of the console's port that need no browser."""

import http.client
import json
import re
import ssl
from dataclasses import dataclass
from http.cookies import SimpleCookie
from urllib.parse import urlsplit

from harness import TIMEOUT, DevServer, eventually

SCRIPT_HEADERS = {"Content-Type": "application/json", "X-Bristlecone-Console": "1"}
TRANSIENT_STATUSES = (429, 503, 504)


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    text: str

    @property
    def json(self):
        return json.loads(self.text)


class Visitor:
    """Sends paths and headers exactly as given, and follows no redirect. Like a browser, it sends its cookies to every
    port of the host."""

    def __init__(self, url, certs=None, client_certificate=None):
        self.url, self.cookies = url, {}
        self.tls = certs and ssl.create_default_context(cafile=certs / "ca.crt")
        if client_certificate:
            self.tls.load_cert_chain(*(certs / "clients" / f"{client_certificate}.{kind}" for kind in ("crt", "key")))

    def send(self, method, path, body=None, headers=None):
        """`path` may be a whole URL. A header whose value is None is left out."""
        url = path if re.match("https?://", path) else self.url + path
        scheme, host, *_ = urlsplit(url)
        if scheme == "https":
            connection = http.client.HTTPSConnection(host, timeout=TIMEOUT, context=self.tls)
        else:
            connection = http.client.HTTPConnection(host, timeout=TIMEOUT)
        headers = {"Cookie": "; ".join(map("=".join, self.cookies.items())) or None} | (headers or {})
        headers = {name: value for name, value in headers.items() if value is not None}
        try:
            connection.request(method, url.removeprefix(f"{scheme}://{host}") or "/", body, headers)
            response = connection.getresponse()
            reply = Reply(response.status, response.headers, response.read().decode())
        finally:
            connection.close()
        for header in reply.headers.get_all("Set-Cookie", []):
            for name, cookie in SimpleCookie(header).items():
                self.cookies[name] = cookie.value
                if cookie["max-age"] == "0" or not cookie.value:
                    del self.cookies[name]
        return reply

    def get(self, path, headers=None):
        return self.send("GET", path, headers=headers)

    def post(self, path, body, headers=None):
        return self.send("POST", path, json.dumps(body), SCRIPT_HEADERS | (headers or {}))

    def rpc(self, method, **request):
        """Calls a method until the reply is not a transient failure."""
        return settled(lambda: self.post(f"/console/rpc/{method}", request))

    def sign_in(self, credential, headers=None):
        reply = settled(lambda: self.post("/console/session", {"credential": credential}, headers))
        assert reply.status == 200, reply.text
        return reply

    def session(self, headers=None):
        return self.get("/console/session", headers).json


class ConsoleServer(DevServer):
    def visitor(self, **options):
        return Visitor(self.url, self.certs, **options)


def settled(send):
    def attempt():
        reply = send()
        assert reply.status not in TRANSIENT_STATUSES, reply.text
        return reply

    return eventually(attempt, "a final reply")
