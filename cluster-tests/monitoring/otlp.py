"""An OTLP receiver for both protocols, built on OpenTelemetry's own message definitions."""

import secrets
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.proto.trace.v1 import trace_pb2


@dataclass
class Span:
    trace_id: str
    id: str
    parent_id: str
    name: str
    attributes: dict
    resource: dict
    message: trace_pb2.Span

    @property
    def node(self):
        return self.resource["bristlecone.node.name"]

    @property
    def is_failed(self):
        return self.message.status.code == trace_pb2.Status.STATUS_CODE_ERROR


class Caller:
    """The span of a caller, in a new trace."""

    def __init__(self, flags="01"):
        self.trace_id, self.id = secrets.token_hex(16), secrets.token_hex(8)
        self.headers = {"traceparent": f"00-{self.trace_id}-{self.id}-{flags}", "tracestate": "vendor=1"}


class Receiver(trace_service_pb2_grpc.TraceServiceServicer):
    """Listens with the server certificate in `certs`, and requires a client certificate and the header `x-key`."""

    def __init__(self, certs, grpc_port, http_port):
        self.certs, self.grpc_port, self.http_port = certs, grpc_port, http_port
        self.key = secrets.token_hex(8)
        self.spans = []
        self.requests = []
        # While this is clear, gRPC exports hang, and each one sets `hanging`.
        self.responsive = threading.Event()
        self.responsive.set()
        self.hanging = threading.Event()
        self.servers = None

    def start(self):
        cert, key, ca = (self.certs / name for name in ("server.crt", "server.key", "client-ca.crt"))
        rpc = grpc.server(ThreadPoolExecutor(8))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self, rpc)
        credentials = grpc.ssl_server_credentials([(key.read_bytes(), cert.read_bytes())], ca.read_bytes(), True)
        rpc.add_secure_port(f"127.0.0.1:{self.grpc_port}", credentials)
        rpc.start()
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
        tls.load_cert_chain(cert, key)
        tls.verify_mode = ssl.CERT_REQUIRED
        http = ThreadingHTTPServer(("127.0.0.1", self.http_port), HttpHandler)
        http.socket = tls.wrap_socket(http.socket, server_side=True, do_handshake_on_connect=False)
        http.receiver = self
        threading.Thread(target=http.serve_forever, args=(0.05,), daemon=True).start()
        self.servers = rpc, http

    def stop(self):
        self.responsive.set()
        if self.servers:
            (rpc, http), self.servers = self.servers, None
            rpc.stop(0).wait()
            http.shutdown()
            http.server_close()

    def trace(self, trace_id):
        return [span for span in list(self.spans) if span.trace_id == trace_id]

    def of_workflow(self, workflow_id):
        return [span for span in list(self.spans) if span.attributes.get("temporalWorkflowID") == workflow_id]

    def paths(self, caller):
        """Returns the path from `caller` to each span of its trace whose ancestors have all arrived."""
        spans, paths = self.trace(caller.trace_id), []

        def descend(path, parent_id):
            for span in spans:
                if span.parent_id == parent_id:
                    paths.append([*path, span])
                    descend([*path, span], span.id)

        descend([], caller.id)
        return paths

    def Export(self, request, context):
        if not self.responsive.is_set():
            self.hanging.set()
            self.responsive.wait()
        if not self.accept(request, dict(context.invocation_metadata()).get("x-key")):
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong key")
        return trace_service_pb2.ExportTraceServiceResponse()

    def accept(self, request, key):
        if key != self.key:
            return False
        self.requests.append(request.SerializeToString())
        for batch in request.resource_spans:
            resource = values(batch.resource.attributes)
            for span in (span for scope in batch.scope_spans for span in scope.spans):
                ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
                self.spans.append(Span(*ids, span.name, values(span.attributes), resource, span))
        return True


class HttpHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_otlp = (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
        request = trace_service_pb2.ExportTraceServiceRequest.FromString(body)
        self.send_response(200 if is_otlp and self.server.receiver.accept(request, self.headers["x-key"]) else 400)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def values(attributes):
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}
