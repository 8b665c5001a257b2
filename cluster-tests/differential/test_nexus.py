"""Scripted sequences for Nexus operations, completion callbacks and the HTTP API."""

import asyncio
import json
import re
from datetime import timedelta

import pytest
from temporalio.api.workflowservice.v1 import (
    SignalWithStartWorkflowExecutionRequest,
    SignalWithStartWorkflowExecutionResponse,
)

from comparison import compared
from harness import TIMEOUT
from messages import HOUR, Workflow, command, complete, failure, payload, start_fields
from session import NAMESPACE


class Caller(Workflow):
    """A workflow that calls an endpoint, whose handler the script plays too."""

    async def begin(self):
        target = {"worker": {"namespace": NAMESPACE, "task_queue": self.id}}
        created = await self.session.call("CreateNexusEndpoint", spec={"name": self.id, "target": target})
        await self.session.wait("GetNexusEndpoint", lambda _: True, id=created.endpoint.id)
        await self.start()
        return created.endpoint

    def schedule(self, **fields):
        fields = {"endpoint": self.id, "service": "s", "operation": "o", "input": payload(1)} | fields
        return command("schedule_nexus_operation", nexus_header={"Key": "value"}, **fields)

    async def take(self, label=""):
        return await self.session.call("PollNexusTaskQueue", label, task_queue={"name": self.id})

    async def answer(self, task, **response):
        await self.session.call("RespondNexusTaskCompleted", task_token=task.task_token, response=response)

    async def refuse(self, task, kind):
        error = {"message": "no", "nexus_handler_failure_info": {"type": kind}}
        await self.session.call("RespondNexusTaskFailed", task_token=task.task_token, failure=error)


@compared
async def test_synchronous_operations(s):
    caller = Caller(s)
    await caller.begin()
    await caller.decide(caller.schedule())
    task = await caller.take()
    await caller.describe()
    await caller.refuse(task, "INTERNAL")
    task = await caller.take()
    await caller.answer(task, start_operation={"sync_success": {"payload": payload(2)}})
    await caller.decide(caller.schedule())
    await caller.refuse(await caller.take(), "BAD_REQUEST")
    await caller.decide(caller.schedule())
    await caller.answer(await caller.take(), start_operation={"failure": failure("failed")})
    await caller.decide(caller.schedule(endpoint="missing"))
    await caller.decide(caller.schedule(schedule_to_close_timeout=timedelta(milliseconds=1)))
    await caller.decide(complete())


@compared
async def test_asynchronous_operation(s):
    caller, handler = Caller(s), Workflow(s, "-handler")
    await caller.begin()
    await caller.decide(caller.schedule(schedule_to_close_timeout=HOUR))
    task = await caller.take()
    start = task.request.start_operation
    header = dict(start.callback_header) | {"Nexus-Operation-Token": "t"}
    await handler.start(completion_callbacks=[{"nexus": {"url": start.callback, "header": header}}])
    await caller.answer(task, start_operation={"async_success": {"operation_token": "t"}})
    await caller.decide(command("request_cancel_nexus_operation", scheduled_event_id=5))
    task = await caller.take("cancel")
    await caller.describe()
    await caller.answer(task, cancel_operation={})
    await caller.decide()
    await handler.describe()
    await handler.decide(command("cancel_workflow_execution"))
    await caller.decide(complete())
    is_delivered = lambda found: found.callbacks[0].state == 5  # noqa: E731
    await s.eventually("DescribeWorkflowExecution", is_delivered, execution=handler.execution)


@pytest.mark.newer
@compared
async def test_signal_with_start_from_a_workflow(s):
    caller, target = Workflow(s), Workflow(s, "-target")
    request = SignalWithStartWorkflowExecutionRequest(**start_fields(target.id, signal_name="s"))
    metadata = {"encoding": b"binary/protobuf", "messageType": request.DESCRIPTOR.full_name.encode()}
    operation = {"endpoint": "__temporal_system", "service": "temporal.api.workflowservice.v1.WorkflowService"}
    operation |= {"operation": "SignalWithStartWorkflowExecution"}
    operation |= {"input": {"metadata": metadata, "data": request.SerializeToString()}}
    await caller.start()
    await caller.decide(command("schedule_nexus_operation", **operation))
    task = await s.peek("PollWorkflowTaskQueue", task_queue={"name": caller.id})
    result = task.history.events[5].nexus_operation_completed_event_attributes.result
    response = SignalWithStartWorkflowExecutionResponse.FromString(result.data)
    result.ClearField("data")
    s.note("SignalWithStartWorkflowExecution", response, "from a workflow")
    s.note("PollWorkflowTaskQueue", task)
    await caller.respond(task, command("schedule_nexus_operation", **operation | {"operation": "missing"}))
    await target.inspect()


@compared
async def test_inbound_http(s):
    caller = Caller(s)
    await caller.begin()
    path = f"/namespaces/{NAMESPACE}/task-queues/{caller.id}/nexus-services/s/o"
    for response in [
        {"sync_success": {"payload": payload(2)}},
        {"async_success": {"operation_token": "t"}},
        {"failure": failure("failed")},
    ]:
        call = asyncio.create_task(s.http("POST", path, 1, {"Nexus-Request-Id": "r"}))
        task = await caller.take()
        await s.peek("RespondNexusTaskCompleted", task_token=task.task_token, response={"start_operation": response})
        await call
    await s.http("POST", path.replace(NAMESPACE, "missing"), 1)
    await s.http("POST", "/nexus/endpoints/missing/services/s/o", 1)
    await s.http("POST", "/nexus/callback", 1, {"Nexus-Operation-State": "succeeded"})


@compared
async def test_external_callback(s):
    received = asyncio.Queue()

    async def receive(reader, writer):
        _, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        # Without a length, the body is small enough to be one chunk.
        length = int(headers["content-length"]) if "content-length" in headers else int(await reader.readline(), 16)
        body = await reader.readexactly(length)
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        writer.close()
        kept = {name: value for name, value in headers.items() if re.match("content-type|key|nexus-", name)}
        received.put_nowait(kept | {"body": json.loads(body)})

    async with await asyncio.start_server(receive, "127.0.0.1") as receiver:
        url = f"http://127.0.0.1:{receiver.sockets[0].getsockname()[1]}/done"
        endings = [complete(), command("fail_workflow_execution", failure=failure("failed"))]
        for number, ending in enumerate(endings):
            workflow = Workflow(s, f"-{number}")
            await workflow.start(completion_callbacks=[{"nexus": {"url": url, "header": {"Key": "value"}}}])
            task = await s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id})
            await workflow.respond(task, ending)
            s.record("Callback", await asyncio.wait_for(received.get(), TIMEOUT))
    await Workflow(s).start(completion_callbacks=[{"nexus": {"url": "http://example.invalid/done"}}])


@compared
async def test_json_api(s):
    path = f"/api/v1/namespaces/{NAMESPACE}/workflows/{s.name}"
    start = {"workflowType": {"name": "W"}, "taskQueue": {"name": s.name}, "input": [1, {"a": "b"}], "requestId": "r"}
    await s.http("POST", path, start)
    await s.http("POST", path, start | {"requestId": "other"})
    await s.http("GET", f"{path}/history")
    await s.http("GET", f"{path}/history?noPayloadShorthand&maximumPageSize=10")
    await s.http("POST", f"{path}/terminate", {"reason": "r"})
    await s.http("POST", f"{path}/signal/s", {})
    await s.http("GET", f"{path}?execution.runId=bad")
    await s.http("GET", "/api/v1/namespaces/missing")
    await s.http("GET", "/api/v1/nothing")
