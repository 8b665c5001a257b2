"""Starts the servers of all Python tests, and waits for conditions. `python -m harness` runs pytest; see plugin.py.

The first tier uses this package, so it may import only what requirements.txt lists.
"""

from harness.cluster import NODES, Cluster, node_ports
from harness.dev_server import DevServer, launch_environment, start_dev_server
from harness.environment import IS_FULL, PROGRAM, ROOT, SEED, TOOLS, inherited_variables
from harness.errors import TRANSIENT_CODES, RpcError
from harness.oidc import OidcProvider
from harness.ports import free_port, is_listening
from harness.process import Endpoint, Process, unique
from harness.sdk import WORKFLOW_OPTIONS, BlockingClient
from harness.wait import TIMEOUT, eventually, until

__all__ = [
    "IS_FULL",
    "NODES",
    "PROGRAM",
    "ROOT",
    "SEED",
    "TIMEOUT",
    "TOOLS",
    "TRANSIENT_CODES",
    "WORKFLOW_OPTIONS",
    "BlockingClient",
    "Cluster",
    "DevServer",
    "Endpoint",
    "OidcProvider",
    "Process",
    "RpcError",
    "eventually",
    "free_port",
    "inherited_variables",
    "is_listening",
    "launch_environment",
    "node_ports",
    "start_dev_server",
    "unique",
    "until",
]
