"""Tests that need a dedicated server: configured limits, logs and metrics."""

import asyncio
import contextlib
import signal
import urllib.request
from datetime import timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from temporalio import workflow
from temporalio.api.common.v1 import Callback, WorkflowExecution
from temporalio.api.enums.v1 import TaskQueueType, WorkflowTaskFailedCause
from temporalio.api.namespace.v1 import NamespaceConfig
from temporalio.api.workflowservice.v1 import (
    StartBatchOperationRequest,
    StartWorkflowExecutionRequest,
    UpdateNamespaceRequest,
    UpdateTaskQueueConfigRequest,
)
from temporalio.client import Client, Schedule, SchedulePolicy
from temporalio.service import RPCStatusCode
from temporalio.worker import Worker

from conftest import make_worker, rpc_error, until
from harness import TIMEOUT, DevServer, free_port
from test_operations import describe, events_of
from test_schedules import every, greeting, wait_for_actions
from workflows import Greeting, Retries, Timers

pytestmark = pytest.mark.long


@contextlib.asynccontextmanager
async def server(*settings, flags=()):
    """Runs a development server with the given dynamic config values, and yields its client and process."""
    values = (f"--dynamic-config-value={value}" for value in settings)
    async with DevServer("--headless", *flags, *values) as process:
        yield await Client.connect(process.address), process


def counter(port, name, labels='namespace="default"'):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT) as page:
        series = dict(line.rsplit(" ", 1) for line in page.read().decode().splitlines() if " " in line)
    value = series.get(f"{name}{{{labels}}}" if labels else name)
    return value and int(value)


async def test_short_timers_are_delayed_on_request(name):
    async with server("history.timerProcessorMaxTimeShift=1s") as (client, _), make_worker(client, name):
        assert await client.execute_workflow(Timers.run, id=name, task_queue=name) >= 1


async def test_metrics_count_missed_actions_and_closed_workflows(name):
    port = free_port()
    async with server(flags=[f"--metrics-port={port}"]) as (client, process):

        async def is_exported():
            try:
                return counter(port, "schedule_missed_catchup_window") == 0
            except OSError:
                return False

        async def wait_for_counters(labels='namespace="default"', **expected):
            async def match():
                return {metric: counter(port, metric, labels) for metric in expected} == expected

            await until(match)

        await until(is_exported)
        # No worker completes the first run, so all later actions overlap with it.
        policy = SchedulePolicy(catchup_window=timedelta(seconds=10))
        handle = await client.create_schedule(name, Schedule(action=greeting(name), spec=every(1), policy=policy))
        process.send_signal(signal.SIGSTOP)
        # Simulate an outage that is longer than the catchup window.
        await asyncio.sleep(13)
        process.send_signal(signal.SIGCONT)
        await handle.pause()
        info = await wait_for_actions(handle, 1, skipped=8)
        assert info.num_actions_missed_catchup_window >= 2
        await wait_for_counters(
            schedule_missed_catchup_window=info.num_actions_missed_catchup_window,
            schedule_overlap_skipped=info.num_actions_skipped_overlap,
        )

        await client.get_workflow_handle(info.running_actions[0].workflow_id).terminate()
        async with make_worker(client, name):
            await client.execute_workflow(Greeting.run, "you", id=name, task_queue=name)
        labels = f'operation="CompletionStats",service_name="history",taskqueue="{name}",workflowType="Greeting"'
        await wait_for_counters(f'namespace="default",{labels}', workflow_success=1, workflow_terminate=1)


async def test_logs_a_warning_for_each_size_threshold(name, capfd):
    sizes = ["blobSize", "memoSize", "historySize", "historyCount", "mutableStateSize"]
    keys = [f"limit.{size}.warn" for size in [*sizes, "mutableStateActivityFailureSize"]]
    for settings in ([], keys):
        lines = []

        def logged_keys(lines=lines):
            lines.extend(line for line in capfd.readouterr().err.splitlines() if name in line)
            return [key for key in keys if any(key in line for line in lines)]

        async def all_are_logged(settings=settings):
            return set(settings) <= set(logged_keys())

        async with server(*(f"{key}=10" for key in settings)) as (client, _), make_worker(client, name):
            await client.execute_workflow(Retries.run, id=name, task_queue=name, memo={"some": "words"})
            # The log is written asynchronously, so wait for it before the server is killed.
            await until(all_are_logged)
        assert logged_keys() == settings


async def test_callback_urls_must_match_the_allow_list(name):
    allowed = '[{"Pattern":"hooks.*.*.test"},{"Pattern":"plain.test:80","AllowInsecure":true}]'
    async with server(f"component.callbacks.allowedAddresses={allowed}") as (client, _):

        def start(url):
            request = StartWorkflowExecutionRequest(namespace="default", workflow_id=url)
            request.workflow_type.name = request.task_queue.name = name
            request.completion_callbacks.append(Callback(nexus=Callback.Nexus(url=url)))
            return client.workflow_service.start_workflow_execution(request)

        for url in ("https://hooks.a.b.c.test/done", "http://plain.test:80"):
            await start(url)
            assert [info.callback.nexus.url for info in (await describe(client, url)).callbacks] == [url]
        assert "insecure" in (await rpc_error(start("http://hooks.a.b.test")))[1]
        for host in (
            "hooks.a.test",
            "hooks.a.b.test.other",
            "hooks.a.b.test@other",
            "other/hooks.a.b.test",
            "plain.test",
        ):
            assert "does not match" in (await rpc_error(start(f"https://{host}")))[1]


@workflow.defn(sandboxed=False)
class LongTimerSummary:
    @workflow.run
    async def run(self) -> None:
        await workflow.sleep(1, summary="x" * 400)


async def test_user_metadata_can_be_limited(name):
    async with server("limit.userMetadataSummarySize=400", "limit.userMetadataDetailsSize=800") as (client, _):
        start = client.start_workflow(LongTimerSummary.run, id=name, task_queue=name, static_details="x" * 800)
        assert (await rpc_error(start))[0] == RPCStatusCode.INVALID_ARGUMENT
        await client.start_workflow(LongTimerSummary.run, id=name, task_queue=name, static_details="x" * 400)

        async def has_failed():
            causes = [event.workflow_task_failed_event_attributes.cause for event in await events_of(client, name)]
            return WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_BAD_START_TIMER_ATTRIBUTES in causes

        async with Worker(client, task_queue=name, workflows=[LongTimerSummary]):
            await until(has_failed)


async def test_limits_batch_executions_and_fairness_weight_overrides(name):
    limits = ("frontend.MaxExecutionCountBatchOperationPerNamespace=1", "matching.maxFairnessKeyWeightOverrides=1")
    async with server(*limits) as (client, _):

        def terminate(*ids):
            request = StartBatchOperationRequest(namespace="default", job_id=name, reason="enough")
            request.termination_operation.identity = name
            request.executions.extend(WorkflowExecution(workflow_id=value) for value in ids)
            return client.workflow_service.start_batch_operation(request)

        def set_weight(key):
            request = UpdateTaskQueueConfigRequest(namespace="default", task_queue=name)
            request.task_queue_type = TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
            request.set_fairness_weight_overrides[key] = 2
            return client.workflow_service.update_task_queue_config(request)

        assert (await rpc_error(terminate("a", "b")))[0] == RPCStatusCode.INVALID_ARGUMENT
        await terminate("a")
        await set_weight("a")
        assert (await rpc_error(set_weight("b")))[0] == RPCStatusCode.INVALID_ARGUMENT


async def test_shorter_retention_applies_to_already_closed_workflows(name):
    async with server("system.namespaceMinRetentionLocal=1s", "bristlecone.retentionGracePeriod=0s") as (client, _):
        await client.start_workflow("Idle", id="open", task_queue=name)
        closed = await client.start_workflow("Idle", id="closed", task_queue=name)
        await closed.terminate()
        config = NamespaceConfig(workflow_execution_retention_ttl=Duration(seconds=1))
        await client.workflow_service.update_namespace(UpdateNamespaceRequest(namespace="default", config=config))

        async def is_swept():
            return (await client.count_workflows()).count == 1

        # The retention sweep runs once a minute.
        await until(is_swept, seconds=TIMEOUT + 120)
        assert [run.id async for run in client.list_workflows()] == ["open"]
        assert (await rpc_error(events_of(client, "closed", closed.result_run_id)))[0] == RPCStatusCode.NOT_FOUND
