"""Starts a Bristlecone, and as many Temporal servers with the same settings as the comparisons ask for.

Temporal is the CLI's development server, or the newer release's server if BRISTLECONE_TEMPORAL_SERVER has its path.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from temporalio.api.workflowservice.v1 import GetSystemInfoRequest, WorkflowServiceStub

from harness import TIMEOUT, DevServer, free_port
from harness.temporal import RELEASE, development_flags, temporal_server


@dataclass
class Server:
    name: str
    address: str
    http_url: str


@dataclass
class Servers:
    settings: dict[str, object]
    search_attributes: dict[str, str]
    ours: Server
    our_process: DevServer
    stack: ExitStack
    theirs: list[Server] = field(default_factory=list)

    def temporal(self, number: int) -> Server:
        """Returns the Temporal for a script's run with this number, from 0. A repeated run thus has a clean state."""
        while len(self.theirs) <= number:
            server = self.stack.enter_context(temporal_server(self.settings, search_attributes=self.search_attributes))
            require_release(server.address)
            self.theirs.append(Server("temporal", server.address, f"http://{server.http_address}"))
        return self.theirs[number]


@contextmanager
def start_servers(
    settings: dict[str, object], search_attributes: dict[str, str], directory: Path, *our_flags: str
) -> Generator[Servers]:
    http_port = free_port()
    flags = "--headless", "--ip=127.0.0.1", f"--http-port={http_port}", *development_flags(settings, search_attributes)
    with DevServer(*flags, *our_flags, directory=directory) as process, ExitStack() as stack:
        ours = Server("bristlecone", process.address, f"http://127.0.0.1:{http_port}")
        yield Servers(settings, search_attributes, ours, process, stack)


def require_release(address: str) -> None:
    """The recordings and the guide's tables are for one release, but any `temporal` may be on the path."""
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        version = WorkflowServiceStub(channel).GetSystemInfo(GetSystemInfoRequest(), TIMEOUT).server_version
    if not version.startswith(f"{RELEASE}."):
        raise RuntimeError(f"the comparison needs Temporal {RELEASE}, but the server is {version}")
