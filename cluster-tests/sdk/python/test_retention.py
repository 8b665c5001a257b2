"""Retention by outcome: every way to close a run, changes of the setting, archival and quotas."""

import asyncio
import json
import shutil
from datetime import timedelta

import pytest
from temporalio.api.nexus.v1 import EndpointTarget
from temporalio.common import RetryPolicy
from temporalio.service import RPCError
from temporalio.service import RPCStatusCode as Code
from temporalio.worker import Worker

import activities
import workflows
from conftest import make_worker, until
from harness import PROGRAM, free_port
from test_archive import SETTINGS, is_purged, run
from test_deployments import Api, fails
from test_nexus_operations import endpoint
from test_settings import counter, server
from test_task_queues import Echo, until_equal

pytestmark = pytest.mark.long

PREFIX = "bristlecone.retention."


async def retention(client, *arguments):
    address = client.service_client.config.target_host
    return await run(PROGRAM, "retention", *arguments, f"--address={address}")


async def stored(client):
    return sorted([(it.id, it.status.name.lower()) async for it in client.list_workflows()])


async def test_each_run_is_kept_for_the_retention_of_its_own_outcome(name):
    port = free_port()
    async with server(*SETTINGS, flags=[f"--metrics-port={port}"]) as (client, _):
        api = Api(client, name)

        def start(id, workflow, *args, queue=name, **options):
            return client.start_workflow(workflow, args=args, id=id, task_queue=queue, **options)

        nexus_worker = Worker(client, task_queue="echo", nexus_service_handlers=[Echo()])
        target = EndpointTarget(worker={"namespace": "default", "task_queue": "echo"})
        async with make_worker(client, name), endpoint(client, name, target) as echo:
            retry = RetryPolicy(initial_interval=timedelta(milliseconds=10), maximum_attempts=2)
            retried = await start("retried", workflows.FailsOnce.run, retry_policy=retry)
            continued = await start("continued", workflows.CountsDown.run, 1)
            canceled = await start("canceled", workflows.Sleeper.run)
            await canceled.cancel()
            timed_out = await start("timed-out", "Idle", queue="none", execution_timeout=timedelta(seconds=1))
            await (await start("terminated", "Idle", queue="none")).terminate()
            await start("open", "Idle", queue="none")
            options = dict(task_queue=name, start_to_close_timeout=timedelta(seconds=10))
            await client.execute_activity(activities.greet, "Ada", id="completed", **options)
            await (await client.start_activity("a", id="terminated", **options | {"task_queue": "none"})).terminate()
            operations = client.create_nexus_client(service=Echo, endpoint=echo)
            await (await operations.start_operation("echo", "a", id="terminated")).terminate()
            async with nexus_worker:
                await operations.execute_operation("echo", "a", id="completed")
            handles = (retried, continued, canceled, timed_out)
            await asyncio.gather(*(handle.result() for handle in handles), return_exceptions=True)

        async def everything():
            found = await stored(client)
            for rpc, field in (("activity", "activity_id"), ("nexus_operation", "operation_id")):
                listed = await api.call(f"list_{rpc}_executions")
                found += [(rpc, it[field]) for it in listed.get("executions", listed.get("operations", []))]
            return sorted(found)

        left = await everything()
        assert len(left) == 12, left
        # An earlier run outlives the last one of its workflow id, and can still be reset.
        await retention(client, "set", "completed=1s", "--yes")
        left = [it for it in left if it[1] != "completed"]
        await until_equal(everything, left)
        assert await is_purged(client.get_workflow_handle("retried"))
        for handle in (retried, continued):
            execution = {"workflow_id": handle.id, "run_id": handle.first_execution_run_id}
            fields = dict(workflow_execution=execution, workflow_task_finish_event_id=4, request_id=handle.id)
            await api.call("reset_workflow_execution", **fields)
            left = sorted([*left, (handle.id, "running")])

        # Shorter and longer than the default.
        outcomes = ["terminated", "continued-as-new", "canceled", "timed-out", "failed"]
        await retention(client, "set", "--default=1s", *(f"{outcome}=90d" for outcome in outcomes))
        for number, outcome in enumerate(outcomes):
            await retention(client, *(("unset", outcome) if number % 2 else ("set", f"{outcome}=1s")), "--yes")
            left = [it for it in left if it[1] != outcome.replace("-", "_")]
            await until_equal(everything, left)
        assert left == [("continued", "running"), ("open", "running"), ("retried", "running")]
        assert counter(port, "retention_runs_expired") >= 11


async def test_cron_runs_expire_one_by_one_and_a_reused_id_keeps_its_new_run(name):
    async with server(*SETTINGS) as (client, _), make_worker(client, name):
        await retention(client, "set", "completed=1s", "terminated=1s")
        await (await client.start_workflow("Idle", id="reused", task_queue="none")).terminate()
        await client.start_workflow("Idle", id="reused", task_queue="none")
        options = dict(task_queue=name, cron_schedule="@every 1s")
        failing = await client.start_workflow(workflows.Failing.run, "no", id="failing", **options)
        greeting = await client.start_workflow(workflows.Greeting.run, "Ada", id="greeting", **options)
        first = [client.get_workflow_handle(it.id, run_id=it.first_execution_run_id) for it in (failing, greeting)]
        await until(lambda: is_purged(first[1]))
        assert (await first[0].describe()).status.name == "FAILED"
        assert not await is_purged(greeting)
        assert [it for it in await stored(client) if it[0] == "reused"] == [("reused", "running")]


async def test_archived_runs_are_purged_by_outcome_which_frees_their_quota(name, tmp_path):
    if not shutil.which("temporal"):
        pytest.skip("the temporal CLI is missing: install it, or micromamba")
    flags = ["--archival-uri", (tmp_path / "archive").as_uri()]
    async with server(*SETTINGS, "bristlecone.maxStoredBytes=200000", flags=flags) as (client, _):

        def update(*flags):
            address = client.service_client.config.target_host
            return run("temporal", "operator", "namespace", "update", "-n", "default", "--address", address, *flags)

        async def is_full():
            usage = await run(PROGRAM, "namespace", "usage", "-n", "default", *target)
            return json.loads(usage)[0]["stored_bytes"] > 200_000

        target = ["-o", "json", "--address", client.service_client.config.target_host]
        await update("--history-archival-state=enabled", "--visibility-archival-state=enabled")
        await update(f"--data={PREFIX}failed=90d", "--retention=1s")
        async with make_worker(client, name):
            failed = await client.start_workflow(workflows.Failing.run, "x" * 110_000, id="failed", task_queue=name)
            await asyncio.gather(failed.result(), return_exceptions=True)
        failed = client.get_workflow_handle("failed", run_id=failed.first_execution_run_id)
        history = await failed.fetch_history()
        await until(is_full)
        api = Api(client, name)
        with pytest.raises(RPCError) as error:
            await until(lambda: start_and_terminate(api))
        assert error.value.status == Code.RESOURCE_EXHAUSTED
        # The runs that closed later have the shorter retention.
        await until_equal(lambda: stored(client), [("failed", "failed")])
        assert await is_full()

        await update(f"--data={PREFIX}failed=")
        await until(lambda: is_purged(failed))
        assert await failed.fetch_history() == history
        await until_equal(is_full, False)


async def start_and_terminate(api):
    await api.call("start_workflow_execution", retry=False, **api.start_fields("short") | {"request_id": ""})
    await api.client.get_workflow_handle("short").terminate()


async def test_the_setting_is_validated_and_shown(client, name):
    api = Api(client, name)

    def register(data):
        return api.call("register_namespace", namespace=name, workflow_execution_retention_period="604800s", data=data)

    def update(data):
        return api.call("update_namespace", namespace=name, update_info={"data": data})

    await fails(register({f"{PREFIX}faild": "1d"}), Code.INVALID_ARGUMENT, "the outcomes are completed, failed")
    await register({f"{PREFIX}failed": "2160h", "team": "7"})
    for value in ("90", "59m", "0", "-1d", "forever", "999999999999d"):
        await fails(update({f"{PREFIX}canceled": "1d", f"{PREFIX}failed": value}), Code.INVALID_ARGUMENT, "least 3600s")
    await fails(update({f"{PREFIX}running": ""}), Code.INVALID_ARGUMENT, "names no outcome")
    assert (await update({"team": ""}))["namespace_info"]["data"] == {f"{PREFIX}failed": "2160h", "team": ""}
    shown = [line.split() for line in (await retention(client, "set", "-n", name, "completed=36h")).splitlines()]
    assert shown[1:4] == [["completed", "36h"], ["failed", "90d"], ["timed-out", "7d", "(default)"]]
    shown = json.loads(await retention(client, "describe", "-n", name, "-o", "json"))
    assert shown["outcomes"]["failed"] == {"seconds": 90 * 86_400, "is_default": False}
