"""The capabilities that the server advertises. Each needs a test in which a real SDK uses it."""

import re
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio import activity, workflow
from temporalio.api.common.v1 import Payload
from temporalio.api.workflowservice.v1 import (
    DescribeNamespaceRequest,
    DescribeTaskQueueRequest,
    GetSystemInfoRequest,
    ListWorkersRequest,
)
from temporalio.client import Client, Interceptor, OutboundInterceptor, WorkflowFailureError
from temporalio.common import RetryPolicy
from temporalio.converter import DataConverter, DefaultFailureConverterWithEncodedAttributes
from temporalio.exceptions import ApplicationError
from temporalio.runtime import Runtime, TelemetryConfig
from temporalio.worker import Interceptor as WorkerInterceptor
from temporalio.worker import UnsandboxedWorkflowRunner, Worker, WorkflowInboundInterceptor

from conftest import until
from test_settings import server

ROOT = Path(__file__).parents[3]
MINUTE = timedelta(minutes=1)

# Every capability of the API, by the test that uses it. The server must not advertise those under None.
CAPABILITIES = {
    "test_workflow_features": "signal_and_query_header upsert_memo sdk_metadata build_id_based_versioning"
    " eager_workflow_start count_group_by_execution_status workflow_task_completion_pagination",
    "test_failure_features": "activity_failure_include_heartbeat encoded_failure_attributes"
    " reported_problems_search_attribute",
    "test_worker_features": "worker_heartbeats poller_autoscaling poller_autoscaling_auto_enroll"
    " worker_poll_complete_on_shutdown",
    "internalErrorsAreNotRetried": "internal_error_differentiation",
    "test_starts_a_workflow_at_each_scheduled_time": "supports_schedules",
    "test_synchronous_results_retries_and_failures": "nexus",
    "test_update_is_idempotent_and_its_result_is_retained": "sync_update",
    "test_accepted_update_completes_later": "async_update",
    "test_pause_and_unpause": "workflow_pause",
    "test_responses_have_links_and_a_cancellation_needs_no_heartbeat": "worker_commands",
    "test_visibility_separates_activities_from_workflows": "standalone_activities standalone_activity_start_delay",
    "test_paused_attempt_is_interrupted_and_resumes_after_unpause": "standalone_activity_operator_commands",
    "test_batch_jobs_end_standalone_activities": "standalone_activity_batch_operations",
    "test_standalone_operations": "standalone_nexus_operation",
    "test_completion_callback_reaches_a_handler": "standalone_nexus_operation_nexus_handler_callbacks",
    "test_batch_jobs_end_standalone_operations": "standalone_nexus_operation_batch_operations",
    "test_result_of_an_update_uses_the_key_of_its_endpoint": "workflow_update_callbacks",
    None: "server_scaled_deployments server_scaled_provider_cloud_run automatic_activity_rescheduling",
}

# Turns on every capability that is off by default.
SETTINGS = [
    "frontend.WorkflowPauseEnabled=true",
    "frontend.WorkerCommandsEnabled=true",
    "frontend.pollerAutoscalingAutoEnroll=true",
    "frontend.enableCancelWorkerPollsOnShutdown=true",
    "frontend.enableBatchOperationsForStandaloneActivities=true",
    "history.enableWorkflowTaskCompletionPagination=true",
    "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute=1",
]


@pytest.fixture
async def client():
    async with server(*SETTINGS) as (client, _):
        yield client


@activity.defn
async def length(text: str) -> int:
    return len(text)


@activity.defn
async def fail_after_two_heartbeats() -> None:
    if activity.info().attempt == 1:
        # The SDK holds the second one back, and sends it with the failure.
        activity.heartbeat(1)
        activity.heartbeat(2)
    raise ApplicationError(f"resumed from {activity.info().heartbeat_details}")


@workflow.defn
class Features:
    """Sends more in one workflow task than fits into a request, and then waits for a signal."""

    def __init__(self):
        self.headers = []

    @workflow.run
    async def run(self) -> list:
        workflow.upsert_memo({"patched": workflow.patched("change")})
        lengths = [workflow.start_activity(length, "x" * 1_500_000, start_to_close_timeout=MINUTE) for _ in range(3)]
        await workflow.wait_condition(lambda: self.headers)
        return [await one for one in lengths]

    @workflow.signal
    def note(self, header: str):
        self.headers.append(header)

    @workflow.query
    def seen(self, header: str) -> list[str]:
        return [*self.headers, header]


@workflow.defn
class Fails:
    @workflow.run
    async def run(self, in_task: bool) -> None:
        if in_task:
            raise RuntimeError("a bug")
        retry = RetryPolicy(initial_interval=timedelta(milliseconds=10), maximum_attempts=2)
        await workflow.execute_activity(fail_after_two_heartbeats, start_to_close_timeout=MINUTE, retry_policy=retry)


class Headers(Interceptor, WorkerInterceptor):
    """Sends a header with signals and queries, and passes it to their handlers as their argument."""

    class Outbound(OutboundInterceptor):
        async def signal_workflow(self, input):
            input.headers = {"kind": Payload(data=b"signal")}
            await super().signal_workflow(input)

        async def query_workflow(self, input):
            input.headers = {"kind": Payload(data=b"query")}
            return await super().query_workflow(input)

    class Inbound(WorkflowInboundInterceptor):
        async def handle_signal(self, input):
            input.args = [input.headers["kind"].data.decode()]
            await super().handle_signal(input)

        async def handle_query(self, input):
            input.args = [input.headers["kind"].data.decode()]
            return await super().handle_query(input)

    def intercept_client(self, next):
        return self.Outbound(next)

    def workflow_interceptor_class(self, input):
        return self.Inbound


def make_worker(client, queue, **options):
    options.update(workflows=[Features, Fails], activities=[length, fail_after_two_heartbeats])
    return Worker(client, task_queue=queue, workflow_runner=UnsandboxedWorkflowRunner(), **options)


async def test_every_advertised_capability_has_a_test(client):
    service = client.workflow_service
    system = await service.get_system_info(GetSystemInfoRequest())
    namespace = await service.describe_namespace(DescribeNamespaceRequest(namespace="default"))
    messages = [system.capabilities, namespace.namespace_info.capabilities]
    values = [(field.name, getattr(message, field.name)) for message in messages for field in message.DESCRIPTOR.fields]
    tests = {capability: test for test, capabilities in CAPABILITIES.items() for capability in capabilities.split()}
    assert {name for name, _ in values} == tests.keys()
    files = [*Path(__file__).parent.glob("test_*.py"), *(ROOT / "cluster-tests/sdk/go").glob("*/main.go")]
    defined = {name for file in files for name in re.findall(r"^(?:async def|func) (\w+)", file.read_text(), re.M)}
    assert [(name, tests[name]) for name, is_on in values if is_on and tests[name] not in defined] == []
    release = system.server_version.rsplit(".", 1)[0]
    assert f"Temporal's server {release}" in (ROOT / "docs/reference/compatibility.md").read_text()


async def test_workflow_features(client, name):
    client = Client(**client.config() | {"interceptors": [Headers()]})
    async with make_worker(client, name, build_id="build-7"):
        handle = await client.start_workflow(Features.run, id=name, task_queue=name, request_eager_start=True)
        await handle.signal(Features.note, "")
        assert await handle.result() == [1_500_000] * 3
        assert await handle.query(Features.seen, "") == ["signal", "query"]
    assert await (await handle.describe()).memo() == {"patched": True}
    events = (await handle.fetch_history()).events
    assert events[0].workflow_execution_started_event_attributes.eager_execution_accepted
    completed = next(it for event in events if (it := event.workflow_task_completed_event_attributes).identity)
    assert completed.sdk_metadata.core_used_flags and completed.worker_version.build_id == "build-7"
    groups = (await client.count_workflows("GROUP BY ExecutionStatus")).groups
    assert [(group.group_values, group.count) for group in groups] == [(["Completed"], 1)]


async def test_failure_features(client, name):
    converter = DataConverter(failure_converter_class=DefaultFailureConverterWithEncodedAttributes)
    client = Client(**client.config() | {"data_converter": converter})
    async with make_worker(client, name):
        handle = await client.start_workflow(Fails.run, False, id=name, task_queue=name)
        with pytest.raises(WorkflowFailureError) as failure:
            await handle.result()
        assert failure.value.cause.cause.message == "resumed from [2]"
        stored = (await handle.fetch_history()).events[-1].workflow_execution_failed_event_attributes.failure
        assert stored.cause.message == "Encoded failure"

        await client.start_workflow(Fails.run, True, id=f"{name}-bug", task_queue=name)

        async def is_reported():
            return (await client.count_workflows("TemporalReportedProblems = 'category=WorkflowTaskFailed'")).count

        await until(is_reported)


async def test_worker_features(client, name):
    runtime = Runtime(telemetry=TelemetryConfig(), worker_heartbeat_interval=timedelta(seconds=1))
    client = await Client.connect(client.service_client.config.target_host, runtime=runtime)
    service, queue = client.workflow_service, DescribeTaskQueueRequest(namespace="default", task_queue={"name": name})

    async def scales_its_pollers():
        listed = await service.list_workers(ListWorkersRequest(namespace="default", query=f"TaskQueue = '{name}'"))
        return any(info.worker_heartbeat.workflow_poller_info.is_autoscaling for info in listed.workers_info)

    async with make_worker(client, name):
        await until(scales_its_pollers)
        assert (await service.describe_task_queue(queue)).pollers
    # The worker has waited for the server to end its polls.
    assert not (await service.describe_task_queue(queue)).pollers
