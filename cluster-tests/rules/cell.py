"""What a way is given to prepare one cell of the table, and the attempt that it returns."""

import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, field

import grpc
from grpc import StatusCode

from harness import eventually, unique
from moves import Move
from runs import Workflow, payload
from server import Namespace, bearer

# Whatever runs on this queue acts as a batch job.
INTERNAL_QUEUE = "temporal-sys-per-ns-tq"
HTTP_CODES = {
    400: StatusCode.INVALID_ARGUMENT,
    403: StatusCode.PERMISSION_DENIED,
    404: StatusCode.NOT_FOUND,
    429: StatusCode.RESOURCE_EXHAUSTED,
    503: StatusCode.UNAVAILABLE,
}


class Cell:
    """A way acts from the namespace `home` on its *subject*, which has the id `id` in `namespace`.

    The two namespaces differ only in a test of isolation. `payload`, `queue` and `unless_invalid` put the other rules
    to the test, so a way uses them in its attempt, and not in its preparation.
    """

    def __init__(self, scene):
        self.scene, self.server, self.id = scene, scene.server, unique("subject")
        self.payload = payload(scene.payload_bytes)
        self.payloads = {"payloads": [self.payload]}
        self.queue = self.unless_invalid(self.id, INTERNAL_QUEUE)
        self.place(scene.namespace)

    def place(self, namespace):
        self.namespace, self.home = namespace, self.scene.intruder or namespace
        self.subject = Workflow(namespace, self.id)

    def new_move(self):
        return Move(self.server, self.scene.temporal, self.scene.stack).register_there()

    def unless_invalid(self, valid, invalid):
        return invalid if self.scene.is_invalid else valid

    def run_id(self, run):
        return self.unless_invalid(run.run_id, "not a UUID")

    def execution(self):
        return {"workflow_id": self.id, "run_id": self.run_id(self.subject)}

    def token(self, task):
        return self.unless_invalid(task.task_token, task.task_token[:-1])


@dataclass
class Attempt:
    """A call that is meant to have an effect on the subject."""

    rpc: str
    fields: dict
    has_effect: Callable
    # If the work continues after the response: whether the server has finished it, or found that it cannot.
    has_ended: Callable = lambda: True
    # The requests that precede `fields`, if the way takes several calls.
    earlier: list = field(default_factory=list)
    # The call waits for a task or a worker.
    is_long: bool = False
    # The namespace that is called, if it is not the cell's `home`.
    caller: Namespace | None = None
    # Calls that must not be dropped while the cell is in use.
    pending: list = field(default_factory=list)

    def send(self, namespace, key, timeout, expects_effect=False):
        """Returns the status code and its message."""
        try:
            for fields in [*self.earlier, self.fields]:
                stub, arguments = namespace.api.bind(self.rpc, namespace.name, key, fields, timeout)
                if self.is_long and expects_effect:
                    self._await_effect(stub.future(*arguments))
                else:
                    stub(*arguments)
        except grpc.RpcError as error:
            return error.code(), error.details()
        return StatusCode.OK, ""

    def _await_effect(self, call):
        self.pending.append(call)
        eventually(lambda: call.result() if call.done() else self.has_effect(), "a response or the effect")


class HttpAttempt(Attempt):
    """`rpc` is a path below the namespace's, and `fields` has the `headers` and the `data`."""

    def send(self, namespace, key, timeout, expects_effect=False):
        url = f"https://{namespace.server.address(port='http')}/namespaces/{namespace.name}/{self.rpc}"
        request = urllib.request.Request(url, self.fields["data"], self.fields["headers"] | dict(bearer(key)))
        try:
            with namespace.server.http.open(request, timeout=timeout):
                return StatusCode.OK, ""
        except urllib.error.HTTPError as error:
            return HTTP_CODES.get(error.code, StatusCode.UNKNOWN), error.read().decode()
