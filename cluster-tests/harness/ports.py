"""Allocates ports on the loopback address."""

import contextlib
import itertools
import os
import socket

# Above the ports of scripts/cluster. Below the ephemeral range, so that no other socket takes the port of a node
# while that node is down.
PORTS = range(16_000, 31_000)
# Concurrent runs begin at different ports.
_numbers = itertools.count(os.getpid() * 503)


def free_port():
    """Returns an unused port. Successive calls return different ports."""
    for _ in PORTS:
        port = PORTS[next(_numbers) % len(PORTS)]
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RuntimeError("no port is free")


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
