"""A secured node, and raw calls to it. Messages are built from the descriptors that the node itself serves."""

import functools
import hashlib
import json
import secrets
import signal
from contextlib import contextmanager

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, empty_pb2, message_factory, unknown_fields
from grpc import StatusCode

from harness import TIMEOUT, Cluster, eventually, unique

SERVICES = (
    "temporal.api.workflowservice.v1.WorkflowService",
    "temporal.api.operatorservice.v1.OperatorService",
    "bristlecone.admin.v1.AdminService",
)
# The roles in a namespace, and then the cluster's admin. No role may do what only a later one is meant for.
ROLES = ("read", "tasks", "write", "admin", "cluster")
CROSS_NAMESPACE = "system.enableCrossNamespaceCommands"
STORED_BYTES, OPEN_WORKFLOWS = "bristlecone.maxStoredBytes", "bristlecone.maxOpenWorkflows"
# A reset of more events than this, or of more KiB, is staged.
CHUNK_EVENTS = 16
# The settings of both this node and Temporal.
FEATURES = {
    CROSS_NAMESPACE: True,
    "frontend.WorkflowPauseEnabled": True,
    "frontend.MaxConcurrentBatchOperationPerNamespace": 100,
    "history.workflowIdReuseMinimalInterval": "0s",
}
SETTINGS = FEATURES | {
    # A takeover waits for one and a half of these intervals.
    "bristlecone.backupPointInterval": "1s",
    "bristlecone.resetChunkEvents": CHUNK_EVENTS,
    "component.nexusoperations.request.timeout": "120s",
    "history.enableSignalWithStartFromWorkflow": True,
}
DAY = {"seconds": 86400}
NO_PROXY = [("grpc.enable_http_proxy", 0)]


class Api:
    """The RPCs of a server, by their names. `pool` has the descriptors."""

    def __init__(self, channel, pool):
        self.channel, self.pool = channel, pool
        self.methods = {it.name: it for service in SERVICES for it in pool.FindServiceByName(service).methods}

    def message(self, name, /, **fields):
        return message_factory.GetMessageClass(self.pool.FindMessageTypeByName(name))(**fields)

    def bind(self, rpc, namespace, key, fields, timeout=TIMEOUT):
        """Returns a gRPC stub and the arguments for it. A request that has a namespace field gets `namespace`."""
        method = self.methods[rpc]
        named = {"namespace": namespace} if "namespace" in method.input_type.fields_by_name else {}
        request = self.message(method.input_type.full_name, **named | fields).SerializeToString()
        decode = message_factory.GetMessageClass(method.output_type).FromString
        stub = self.channel.unary_unary(f"/{method.containing_service.full_name}/{rpc}", None, decode)
        return stub, (request, timeout, bearer(key))


class Client:
    """Calls in one namespace, such as `client.ListSchedules()`. They raise `grpc.RpcError`."""

    def __init__(self, api, name, key=None):
        self.api, self.name, self.key = api, name, key
        # Whether Temporal runs the workflows.
        self.is_temporals = False

    def __getattr__(self, rpc):
        if rpc not in self.api.methods:
            raise AttributeError(rpc)
        return functools.partial(self.call, rpc)

    def call(self, rpc, timeout=TIMEOUT, /, **fields):
        """Retries only UNAVAILABLE, with which a stalled node may answer any call."""
        stub, arguments = self.api.bind(rpc, self.name, self.key, fields, timeout)

        def attempt():
            try:
                return stub(*arguments)
            except grpc.RpcError as error:
                assert error.code() != StatusCode.UNAVAILABLE, error.details()
                raise

        return eventually(attempt, rpc)

    def begin(self, rpc, /, **fields):
        """Returns the future of a call. Dropping it cancels the call."""
        stub, arguments = self.api.bind(rpc, self.name, self.key, fields)
        return stub.future(*arguments)

    def find(self, rpc, /, **fields):
        """Like `call`, but returns None instead of raising NOT_FOUND."""
        try:
            return self.call(rpc, **fields)
        except grpc.RpcError as error:
            if error.code() != StatusCode.NOT_FOUND:
                raise

    def register(self):
        self.RegisterNamespace(workflow_execution_retention_period=DAY)
        return self

    @functools.cached_property
    def id(self):
        return self.DescribeNamespace().namespace_info.id


class Namespace(Client):
    """A namespace of the node, as the cluster's admin sees it. It need not exist yet."""

    def __init__(self, server, name):
        super().__init__(server.api, name, server.admin_key)
        self.server, self.keys = server, {"cluster": server.admin_key}

    def key_of(self, role):
        """Returns an API key that has one of `ROLES`."""
        if role not in self.keys:
            id = secrets.token_hex(8)
            key = f"bck_{id}_{secrets.token_hex(32)}"
            digest = hashlib.sha256(key.encode()).digest()
            self.CreateApiKey(id=id, digest=digest, name=unique(role), role=role, namespaces=[self.name])
            self.keys[role] = key
        return self.keys[role]

    def usage(self):
        return self.DescribeUsage().namespaces[0]

    def migration(self):
        found = self.find("ListMigrations")
        return found.migrations[0].migration if found and found.migrations else None

    def phase(self):
        migration = self.migration()
        return enum_name(migration, "phase") if migration else "PHASE_UNSPECIFIED"

    def await_phase(self, phase):
        def check():
            assert self.phase() == phase, self.migration()
            return True

        eventually(check, phase)


class Server(Cluster):
    """One node with TLS, authorization and an audit log."""

    def __init__(self):
        super().__init__(size=1, dynamic_config=json.dumps(_entries(SETTINGS)))
        self.audit_log = self.directory / "audit.log"
        self.extra_flags = {"audit-log": self.audit_log}

    def __enter__(self):
        super().__enter__()
        credentials = grpc.ssl_channel_credentials((self.certs / "ca.crt").read_bytes())
        channel = grpc.secure_channel(self.address(), credentials, NO_PROXY)
        self.api = Api(channel, _reflect(channel, self.admin_key))
        self.admin = Namespace(self, "default")
        # Other tenants: one that attacks, and one that handles Nexus operations.
        self.intruder, self.handler = self.namespace("intruder"), self.namespace("handler")
        # Its operations stay pending, because the node has no callback URL to give to an external handler.
        self.idle_endpoint = self.endpoint({"external": {"url": "http://127.0.0.1:1"}}, any=True)
        return self

    def namespace(self, prefix="tenant"):
        return Namespace(self, unique(prefix)).register()

    def endpoint(self, target, **callers):
        """Creates a Nexus endpoint, and returns its name."""
        name = unique("endpoint")
        self.admin.CreateNexusEndpoint(spec={"name": name, "target": target})
        self.admin.SetEndpointCallers(endpoint=name, **callers)
        return name

    @contextmanager
    def setting(self, key, value, others=None):
        """Changes a setting, and any `others`, for a while.

        A value may be a dictionary of values by `Namespace`, with the default under None.
        """
        self._configure({key: value} | (others or {}))
        try:
            yield
        finally:
            self._configure({})

    def _configure(self, settings):
        # A quota that nothing reaches shows when the node has read the file.
        marker = (1 << 40) + secrets.randbits(32)
        settings = SETTINGS | settings | {STORED_BYTES: settings.get(STORED_BYTES, {}) | {self.admin: marker}}
        draft = self.directory / "draft"
        draft.write_text(json.dumps(_entries(settings)))
        draft.replace(self.dynamic_config)
        self.processes[1].send_signal(signal.SIGHUP)
        eventually(lambda: self.admin.usage().stored_bytes_max == marker, "the new settings", interval=0.02)


def bearer(key):
    return [("authorization", f"Bearer {key}")] if key else []


def enum_name(message, field):
    return message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number[getattr(message, field)].name


def _entries(settings):
    def entries(value):
        if not isinstance(value, dict):
            return [{"value": value}]
        return [{"value": each, "constraints": {"namespace": it.name} if it else {}} for it, each in value.items()]

    return {key: entries(value) for key, value in settings.items()}


def _reflect(channel, key):
    """Returns the descriptors of `SERVICES`. The numbers are those of the fields in gRPC's `reflection.proto`."""
    by_filename, by_symbol, files_response, first_file = 3, 4, 4, 1
    ask = channel.stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
    pool, known = descriptor_pool.DescriptorPool(), set()

    def field(encoded, number):
        fields = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(encoded))
        return next(it.data for it in fields if it.field_number == number)

    def add(number, name):
        [response] = ask(iter([bytes([number << 3 | 2, len(name)]) + name.encode()]), TIMEOUT, bearer(key))
        file = descriptor_pb2.FileDescriptorProto.FromString(field(field(response, files_response), first_file))
        for dependency in file.dependency:
            if dependency not in known:
                add(by_filename, dependency)
        known.add(file.name)
        pool.Add(file)

    for service in SERVICES:
        add(by_symbol, service)
    return pool
