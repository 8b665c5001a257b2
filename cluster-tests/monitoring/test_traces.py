"""Traces from a secured three-node cluster, as an OTLP receiver gets them."""

import base64
import json
import re
import urllib.error
import urllib.request
from datetime import timedelta

import grpc
import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span as SpanMessage
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from temporalio import activity, workflow
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.contrib.opentelemetry import TracingInterceptor

from harness import NODES, TIMEOUT, TRANSIENT_CODES, BlockingClient, RpcError, eventually, unique
from monitored import MonitoredCluster
from otlp import Caller, Receiver

pytestmark = pytest.mark.long

SERVICE = "temporal.api.workflowservice.v1.WorkflowService"
# In payloads, queries and error messages. It must never reach the receiver.
SECRET = "confidential"
INPUT = {"payloads": [{"metadata": {"encoding": b"json/plain"}, "data": json.dumps(SECRET).encode()}]}


class TracedCluster(MonitoredCluster):
    """Node 1 exports over gRPC and node 2 over HTTP, both only the traces of callers. Node 3 has only the standard
    variables, and so traces every call."""

    PORT_NAMES = (*MonitoredCluster.PORT_NAMES, "otlp")

    def __init__(self):
        super().__init__()
        self.receiver = Receiver(self.certs, self.ports[1]["otlp"], self.ports[2]["otlp"])
        self.headers_file = self.directory / "otlp-headers"
        self.headers_file.write_text(f"x-key={self.receiver.key}\n")
        self.identity = self.certs / "clients" / "admin.crt", self.certs / "clients" / "admin.key"
        credentials = grpc.ssl_channel_credentials((self.certs / "ca.crt").read_bytes())
        options = [("grpc.enable_http_proxy", 0)]
        self.channels = {n: grpc.secure_channel(self.address(n), credentials, options) for n in NODES}

    def flags(self, n):
        if n == 3:
            return super().flags(n)
        return super().flags(n) | {
            "otlp-endpoint": f"https://{self.address(n, 'otlp')}",
            "otlp-protocol": "grpc" if n == 1 else "http/protobuf",
            "otlp-sample-ratio": 0,
            "otlp-headers-file": self.headers_file,
            "otlp-ca": self.certs / "ca.crt",
            "otlp-cert": self.identity[0],
            "otlp-key": self.identity[1],
        }

    def environment(self, n):
        # With this timeout, a stalled test machine loses no spans, and a node that waits for an export never stops.
        variables = {"OTEL_EXPORTER_OTLP_TIMEOUT": "600000"}
        if n == 3:
            variables |= {
                "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": self.address(1, "otlp"),
                "OTEL_EXPORTER_OTLP_HEADERS": f"x-key={self.receiver.key}",
                "OTEL_EXPORTER_OTLP_CERTIFICATE": str(self.certs / "ca.crt"),
                "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE": str(self.identity[0]),
                "OTEL_EXPORTER_OTLP_CLIENT_KEY": str(self.identity[1]),
                "OTEL_EXPORTER_OTLP_COMPRESSION": "gzip",
                "OTEL_SERVICE_NAME": "workflows",
                "OTEL_RESOURCE_ATTRIBUTES": "deployment.environment.name=test",
            }
        return super().environment(n) | variables

    def call(self, n, method, headers, timeout=TIMEOUT, **fields):
        """Makes a gRPC call in the default namespace, and returns its status code. Raises `RpcError` if transient."""
        request = getattr(api, f"{method}Request")(namespace="default", **fields).SerializeToString()
        return self.call_path(n, f"/{SERVICE}/{method}", headers, request, timeout)

    def call_path(self, n, path, headers, request=b"", timeout=TIMEOUT):
        metadata = tuple(({"authorization": f"Bearer {self.admin_key}"} | headers).items())
        try:
            self.channels[n].unary_unary(path)(request, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            if error.code().value[0] in TRANSIENT_CODES:
                raise RpcError(error.code().value[0], error.details()) from None
            return error.code()
        return grpc.StatusCode.OK

    def send(self, n, path, headers, body=None):
        """Sends a request to the HTTP port, whatever its outcome."""
        headers = {"Authorization": f"Bearer {self.admin_key}", "Content-Type": "application/json"} | headers
        request = urllib.request.Request(f"https://{self.address(n, 'http')}{path}", body, headers)
        try:
            self.http.open(request, timeout=TIMEOUT).close()
        except urllib.error.HTTPError:
            pass

    def traced(self, action, *names):
        """Repeats `action(headers)` in new traces until one has a path of spans whose names end in `names`, and returns
        that path. A `...` stands for any spans."""
        pattern = "".join("(.*\n)*" if name is ... else f".*{re.escape(name)}\n" for name in names)
        callers = []

        def check():
            for path in (path for caller in callers for path in self.receiver.paths(caller)):
                if re.fullmatch(pattern, "".join(f"{span.name}\n" for span in path)):
                    return path
            callers.append(Caller())
            action(callers[-1].headers)

        return eventually(check, f"the spans {names}")

    def await_export(self, n):
        """Waits until the receiver has all spans that a node has ended so far."""
        self.traced(lambda headers: self.call(n, "DescribeNamespace", headers), "/DescribeNamespace")

    def metric(self, n, name):
        return float(re.search(rf"^{name} (\S+)$", self.get(n, "metrics", "/metrics")[1], re.MULTILINE)[1])

    def log(self, n):
        return self.log_file(n).read_text()


@pytest.fixture(scope="module")
def cluster():
    cluster = TracedCluster()
    cluster.receiver.start()
    try:
        with cluster:
            yield cluster
    finally:
        cluster.receiver.stop()


@pytest.fixture(autouse=True)
def no_secret_is_exported(cluster):
    yield
    exported = b"".join(cluster.receiver.requests)
    for secret in (SECRET.encode(), base64.b64encode(SECRET.encode()), cluster.admin_key.encode()):
        assert secret not in exported


def signal_with_start(cluster, n, headers, workflow_id):
    return cluster.call(
        n,
        "SignalWithStartWorkflowExecution",
        headers,
        workflow_id=workflow_id,
        workflow_type={"name": "Order"},
        task_queue={"name": "unpolled"},
        request_id=unique("request"),
        input=INPUT,
        signal_name="pay",
        signal_input=INPUT,
    )


def test_one_trace_crosses_two_nodes_and_reaches_the_commit(cluster):
    workflow_id = "订单" * 100

    def through_every_node(headers):
        for n in NODES:
            signal_with_start(cluster, n, headers, workflow_id)

    names = f"{SERVICE}/SignalWithStartWorkflowExecution", "bristlecone.node/Forward", "/Forward", "shard"
    path = cluster.traced(through_every_node, *names, "raft commit")
    call, client, server, shard, commit = path
    assert call.node == client.node != server.node == shard.node == commit.node
    assert [span.message.kind for span in path[:3]] == [
        SpanMessage.SPAN_KIND_SERVER,
        SpanMessage.SPAN_KIND_CLIENT,
        SpanMessage.SPAN_KIND_SERVER,
    ]
    assert client.attributes["bristlecone.peer.id"] == server.resource["bristlecone.node.id"]
    assert call.resource["bristlecone.cluster.id"] == server.resource["bristlecone.cluster.id"]
    assert call.resource["service.instance.id"] != server.resource["service.instance.id"]
    assert {span.message.trace_state for span in path} == {"vendor=1"}
    assert (call.attributes["rpc.system"], call.attributes["rpc.service"]) == ("grpc", SERVICE)
    assert call.attributes["temporalNamespace"] == "default"
    assert call.attributes["temporalWorkflowID"] == workflow_id[:85]
    assert commit.attributes["bristlecone.raft.group"] == shard.attributes["bristlecone.raft.group"]
    if not commit.is_failed:
        for key in ("raft.index", "batch.requests", "batch.bytes"):
            assert commit.attributes[f"bristlecone.{key}"] > 0

    # A parent ends after its children, so they have arrived too.
    phases = [span for span in cluster.receiver.trace(call.trace_id) if span.parent_id == shard.id]
    assert list(dict.fromkeys(span.name for span in phases)) == ["mailbox wait", "step", "raft commit"]
    times = [time for span in phases for time in (span.message.start_time_unix_nano, span.message.end_time_unix_nano)]
    times = [shard.message.start_time_unix_nano, *times, shard.message.end_time_unix_nano]
    assert times == sorted(times)


def test_reads_searches_and_the_other_apis(cluster):
    workflow_id = unique("read")
    eventually(lambda: signal_with_start(cluster, 1, {}, workflow_id), "a workflow")

    def describe(headers):
        cluster.send(2, f"/api/v1/namespaces/default/workflows/{workflow_id}", headers)

    call = cluster.traced(describe, "/DescribeWorkflowExecution", ..., "shard", "raft read barrier")[0]
    assert (call.node, call.resource["service.name"]) == ("n2", "bristlecone")

    def search(headers):
        for n in NODES:
            cluster.call(n, "ListWorkflowExecutions", headers, query=f"WorkflowType = '{SECRET}'")

    cluster.traced(search, "/ListWorkflowExecutions", "visibility query", "/Search", "/Search", "visibility search")

    def start_operation(headers):
        path = "/namespaces/default/task-queues/unpolled/nexus-services/shop/order"
        cluster.send(1, path, headers | {"Request-Timeout": "100ms"}, json.dumps(SECRET).encode())

    [call] = cluster.traced(start_operation, "NexusService/StartNexusOperation")
    assert call.attributes["rpc.system"] == "nexus"

    status = "/bristlecone.admin.v1.AdminService/ClusterStatus"
    cluster.traced(lambda headers: cluster.call_path(1, status, headers), "AdminService/ClusterStatus")


def test_a_rejection_has_its_code_but_not_its_message(cluster):
    def search(headers):
        return cluster.call(1, "CountWorkflowExecutions", headers, query=f"{SECRET} = 1")

    def rejected():
        [call] = cluster.traced(search, "/CountWorkflowExecutions")
        return call.attributes["rpc.grpc.status_code"] == 3 and call

    assert not eventually(rejected, "INVALID_ARGUMENT").is_failed


@activity.defn
async def charge(card: str) -> str:
    return card


@workflow.defn
class Order:
    def __init__(self):
        self.is_shipped = False

    @workflow.run
    async def run(self, card: str) -> str:
        await workflow.wait_condition(lambda: self.is_shipped)
        return await workflow.execute_activity(charge, card, start_to_close_timeout=timedelta(seconds=10))

    @workflow.signal
    def ship(self):
        self.is_shipped = True

    @workflow.query
    def status(self) -> str:
        return SECRET

    @workflow.update
    def amend(self, note: str) -> str:
        return note


def test_the_sdks_interceptor_is_enough(cluster):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    client = BlockingClient(cluster)
    client.sdk = Client(**client.sdk.config() | {"interceptors": [TracingInterceptor(provider.get_tracer("test"))]})
    queue = unique("orders")
    options = {"id": queue, "task_queue": queue, "id_conflict_policy": WorkflowIDConflictPolicy.USE_EXISTING}

    async def order():
        handle = await client.sdk.start_workflow(Order.run, SECRET, **options)
        await handle.query(Order.status)
        await handle.execute_update(Order.amend, SECRET)
        start = WithStartWorkflowOperation(Order.run, SECRET, **options)
        await client.sdk.execute_update_with_start_workflow(Order.amend, SECRET, start_workflow_operation=start)
        await client.sdk.start_workflow(Order.run, SECRET, start_signal="unknown", **options)
        await handle.signal(Order.ship)
        await handle.result()
        return handle.result_run_id

    try:
        # An eager activity skips its task queue, and so has no span for its dispatch.
        client.start_worker(queue, workflows=[Order], activities=[charge], disable_eager_activity_execution=True)
        run_id = client.run(order())
    finally:
        client.close()

    def children(parent):
        ids = {f"{span.context.span_id:016x}" for span in exporter.get_finished_spans() if span.name == parent}
        return [span for span in list(cluster.receiver.spans) if span.parent_id in ids]

    for parent, name, attributes in [
        ("StartWorkflow:Order", f"{SERVICE}/StartWorkflowExecution", {"temporalRunID": run_id}),
        ("StartWorkflow:Order", "task dispatch", {"temporalRunID": run_id}),
        ("QueryWorkflow:status", f"{SERVICE}/QueryWorkflow", {"user_agent.name": "temporal-python"}),
        ("StartWorkflowUpdate:amend", f"{SERVICE}/UpdateWorkflowExecution", {"rpc.grpc.status_code": 0}),
        ("StartUpdateWithStartWorkflow:Order", f"{SERVICE}/ExecuteMultiOperation", {}),
        ("SignalWithStartWorkflow:Order", f"{SERVICE}/SignalWithStartWorkflowExecution", {}),
        ("SignalWorkflow:ship", f"{SERVICE}/SignalWorkflowExecution", {}),
        ("StartActivity:charge", "task dispatch", {"temporalActivityID": "1"}),
    ]:
        wanted = (attributes | {"temporalWorkflowID": queue}).items()
        eventually(
            lambda name=name, wanted=wanted, parent=parent: any(
                span.name == name and wanted <= span.attributes.items() for span in children(parent)
            ),
            f"{name} under {parent}",
        )


def test_a_poll_that_gets_a_task_shows_its_start_and_its_wait(cluster):
    queue = unique("polled")

    def start_and_poll(headers):
        run = {"workflow_id": unique("polled"), "workflow_type": {"name": "Order"}, "request_id": unique("request")}
        cluster.call(1, "StartWorkflowExecution", {}, task_queue={"name": queue}, **run)
        cluster.call(2, "PollWorkflowTaskQueue", headers, timeout=15, task_queue={"name": queue})

    # Node 2 may lead no shard for a while after a stall, and then forwards every start of a task.
    poll, *_ = cluster.traced(start_and_poll, "/PollWorkflowTaskQueue", ..., "shard", "step")
    assert poll.attributes["temporalTaskQueue"] == queue
    cluster.traced(start_and_poll, "/PollWorkflowTaskQueue", "task dispatch")


def test_idle_anonymous_and_unsampled_calls_leave_no_spans(cluster):
    idle, anonymous, health, unsampled, workflow_id = Caller(), Caller(), Caller(), Caller(flags="00"), unique("quiet")
    history = {"execution": {"workflow_id": workflow_id}, "wait_new_event": True}
    for call in (
        lambda: cluster.call(3, "PollActivityTaskQueue", idle.headers, timeout=2.2, task_queue={"name": "idle"}),
        lambda: cluster.call(3, "DescribeNamespace", anonymous.headers | {"authorization": "Bearer wrong"}),
        lambda: cluster.call_path(3, "/grpc.health.v1.Health/Check", health.headers),
        lambda: signal_with_start(cluster, 3, unsampled.headers, workflow_id),
        lambda: cluster.call(3, "GetWorkflowExecutionHistory", {}, **history),
        # This node has a ratio of 0.
        lambda: signal_with_start(cluster, 1, {}, workflow_id),
    ):
        eventually(call, "a response")
    for n in (1, 3):
        cluster.await_export(n)
    # A poll that an overloaded node rejects is exported.
    assert 0 not in [span.attributes.get("rpc.grpc.status_code") for span in cluster.receiver.trace(idle.trace_id)]
    assert not [span for caller in (anonymous, health, unsampled) for span in cluster.receiver.trace(caller.trace_id)]
    assert not cluster.receiver.of_workflow(workflow_id)


def test_the_standard_variables_configure_a_node_and_a_malformed_context_starts_a_new_trace(cluster):
    workflow_id = unique("root")
    malformed = {"traceparent": "00-1-1-01", "tracestate": "=" * 2_000}
    assert eventually(lambda: signal_with_start(cluster, 3, malformed, workflow_id), "a start") == grpc.StatusCode.OK
    cluster.await_export(3)
    root, *_ = cluster.receiver.of_workflow(workflow_id)
    assert (root.parent_id, root.message.trace_state) == ("", "")
    assert (root.resource["service.name"], root.resource["deployment.environment.name"]) == ("workflows", "test")
    assert "OTEL_EXPORTER_OTLP_COMPRESSION has no effect" in cluster.log(3)
    assert cluster.receiver.key not in cluster.log(3)


def test_a_hung_collector_delays_neither_calls_nor_a_stop(cluster):
    receiver = cluster.receiver
    receiver.responsive.clear()

    def call():
        return signal_with_start(cluster, 3, Caller().headers, unique("hung")) == grpc.StatusCode.OK

    eventually(lambda: call() and receiver.hanging.is_set(), "an export to hang")
    eventually(call, "a call")
    node = cluster.processes.pop(3)
    node.terminate()
    try:
        assert node.wait(TIMEOUT) == 0
    finally:
        node.kill()
        receiver.responsive.set()
    assert "did not accept the last spans in time" in cluster.log(3)


def test_export_resumes_with_rotated_credentials_after_an_outage(cluster):
    receiver = cluster.receiver
    receiver.stop()

    def have_failed():
        for n in (1, 2):
            cluster.call(n, "DescribeNamespace", Caller().headers)
        return all(cluster.metric(n, "trace_spans_failed") > 0 for n in (1, 2))

    eventually(have_failed, "exports to fail")
    receiver.key = unique("rotated")
    cluster.headers_file.write_text(f"x-key={receiver.key}\n")
    receiver.start()
    for n in (1, 2):
        cluster.await_export(n)
        eventually(lambda n=n: cluster.metric(n, "trace_spans_exported") > 0, "the metric")
        eventually(lambda n=n: "trace export resumed" in cluster.log(n), "the log line")
        assert "failed to export spans" in cluster.log(n)
