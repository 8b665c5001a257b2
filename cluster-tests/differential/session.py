"""Runs one script against both servers, and compares what they respond."""

import asyncio
import json
import os
import re
import urllib.error
import urllib.request
import uuid
import warnings
from dataclasses import dataclass
from datetime import timedelta

import pytest
from temporalio.api import operatorservice, workflowservice
from temporalio.client import Client
from temporalio.service import RPCError

import compare
from harness import until

NAMESPACE = "default"
CALL_TIMEOUT = timedelta(seconds=30)
# Seconds that an effect may take to appear.
WAIT_TIMEOUT = 30
RUNS_MAX = int(os.environ.get("BRISTLECONE_DIFFERENTIAL_RUNS", 3))

# The sessions that were repeated. Each may have left different workflows on the two servers.
repeated_sessions = []


@dataclass
class Server:
    name: str
    address: str
    http_url: str


class Session:
    """One script's connection to one server. It records every response, except those that it only waits on."""

    def __init__(self, server, client, name):
        self.server = server
        self.client = client
        # Unique for the script, and the same on both servers.
        self.name = name
        self.transcript = []
        self.requests = 0
        self.time_tolerance = compare.TIME_TOLERANCE

    async def call(self, rpc, label="", **fields):
        """Records a call, which the guide can name by `label`. Returns its response, or None if it fails."""
        outcome = await self.attempt(rpc, self.request(rpc, **fields))
        self.note(rpc, outcome, label)
        return None if isinstance(outcome, RPCError) else outcome

    async def peek(self, rpc, **fields):
        """Makes a call without recording it. Returns its response, or None if it fails."""
        outcome = await self.attempt(rpc, self.request(rpc, **fields))
        return None if isinstance(outcome, RPCError) else outcome

    async def wait(self, rpc, condition, **fields):
        """Repeats a call without recording it, until it succeeds with a response that meets the condition."""

        async def accepted():
            outcome = await self.attempt(rpc, self.request(rpc, **fields))
            assert not isinstance(outcome, RPCError) and condition(outcome), outcome
            return outcome

        return await until(accepted, f"{rpc} on {self.server.name}", seconds=WAIT_TIMEOUT, interval=0.05)

    async def eventually(self, rpc, condition, **fields):
        """Like `wait`, but records the last response."""
        response = await self.wait(rpc, condition, **fields)
        self.note(rpc, response)
        return response

    async def http(self, method, path, body=None, headers=None):
        """Records an HTTP call. Returns the JSON of the response."""
        data = body if isinstance(body, bytes | None) else json.dumps(body, separators=(",", ":")).encode()
        headers = {"Content-Type": "application/json"} | (headers or {})
        request = urllib.request.Request(self.server.http_url + path, data, headers, method=method)
        status, content = await asyncio.to_thread(fetch, request)
        self.record("HTTP", {"status": status, "body": content}, f"{method} {path}")
        return content

    def note(self, rpc, outcome, label=""):
        """Records a response or an RPCError."""
        self.transcript.append(compare.Step(rpc, label, compare.flatten_outcome(outcome)))

    def record(self, kind, value, label=""):
        """Records a JSON value."""
        self.transcript.append(compare.Step(kind, label, compare.flatten_json(value)))

    def request(self, rpc, /, **fields):
        """Builds a request. The namespace, the identity and a new request id are filled in unless they are given."""
        kind = getattr(workflowservice.v1, f"{rpc}Request", None) or getattr(operatorservice.v1, f"{rpc}Request")
        self.requests += 1
        request_id = str(uuid.uuid5(uuid.NAMESPACE_OID, f"{self.name}/{self.requests}"))
        defaults = {"namespace": NAMESPACE, "identity": "tester", "request_id": request_id}
        defaults = {name: value for name, value in defaults.items() if name in kind.DESCRIPTOR.fields_by_name}
        return kind(**(defaults | fields))

    async def attempt(self, rpc, request):
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", rpc).lower()
        is_operator = ".operatorservice." in request.DESCRIPTOR.full_name
        service = self.client.operator_service if is_operator else self.client.workflow_service
        try:
            return await getattr(service, name)(request, retry=False, timeout=CALL_TIMEOUT)
        except RPCError as error:
            return error


def compared(script):
    """Turns a script, which takes a `Session`, into a test."""

    async def test(servers):
        await run(servers, script.__name__.removeprefix("test_").replace("_", "-"), script)

    return test


async def run(servers, name, script):
    """Fails if the transcripts of the script differ in a way that the compatibility guide does not list.

    Temporal does not always respond alike, because its services race and retry internally. For example, it may report
    a new current version as the previous one too. So a difference counts only if it recurs with other ids.
    """
    for number in range(1, RUNS_MAX):
        session_name = f"{name}-run{number}"
        try:
            return await run_once(servers, session_name, script)
        except AssertionError as error:
            repeated_sessions.append(session_name)
            warnings.warn(f"running the script again: {error}", stacklevel=1)
    await run_once(servers, name, script)


async def run_once(servers, name, script):
    sessions = [Session(server, await Client.connect(server.address), name) for server in servers]
    results = await asyncio.gather(*(script(session) for session in sessions), return_exceptions=True)
    ours, theirs = (session.transcript for session in sessions)
    for our_step, their_step in zip(ours, theirs, strict=False):
        # No race in Temporal explains this, so it is not an `AssertionError`, which would repeat the script.
        if our_step.fields.get("code") == "INTERNAL" != their_step.fields.get("code"):
            pytest.fail(f"only Bristlecone had an internal error: {our_step}")
    # A difference usually explains why a script could not continue, so it is reported first.
    differences = compare.unexplained(ours, theirs, sessions[0].time_tolerance)
    assert not differences, "\n".join(["Bristlecone, then Temporal:", *differences])
    for session, result in zip(sessions, results, strict=True):
        if isinstance(result, BaseException):
            raise AssertionError(f"the script failed on {session.server.name}") from result


def fetch(request):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(request, timeout=CALL_TIMEOUT.seconds)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        content = response.read()
    try:
        return response.status, json.loads(content)
    except ValueError:
        return response.status, content.decode()
