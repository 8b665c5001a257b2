"""Archived workflows, as the SDK, the `temporal` CLI and the SDK's replayer see them after their retention."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from temporalio.client import WorkflowHistory
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner

import workflows
from conftest import make_worker, rpc_error, until
from harness import PROGRAM, start_dev_server
from test_examples import output_of, running

pytestmark = pytest.mark.long

SETTINGS = [
    'system.namespaceMinRetentionLocal="1s"',
    'bristlecone.retentionGracePeriod="0s"',
    'history.retentionTimerJitterDuration="250ms"',
    'history.archivalProcessorArchiveDelay="100ms"',
]
CUSTOMER = SearchAttributeKey.for_keyword("Customer")


async def run(*command):
    async with running(*command) as process:
        return await output_of(process)


async def is_purged(handle):
    try:
        await handle.describe()
    except RPCError as error:
        return error.status == RPCStatusCode.NOT_FOUND
    return False


async def close_workflows(client, queue):
    """Runs workflows with activities, updates, signals and a failure. Returns handles that name their runs."""

    def start(workflow, id, customer, *args):
        attributes = TypedSearchAttributes([SearchAttributePair(CUSTOMER, customer)])
        return client.start_workflow(workflow, args=args, id=id, task_queue=queue, search_attributes=attributes)

    async with make_worker(client, queue):
        account = await start(workflows.Account.run, "account", "ada")
        await account.execute_update(workflows.Account.deposit, 3)
        await account.signal(workflows.Account.close)
        greeting = await start(workflows.Greeting.run, "greeting", "ada", "world")
        failing = await start(workflows.Failing.run, "failing", "bob", "no funds")
        handles = [account, greeting, failing]
        await asyncio.gather(*(handle.result() for handle in handles), return_exceptions=True)
    return [client.get_workflow_handle(handle.id, run_id=handle.result_run_id) for handle in handles]


async def test_archived_workflows_are_shown_listed_exported_and_replayed(name, tmp_path):
    if not shutil.which("temporal"):
        pytest.skip("the temporal CLI is missing: install it, or micromamba")
    uri = (tmp_path / "archive").as_uri()
    flags = ["--archival-uri", uri, *(f"--dynamic-config-value={setting}" for setting in SETTINGS)]
    async with await start_dev_server(dev_server_extra_args=flags, search_attributes=[CUSTOMER]) as env:

        def temporal(command, *more):
            return run("temporal", *command.split(), *more, "--address", env.client.service_client.config.target_host)

        update = "operator namespace update --namespace default"
        await temporal(f"{update} --history-archival-state enabled --visibility-archival-state enabled")
        handles = await close_workflows(env.client, name)
        histories = {handle.id: await handle.fetch_history() for handle in handles}
        await temporal(f"{update} --retention 1s")
        for handle in handles:
            await until(lambda handle=handle: is_purged(handle))
            assert await handle.fetch_history() == histories[handle.id]

        # An SDK sets skip_archival while it waits for a result, and an id without a run id means a current workflow.
        greeting = handles[1]
        for call in (greeting.result(), env.client.get_workflow_handle("greeting").fetch_history()):
            assert (await rpc_error(call))[0] == RPCStatusCode.NOT_FOUND
        for run_id in (f"--run-id {greeting.run_id}", ""):
            shown = await temporal(f"workflow show --workflow-id greeting --output json {run_id}")
            assert WorkflowHistory.from_json("greeting", shown) == histories["greeting"]
        for command in ("show", "show --follow", "result"):
            assert "world" in await temporal(f"workflow {command} --workflow-id greeting")

        # An attribute stays in the archived records after it is removed from the namespace.
        listed = json.loads(await temporal("workflow list --archived --output json --query", "Customer = 'bob'"))
        assert [info["execution"]["workflowId"] for info in listed] == ["failing"]
        await temporal("operator search-attribute remove --name Customer --yes")
        listed = json.loads(await temporal("workflow list --archived --output json"))
        assert ["Customer" in info["searchAttributes"]["indexedFields"] for info in listed] == [True] * 3

    printed = await run(PROGRAM, "archive", "export", "--from", uri, "-w", "greeting", "--run-id", greeting.run_id)
    assert WorkflowHistory.from_json("greeting", printed) == histories["greeting"]
    query = "Customer = 'ada' OR ExecutionStatus = 'Failed'"
    paths = await run(PROGRAM, "archive", "export", "--from", uri, "--query", query, "--dir", tmp_path / "export")
    exported = {Path(path).name.split("_")[0]: Path(path).read_text() for path in paths.splitlines()}
    assert {id: WorkflowHistory.from_json(id, text) for id, text in exported.items()} == histories
    kinds = [workflows.Account, workflows.Greeting, workflows.Failing]
    replayer = Replayer(workflows=kinds, workflow_runner=UnsandboxedWorkflowRunner())
    for id, text in exported.items():
        await replayer.replay_workflow(WorkflowHistory.from_json(id, text))
