"""Runs the files in docs/examples the way the documentation tells readers to."""

import asyncio
import contextlib
import os
import shutil
import sys

import pytest

from conftest import NODES, until
from harness import PROGRAM, ROOT, start_dev_server

EXAMPLES = ROOT / "docs" / "examples"


@contextlib.asynccontextmanager
async def running(*command, **options):
    """Starts a process with its output piped, and kills it on exit if it is still running."""
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def output_of(process):
    """Waits for a process to succeed and returns its output."""
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output


@contextlib.asynccontextmanager
async def cli_example(script):
    """Runs a script of `temporal` commands against a new development server. Yields a client and the output."""
    if not shutil.which("temporal"):
        pytest.skip("the temporal CLI is missing: install it, or micromamba")
    async with await start_dev_server() as server:
        env = os.environ | {"TEMPORAL_ADDRESS": server.client.service_client.config.target_host}
        async with running("sh", "-e", EXAMPLES / script, env=env) as shell:
            yield server.client, await output_of(shell)


async def test_first_workflow():
    env = os.environ | {"TEMPORAL_ADDRESS": NODES[0]}
    async with running(sys.executable, EXAMPLES / "python" / "hello.py", env=env) as hello:
        assert await hello.stdout.readline() == b"Hello, Python!\n"


async def test_workflow_commands():
    async with cli_example("workflows.sh") as (_, output):
        assert "WorkflowExecutionStarted" in output
        assert "Total: 1" in output


async def test_schedule_commands():
    async with cli_example("schedules.sh") as (client, _):

        async def backfill_outlives_the_schedule():
            ids = {run.id async for run in client.list_workflows("ExecutionStatus = 'Running'")}
            return ids >= {f"report-2026-01-0{day}T07:00:00Z" for day in range(5, 10)}

        await until(backfill_outlives_the_schedule)


async def test_configuration_files_are_valid():
    async with running(
        PROGRAM, "config", "validate", EXAMPLES / "node.toml", EXAMPLES / "dynamic-config.yaml"
    ) as check:
        await output_of(check)
