"""Exceeds each configurable limit on both servers, and compares the whole messages.

The messages are those of gRPC errors, HTTP responses, histories and descriptions. Bristlecone must also name the
limit's key, in the response's trailer or header and in its log.
"""

import asyncio
import itertools
import json
import re
import urllib.error
import urllib.request
from contextlib import asynccontextmanager, contextmanager
from fnmatch import fnmatchcase
from pathlib import Path

import grpc
import pytest
from temporalio.api import operatorservice, workflowservice
from temporalio.api.update.v1 import Request
from temporalio.service import RPCError, RPCStatusCode

import compare
from comparison import script_name
from harness import TIMEOUT, until
from harness.temporal import IS_NEWER
from messages import HOUR, Workflow, command, complete, failure, payload, payloads, schedule_activity, start_fields
from servers import start_servers
from session import NAMESPACE, Session
from test_deployments import Deployment
from test_nexus import Caller
from test_protocol import update_fields
from test_workflows import update_messages

KEYS = Path(__file__).parents[2] / "src" / "config" / "keys.rs"
HEADER = "bristlecone-setting"
NEXUS = "component.nexusoperations.limit"
ATTRIBUTES = {"A": "Text", "B": "Text", "C": "Text", "D": "Keyword"}

# Small, but large enough for Temporal's own workflows, which manage deployments and batch jobs.
LIMITS = {
    "limit.maxIDLength": 200,
    "limit.blobSize.error": 8000,
    "limit.memoSize.error": 4000,
    "limit.historySize.error": 120_000,
    "limit.historyCount.error": 150,
    "limit.mutableStateSize.error": 40_000,
    "system.transactionSizeLimit": 60_000,
    "limit.mutableStateActivityFailureSize.error": 500,
    "limit.numPendingActivities.error": 10,
    "limit.numPendingChildExecutions.error": 5,
    "limit.numPendingSignals.error": 5,
    "limit.numPendingCancelRequests.error": 5,
    "limit.workerBuildIdSize": 50,
    "limit.endpointNameMaxLength": 60,
    "limit.endpointExternalURLMaxLength": 60,
    "limit.endpointDescriptionMaxSize": 100,
    "limit.endpointListMaxPageSize": 200,
    "system.maxCallbacksPerWorkflow": 2,
    "system.namespaceMinRetentionLocal": "2h",
    "frontend.callbackURLMaxLength": 100,
    "frontend.callbackHeaderMaxLength": 100,
    "frontend.searchAttributesNumberOfKeysLimit": 3,
    "frontend.searchAttributesSizeOfValueLimit": 600,
    "frontend.searchAttributesTotalSizeLimit": 1500,
    "frontend.maxlinksPerRequest": 2,
    "frontend.linkMaxSize": 150,
    "frontend.maxBadBinaries": 1,
    "frontend.maxWorkflowRulesPerNamespace": 1,
    "frontend.MaxConcurrentBatchOperationPerNamespace": 0,
    "frontend.visibilityArchivalQueryMaxPageSize": 10,
    "history.maximumSignalsPerExecution": 25,
    "history.maximumBufferedEventsBatch": 12,
    "history.maximumBufferedEventsSizeInBytes": 20_000,
    "history.MaxBufferedQueryCount": 1,
    "history.maxInFlightUpdates": 2,
    "history.maxInFlightUpdatePayloads": 6000,
    "history.maxTotalUpdates": 12,
    "history.historyMaxAutoResetPoints": 2,
    "history.workflowTaskHeartbeatTimeout": "1s",
    "matching.maxFairnessKeyWeightOverrides": 2,
    "matching.maxDeployments": 2,
    "matching.maxVersionsInDeployment": 2,
    "matching.maxTaskQueuesInDeploymentVersion": 1,
    "matching.maxVersionsInTaskQueue": 2,
    f"{NEXUS}.operation.concurrency": 2,
    f"{NEXUS}.service.name.length": 20,
    f"{NEXUS}.operation.name.length": 20,
    f"{NEXUS}.operation.token.length": 20,
    f"{NEXUS}.header.size": 100,
    f"{NEXUS}.scheduleToCloseTimeout": "30m",
}
SETTINGS = LIMITS | {
    # Temporal ignores an error threshold that is below its warning threshold.
    "limit.blobSize.warn": 3000,
    "limit.memoSize.warn": 3000,
    "limit.mutableStateActivityFailureSize.warn": 400,
    "activity.enableStandalone": True,
    "component.callbacks.allowedAddresses": [{"Pattern": "127.0.0.1:*", "AllowInsecure": True}],
    "frontend.WorkflowPauseEnabled": True,
    "frontend.workflowRulesAPIsEnabled": True,
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1000,
    "frontend.globalNamespaceWorkerDeploymentReadRPS": 1000,
    "history.enableChasm": True,
    "history.workflowIdReuseMinimalInterval": "0s",
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
}
if IS_NEWER:
    SETTINGS |= {
        "callback.allowedAddresses": SETTINGS["component.callbacks.allowedAddresses"],
        "activity.enableCallbacks": True,
        "history.enableUpdateCallbacks": True,
        "history.enableWorkflowTaskCompletionPagination": True,
        "nexusoperation.enableStandalone": True,
        "limit.userMetadataSummarySize": 400,
        "limit.userMetadataDetailsSize": 20_000,
        "callback.maxPerExecution": 2,
        "system.maxCallbacksPerUpdateID": 1,
        "chasm.maxLinksPerComponent": 2,
        "nexusoperation.limit.reasonLength": 20,
        "history.workflowTaskCompletionBufferSizeLimit": 1000,
    }

# The limits that no script exceeds, by the reason.
EXEMPT = {
    "Temporal does not have it": ["bristlecone.*", "callback.nexusHandler.*"],
    "Temporal 1.31 and 1.32 do not enforce it": ["frontend.MaxExecutionCountBatchOperationPerNamespace"],
    "it only causes a warning in the log": ["limit.*.warn"],
    "it only sets a hint or a search attribute": ["*.suggestContinueAsNew", "system.numConsecutive*"],
    "it divides a result into pages": ["*.historyMaxPageSize", "*.visibilityMaxPageSize", "*DefaultPageSize"],
    "it delays work without an error": [
        "*.retryPolicy.maxInterval",
        "history.workflowTaskRetryMaxInterval",
        "history.timerProcessorMaxTimeShift",
        "history.outboundQueue.*",
        "worker.batcher*",
        "worker.schedulerNamespaceStartWorkflowRPS",
    ],
    "it scales a rate limit, and has no error of its own": ["frontend.namespaceBurstRatio*"],
    "it changes how work is done, without an error": [
        "matching.priorityLevels",
        "history.discardSpeculativeWorkflowTaskMaximumEventsCount",
        "frontend.WorkflowTimeSkippingMaxSkipPerSession",
        f"{NEXUS}.request.timeout.min",
    ],
}
# The fields of a history or a description that a limit may set.
OUTCOMES = re.compile(r"event_type$|failure|terminated_event|cause$|\.status$|schedule_to_close_timeout$|checksum$")
# The numbers in messages that depend on the time, or on a server's stored form. For example, Temporal counts a search
# attribute under the name of its database column.
MEASURED = re.compile(r"(Time since last start: |total size of search attributes |transaction size of )\d+")
LONG_ID = "x" * 201
LARGE = "x" * 9000

# The keys that the scripts exceed.
exceeded = set()


class LimitSession(Session):
    """Records only errors and outcomes. It makes its calls without the SDK, which hides their trailers."""

    explains_only_labels = True

    def __init__(self, server, channel, name):
        super().__init__(server, None, name)
        self.channel = channel
        # The key that errors must name now.
        self.key = None
        self.workflows = itertools.count()

    @classmethod
    @asynccontextmanager
    async def connect(cls, server, name):
        async with grpc.aio.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)]) as channel:
            yield cls(server, channel, name)

    @contextmanager
    def exceeding(self, key):
        """Every recorded error in the block must name `key`."""
        self.key = key
        yield
        self.key = None

    async def transmit(self, rpc, request):
        is_operator = ".operatorservice." in request.DESCRIPTOR.full_name
        stub = operatorservice.v1.OperatorServiceStub if is_operator else workflowservice.v1.WorkflowServiceStub
        try:
            return await getattr(stub(self.channel), rpc)(request, timeout=TIMEOUT)
        except grpc.aio.AioRpcError as status:
            trailers = dict(tuple(status.trailing_metadata()))
            code = RPCStatusCode(status.code().value[0])
            error = RPCError(status.details(), code, trailers.get("grpc-status-details-bin", b""))
            error.setting = trailers.get(HEADER)
            return error

    def note(self, rpc, outcome, label=""):
        fields = {path: MEASURED.sub(r"\1<number>", value) for path, value in compare.flatten_outcome(outcome).items()}
        if isinstance(outcome, RPCError):
            self.add_error(rpc, label, fields, outcome.setting)
        elif rpc.startswith(("Describe", "Get", "Respond")):
            outcomes = {path: value for path, value in fields.items() if OUTCOMES.search(path)}
            self.add_step(rpc, label, outcomes)
        else:
            self.add_step(rpc, label, {})

    def add_error(self, call, label, fields, setting):
        self.add_step(call, label, fields)
        # Temporal names no setting.
        if self.server.name == "bristlecone":
            assert setting == self.key, f"{call} names {setting} instead of {self.key}: {fields}"

    async def post(self, path, body, headers=None, label=""):
        """Records the response to an HTTP call, which must fail."""

        def send():
            all_headers = {"Content-Type": "application/json"} | (headers or {})
            request = urllib.request.Request(self.server.http_url + path, json.dumps(body).encode(), all_headers)
            try:
                urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT).close()
            except urllib.error.HTTPError as response:
                with response:
                    return {"status": response.status, "body": json.load(response)}, response.headers[HEADER]
            raise AssertionError(f"{self.server.name} accepted a call over {self.key}")

        self.depends_on(f"POST {path}", {"body": body, "headers": headers})
        response, setting = await asyncio.to_thread(send)
        self.add_error(f"POST {path}", label, compare.flatten_json(response), setting)

    async def first_error(self, calls):
        """Records the first of these `attempt`s to fail, and cancels the others."""
        tasks = [asyncio.ensure_future(call) for call in calls]
        try:
            for task in asyncio.as_completed(tasks):
                if isinstance(outcome := await task, RPCError):
                    return self.note("one of several calls", outcome)
            raise AssertionError(f"{self.server.name} accepted all calls over {self.key}")
        finally:
            for task in tasks:
                task.cancel()

    def send(self, rpc, **fields):
        return self.attempt(rpc, self.request(rpc, **fields))

    async def started(self, **fields):
        workflow = Workflow(self, f"-{next(self.workflows)}")
        await workflow.start(**fields)
        return workflow

    async def commands(self, key, *commands, **fields):
        """Completes the first task of a new workflow with commands that exceed a limit, and records the history."""
        workflow = await self.started()
        with self.exceeding(key):
            await workflow.decide(*commands, **fields)
        await workflow.history()


def limited_servers(settings, directory):
    return start_servers(settings, ATTRIBUTES, directory, "--log-level=warn")


@pytest.fixture(scope="module")
def limited(tmp_path_factory):
    with limited_servers(SETTINGS, tmp_path_factory.mktemp("limits")) as servers:
        yield servers


async def run(servers, comparison, name, script, keys):
    await comparison.run(servers, name, script, LimitSession)

    async def all_are_logged():
        log = servers.our_process.output()
        missing = set(keys) - set(re.findall(r'a limit was exceeded.* setting="?([\w.]+)', log))
        assert not missing, f"the log does not name {missing}"
        return True

    await until(all_are_logged, "the log")


def exceeds(*keys, silently=()):
    """Turns a script into a test. The limits in `silently` cause no message, so the log does not name them."""
    exceeded.update(keys, silently)

    def decorate(script):
        async def test(limited, comparison):
            await run(limited, comparison, script_name(script), script, keys)

        return test

    return decorate


def attributes(**values):
    return {"indexed_fields": {name: payload(value) for name, value in values.items()}}


def memo(size, name="m"):
    return {"fields": {name: payload("x" * size)}}


def link(workflow_id="w"):
    return {"workflow_event": {"namespace": NAMESPACE, "workflow_id": workflow_id, "run_id": "r"}}


def callback(path="", **header):
    return {"nexus": {"url": f"http://127.0.0.1:1/{path}", "header": header}}


def child(workflow_id="child", **fields):
    fields = {"workflow_id": workflow_id, "workflow_type": {"name": "W"}, "task_queue": {"name": "q"}} | fields
    return command("start_child_workflow_execution", **fields)


def signal(workflow_id="other", **fields):
    execution = {"workflow_id": workflow_id}
    return command("signal_external_workflow_execution", execution=execution, signal_name="s", **fields)


def cancel(workflow_id="other"):
    return command("request_cancel_external_workflow_execution", workflow_id=workflow_id)


def marker(size=0, name="m"):
    return command("record_marker", marker_name=name, details={"d": payloads("x" * size)})


def continue_as_new(**fields):
    return command("continue_as_new_workflow_execution", **fields)


def activity_fields(activity_id="a", **fields):
    defaults = {"activity_type": {"name": "A"}, "task_queue": {"name": "q"}, "start_to_close_timeout": HOUR}
    return defaults | {"activity_id": activity_id} | fields


def schedule(**fields):
    return {"spec": {}, "action": {"start_workflow": start_fields("scheduled") | fields}}


def test_every_limit_is_exceeded_or_exempt():
    rows = re.findall(r'^    "([\w.]+)": \w+, (\w+), ([\w.]+);$', KEYS.read_text(), re.MULTILINE)
    numbers = {key for key, kind, _ in rows if kind in ("number", "payload_bytes", "rate")}
    limits = numbers | {key for key, kind, field in rows if kind != "flag" and field.endswith(("_max", "_min"))}
    assert len(limits) > 80, "the table of keys was not understood"

    patterns = [pattern for group in EXEMPT.values() for pattern in group]
    exempt = {key for key in limits if any(fnmatchcase(key, pattern) for pattern in patterns)}
    assert limits - exempt == exceeded, "exceed each limit in a script, or give the reason in EXEMPT"
    assert [pattern for pattern in patterns if not any(fnmatchcase(key, pattern) for key in limits)] == []


@exceeds("limit.maxIDLength", "limit.workerBuildIdSize")
async def test_ids_in_requests(s):
    workflow, long_name = await s.started(), {"name": LONG_ID}
    with s.exceeding("limit.maxIDLength"):
        for label, fields in {
            "workflow_id=long": {"workflow_id": LONG_ID},
            "workflow_type.name=long": {"workflow_type": long_name},
            "task_queue.name=long": {"task_queue": long_name},
            "request_id=long": {"request_id": LONG_ID},
        }.items():
            await s.call("StartWorkflowExecution", label, **start_fields("w") | fields)
            await s.call("SignalWithStartWorkflowExecution", label, signal_name="s", **start_fields("w") | fields)
        await s.call("SignalWithStartWorkflowExecution", "signal_name=long", signal_name=LONG_ID, **start_fields("w"))
        await workflow.signal(LONG_ID)
        await workflow.signal(request_id=LONG_ID)
        await s.call("UpdateWorkflowExecution", **update_fields(workflow, LONG_ID, "ACCEPTED"))
        await workflow.call("ResetWorkflowExecution", request_id=LONG_ID, workflow_task_finish_event_id=2)
        for field in "reason", "request_id", "identity":
            await s.call("PauseWorkflowExecution", workflow_id=workflow.id, **{field: LONG_ID})
        for rpc in "PollWorkflowTaskQueue", "PollActivityTaskQueue":
            await s.call(rpc, task_queue=long_name)
            await s.call(rpc, task_queue={"name": "q"}, identity=LONG_ID)
        for fields in [
            {"activity_id": LONG_ID},
            {"activity_type": long_name},
            {"task_queue": long_name},
            {"request_id": LONG_ID},
            {"identity": LONG_ID},
        ]:
            await s.call("StartActivityExecution", **activity_fields(**fields))
        await s.call("DescribeActivityExecution", activity_id=LONG_ID)
        await s.call("CreateSchedule", "schedule_id=long", schedule_id=LONG_ID, schedule=schedule())
        await s.call("CreateSchedule", schedule_id="s", schedule=schedule(workflow_type=long_name))
        await s.call("CreateWorkflowRule", spec={"id": LONG_ID})
        await s.call("RegisterNamespace", namespace=LONG_ID, workflow_execution_retention_period=24 * HOUR)
        await s.call("UpdateTaskQueueConfig", task_queue="q", identity=LONG_ID)
        await s.call("DescribeWorkerDeployment", deployment_name=LONG_ID)
        start = {"workflowType": {"name": "W"}}
        await s.post(f"/namespaces/{NAMESPACE}/workflows/{LONG_ID}", start, label="workflow_id=long")
        await s.post(f"/namespaces/{LONG_ID}/task-queues/q/nexus-services/s/o", 1)
    with s.exceeding("limit.workerBuildIdSize"):
        await workflow.poll(worker_version_capabilities={"build_id": "x" * 51})


@exceeds("limit.maxIDLength")
async def test_ids_in_commands(s):
    long_name = {"name": LONG_ID}
    for too_long in [
        command("start_timer", timer_id=LONG_ID, start_to_fire_timeout=HOUR),
        command("cancel_timer", timer_id=LONG_ID),
        marker(name=LONG_ID),
        schedule_activity(LONG_ID, "q"),
        schedule_activity("a", LONG_ID),
        schedule_activity("a", "q", activity_type=long_name),
        child(LONG_ID),
        child(workflow_type=long_name),
        child(task_queue=long_name),
        signal(LONG_ID),
        cancel(LONG_ID),
        continue_as_new(workflow_type=long_name),
        continue_as_new(task_queue=long_name),
    ]:
        await s.commands("limit.maxIDLength", too_long)


@exceeds("limit.blobSize.error", "limit.memoSize.error")
async def test_payloads_in_requests(s):
    workflow, large = await s.started(), payloads(LARGE)
    with s.exceeding("limit.blobSize.error"):
        await Workflow(s, "-large").start(input=large)
        await workflow.call("SignalWorkflowExecution", signal_name="s", input=large)
        await s.call("SignalWithStartWorkflowExecution", signal_name="s", signal_input=large, **start_fields("w"))
        await s.call("QueryWorkflow", execution=workflow.execution, query={"query_type": "q", "query_args": large})
        await s.call("StartActivityExecution", **activity_fields(input=large))
        await s.call("TerminateActivityExecution", activity_id="a", reason=LARGE)
        await s.call("CreateSchedule", schedule_id="s", schedule=schedule(input=large))
        await s.post(f"/namespaces/{NAMESPACE}/workflows/{workflow.id}/signal/s", {"input": [LARGE]})
        await s.post(f"/namespaces/{NAMESPACE}/task-queues/q/nexus-services/s/o", LARGE)
        await Workflow(s, "-huge").start(input=payloads("x" * (4 << 20)))

        await workflow.decide()
        query = asyncio.create_task(s.send("QueryWorkflow", execution=workflow.execution, query={"query_type": "q"}))
        answer = {"completed_type": "QUERY_RESULT_TYPE_ANSWERED", "query_result": large}
        await s.call("RespondQueryTaskCompleted", task_token=(await workflow.poll()).task_token, **answer)
        s.note("QueryWorkflow", await query)
    with s.exceeding("limit.memoSize.error"):
        await Workflow(s, "-memo").start(memo=memo(5000))
        await s.call("CreateSchedule", schedule_id="s", schedule=schedule(), memo=memo(5000))


@exceeds("limit.blobSize.error", "limit.memoSize.error")
async def test_payloads_in_commands(s):
    large = payloads(LARGE)
    for too_large in [
        complete(LARGE),
        command("fail_workflow_execution", failure=failure(LARGE)),
        schedule_activity("a", "q", input=large),
        marker(9000),
        child(input=large),
        signal(input=large),
        continue_as_new(input=large),
        command("modify_workflow_properties", upserted_memo=memo(9000)),
        command("upsert_workflow_search_attributes", search_attributes=attributes(A=LARGE)),
    ]:
        await s.commands("limit.blobSize.error", too_large)
    for too_large in [
        child(memo=memo(5000)),
        continue_as_new(memo=memo(5000)),
        command("modify_workflow_properties", upserted_memo=memo(5000)),
    ]:
        await s.commands("limit.memoSize.error", too_large)

    workflow = await s.started()
    await s.call("RespondWorkflowTaskFailed", task_token=(await workflow.poll()).task_token, failure=failure(LARGE))
    await workflow.history()


@exceeds("limit.blobSize.error", "limit.mutableStateActivityFailureSize.error")
async def test_reports_of_activities(s):
    large = payloads(LARGE)
    for rpc, fields in [
        ("RespondActivityTaskCompleted", {"result": large}),
        ("RespondActivityTaskCanceled", {"details": large}),
        ("RecordActivityTaskHeartbeat", {"details": large}),
        ("RespondActivityTaskFailed", {"failure": failure(LARGE)}),
        ("RespondActivityTaskFailed", {"failure": failure("small"), "last_heartbeat_details": large}),
        ("RespondActivityTaskFailed", {"failure": failure("é" * 400)}),
    ]:
        workflow = await s.started()
        await workflow.decide(schedule_activity("a", workflow.id, retry_policy={"initial_interval": HOUR}))
        await s.call(rpc, task_token=(await workflow.poll_activity()).task_token, **fields)
        await workflow.inspect()


@exceeds(
    "limit.numPendingActivities.error",
    "limit.numPendingChildExecutions.error",
    "limit.numPendingSignals.error",
    "limit.numPendingCancelRequests.error",
)
async def test_pending_commands(s):
    for key, build in {
        "limit.numPendingActivities.error": lambda name: schedule_activity(name, "q"),
        "limit.numPendingChildExecutions.error": child,
        "limit.numPendingSignals.error": signal,
        "limit.numPendingCancelRequests.error": cancel,
    }.items():
        await s.commands(key, *(build(f"pending-{number}") for number in range(LIMITS[key] + 1)))


@exceeds(
    "limit.historyCount.error",
    "limit.historySize.error",
    "limit.mutableStateSize.error",
    "system.transactionSizeLimit",
)
async def test_size_of_a_run(s):
    await s.commands("limit.historyCount.error", *[marker()] * 150)
    await s.commands("system.transactionSizeLimit", *[marker(7000)] * 9)

    # The servers count a few bytes differently, so each step is far larger than that.
    workflow = await s.started()
    for _ in range(3):
        await workflow.decide(*[marker(7000)] * 7, force_create_new_workflow_task=True)
    with s.exceeding("limit.historySize.error"):
        await workflow.signal()
    await workflow.history()

    workflow = await s.started()
    await workflow.decide(*(schedule_activity(str(number), workflow.id) for number in range(6)))
    with s.exceeding("limit.mutableStateSize.error"):
        for _ in range(6):
            task = await workflow.poll_activity()
            await s.call("RecordActivityTaskHeartbeat", task_token=task.task_token, details=payloads("x" * 7000))
    await workflow.history()


@exceeds(
    "frontend.searchAttributesNumberOfKeysLimit",
    "frontend.searchAttributesSizeOfValueLimit",
    "frontend.searchAttributesTotalSizeLimit",
)
async def test_search_attributes(s):
    for key, too_large in {
        "frontend.searchAttributesNumberOfKeysLimit": attributes(A="", B="", C="", D=""),
        "frontend.searchAttributesSizeOfValueLimit": attributes(A="x" * 700),
        "frontend.searchAttributesTotalSizeLimit": attributes(A="x" * 550, B="x" * 550, C="x" * 550),
    }.items():
        with s.exceeding(key):
            await Workflow(s).start(search_attributes=too_large)
            await s.call("StartActivityExecution", **activity_fields(search_attributes=too_large))
        await s.commands(key, command("upsert_workflow_search_attributes", search_attributes=too_large))
        await s.commands(key, child(search_attributes=too_large))
        await s.commands(key, continue_as_new(search_attributes=too_large))


@exceeds(
    "system.maxCallbacksPerWorkflow",
    "frontend.callbackURLMaxLength",
    "frontend.callbackHeaderMaxLength",
    "frontend.maxlinksPerRequest",
    "frontend.linkMaxSize",
)
async def test_callbacks_and_links(s):
    for key, fields in {
        "system.maxCallbacksPerWorkflow": {"completion_callbacks": [callback()] * 3},
        "frontend.callbackURLMaxLength": {"completion_callbacks": [callback("x" * 100)]},
        "frontend.callbackHeaderMaxLength": {"completion_callbacks": [callback(key="x" * 100)]},
        "frontend.maxlinksPerRequest": {"links": [link("a"), link("b"), link("c")]},
        "frontend.linkMaxSize": {"links": [link("x" * 150)]},
    }.items():
        with s.exceeding("callback.maxPerExecution" if IS_NEWER and "maxCallbacks" in key else key):
            await Workflow(s).start(**fields)

    workflow = await s.started(completion_callbacks=[callback()] * 2)
    attach = {"attach_request_id": True, "attach_completion_callbacks": True}
    existing = {"workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING"}
    with s.exceeding("system.maxCallbacksPerWorkflow"):
        await workflow.start(completion_callbacks=[callback()], on_conflict_options=attach, **existing)


@exceeds(
    "history.maximumSignalsPerExecution",
    "history.MaxBufferedQueryCount",
    silently=["history.maximumBufferedEventsBatch", "history.maximumBufferedEventsSizeInBytes"],
)
async def test_signals_and_queries(s):
    workflow = await s.started()
    await workflow.poll()
    with s.exceeding("history.maximumSignalsPerExecution"):
        for _ in range(26):
            await workflow.signal()
    await workflow.history()

    workflow = await s.started()
    await workflow.poll()
    for _ in range(3):
        await workflow.call("SignalWorkflowExecution", signal_name="s", input=payloads("x" * 7000))
    await workflow.history()

    workflow = await s.started()
    # Without a command, this would be a heartbeat, which has a limit of one second here.
    await workflow.decide(marker(), force_create_new_workflow_task=True)
    await workflow.poll()
    with s.exceeding("history.MaxBufferedQueryCount"):
        query = {"execution": workflow.execution, "query": {"query_type": "q"}}
        await s.first_error(s.send("QueryWorkflow", **query) for _ in range(2))


@exceeds("history.workflowTaskHeartbeatTimeout", silently=["history.historyMaxAutoResetPoints"])
async def test_workflow_tasks(s):
    workflow = await s.started()
    task = await workflow.poll()
    # The limit counts from the time at which the task was scheduled.
    await asyncio.sleep(1.1)
    with s.exceeding("history.workflowTaskHeartbeatTimeout"):
        await workflow.respond(task, force_create_new_workflow_task=True)
    await workflow.history()

    workflow = await s.started()
    for checksum in "abc":
        await workflow.decide(marker(), binary_checksum=checksum, force_create_new_workflow_task=True)
    await workflow.describe()


@exceeds("history.maxInFlightUpdates", "history.maxInFlightUpdatePayloads", "history.maxTotalUpdates")
async def test_updates(s):
    def update(workflow, update_id, size=0):
        fields = update_fields(workflow, update_id, "COMPLETED")
        fields["request"]["input"]["args"] = payloads("x" * size)
        return fields

    workflow = await s.started()
    with s.exceeding("history.maxInFlightUpdates"):
        await s.first_error(s.send("UpdateWorkflowExecution", **update(workflow, name)) for name in "abc")
    workflow = await s.started()
    with s.exceeding("history.maxInFlightUpdatePayloads"):
        await s.call("UpdateWorkflowExecution", **update(workflow, "large", 7000))

    await workflow.decide()
    for number in range(LIMITS["history.maxTotalUpdates"]):
        fields = update(workflow, str(number))
        call = asyncio.create_task(s.send("UpdateWorkflowExecution", **fields))
        task = await workflow.poll()
        await workflow.respond(
            task, messages=update_messages(task.messages[0], Request(**fields["request"]), str(number))
        )
        await call
    with s.exceeding("history.maxTotalUpdates"):
        await s.call("UpdateWorkflowExecution", **update(workflow, "last"))


@exceeds(
    f"{NEXUS}.operation.concurrency",
    f"{NEXUS}.service.name.length",
    f"{NEXUS}.operation.name.length",
    f"{NEXUS}.operation.token.length",
    f"{NEXUS}.header.size",
    silently=[f"{NEXUS}.scheduleToCloseTimeout"],
)
async def test_nexus_operations(s):
    caller = Caller(s)
    await caller.begin()

    def operation(**fields):
        fields = {"endpoint": caller.id, "service": "s", "operation": "o"} | fields
        return command("schedule_nexus_operation", **fields)

    await caller.decide(operation(schedule_to_close_timeout=HOUR))
    task = await caller.take()
    with s.exceeding(f"{NEXUS}.operation.token.length"):
        await caller.answer(task, start_operation={"async_success": {"operation_token": "x" * 21}})
    await caller.answer(task, start_operation={"sync_success": {"payload": payload(LARGE)}})
    await caller.decide(operation())
    task = await caller.take()
    await caller.answer(task, start_operation={"async_success": {"operation_token": "t"}})
    await caller.wait_for("nexus_operation_started")
    headers = dict(task.request.start_operation.callback_header) | {"Nexus-Operation-State": "succeeded"}
    path = f"/namespaces/{NAMESPACE}/nexus/callback"
    with s.exceeding("limit.blobSize.error"):
        await s.post(path, LARGE, headers)
    with s.exceeding(f"{NEXUS}.operation.token.length"):
        await s.post(path, 1, headers | {"Nexus-Operation-Token": "x" * 21})
    await caller.history()

    await s.commands(f"{NEXUS}.operation.concurrency", *[operation()] * 3)
    await s.commands(f"{NEXUS}.service.name.length", operation(service="x" * 21))
    await s.commands(f"{NEXUS}.operation.name.length", operation(operation="x" * 21))
    await s.commands(f"{NEXUS}.header.size", operation(nexus_header={"key": "x" * 100}))
    await s.commands("limit.blobSize.error", operation(input=payload(LARGE)))


@exceeds(
    "limit.endpointNameMaxLength",
    "limit.endpointExternalURLMaxLength",
    "limit.endpointDescriptionMaxSize",
    "limit.endpointListMaxPageSize",
    "system.namespaceMinRetentionLocal",
    "frontend.maxBadBinaries",
    "frontend.maxWorkflowRulesPerNamespace",
    "frontend.MaxConcurrentBatchOperationPerNamespace",
    "frontend.visibilityArchivalQueryMaxPageSize",
    "matching.maxFairnessKeyWeightOverrides",
)
async def test_configuration(s):
    spec = {"name": "endpoint", "target": {"external": {"url": "http://127.0.0.1"}}}
    for key, fields in {
        "limit.endpointNameMaxLength": {"name": "x" * 61},
        "limit.endpointExternalURLMaxLength": {"target": {"external": {"url": "http://127.0.0.1/" + "x" * 60}}},
        "limit.endpointDescriptionMaxSize": {"description": payload("x" * 100)},
        "limit.maxIDLength": {"target": {"worker": {"namespace": NAMESPACE, "task_queue": LONG_ID}}},
    }.items():
        with s.exceeding(key):
            await s.call("CreateNexusEndpoint", spec=spec | fields)
    with s.exceeding("limit.endpointListMaxPageSize"):
        await s.call("ListNexusEndpoints", page_size=201)

    with s.exceeding("system.namespaceMinRetentionLocal"):
        await s.call("RegisterNamespace", namespace="brief", workflow_execution_retention_period=HOUR)
        await s.call("UpdateNamespace", config={"workflow_execution_retention_ttl": HOUR})
    with s.exceeding("frontend.maxBadBinaries"):
        await s.call("UpdateNamespace", config={"bad_binaries": {"binaries": {"one": {}, "two": {}}}})
    with s.exceeding("frontend.maxWorkflowRulesPerNamespace"):
        rule = {"activity_start": {"predicate": "ActivityType = 'None'"}, "actions": [{"activity_pause": {}}]}
        for name in "one", "two":
            await s.call("CreateWorkflowRule", spec=rule | {"id": name})
    with s.exceeding("frontend.MaxConcurrentBatchOperationPerNamespace"):
        job = {"job_id": "job", "reason": "why", "visibility_query": "WorkflowId = 'none'"}
        await s.call("StartBatchOperation", termination_operation={}, **job)
    with s.exceeding("frontend.visibilityArchivalQueryMaxPageSize"):
        await s.call("ListArchivedWorkflowExecutions", page_size=11)
    with s.exceeding("matching.maxFairnessKeyWeightOverrides"):
        queue = {"task_queue": s.name, "task_queue_type": "TASK_QUEUE_TYPE_ACTIVITY"}
        for keys in "abc", "ab", "c":
            await s.call("UpdateTaskQueueConfig", set_fairness_weight_overrides=dict.fromkeys(keys, 1), **queue)


@exceeds(
    "matching.maxDeployments",
    "matching.maxVersionsInDeployment",
    "matching.maxTaskQueuesInDeploymentVersion",
    "matching.maxVersionsInTaskQueue",
)
async def test_deployments(s):
    first, second, third = Deployment(s), Deployment(s), Deployment(s)
    second.name, third.name = "second", "third"

    def poll(deployment, build_id, queue):
        return s.send("PollWorkflowTaskQueue", task_queue={"name": queue}, **deployment.worker(build_id))

    # A queue may have one version more than its limit.
    polls = [await first.register("1"), await first.register("2"), asyncio.create_task(poll(second, "1", s.name))]
    version = {"deployment_version": second.version("1")}
    await s.wait("DescribeWorkerDeploymentVersion", lambda found: found.version_task_queues, **version)
    # Temporal counts a queue's versions in the queue, which learns of them in the background. Only a change of the
    # current version reports when it has arrived there.
    await first.promote("1")
    await first.promote("2")
    await second.promote("1")
    # Temporal counts the deployments in its visibility store.
    await s.wait("ListWorkerDeployments", lambda page: len(page.worker_deployments) == 2)

    rejected = {
        "matching.maxVersionsInDeployment": poll(first, "3", "one"),
        "matching.maxTaskQueuesInDeploymentVersion": poll(first, "1", "two"),
        "matching.maxVersionsInTaskQueue": poll(second, "2", s.name),
        "matching.maxDeployments": poll(third, "1", "three"),
    }
    for key, outcome in zip(rejected, await asyncio.gather(*rejected.values()), strict=True):
        with s.exceeding(key):
            s.note("PollWorkflowTaskQueue", outcome)
    for waiting in polls:
        waiting.cancel()


@pytest.mark.newer
@exceeds(
    "limit.userMetadataSummarySize",
    "limit.userMetadataDetailsSize",
    "callback.maxPerExecution",
    "system.maxCallbacksPerUpdateID",
    "chasm.maxLinksPerComponent",
    "nexusoperation.limit.reasonLength",
    "history.workflowTaskCompletionBufferSizeLimit",
)
async def test_limits_of_the_newer_release(s):
    for key, fields in {
        "limit.userMetadataSummarySize": {"user_metadata": {"summary": payload("x" * 400)}},
        "limit.userMetadataDetailsSize": {"user_metadata": {"details": payload("x" * 20_000)}},
        "callback.maxPerExecution": {"completion_callbacks": [callback()] * 3},
    }.items():
        with s.exceeding(key):
            await s.call("StartActivityExecution", **activity_fields(**fields))

    await s.call("StartActivityExecution", **activity_fields(s.name, links=[link("a"), link("b")]))
    existing = {"id_conflict_policy": "ACTIVITY_ID_CONFLICT_POLICY_USE_EXISTING"}
    attach = {"on_conflict_options": {"attach_request_id": True, "attach_links": True}, "links": [link("c")]}
    with s.exceeding("chasm.maxLinksPerComponent"):
        await s.call("StartActivityExecution", **activity_fields(s.name, **existing, **attach))
    with s.exceeding("nexusoperation.limit.reasonLength"):
        await s.call("TerminateNexusOperationExecution", operation_id="o", reason="x" * 21)

    workflow = await s.started()
    await workflow.decide()
    fields = update_fields(workflow, "u", "ACCEPTED")
    fields["request"] |= {"request_id": "u", "completion_callbacks": [callback("a"), callback("b")]}
    update = asyncio.create_task(s.send("UpdateWorkflowExecution", **fields))
    poll = asyncio.create_task(s.peek("PollWorkflowTaskQueue", task_queue={"name": workflow.id}))
    await asyncio.wait([update, poll], return_when=asyncio.FIRST_COMPLETED)
    s.record("UpdateWorkflowExecution", {"reaches_worker": poll.done()}, "too many callbacks")
    if poll.done():
        task = poll.result()
        messages = update_messages(task.messages[0], Request(**fields["request"]), "u")
        rejection = await s.send("RespondWorkflowTaskCompleted", task_token=task.task_token, messages=messages)
    else:
        rejection = update.result()
    assert poll.done() == (s.server.name == "temporal")
    assert rejection.message == 'cannot attach more than 1 callbacks to update "u" (0 callbacks already attached)'
    for waiting in update, poll:
        waiting.cancel()
    with s.exceeding("system.maxCallbacksPerUpdateID"):
        s.note("the update or its acceptance", rejection)

    await s.commands("history.workflowTaskCompletionBufferSizeLimit", marker(2000), intermediate_page=True)


NODE_RATES = {
    "service": "frontend.rps",
    "namespace": "frontend.namespaceRPS",
    "visibility": "frontend.namespaceRPS.visibility",
    "changes": "frontend.namespaceRPS.namespaceReplicationInducingAPIs",
    "polls": "frontend.namespaceCount",
    "deployments": "frontend.globalNamespaceWorkerDeploymentReadRPS",
    "starts": "history.workflowIdReuseMinimalInterval",
}
CLUSTER_RATES = NODE_RATES | {
    "service": "frontend.globalRPS",
    "namespace": "frontend.globalNamespaceRPS",
    "visibility": "frontend.globalNamespaceRPS.visibility",
    "changes": "frontend.globalNamespaceRPS.namespaceReplicationInducingAPIs",
    "polls": "frontend.globalNamespaceCount",
}
exceeded.update(NODE_RATES.values(), CLUSTER_RATES.values())


@pytest.mark.parametrize(
    "keys", [NODE_RATES, pytest.param(CLUSTER_RATES, marks=pytest.mark.long)], ids=["node", "cluster"]
)
async def test_rates(keys, comparison, tmp_path):
    values = {"service": 40, "namespace": 10, "visibility": 1, "changes": 1, "polls": 1, "deployments": 1}
    settings = {keys[kind]: value for kind, value in values.items()}
    settings |= {keys["starts"]: "1h", "history.enableWorkflowIdReuseStartTimeValidation": True}

    async def flood(s, kind, text, calls, rpc, **fields):
        """Repeats a call in groups of `calls`, until an error contains `text`. Other limits may reject some before."""

        async def rejection():
            tasks = [asyncio.create_task(s.send(rpc, **fields)) for _ in range(calls)]
            # An admitted poll waits.
            until_done = asyncio.FIRST_COMPLETED if kind == "polls" else asyncio.ALL_COMPLETED
            done, waiting = await asyncio.wait(tasks, return_when=until_done)
            for task in waiting:
                task.cancel()
            outcomes = [task.result() for task in done]
            return next((error for error in outcomes if isinstance(error, RPCError) and text in error.message), None)

        with s.exceeding(keys[kind]):
            error = await until(rejection, f"{keys[kind]} on {s.server.name}", interval=0.02)
            s.note(rpc, error, "rate limit")

    async def script(s):
        start = start_fields("w", workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING")
        await flood(s, "starts", "Too many", 1, "StartWorkflowExecution", **start)
        await s.wait("TerminateWorkflowExecution", lambda _: True, workflow_execution={"workflow_id": "w"})
        await flood(s, "starts", "Too many", 1, "StartWorkflowExecution", **start)
        await flood(s, "polls", "poller", 2, "PollActivityTaskQueue", task_queue={"name": "q"})
        await flood(s, "deployments", "Read API", 2, "DescribeWorkerDeployment", deployment_name="d")
        if s.server.name == "bristlecone":
            # Temporal 1.31 names no scope, so the comparison with it would accept any.
            scope = s.transcript[-1].fields["error.ResourceExhaustedFailure.scope"]
            assert scope == "RESOURCE_EXHAUSTED_SCOPE_NAMESPACE"
        await flood(s, "visibility", "namespace rate", 4, "CountWorkflowExecutions")
        await flood(s, "changes", "namespace rate", 4, "UpdateNamespace")
        await flood(s, "namespace", "namespace rate", 25, "DescribeWorkflowExecution", execution={"workflow_id": "w"})
        await flood(s, "service", "service rate", 100, "GetClusterInfo")

    with limited_servers(settings, tmp_path) as servers:
        await run(servers, comparison, "rates", script, keys.values())
