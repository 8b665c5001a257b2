"""Temporal's metrics on three nodes: their values and labels, hostile names, and the end of a namespace's series."""

import asyncio
import contextlib
import re
from datetime import timedelta

import pytest
from temporalio import activity, workflow
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import PollWorkflowTaskQueueRequest
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError

from harness import NODES, BlockingClient, RpcError, eventually
from monitored import documented_metrics

pytestmark = pytest.mark.long

ORDERS = 6
QUEUE = "order-queue"
# Each would break a scrape, or merge with another, if it were escaped wrongly.
HOSTILE = ['a"} 1\nforged 1', "a\\", "a\\\\", 'a\\"', "é" * 400]
LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


@activity.defn(name="Charge.Card")
async def charge():
    """Fails, then misses its heartbeat, then succeeds."""
    if activity.info().attempt == 1:
        raise ApplicationError("declined")
    if activity.info().attempt == 2:
        activity.raise_complete_async()


@activity.defn
async def refuse():
    raise ApplicationError("no", non_retryable=True)


@workflow.defn
class Order:
    @workflow.run
    async def run(self):
        options = {
            "start_to_close_timeout": timedelta(seconds=30),
            "retry_policy": RetryPolicy(initial_interval=timedelta(milliseconds=10), backoff_coefficient=1),
        }

        async def refused():
            with contextlib.suppress(ActivityError):
                await workflow.execute_activity(refuse, **options)

        charged = workflow.execute_activity(charge, heartbeat_timeout=timedelta(seconds=1), **options)
        await asyncio.gather(charged, refused())


@workflow.defn
class Broken:
    @workflow.run
    async def run(self):
        raise RuntimeError("a bug")


class Scrape:
    """The samples of all nodes at one moment."""

    def __init__(self, cluster):
        self.samples = []
        for n in NODES:
            status, text = cluster.get(n, "metrics", "/metrics")
            assert status == 200
            lines = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
            assert len({series for series, _ in lines}) == len(lines), "a series appears twice"
            for series, value in lines:
                name, _, labels = series.partition("{")
                labels = {label: re.sub(r"\\(.)", r"\1", text) for label, text in LABEL.findall(labels)}
                self.samples.append((name, labels, float(value)))

    def find(self, name=None, **wanted):
        matches = (sample for sample in self.samples if name in (None, sample[0]))
        return [sample for sample in matches if wanted.items() <= sample[1].items()]

    def sum(self, name, **wanted):
        return sum(value for _, _, value in self.find(name, **wanted))


def start(cluster, namespace, workflow_id, workflow_type, queue, **fields):
    request = {"workflowId": workflow_id, "workflowType": {"name": workflow_type}, "taskQueue": {"name": queue}}
    cluster.create("StartWorkflowExecution", namespace=namespace, requestId=workflow_id, **request, **fields)


def attempt(cluster, method, **request):
    """Makes a call that may fail, at least if it is retried."""
    with contextlib.suppress(RpcError):
        cluster.rpc(method, **request)


def cause_events(cluster, namespace):
    """Starts everything that the test counts."""
    for number, name in enumerate(HOSTILE):
        start(cluster, namespace, f"hostile-{number}", name, name)
    # The second start is a retry, which must not count again.
    for number in [*range(ORDERS)] * 2:
        start(cluster, namespace, f"order-{number}", "Order", QUEUE)
    # A worker reports only the first failure of a task, and a failover may keep that from being counted.
    for number in range(ORDERS):
        start(cluster, namespace, f"broken-{number}", "Broken", QUEUE)
    start(cluster, namespace, "terminated", "Idle", "idle")
    attempt(cluster, "TerminateWorkflowExecution", namespace=namespace, workflowExecution={"workflowId": "terminated"})
    start(cluster, namespace, "abandoned", "Idle", "abandoned", workflowTaskTimeout="1s")
    standalone = {"activityId": "late", "activityType": {"name": "Late"}, "taskQueue": {"name": "idle"}}
    timeouts = {"scheduleToStartTimeout": "1s", "startToCloseTimeout": "60s"}
    cluster.create("StartActivityExecution", namespace=namespace, requestId="late", **standalone, **timeouts)
    action = {"startWorkflow": {"workflowId": "due", "workflowType": {"name": "Idle"}, "taskQueue": {"name": "idle"}}}
    schedule = {"schedule": {"action": action}, "initialPatch": {"triggerImmediately": {}}}
    cluster.create("CreateSchedule", namespace=namespace, scheduleId="once", requestId="once", **schedule)
    for name in (namespace, "made-up"):
        attempt(cluster, "DescribeWorkflowExecution", namespace=name, execution={"workflowId": "missing"})


def abandon_a_task(client, namespace):
    """Takes a workflow task, and never responds to it."""
    request = PollWorkflowTaskQueueRequest(namespace=namespace, task_queue=TaskQueue(name="abandoned"))
    poll = client.sdk.workflow_service.poll_workflow_task_queue
    eventually(lambda: client.run(poll(request, retry=True, timeout=timedelta(seconds=30))).task_token, "a task")


def check_counts(scrape, namespace):
    def count(name, **labels):
        return scrape.sum(name, namespace=namespace, **labels)

    order = {"operation": "CompletionStats", "taskqueue": QUEUE, "workflowType": "Order"}
    exact = [
        (count("workflow_success", **order), ORDERS),
        (count("workflow_schedule_to_close_latency_count", **order), ORDERS),
        (count("workflow_terminate"), 1),
        (count("history_count_count"), ORDERS + 1),
        (count("activity_success", activityType="Charge.Card", workflowType="Order"), ORDERS),
        (count("activity_fail", activityType="refuse"), ORDERS),
        (count("activity_schedule_to_close_latency_count", taskqueue=QUEUE), 2 * ORDERS),
        (count("activity_timeout", activityType="Late", timeout_type="ScheduleToStart"), 1),
        (count("command", commandType="ScheduleActivityTask"), 2 * ORDERS),
        (count("action", action_type="command_ScheduleActivityTask"), 2 * ORDERS),
        (count("schedule_action_success"), 1),
    ]
    # A batch that is in flight during a failover is not counted, but nothing is ever counted twice.
    may_lack = scrape.sum("shard_closed_count") > 0
    assert all(found == expected or (may_lack and found < expected) for found, expected in exact), exact
    assert scrape.find("workflow_failed", namespace=namespace, **order) and count("workflow_failed") == 0

    happened = {
        "workflow_success": {},
        "activity_task_fail": {"activityType": "refuse"},
        "activity_task_timeout": {"activityType": "Charge.Card", "timeout_type": "Heartbeat"},
        "heartbeat_timeout": {},
        "failed_workflow_tasks": {},
        "start_to_close_timeout": {"operation": "TimerActiveTaskWorkflowTaskTimeout"},
        "task_schedule_to_start_latency_count": {"taskqueue": QUEUE, "task_type": "Activity"},
        "state_transition_count_count": {},
        "poll_success": {"taskqueue": QUEUE, "task_type": "Workflow"},
        "poll_success_sync": {"taskqueue": QUEUE},
        "no_poller_tasks": {},
        "service_pending_requests": {"operation": "PollActivityTaskQueue"},
        "service_error_with_type": {"service_name": "frontend", "error_type": "serviceerror_NotFound"},
        "client_requests": {"operation": "HistoryClientStartWorkflowExecution", "service_role": "history"},
        "client_latency_count": {"operation": "HistoryClientRecordActivityTaskStarted", "service_name": "matching"},
        "action": {"action_type": "activity_retry"},
    }
    assert not [name for name, labels in happened.items() if count(name, **labels) <= 0]
    for operation in ("AddWorkflowTask", "AddActivityTask", "RecordWorkflowTaskStarted", "RecordActivityTaskStarted"):
        assert count("service_requests", operation=operation) > 0, operation


def check_labels(scrape, namespace):
    backlogs = scrape.find("approximate_backlog_count", namespace=namespace)
    hostile = {labels["taskqueue"]: value for _, labels, value in backlogs}
    hostile = {queue: value for queue, value in hostile.items() if queue not in (QUEUE, "idle", "abandoned")}
    assert list(hostile.values()) == [1] * len(HOSTILE) and set(HOSTILE[1:4]) < hostile.keys(), backlogs
    assert scrape.sum("approximate_backlog_count", taskqueue=HOSTILE[1]) == 1
    assert scrape.sum("approximate_backlog_age_seconds", taskqueue=HOSTILE[1]) > 0
    assert not scrape.find("forged") and not scrape.find(namespace="made-up")
    assert scrape.find("service_error_with_type", namespace="_unknown_", error_type="serviceerror_NamespaceNotFound")

    documented = {name: set(re.findall(r"`(\w+)`", row.split("|")[3])) for name, row in documented_metrics().items()}
    for name, labels, _ in scrape.samples:
        family = name if name in documented else name.rsplit("_", 1)[0]
        assert labels.keys() - {"le"} == documented.get(family), (name, labels)
        assert all(len(value.encode()) < 140 for value in labels.values()), (name, labels)


@pytest.fixture(scope="module")
def namespace(cluster):
    name = cluster.create_namespace("my-shop")
    cause_events(cluster, name)
    return name


def test_events_count_once_with_bounded_labels(cluster, namespace):
    client = BlockingClient(cluster)
    try:
        client.start_worker(QUEUE, namespace, workflows=[Order, Broken], activities=[charge, refuse])
        abandon_a_task(client, namespace)

        def is_counted():
            scrape = Scrape(cluster)
            check_counts(scrape, namespace)
            check_labels(scrape, namespace)
            return True

        eventually(is_counted, "the expected metrics")
    finally:
        client.close()


def test_the_series_of_a_deleted_namespace_end(cluster, namespace):
    """This takes three rounds of sampling."""
    assert Scrape(cluster).find(namespace=namespace)
    attempt(cluster, "DeleteNamespace", namespace=namespace)

    def is_forgotten():
        remaining = [sample for sample in Scrape(cluster).samples if namespace in sample[1].get("namespace", "")]
        assert not remaining, remaining[:5]
        return True

    eventually(is_forgotten, "the series of the deleted namespace to end")
