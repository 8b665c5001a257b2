"""Workflow rules, which pause matching activities before they start."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from temporalio import activity, workflow
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import PendingActivityState
from temporalio.api.rules.v1 import WorkflowRuleAction, WorkflowRuleSpec
from temporalio.api.workflowservice.v1 import (
    CreateWorkflowRuleRequest,
    DeleteWorkflowRuleRequest,
    DescribeWorkflowExecutionRequest,
    DescribeWorkflowRuleRequest,
    ListWorkflowRulesRequest,
    TriggerWorkflowRuleRequest,
    UnpauseActivityRequest,
)
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from conftest import rpc_error, until, wait_until_settled


@activity.defn
async def charge(fails: int) -> int:
    attempt = activity.info().attempt
    if attempt <= fails:
        raise ApplicationError("declined")
    return attempt


@workflow.defn
class Order:
    """Runs `charge` on `queue`. A queue other than the workflow's rules out eager execution."""

    @workflow.run
    async def run(self, fails: int, queue: str) -> int:
        return await workflow.execute_activity(
            charge,
            fails,
            task_queue=queue,
            start_to_close_timeout=timedelta(seconds=10),
            retry_policy=RetryPolicy(initial_interval=timedelta(milliseconds=50)),
        )


def order_worker(client, queue):
    runner = UnsandboxedWorkflowRunner()
    return Worker(client, task_queue=queue, workflows=[Order], activities=[charge], workflow_runner=runner)


def spec(rule_id, predicate, visibility_query="", expires=None):
    rule = WorkflowRuleSpec(
        id=rule_id,
        activity_start=WorkflowRuleSpec.ActivityStartingTrigger(predicate=predicate),
        visibility_query=visibility_query,
        actions=[WorkflowRuleAction(activity_pause=WorkflowRuleAction.ActionActivityPause())],
    )
    if expires is not None:
        rule.expiration_time.FromDatetime(expires)
    return rule


async def create(client, rule, **options):
    request = CreateWorkflowRuleRequest(namespace=client.namespace, spec=rule, identity="operator", **options)
    return (await client.workflow_service.create_workflow_rule(request)).rule


async def delete(client, rule_id):
    request = DeleteWorkflowRuleRequest(namespace=client.namespace, rule_id=rule_id)
    await client.workflow_service.delete_workflow_rule(request, retry=True)


async def rules(client):
    request = ListWorkflowRulesRequest(namespace=client.namespace)
    return [rule.spec.id for rule in (await client.workflow_service.list_workflow_rules(request)).rules]


@pytest.fixture
async def enabled(client):
    """Skips the test unless rules are enabled, and deletes all rules afterwards."""
    try:
        await rules(client)
    except RPCError as error:
        assert (error.status, error.message) == (RPCStatusCode.UNIMPLEMENTED, "method ListWorkflowRules not supported")
        pytest.skip("frontend.workflowRulesAPIsEnabled is not set")
    yield
    for rule_id in await rules(client):
        await delete(client, rule_id)


async def pending(client, workflow_id):
    request = DescribeWorkflowExecutionRequest(
        namespace=client.namespace, execution=WorkflowExecution(workflow_id=workflow_id)
    )
    return list((await client.workflow_service.describe_workflow_execution(request, retry=True)).pending_activities)


def is_paused(client, workflow_id):
    async def condition():
        activities = await pending(client, workflow_id)
        return [a.state for a in activities] == [PendingActivityState.PENDING_ACTIVITY_STATE_PAUSED]

    return condition


async def unpause(client, workflow_id):
    request = UnpauseActivityRequest(
        namespace=client.namespace, execution=WorkflowExecution(workflow_id=workflow_id), unpause_all=True
    )
    await client.workflow_service.unpause_activity(request, retry=True)


async def test_creates_describes_and_deletes_a_rule(client, clients, name, enabled):
    created = await create(client, spec(name, "Attempts > 100"), description="why", request_id="once")
    assert (created.created_by_identity, created.description) == ("operator", "why")
    assert created.HasField("create_time")
    # A retry of the request succeeds, but another request with the same rule id does not.
    assert await create(client, spec(name, "Attempts > 100"), request_id="once") == created
    assert await rpc_error(create(client, spec(name, "Attempts > 1"))) == (
        RPCStatusCode.INVALID_ARGUMENT,
        "Workflow Rule with this ID already exists.",
    )
    for other in clients:
        request = DescribeWorkflowRuleRequest(namespace=client.namespace, rule_id=name)
        assert (await other.workflow_service.describe_workflow_rule(request)).rule == created
        assert name in await rules(other)
    await delete(clients[0], name)
    not_found = (RPCStatusCode.INVALID_ARGUMENT, "Workflow Rule with this ID not Found.")
    assert await rpc_error(delete(client, name)) == not_found
    assert await rpc_error(client.workflow_service.describe_workflow_rule(request)) == not_found
    assert await rpc_error(create(client, spec("", ""))) == (
        RPCStatusCode.INVALID_ARGUMENT,
        "Workflow Rule ID is not set.",
    )
    trigger = TriggerWorkflowRuleRequest(namespace=client.namespace)
    assert await rpc_error(client.workflow_service.trigger_workflow_rule(trigger)) == (
        RPCStatusCode.UNIMPLEMENTED,
        "method TriggerWorkflowRule not supported",
    )


async def test_expired_rule_is_evicted_at_the_limit(client, name, enabled):
    past = datetime.now(UTC) - timedelta(seconds=1)
    await create(client, spec(name + "-old", "Attempts > 100", expires=past))
    for number in range(9):
        await create(client, spec(f"{name}-{number}", "Attempts > 100"))
    await create(client, spec(name + "-last", "Attempts > 100"))
    assert name + "-old" not in await rules(client)
    assert await rpc_error(create(client, spec(name + "-more", "Attempts > 100"))) == (
        RPCStatusCode.INVALID_ARGUMENT,
        "Workflow Rule limit exceeded. Max: 10",
    )


async def test_rule_pauses_matching_activities(client, clients, worker_client, name, enabled):
    """A rule pauses both eager and polled activities of matching workflows, and no others."""
    await create(
        client, spec(name, "ActivityType = 'charge'", f"WorkflowId STARTS_WITH '{name}-held'"), description="down"
    )
    async with order_worker(worker_client, name), order_worker(worker_client, name + "-other"):
        eager = await client.start_workflow(Order.run, args=[0, name], id=name + "-held-eager", task_queue=name)
        polled = await client.start_workflow(
            Order.run, args=[0, name + "-other"], id=name + "-held-polled", task_queue=name
        )
        unmatched = await client.start_workflow(Order.run, args=[0, name], id=name + "-free", task_queue=name)
        assert await unmatched.result() == 1
        for handle in (eager, polled):
            await until(is_paused(clients[0], handle.id))
            info = (await pending(clients[0], handle.id))[0]
            assert (info.pause_info.rule.rule_id, info.pause_info.rule.reason) == (name, "down")
            assert info.pause_info.rule.identity == "operator" and info.attempt == 1
        query = f"WorkflowId STARTS_WITH '{name}' AND TemporalPauseInfo = 'property:activityType=charge'"
        assert (await client.count_workflows(query)).count == 2
        # Deleting the rule does not unpause the activities.
        await delete(client, name)
        for handle in (eager, polled):
            assert await is_paused(clients[2], handle.id)()
            await unpause(clients[2], handle.id)
            assert await handle.result() == 1
        assert (await client.count_workflows(query)).count == 0


async def test_rule_pauses_an_activity_after_failed_attempts(client, worker_client, name, enabled):
    await create(client, spec(name, f"Attempts > 2 AND TaskQueue = '{name}'"))
    async with order_worker(worker_client, name):
        handle = await client.start_workflow(Order.run, args=[4, name], id=name, task_queue=name)
        await until(is_paused(client, name))
        info = (await pending(client, name))[0]
        assert (info.attempt, info.last_failure.message) == (3, "declined")
        await delete(client, name)
        await unpause(client, name)
        assert await handle.result() == 5


@pytest.mark.long
async def test_rule_still_applies_after_a_node_is_killed(cluster, client, clients, name, enabled):
    """Kills and restarts node 1. The rule still applies, and paused activities stay paused."""
    await create(client, spec(name, "ActivityType = 'charge'", f"WorkflowId STARTS_WITH '{name}'"))
    async with order_worker(clients[2], name):
        handles = [
            await client.start_workflow(Order.run, args=[0, name], id=f"{name}-{n}", task_queue=name) for n in range(6)
        ]
        await until(is_paused(client, handles[0].id))
        await asyncio.to_thread(cluster.kill, 1)
        try:
            late = await client.start_workflow(Order.run, args=[0, name], id=f"{name}-late", task_queue=name)
            for handle in [*handles, late]:
                await until(is_paused(client, handle.id))
        finally:
            await asyncio.to_thread(cluster.restart, 1)
        # A task that is started during a leadership transfer may need a second attempt.
        await asyncio.to_thread(wait_until_settled)
        await delete(client, name)
        for handle in [*handles, late]:
            await unpause(client, handle.id)
            assert await handle.result() == 1
