"""The calls that a script can make, and the transcript of their responses."""

import asyncio
import json
import re
import urllib.error
import urllib.request
import uuid
from contextlib import asynccontextmanager
from datetime import timedelta

from temporalio.api import operatorservice, workflowservice
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

import compare
from harness import TIMEOUT, until

NAMESPACE = "default"
# The SDK's client reports the end of its own deadline as a cancellation.
TIMED_OUT = RPCStatusCode.DEADLINE_EXCEEDED, RPCStatusCode.CANCELLED


class Session:
    """One script's connection to one server. It records every response, except those that it only waits on."""

    # Whether the guide may explain a difference only in a call that has a label.
    explains_only_labels = False

    def __init__(self, server, client, name):
        self.server = server
        self.client = client
        # Unique for the script, and the same on both servers.
        self.name = name
        self.transcript = []
        self.requests = 0
        self.time_tolerance = compare.TIME_TOLERANCE
        self.normalizer = compare.Normalizer()
        # What was sent since the last step. A script may repeat a request any number of times.
        self.sent = set()

    @classmethod
    @asynccontextmanager
    async def connect(cls, server, name):
        yield cls(server, await Client.connect(server.address), name)

    async def call(self, rpc, label="", **fields):
        """Records a call, which the guide can name by `label`. Returns its response, or None if it fails."""
        outcome = await self.attempt(rpc, self.request(rpc, **fields))
        self.note(rpc, outcome, label)
        return None if isinstance(outcome, RPCError) else outcome

    async def peek(self, rpc, **fields):
        """Makes a call without recording it. Returns its response, or None if it fails."""
        outcome = await self.attempt(rpc, self.request(rpc, **fields))
        require_no_internal_error(rpc, outcome)
        return None if isinstance(outcome, RPCError) else outcome

    async def wait(self, rpc, condition, **fields):
        """Repeats a call without recording it, until it succeeds with a response that meets the condition."""
        request = self.request(rpc, **fields)
        self.depends_on_request(rpc, request)

        async def accepted():
            outcome = await self.answer_in_time(rpc, request)
            require_no_internal_error(rpc, outcome)
            assert not isinstance(outcome, RPCError) and condition(outcome), outcome
            return outcome

        return await until(accepted, f"{rpc} on {self.server.name}", interval=0.05)

    async def eventually(self, rpc, condition, **fields):
        """Like `wait`, but records the last response."""
        response = await self.wait(rpc, condition, **fields)
        self.note(rpc, response)
        return response

    async def http(self, method, path, body=None, headers=None):
        """Records an HTTP call. Returns the JSON of the response."""
        data = body if isinstance(body, bytes | None) else json.dumps(body, separators=(",", ":")).encode()
        headers = {"Content-Type": "application/json"} | (headers or {})
        self.depends_on(f"{method} {path}", {"body": data, "headers": headers})
        request = urllib.request.Request(self.server.http_url + path, data, headers, method=method)
        status, content = await asyncio.to_thread(fetch, request)
        self.record("HTTP", {"status": status, "body": content}, f"{method} {path}")
        return content

    def note(self, rpc, outcome, label=""):
        """Records a response or an RPCError."""
        self.add_step(rpc, label, compare.flatten_outcome(outcome))

    def record(self, kind, value, label=""):
        """Records a JSON value."""
        self.add_step(kind, label, compare.flatten_json(value))

    def add_step(self, call, label, fields):
        fields = {path: self.normalizer.normalize(path, value) for path, value in fields.items()}
        self.transcript.append(compare.Step(call, label, fields, compare.digest(self.sent)))
        self.sent.clear()

    def depends_on(self, call, value):
        """Makes a JSON value part of the next step's requests, so that a change of it outdates the recording."""
        self.sent.add(compare.describe_request(call, compare.flatten_json(value)))

    def depends_on_request(self, rpc, request):
        self.sent.add(compare.describe_request(rpc, dict(compare.flatten(request, ""))))

    def request(self, rpc, /, **fields):
        """Builds a request. The namespace, the identity and a new request id are filled in unless they are given."""
        kind = getattr(workflowservice.v1, f"{rpc}Request", None) or getattr(operatorservice.v1, f"{rpc}Request")
        self.requests += 1
        request_id = str(uuid.uuid5(uuid.NAMESPACE_OID, f"{self.name}/{self.requests}"))
        defaults = {"namespace": NAMESPACE, "identity": "tester", "request_id": request_id}
        defaults = {name: value for name, value in defaults.items() if name in kind.DESCRIPTOR.fields_by_name}
        return kind(**(defaults | fields))

    async def attempt(self, rpc, request):
        """Sends a request. Returns its response or an RPCError."""
        self.depends_on_request(rpc, request)
        return await self.answer_in_time(rpc, request)

    async def answer_in_time(self, rpc, request):
        outcome = await self.transmit(rpc, request)
        if isinstance(outcome, RPCError) and outcome.status in TIMED_OUT:
            raise TimeoutError(f"{rpc} timed out") from outcome
        return outcome

    async def transmit(self, rpc, request):
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", rpc).lower()
        is_operator = ".operatorservice." in request.DESCRIPTOR.full_name
        service = self.client.operator_service if is_operator else self.client.workflow_service
        try:
            return await getattr(service, name)(request, retry=False, timeout=timedelta(seconds=TIMEOUT))
        except RPCError as error:
            return error


def require_no_internal_error(rpc, outcome):
    """Checks a call that is not recorded. A wait would take an `AssertionError` for a reason to call again."""
    if isinstance(outcome, RPCError) and outcome.status == RPCStatusCode.INTERNAL:
        raise RuntimeError(f"{rpc} had an internal error") from outcome


def fetch(request):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(request, timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        content = response.read()
    try:
        return response.status, json.loads(content)
    except ValueError:
        return response.status, content.decode()
