"""The JSON API on the HTTP port."""

import base64
import http.client
import json
import re
from urllib.parse import quote, urlencode

from conftest import HTTP_ADDRESS, until
from harness import TIMEOUT

DEFAULT = "/api/v1/namespaces/default"


def send(method, path, body, headers):
    connection = http.client.HTTPConnection(HTTP_ADDRESS, timeout=TIMEOUT)
    try:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


async def call_raw(path, body=None, method=None, **headers):
    """Returns the status and the text of a response. Retries while a shard has no leader."""
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    method = method or ("GET" if body is None else "POST")

    def final_response():
        response = send(method, path, body, headers)
        return response[0] != 503 and response

    return await until(final_response)


async def call(*arguments, **options):
    status, text = await call_raw(*arguments, **options)
    return status, json.loads(text)


def start_request(name, *arguments):
    return {"workflowType": {"name": "Greeting"}, "taskQueue": {"name": name}, "requestId": name, "input": arguments}


async def test_a_workflow_runs_with_shorthand_payloads_and_an_odd_id(worker, name):
    workflow_id = f"{name}/a:b %2F&é"
    path = f"{DEFAULT}/workflows/{quote(workflow_id, safe='')}"
    status, started = await call(path, start_request(name, "HTTP"))
    assert status == 200, started
    query = urlencode({"execution.runId": started["runId"], "waitNewEvent": "true", "historyEventFilterType": 2})

    async def result(flags="", **headers):
        events = (await call(f"{path}/history?{query}{flags}", **headers))[1].get("history", {}).get("events")
        return events and events[0]["workflowExecutionCompletedEventAttributes"]["result"]

    await until(result)
    assert await result() == ["Hello, HTTP!"]
    full = {"payloads": [{"metadata": {"encoding": encode("json/plain")}, "data": encode('"Hello, HTTP!"')}]}
    assert await result("&noPayloadShorthand") == full
    assert await result(Accept="application/json+no-payload-shorthand") == full
    assert "\n" not in (await call_raw(path))[1]
    assert '\n  "executionConfig": {\n    "taskQueue"' in (await call_raw(f"{path}?pretty"))[1]

    form = urlencode({"query": f"WorkflowId = '{workflow_id}'"})
    counted = await call(f"{DEFAULT}/workflow-count", form, Content_Type="application/x-www-form-urlencoded")
    assert counted == await call(f"/namespaces/default/workflow-count?{form}") == (200, {"count": "1"})


def encode(text):
    return base64.b64encode(text.encode()).decode()


async def test_errors_have_the_status_and_body_of_temporal(client, name):
    path = f"{DEFAULT}/workflows/{name}"
    run_id = (await call(path, start_request(name)))[1]["runId"]
    status, error = await call(path, start_request(name) | {"requestId": "another"})
    [detail] = error["details"]
    assert (status, error["code"], detail["runId"]) == (409, 6, run_id)
    assert detail["@type"] == "type.googleapis.com/temporal.api.errordetails.v1.WorkflowExecutionAlreadyStartedFailure"
    await client.get_workflow_handle(name).terminate()

    old_client = {"client_name": "temporal-go", "client_version": "3.0.0"}
    for response, status, code, message in [
        (await call("/nowhere"), 404, 5, "Not Found"),
        (await call(DEFAULT, method="PUT"), 501, 12, "Method Not Allowed"),
        (await call(path, ""), 400, 3, "WorkflowType is not set on request."),
        (await call(path, {"nope": 1}), 400, 3, 'unknown field "nope"'),
        (
            await call(path, "", Content_Length=str(5 << 20)),
            400,
            3,
            "http: request body too large",
        ),
        (await call(f"{DEFAULT}/workflows/%FF"), 400, 3, "type mismatch"),
        (await call(DEFAULT, Grpc_Timeout="soon"), 400, 3, "invalid grpc-timeout: soon"),
        (await call(DEFAULT, Grpc_Timeout="0n"), 504, 4, "context deadline exceeded"),
        (await call(DEFAULT, **old_client), 400, 9, "Client version 3.0.0 is not supported"),
        (await call(DEFAULT, Grpc_Metadata_Supported_Server_Versions="<1.0.0"), 400, 9, "Server version"),
        (await call(DEFAULT, Host="127.0.0.1.evil.example"), 403, 7, "Host not allowed"),
        (await call(f"{path}/terminate", {}, Origin="https://evil.example"), 403, 7, "Cross-origin"),
    ]:
        assert (response[0], response[1]["code"]) == (status, code) and response[1]["message"].startswith(message)


async def test_every_documented_route_reaches_its_handler(name):
    (_, two), (_, three) = await call("/swagger.json"), await call("/openapi.yaml")
    assert two["paths"].keys() == three["paths"].keys() and len(two["paths"]) > 150
    for template, methods in two["paths"].items():
        for method in methods:
            status, body = await call(re.sub("{.*?}", name, template), method=method.upper())
            assert status != 500 and body.get("message") not in ["Not Found", "Method Not Allowed"], (template, body)
