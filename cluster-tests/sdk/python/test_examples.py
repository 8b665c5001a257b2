"""Runs the files in docs/examples the way the documentation tells readers to."""

import asyncio
import contextlib
import importlib
import os
import re
import shutil
import sys

import pytest
from temporalio.client import Client
from temporalio.service import RetryConfig, RPCError
from temporalio.worker import Worker

from conftest import NODES, until
from harness import PROGRAM, ROOT, start_dev_server

pytestmark = pytest.mark.long

EXAMPLES = ROOT / "docs" / "examples"
AGENT_LIMITS = re.findall(r"--dynamic-config-value=\S+", (ROOT / "docs" / "use" / "ai-agents.md").read_text())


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


async def test_agent_streams_its_answer_about_a_large_document():
    async with await start_dev_server(dev_server_extra_args=AGENT_LIMITS) as server:
        env = os.environ | {"TEMPORAL_ADDRESS": server.client.service_client.config.target_host}
        async with running(sys.executable, EXAMPLES / "python" / "agent.py", env=env) as agent:
            # The SDK also prints warnings about the payload's size.
            output = (await agent.stdout.read()).decode()
            assert output.count("The document has 3000000 characters.\n") == 25, output


@pytest.mark.parametrize(("flags", "served"), [([], 10), (AGENT_LIMITS, 25)], ids=["default", "raised"])
async def test_agent_subscribers_wait_or_are_told_the_limit(flags, served, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES / "python")
    example = importlib.import_module("agent")
    async with (
        await start_dev_server(dev_server_extra_args=flags) as server,
        Worker(server.client, task_queue="q", workflows=[example.Agent], activities=[example.answer]),
    ):
        address = server.client.service_client.config.target_host
        client = await Client.connect(address, retry_config=RetryConfig(max_retries=1))
        agent = await server.client.start_workflow(example.Agent.run, id="agent", task_queue="q")
        subscribers = [asyncio.create_task(example.subscribe(client, agent.id)) for _ in range(25)]

        async def all_wait_or_have_failed():
            events = (await agent.fetch_history()).events
            waiting = sum(event.HasField("workflow_execution_update_accepted_event_attributes") for event in events)
            return waiting + sum(subscriber.done() for subscriber in subscribers) == 25

        await until(all_wait_or_have_failed)
        await agent.signal(example.Agent.ask, "four")
        outcomes = await asyncio.gather(*subscribers, return_exceptions=True)
        assert outcomes.count("The document has 4 characters.") == served, outcomes
        errors = [outcome.message for outcome in outcomes if isinstance(outcome, RPCError)]
        too_many = f"limit on number of concurrent in-flight updates has been reached ({served})"
        assert errors == [too_many] * (25 - served)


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
