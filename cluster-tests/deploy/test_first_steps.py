"""Runs the commands of a new user's first pages in their order, each page in one shell."""

import os
import re
import sys

import pytest

from harness import PROGRAM, ROOT
from support import documented_commands, run

pytestmark = pytest.mark.long


def run_page(page, headings, tmp_path):
    script = "".join(block for heading in headings for block in documented_commands(page, heading))
    # The tests have no network, so they use the SDK that is installed already.
    script = re.sub(r"python3 -m venv .*", "", script).replace("/tmp/hello/bin/python", sys.executable)
    (tmp_path / "bristlecone").symlink_to(PROGRAM)
    # Skip Python's finalization: it crashes if one of the SDK's native threads is still inside a callback.
    (tmp_path / "sitecustomize.py").write_text("import atexit, os\natexit.register(os._exit, 0)\n")
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(tmp_path)}
    # The namespaces give the page its ports, and end the server that it leaves running.
    isolate = ["unshare", "--net", "--pid", "--kill-child"]
    return run(*isolate, "bash", "-ec", f"ip link set lo up\n{script}", cwd=ROOT, env=environment)


def test_quick_start(tmp_path):
    assert "order-1" in run_page("start/quick-start.md", ["Quick start", "Use the Temporal CLI"], tmp_path)


def test_first_workflow_with_and_without_tls(tmp_path):
    headings = ["Your first workflow", "Python", "With TLS and an API key"]
    # A reader may go on in the same shell, for example with another language.
    assert run_page("start/first-workflow.md", headings + headings[:2], tmp_path).count("Hello, Python!") == 3
