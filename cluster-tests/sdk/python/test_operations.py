"""Operator APIs: pausing workflows, updating options, batch operations, deletion, and worker management."""

import asyncio
import json
import subprocess
from datetime import timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.field_mask_pb2 import FieldMask
from temporalio import activity, workflow
from temporalio.api.batch.v1 import (
    BatchOperationDeletion,
    BatchOperationReset,
    BatchOperationSignal,
    BatchOperationTermination,
    BatchOperationUpdateWorkflowExecutionOptions,
)
from temporalio.api.common.v1 import Priority, ResetOptions, WorkflowExecution
from temporalio.api.enums.v1 import (
    BatchOperationState,
    BatchOperationType,
    EventType,
    NamespaceState,
    TaskQueueKind,
    WorkerStatus,
    WorkflowExecutionStatus,
    WorkflowTaskFailedCause,
)
from temporalio.api.namespace.v1 import UpdateNamespaceInfo
from temporalio.api.operatorservice.v1 import DeleteNamespaceRequest
from temporalio.api.query.v1 import WorkflowQuery
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.worker.v1 import WorkerHeartbeat
from temporalio.api.workflow.v1 import WorkflowExecutionOptions
from temporalio.api.workflowservice.v1 import (
    CountWorkersRequest,
    DeleteWorkflowExecutionRequest,
    DescribeBatchOperationRequest,
    DescribeNamespaceRequest,
    DescribeTaskQueueRequest,
    DescribeWorkflowExecutionRequest,
    ListBatchOperationsRequest,
    ListWorkersRequest,
    PauseWorkflowExecutionRequest,
    PollActivityTaskQueueRequest,
    PollNexusTaskQueueRequest,
    PollWorkflowTaskQueueRequest,
    QueryWorkflowRequest,
    RecordWorkerHeartbeatRequest,
    RegisterNamespaceRequest,
    ShutdownWorkerRequest,
    StartBatchOperationRequest,
    StopBatchOperationRequest,
    UnpauseWorkflowExecutionRequest,
    UpdateNamespaceRequest,
    UpdateWorkflowExecutionOptionsRequest,
)
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import NODES, rpc_error, until, wait_until_settled
from harness import PROGRAM, TIMEOUT


@activity.defn
async def step(number: int) -> int:
    return number


@workflow.defn
class Steps:
    """Runs one activity per `go` signal until it receives `end`."""

    def __init__(self) -> None:
        self.waiting = 0
        self.done = 0
        self.ended = False

    @workflow.run
    async def run(self) -> int:
        while True:
            await workflow.wait_condition(lambda: self.ended or self.waiting > 0)
            if self.waiting == 0:
                return self.done
            self.waiting -= 1
            await workflow.execute_activity(step, self.done, start_to_close_timeout=timedelta(seconds=10))
            self.done += 1

    @workflow.signal
    def go(self) -> None:
        self.waiting += 1

    @workflow.signal
    def end(self) -> None:
        self.ended = True

    @workflow.query
    def count(self) -> int:
        return self.done


def steps_worker(client, queue):
    runner = UnsandboxedWorkflowRunner()
    return Worker(client, task_queue=queue, workflows=[Steps], activities=[step], workflow_runner=runner)


async def describe(client, workflow_id):
    request = DescribeWorkflowExecutionRequest(
        namespace=client.namespace, execution=WorkflowExecution(workflow_id=workflow_id)
    )
    return await client.workflow_service.describe_workflow_execution(request)


async def events_of(client, workflow_id, run_id=None):
    history = await client.get_workflow_handle(workflow_id, run_id=run_id).fetch_history()
    return list(history.events)


def of_type(events, event_type):
    return [event for event in events if event.event_type == event_type]


async def register(client, namespace):
    request = RegisterNamespaceRequest(namespace=namespace, workflow_execution_retention_period=Duration(seconds=86400))
    await client.workflow_service.register_namespace(request)


async def wait_for_namespace_removal(client, seconds, **selector):
    """Waits until the namespace selected by `id` or `namespace` no longer exists."""

    async def is_removed():
        try:
            await client.workflow_service.describe_namespace(DescribeNamespaceRequest(**selector))
        except RPCError as error:
            return error.status == RPCStatusCode.NOT_FOUND
        return False

    await until(is_removed, seconds=seconds, interval=0.2)


async def test_pause_and_unpause(client, clients, worker_client, name):
    request = DescribeNamespaceRequest(namespace=client.namespace)
    namespace = await client.workflow_service.describe_namespace(request)
    pause = PauseWorkflowExecutionRequest(
        namespace=client.namespace, workflow_id=name, reason="to look at it", identity="me", request_id="once"
    )
    if not namespace.namespace_info.capabilities.workflow_pause:
        status, message = await rpc_error(client.workflow_service.pause_workflow_execution(pause))
        assert (status, message) == (
            RPCStatusCode.UNIMPLEMENTED,
            "workflow pause is not enabled for namespace: default",
        )
        pytest.skip("frontend.WorkflowPauseEnabled is not set")
    async with steps_worker(worker_client, name):
        handle = await client.start_workflow(Steps.run, id=name, task_queue=name)
        await handle.signal(Steps.go)

        async def has_done(count):
            return await handle.query(Steps.count) == count

        await until(lambda: has_done(1))
        await client.workflow_service.pause_workflow_execution(pause)
        await client.workflow_service.pause_workflow_execution(pause)
        again = PauseWorkflowExecutionRequest(namespace=client.namespace, workflow_id=name)
        assert await rpc_error(client.workflow_service.pause_workflow_execution(again)) == (
            RPCStatusCode.FAILED_PRECONDITION,
            "workflow is already paused.",
        )
        description = await describe(clients[0], name)
        assert description.workflow_execution_info.status == WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_PAUSED
        assert description.workflow_extended_info.pause_info.reason == "to look at it"
        assert description.workflow_extended_info.pause_info.identity == "me"
        query = f"WorkflowId='{name}' AND ExecutionStatus='Paused' AND TemporalPauseInfo='Workflow:{name}'"
        assert (await client.count_workflows(query)).count == 1

        # Signals are recorded, but no workflow task is scheduled for them.
        before = len(await events_of(client, name))
        for _ in range(3):
            await handle.signal(Steps.go)
        # Use the raw API, because the SDK's status enum has no value for a paused workflow.
        rejected = await client.workflow_service.query_workflow(
            QueryWorkflowRequest(
                namespace=client.namespace,
                execution=WorkflowExecution(workflow_id=name),
                query=WorkflowQuery(query_type="count"),
            )
        )
        assert rejected.query_rejected.status == WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_PAUSED
        await asyncio.sleep(1)
        assert len(await events_of(client, name)) == before + 3

        unpause = UnpauseWorkflowExecutionRequest(namespace=client.namespace, workflow_id=name, reason="seen")
        await client.workflow_service.unpause_workflow_execution(unpause)
        assert await rpc_error(client.workflow_service.unpause_workflow_execution(unpause)) == (
            RPCStatusCode.FAILED_PRECONDITION,
            "workflow is not paused.",
        )
        await until(lambda: has_done(4))
        await handle.signal(Steps.end)
        assert await handle.result() == 4
        assert (await client.count_workflows(f"WorkflowId='{name}' AND TemporalPauseInfo IS NULL")).count == 1


async def test_a_pause_fails_the_workflow_task_that_waits(client, worker_client, name):
    handle = await client.start_workflow(Steps.run, id=name, task_queue=name)
    target = {"namespace": client.namespace, "workflow_id": name}
    await client.workflow_service.pause_workflow_execution(PauseWorkflowExecutionRequest(**target))
    await client.workflow_service.unpause_workflow_execution(UnpauseWorkflowExecutionRequest(**target))
    *_, failed, _paused, _unpaused, scheduled = await events_of(client, name)
    cause = WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_PAUSE_REQUESTED_BEFORE_TASK_STARTED
    assert failed.workflow_task_failed_event_attributes.cause == cause
    assert scheduled.workflow_task_scheduled_event_attributes.attempt == 1
    async with steps_worker(worker_client, name):
        await handle.signal(Steps.end)
        assert await handle.result() == 0


async def test_updates_workflow_options(client, clients, name):
    await client.start_workflow("Idle", id=name, task_queue=name)

    def update(paths, **options):
        return client.workflow_service.update_workflow_execution_options(
            UpdateWorkflowExecutionOptionsRequest(
                namespace=client.namespace,
                workflow_execution=WorkflowExecution(workflow_id=name),
                workflow_execution_options=WorkflowExecutionOptions(**options),
                update_mask=FieldMask(paths=paths),
                identity="me",
            )
        )

    response = await update(["priority"], priority=Priority(priority_key=1, fairness_key="tenant"))
    assert response.workflow_execution_options.priority.priority_key == 1
    response = await update(["priority.fairness_key"], priority=Priority(priority_key=5))
    assert response.workflow_execution_options.priority == Priority(priority_key=1)
    assert (await update([])).workflow_execution_options.priority.priority_key == 1
    assert (await describe(clients[0], name)).workflow_execution_info.priority.priority_key == 1
    updates = of_type(await events_of(client, name), EventType.EVENT_TYPE_WORKFLOW_EXECUTION_OPTIONS_UPDATED)
    assert [event.workflow_execution_options_updated_event_attributes.identity for event in updates] == ["me", "me"]
    assert all(event.worker_may_ignore for event in updates)
    status, message = await rpc_error(update(["colour"]))
    assert status == RPCStatusCode.INVALID_ARGUMENT and message.startswith("error parsing UpdateMask:"), message
    await client.get_workflow_handle(name).terminate()
    assert (await rpc_error(update(["priority"])))[0] == RPCStatusCode.NOT_FOUND


# ---------------------------------------------------------------- batch operations


async def start_many(client, name, count, workflow_type="Idle"):
    """Starts `count` workflows on a task queue that no worker polls."""
    concurrency = asyncio.Semaphore(100)

    async def start(number):
        async with concurrency:
            return await client.start_workflow(workflow_type, id=f"{name}-{number}", task_queue=name)

    return await asyncio.gather(*(start(number) for number in range(count)))


def start_batch(client, job_id, **options):
    options = {"namespace": client.namespace, "job_id": job_id, "reason": "a test", **options}
    return client.workflow_service.start_batch_operation(StartBatchOperationRequest(**options))


async def describe_batch(client, job_id):
    request = DescribeBatchOperationRequest(namespace=client.namespace, job_id=job_id)
    return await client.workflow_service.describe_batch_operation(request, retry=True)


async def wait_for_batch(client, job_id, seconds=60):
    async def has_ended():
        try:
            return (await describe_batch(client, job_id)).state != BatchOperationState.BATCH_OPERATION_STATE_RUNNING
        except RPCError as error:
            # A shard may briefly have no leader.
            assert error.status == RPCStatusCode.UNAVAILABLE, error
            return False

    await until(has_ended, seconds=seconds)
    return await describe_batch(client, job_id)


async def start_batch_when_idle(client, job_id, **options):
    """Starts a job, waiting for the previous one if necessary: a namespace runs one job at a time."""

    async def try_start():
        try:
            await start_batch(client, job_id, **options)
            return True
        except RPCError as error:
            assert error.status == RPCStatusCode.RESOURCE_EXHAUSTED, error
            return False

    await until(try_start)


async def run_batch(client, job_id, **options):
    await start_batch_when_idle(client, job_id, **options)
    return await wait_for_batch(client, job_id)


async def run_batch_successfully(client, job_id, **options):
    done = await run_batch(client, job_id, **options)
    assert done.state == BatchOperationState.BATCH_OPERATION_STATE_COMPLETED, done
    return done


async def test_rejects_invalid_batch_requests(client, name):
    terminate = BatchOperationTermination()
    required = "must provide required parameters: BatchType,Reason,Namespace, AND one of "
    required += "(Query OR Executions OR TargetExecutions)"
    assert await rpc_error(start_batch(client, name, termination_operation=terminate)) == (
        RPCStatusCode.INVALID_ARGUMENT,
        required,
    )
    status, message = await rpc_error(start_batch(client, name, visibility_query="()", termination_operation=terminate))
    assert status == RPCStatusCode.INVALID_ARGUMENT and message.startswith("invalid visibility query:"), message
    # The attributes in a query are validated by the job, not when it is started.
    query = "NoSuch = 1"
    unknown = await run_batch(client, f"{name}-unknown", visibility_query=query, termination_operation=terminate)
    assert unknown.state == BatchOperationState.BATCH_OPERATION_STATE_FAILED
    assert (await rpc_error(describe_batch(client, name)))[0] == RPCStatusCode.NOT_FOUND
    request = StopBatchOperationRequest(namespace=client.namespace, job_id=name)
    assert await rpc_error(client.workflow_service.stop_batch_operation(request)) == (
        RPCStatusCode.INVALID_ARGUMENT,
        "Reason is not set on request.",
    )


async def test_runs_every_batch_operation_type(client, worker_client, name):
    handles = await start_many(client, name, 5)
    query = f"TaskQueue='{name}'"
    ids = [handle.id for handle in handles]

    async def count(condition):
        return (await client.count_workflows(f"{query} AND {condition}")).count

    # Explicit executions. One of them does not exist, which counts as a success.
    executions = [WorkflowExecution(workflow_id=workflow_id) for workflow_id in [*ids[:2], f"{name}-none"]]
    signal = BatchOperationSignal(signal="hello", identity="me")
    done = await run_batch_successfully(client, f"{name}-signal", executions=executions, signal_operation=signal)
    assert done.operation_type == BatchOperationType.BATCH_OPERATION_TYPE_SIGNAL_WORKFLOW
    assert (done.identity, done.reason) == ("me", "a test")
    assert (done.total_operation_count, done.complete_operation_count, done.failure_operation_count) == (3, 3, 0)
    for number, workflow_id in enumerate(ids):
        signals = of_type(await events_of(client, workflow_id), EventType.EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED)
        assert len(signals) == (1 if number < 2 else 0)

    options = BatchOperationUpdateWorkflowExecutionOptions(
        workflow_execution_options=WorkflowExecutionOptions(priority=Priority(priority_key=2)),
        update_mask=FieldMask(paths=["priority"]),
    )
    done = await run_batch_successfully(
        client, f"{name}-options", visibility_query=query, update_workflow_options_operation=options
    )
    assert done.complete_operation_count == 5
    assert (await describe(client, ids[4])).workflow_execution_info.priority.priority_key == 2

    async with steps_worker(worker_client, f"{name}-steps"):
        reset = [
            await client.start_workflow(Steps.run, id=f"{name}-reset-{n}", task_queue=f"{name}-steps") for n in range(3)
        ]
        for handle in reset:
            await handle.signal(Steps.go)
            await handle.signal(Steps.end)
            assert await handle.result() == 1
        done = await run_batch_successfully(
            client,
            f"{name}-reset",
            visibility_query=f"TaskQueue='{name}-steps'",
            reset_operation=BatchOperationReset(options=ResetOptions(first_workflow_task={})),
        )
        assert done.complete_operation_count == 3, done
        for handle in reset:
            again = client.get_workflow_handle(handle.id)
            assert await again.result() == 1
            assert (await again.describe()).run_id != handle.first_execution_run_id

    done = await run_batch_successfully(
        client, f"{name}-cancel", executions=executions[:1], cancellation_operation={"identity": "me"}
    )
    cancels = of_type(await events_of(client, ids[0]), EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCEL_REQUESTED)
    assert [event.workflow_execution_cancel_requested_event_attributes.identity for event in cancels] == ["me"]

    done = await run_batch_successfully(
        client, f"{name}-terminate", visibility_query=query, termination_operation=BatchOperationTermination()
    )
    assert done.complete_operation_count == 5 and await count("ExecutionStatus='Terminated'") == 5
    done = await run_batch_successfully(
        client, f"{name}-delete", visibility_query=query, deletion_operation=BatchOperationDeletion()
    )
    assert done.complete_operation_count == 5 and await count("StartTime IS NOT NULL") == 0

    # Jobs are hidden from workflow queries, and their ids cannot be reused.
    listed = await client.workflow_service.list_batch_operations(
        ListBatchOperationsRequest(namespace=client.namespace, page_size=100)
    )
    assert f"{name}-delete" in [info.job_id for info in listed.operation_info]
    assert (await client.count_workflows(f"WorkflowId='{name}-delete'")).count == 0
    status, _ = await rpc_error(
        start_batch(client, f"{name}-delete", visibility_query=query, deletion_operation=BatchOperationDeletion())
    )
    assert status in (RPCStatusCode.ALREADY_EXISTS, RPCStatusCode.RESOURCE_EXHAUSTED)


async def test_a_workflow_is_not_taken_for_a_batch_job(client, name):
    handle = await client.start_workflow("Idle", id=name, task_queue=name)
    stop = StopBatchOperationRequest(namespace=client.namespace, job_id=name, reason="a mistake")
    for call in client.workflow_service.stop_batch_operation(stop, retry=True), describe_batch(client, name):
        assert await rpc_error(call) == (RPCStatusCode.NOT_FOUND, f"{name} is a workflow, and not a batch job")
    assert (await handle.describe()).close_time is None


@pytest.mark.long
async def test_stops_a_running_batch(client, name):
    await start_many(client, name, 60)
    slow_job = {"visibility_query": f"TaskQueue='{name}'", "max_operations_per_second": 2}
    await start_batch_when_idle(client, name, termination_operation=BatchOperationTermination(), **slow_job)
    # Only one job may run at a time.
    second = start_batch(
        client, f"{name}-2", visibility_query="WorkflowType='T'", termination_operation=BatchOperationTermination()
    )
    assert await rpc_error(second) == (
        RPCStatusCode.RESOURCE_EXHAUSTED,
        "Max concurrent batch operations is reached",
    )

    async def is_in_progress():
        described = await describe_batch(client, name)
        return described.total_operation_count == 60 and described.complete_operation_count > 0

    await until(is_in_progress)
    stop = StopBatchOperationRequest(namespace=client.namespace, job_id=name, reason="enough", identity="me")
    await client.workflow_service.stop_batch_operation(stop)
    assert (await describe_batch(client, name)).state == BatchOperationState.BATCH_OPERATION_STATE_FAILED

    async def running():
        return (await client.count_workflows(f"TaskQueue='{name}' AND ExecutionStatus='Running'")).count

    async def has_stopped():
        # Terminations that were in flight may still arrive. A running job would do six more in this time.
        before = await running()
        await asyncio.sleep(3)
        return await running() == before

    await until(has_stopped)
    assert await running() > 0, "the job ran to its end"


@pytest.mark.long
async def test_batch_signals_each_workflow_once_despite_node_kills(cluster, clients, name):
    """Kills each node in turn while a job signals 1,000 workflows. Each workflow must be signalled exactly once."""
    count = 1000
    client = clients[1]
    handles = await start_many(client, name, count)
    signal = BatchOperationSignal(signal="hello", identity="me")
    await start_batch_when_idle(client, name, visibility_query=f"TaskQueue='{name}'", signal_operation=signal)
    for node, other in ((1, clients[1]), (2, clients[2]), (3, clients[0])):

        async def job_is_reachable(other=other):
            try:
                await describe_batch(other, name)
            except RPCError:
                return False
            return True

        await until(job_is_reachable)
        await asyncio.to_thread(cluster.kill, node)
        await asyncio.sleep(2)
        await asyncio.to_thread(cluster.restart, node)
    done = await wait_for_batch(clients[0], name, 120)
    assert done.state == BatchOperationState.BATCH_OPERATION_STATE_COMPLETED, done
    counts = (done.total_operation_count, done.complete_operation_count, done.failure_operation_count)
    assert counts == (count, count, 0)
    fresh = await Client.connect(NODES[1])
    concurrency = asyncio.Semaphore(50)

    async def signals(handle):
        async with concurrency:
            events = await events_of(fresh, handle.id)
            return len(of_type(events, EventType.EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED))

    assert set(await asyncio.gather(*(signals(handle) for handle in handles))) == {1}


# ---------------------------------------------------------------- deletion


async def test_deleting_workflows(client, worker_client, name):
    async with steps_worker(worker_client, name):
        closed = await client.start_workflow(Steps.run, id=f"{name}-closed", task_queue=name)
        await closed.signal(Steps.end)
        await closed.result()
    opened = await client.start_workflow("Idle", id=f"{name}-open", task_queue=f"{name}-idle")
    for handle in (closed, opened):
        request = DeleteWorkflowExecutionRequest(
            namespace=client.namespace, workflow_execution=WorkflowExecution(workflow_id=handle.id)
        )
        await client.workflow_service.delete_workflow_execution(request)
        assert (await rpc_error(describe(client, handle.id)))[0] == RPCStatusCode.NOT_FOUND
        status, _ = await rpc_error(client.workflow_service.delete_workflow_execution(request))
        assert status == RPCStatusCode.NOT_FOUND
        assert (await client.count_workflows(f"WorkflowId='{handle.id}'")).count == 0
    # The id can be reused immediately.
    await client.start_workflow("Idle", id=opened.id, task_queue=f"{name}-idle")
    await client.get_workflow_handle(opened.id).terminate()


@pytest.mark.long
async def test_marking_a_namespace_deleted_does_not_remove_it(client, name):
    namespace = f"marked-{name}"
    await register(client, namespace)
    ns_client = await Client.connect(NODES[0], namespace=namespace)
    await ns_client.start_workflow("Idle", id=name, task_queue=name)
    mark = UpdateNamespaceInfo(state=NamespaceState.NAMESPACE_STATE_DELETED)
    marked = await client.workflow_service.update_namespace(
        UpdateNamespaceRequest(namespace=namespace, update_info=mark)
    )
    assert await rpc_error(describe(ns_client, name)) == (
        RPCStatusCode.FAILED_PRECONDITION,
        "Namespace has invalid state: Deleted. Must be Registered or Deprecated.",
    )
    # Long enough for a real deletion to have started.
    await asyncio.sleep(5)
    by_id = DescribeNamespaceRequest(id=marked.namespace_info.id)
    info = (await client.workflow_service.describe_namespace(by_id)).namespace_info
    assert (info.name, info.state) == (namespace, NamespaceState.NAMESPACE_STATE_DELETED)

    await client.operator_service.delete_namespace(DeleteNamespaceRequest(namespace=namespace))

    # The open workflow does not delay the deletion.
    await wait_for_namespace_removal(client, 60, id=by_id.id)


@pytest.mark.long
async def test_deleting_a_namespace_removes_all_its_rows(cluster, client, clients, name):
    namespace = f"deleted-{name}"
    await register(client, namespace)
    ns_clients = [await Client.connect(node, namespace=namespace) for node in NODES]
    described = await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=namespace))
    namespace_id = described.namespace_info.id
    await start_many(ns_clients[0], name, 200)
    async with steps_worker(ns_clients[1], f"{name}-steps"):
        for number in range(10):
            handle = await ns_clients[2].start_workflow(Steps.run, id=f"{name}-{number}-s", task_queue=f"{name}-steps")
            await handle.signal(Steps.go)
            await handle.signal(Steps.end)
            assert await handle.result() == 1
    response = await client.operator_service.delete_namespace(DeleteNamespaceRequest(namespace=namespace))
    assert response.deleted_namespace == f"{namespace}-deleted-{namespace_id[:5]}"
    assert await rpc_error(client.operator_service.delete_namespace(DeleteNamespaceRequest(namespace=namespace))) == (
        RPCStatusCode.NOT_FOUND,
        f"Namespace {namespace} is not found.",
    )
    assert (await rpc_error(ns_clients[0].count_workflows("")))[0] == RPCStatusCode.NOT_FOUND
    # Deletion completes while one node is down.
    await asyncio.to_thread(cluster.kill, 1)
    try:
        await wait_for_namespace_removal(clients[1], 60, id=namespace_id)
    finally:
        await asyncio.to_thread(cluster.restart, 1)

    # Node 1 must replicate the deletion before the nodes are stopped.
    await asyncio.to_thread(wait_until_settled)

    # No node may have any of the namespace's rows left.
    await asyncio.gather(*(asyncio.to_thread(cluster.stop, node) for node in (1, 2, 3)))
    try:
        for node in (1, 2, 3):
            rows = await asyncio.to_thread(count_rows, cluster.data_dir(node), namespace_id)
            assert sum(rows.values()) == 0, (node, rows)
    finally:
        await asyncio.gather(*(asyncio.to_thread(cluster.restart, node) for node in (1, 2, 3)))


def count_rows(data_dir, namespace_id):
    """Returns the number of rows per table that a stopped node stores for a namespace."""
    command = [PROGRAM, "debug", "rows", "--data-dir", data_dir, "--namespace-id", namespace_id]
    out = subprocess.run([*command, "-o", "json"], check=True, capture_output=True, timeout=TIMEOUT).stdout
    return {name: count for name, count in json.loads(out).items() if name not in ("runs", "history", "others")}


async def test_workers_are_counted_on_every_node(client, clients, name):
    heartbeats = [
        WorkerHeartbeat(worker_instance_key=f"{name}-{number}", worker_identity=name, task_queue=f"{name}-{number % 2}")
        for number in range(3)
    ]
    request = RecordWorkerHeartbeatRequest(namespace="default", identity=name, worker_heartbeat=heartbeats)
    await client.workflow_service.record_worker_heartbeat(request)

    async def count(node_client, query):
        counted = await node_client.workflow_service.count_workers(
            CountWorkersRequest(namespace="default", query=query)
        )
        return counted.count

    for node_client in clients:
        await until(lambda node_client=node_client: equals(count(node_client, f'WorkerIdentity="{name}"'), 3))
        assert await count(node_client, f'WorkerIdentity="{name}" AND TaskQueue="{name}-0"') == 2
    gone = WorkerHeartbeat(worker_instance_key=f"{name}-0", status=WorkerStatus.WORKER_STATUS_SHUTDOWN)
    request = RecordWorkerHeartbeatRequest(namespace="default", identity=name, worker_heartbeat=[gone])
    await client.workflow_service.record_worker_heartbeat(request)
    for node_client in clients:
        await until(lambda node_client=node_client: equals(count(node_client, f'WorkerIdentity="{name}"'), 2))
    with pytest.raises(RPCError) as error:
        await count(client, "WorkerIdentity")
    assert error.value.status == RPCStatusCode.INVALID_ARGUMENT


async def test_worker_query_with_an_unknown_field_matches_nothing(client, name):
    heartbeat = WorkerHeartbeat(worker_instance_key=name, worker_identity=name)
    record = RecordWorkerHeartbeatRequest(namespace="default", identity=name, worker_heartbeat=[heartbeat])
    await client.workflow_service.record_worker_heartbeat(record)

    async def found(query):
        request = ListWorkersRequest(namespace="default", query=query)
        listed = await client.workflow_service.list_workers(request)
        return [worker.worker_heartbeat.worker_instance_key for worker in listed.workers_info]

    assert await found(f"WorkerIdentity = '{name}'") == [name]
    assert await found(f"WorkerIdentity = '{name}' AND NoSuch = 'x'") == []
    assert (await rpc_error(found("WorkerIdentity =")))[0] == RPCStatusCode.INVALID_ARGUMENT


async def test_describes_task_queue_partitions_and_sticky_queues(client, name):
    def describe(queue, **options):
        request = DescribeTaskQueueRequest(namespace="default", task_queue=queue, **options)
        return client.workflow_service.describe_task_queue(request)

    described = await describe(TaskQueue(name=name))
    assert described.versioning_info.current_version == "__unversioned__"
    # Older tools describe each of the partitions into which Temporal splits a task queue.
    part = TaskQueue(name=f"/_sys/{name}/1")
    assert not (await describe(part)).pollers
    sticky = TaskQueue(name=name, kind=TaskQueueKind.TASK_QUEUE_KIND_STICKY)
    for queue in (part, sticky):
        assert await rpc_error(describe(queue, report_stats=True)) == (
            RPCStatusCode.INVALID_ARGUMENT,
            "DescribeTaskQueue stats are only supported for the root partition",
        )


async def test_rejects_workflows_on_the_internal_task_queue(client, name):
    queue = "temporal-sys-per-ns-tq"
    assert await rpc_error(client.start_workflow("Any", id=name, task_queue=queue)) == (
        RPCStatusCode.INVALID_ARGUMENT,
        f"cannot use internal per-namespace task queue:{queue}",
    )


async def equals(found, wanted):
    return await found == wanted


async def wait_for_poller(client, queue, identity):
    """Waits until `identity` is the only poller of a workflow task queue."""
    request = DescribeTaskQueueRequest(namespace="default", task_queue=queue)

    async def is_polled():
        described = await client.workflow_service.describe_task_queue(request)
        return [poller.identity for poller in described.pollers] == [identity]

    await until(is_polled)


@pytest.mark.long
async def test_worker_shutdown_ends_its_polls_on_every_node(client, clients, name):
    namespace = await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace="default"))
    if not namespace.namespace_info.capabilities.worker_poll_complete_on_shutdown:
        pytest.skip("frontend.enableCancelWorkerPollsOnShutdown is not set")
    polls = [
        ("poll_workflow_task_queue", PollWorkflowTaskQueueRequest),
        ("poll_activity_task_queue", PollActivityTaskQueueRequest),
        ("poll_nexus_task_queue", PollNexusTaskQueueRequest),
    ]

    def poll(node_client, call, request, queue=name):
        fields = {"namespace": "default", "task_queue": TaskQueue(name=queue), "identity": name}
        return asyncio.create_task(
            getattr(node_client.workflow_service, call)(request(**fields, worker_instance_key=name))
        )

    other_queue_polls = [poll(client, call, request, f"{name}-other") for call, request in polls]
    waiting = [poll(node_client, call, request) for node_client in clients for call, request in polls]
    await wait_for_poller(client, TaskQueue(name=name), name)
    await asyncio.wait(waiting, timeout=1)
    assert not any(task.done() for task in waiting)
    describe = DescribeTaskQueueRequest(namespace="default", task_queue=TaskQueue(name=name))
    shutdown = ShutdownWorkerRequest(namespace="default", identity=name, task_queue=name, worker_instance_key=name)
    await client.workflow_service.shutdown_worker(shutdown)
    responses = await asyncio.wait_for(asyncio.gather(*waiting), 10)
    # Polls that arrive after the shutdown also end.
    late = [poll(node_client, call, request) for node_client in clients for call, request in polls]
    responses += await asyncio.wait_for(asyncio.gather(*late), 10)
    assert not any(response.task_token for response in responses)
    assert not (await client.workflow_service.describe_task_queue(describe)).pollers
    # The worker's polls on other task queues are unaffected.
    assert not any(task.done() for task in other_queue_polls)
    for task in other_queue_polls:
        task.cancel()


@pytest.mark.long
async def test_worker_without_an_instance_key_can_poll_again_after_shutdown(client, name):
    sticky = TaskQueue(name=f"{name}-sticky", kind=TaskQueueKind.TASK_QUEUE_KIND_STICKY, normal_name=name)

    def poll():
        request = PollWorkflowTaskQueueRequest(namespace="default", task_queue=sticky, identity=name)
        return asyncio.create_task(client.workflow_service.poll_workflow_task_queue(request))

    before = poll()
    await wait_for_poller(client, sticky, name)
    assert not before.done()
    shutdown = ShutdownWorkerRequest(namespace="default", identity=name, sticky_task_queue=sticky.name)
    await client.workflow_service.shutdown_worker(shutdown)
    assert not (await asyncio.wait_for(before, 10)).task_token
    after = poll()
    await asyncio.wait([after], timeout=1)
    assert not after.done()
    after.cancel()
