"""The list of task queues, and the backlogs that autoscalers read."""

import asyncio
import json
from datetime import timedelta

import pytest
from nexusrpc.handler import StartOperationContext, service_handler, sync_operation
from temporalio.api.nexus.v1 import EndpointTarget
from temporalio.worker import Worker

import activities
from conftest import NODES, before_restarts, make_worker, until
from harness import PROGRAM, TIMEOUT
from test_archive import run
from test_deployments import Api
from test_nexus_operations import endpoint
from test_settings import server
from workflows import Greeting

# A shard confirms its offers every 10 s, and a broker drops them after 30 s. A backlog must not depend on the latter.
REPORT_SECONDS = 25


@service_handler
class Echo:
    @sync_operation
    async def echo(self, context: StartOperationContext, text: str) -> str:
        return text


async def listed(prefix, *flags, address=NODES[0]):
    """Returns the queues by name without the prefix, and type."""
    flags = ["--output=json", f"--prefix={prefix}", f"--address={address}", *flags]
    queues = json.loads(await run(PROGRAM, "task-queue", "list", *flags))
    keys = [(queue["task_queue"].removeprefix(prefix), queue["type"]) for queue in queues]
    assert len(set(keys)) == len(keys) and keys == sorted(keys, key=lambda key: key[0])
    return dict(zip(keys, queues, strict=True))


async def states(prefix, *flags, **options):
    queues = await listed(prefix, *flags, **options)
    return {key: (it["state"], it["total"]["backlog"], it["total"]["pollers"]) for key, it in queues.items()}


async def until_equal(read, expected, seconds=TIMEOUT):
    found = []

    async def is_equal():
        found[:] = [await read()]
        return found == [expected]

    try:
        # Most reads are lists, which are expensive.
        await until(is_equal, seconds=seconds, interval=0.2)
    except AssertionError as error:
        error.add_note(f"expected {expected}, last found {found}")
        raise


async def backlog(api, queue, **fields):
    described = await api.call("describe_task_queue", task_queue={"name": queue}, report_stats=True, **fields)
    return int(described["stats"].get("approximate_backlog_count", 0))


async def schedule_activities(api, workflow_id, queue, count, worker_key="", **attributes):
    """Starts a workflow that sends activities to `queue`."""
    await api.call("start_workflow_execution", **api.start_fields(workflow_id, workflow_id))
    while not (task := await api.call("poll_workflow_task_queue", task_queue={"name": workflow_id})).get("task_token"):
        pass
    attributes |= {"activity_type": {"name": "a"}, "task_queue": {"name": queue}}
    attributes.setdefault("start_to_close_timeout", "60s")
    commands = [
        {
            "command_type": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK",
            "schedule_activity_task_command_attributes": {"activity_id": str(number), **attributes},
        }
        for number in range(count)
    ]
    completion = {"task_token": task["task_token"], "commands": commands, "worker_instance_key": worker_key}
    await api.call("respond_workflow_task_completed", **completion)


@pytest.mark.long
@before_restarts
async def test_queues_with_tasks_or_pollers_are_listed_on_every_node(client, worker_client, name):
    for number in range(12):
        await client.start_workflow("Idle", id=f"{name}-{number}", task_queue=f"{name}/odrers")
    hour = timedelta(hours=1)
    email = await client.start_activity("send", id=name, task_queue=f"{name}/emials", start_to_close_timeout=hour)
    target = EndpointTarget(worker={"namespace": "default", "task_queue": f"{name}/ehco"})
    async with endpoint(client, name, target) as misspelled:
        operation = await client.create_nexus_client(service=Echo, endpoint=misspelled).start_operation(
            "echo", "hello", id=name
        )
        nexus_worker = Worker(worker_client, task_queue=f"{name}/echo", nexus_service_handlers=[Echo()])
        async with make_worker(worker_client, f"{name}/orders"), nexus_worker:
            await client.execute_workflow(Greeting.run, "Ada", id=name, task_queue=f"{name}/orders")
            expected = {
                ("echo", "nexus"): ("polled", 0, 1),
                ("ehco", "nexus"): ("no-worker", 1, 0),
                ("emials", "activity"): ("no-worker", 1, 0),
                ("odrers", "workflow"): ("no-worker", 12, 0),
                ("orders", "workflow"): ("polled", 0, 1),
                ("orders", "activity"): ("polled", 0, 1),
            }
            for node, size in zip(NODES, (1, 4, 1000), strict=True):
                await until_equal(
                    lambda size=size, node=node: states(f"{name}/", f"--page-size={size}", address=node), expected
                )
            # The names of a worker's sticky queue and queue of commands begin with or contain its identity.
            assert not [queue for queue, _ in await listed("") if worker_client.identity in queue]
            table = await run(PROGRAM, "task-queue", "list", f"--prefix={name}/od", f"--address={NODES[0]}")
            row = table.splitlines()[1].split()
            assert row[:3] + row[4:] == [f"{name}/odrers", "workflow", "12", "0", "-", "no-worker"] and row[3] != "-"
        await operation.terminate()
    await email.terminate()
    assert await states(f"{name}/em") == {}
    await until_equal(lambda: states(f"{name}/eh"), {})


@pytest.mark.long
async def test_a_backlog_drops_when_its_tasks_vanish_although_nobody_polls(client, name):
    api = Api(client, name)
    await schedule_activities(api, f"{name}-large", name, 1200)
    await schedule_activities(api, f"{name}-small", name, 3)

    def read():
        return backlog(api, name, task_queue_type="TASK_QUEUE_TYPE_ACTIVITY")

    await until_equal(read, 1203)
    await client.get_workflow_handle(f"{name}-large").terminate()
    await until_equal(read, 3, REPORT_SECONDS)
    await schedule_activities(api, f"{name}-hasty", name, 5, schedule_to_start_timeout="0.2s")
    await api.call("delete_workflow_execution", workflow_execution={"workflow_id": f"{name}-small"})
    await until_equal(read, 0, REPORT_SECONDS)


@pytest.mark.long
@before_restarts
async def test_each_version_has_exactly_its_own_backlog_under_a_ramp(client, name):
    api = Api(client, name)
    for build_id in "12":
        await api.register(build_id)
    await api.set_current("1")
    await api.ramp("2", 30)
    await asyncio.gather(*(api.call("start_workflow_execution", **api.start_fields(f"{name}-{n}")) for n in range(40)))

    async def backlogs():
        """Returns the backlogs of the two versions and of unversioned workers, if all three APIs agree on them."""
        versions = {"build_ids": [f"{name}:1", f"{name}:2"], "unversioned": True}
        fields = dict(api_mode="DESCRIBE_TASK_QUEUE_MODE_ENHANCED", versions=versions, report_stats=True)
        infos = (await api.call("describe_task_queue", task_queue={"name": name}, **fields))["versions_info"]
        names = [*versions["build_ids"], ""]
        counts = [int(infos[it]["types_info"]["1"]["stats"].get("approximate_backlog_count", 0)) for it in names]
        described = [await api.describe_version(build_id, report_task_queue_stats=True) for build_id in "12"]
        own = [int(it["version_task_queues"][0]["stats"].get("approximate_backlog_count", 0)) for it in described]
        in_list = (await listed(name))["", "workflow"]["versions"]
        in_list = [in_list[it]["backlog"] if it in in_list else 0 for it in names]
        return counts if (own, in_list) == (counts[:2], counts) else None

    async def take(build_id):
        while not (task := await api.poll(build_id)).get("task_token"):
            pass
        await client.get_workflow_handle(task["workflow_execution"]["workflow_id"]).terminate()

    in_list = (await listed(name))["", "workflow"]["versions"]
    ramped = in_list[f"{name}:2"]["backlog"]
    await until_equal(backlogs, [40 - ramped, ramped, 0])
    await asyncio.gather(*(take("1") for _ in range(40 - ramped)))
    await until_equal(backlogs, [0, ramped, 0])
    await api.ramp("", 100, ignore_missing_task_queues=True)
    await until_equal(backlogs, [0, 0, ramped])
    assert (await states(name))["", "workflow"][0] == "no-worker"
    await api.ramp("", 0, ignore_missing_task_queues=True)
    await until_equal(backlogs, [ramped, 0, 0])


@pytest.mark.parametrize("accepts_heartbeats", [True, False])
async def test_a_worker_with_a_long_attempt_is_missing_only_if_its_heartbeats_would_show_it(accepts_heartbeats):
    setting = f"frontend.WorkerHeartbeatsEnabled={json.dumps(accepts_heartbeats)}"
    async with server(setting, "frontend.enableCancelWorkerPollsOnShutdown=true") as (client, _):
        api, long = Api(client, "q"), {"start_to_close_timeout": "3600s"}
        expected = dict.fromkeys(["polled", "eager", "short-raised"], "unknown") | {"short": "no-worker"}
        expected |= dict.fromkeys(["polled-known", "eager-known"], "no-worker" if accepts_heartbeats else "unknown")
        for case in expected:
            queue, worker = f"q/{case}", {"worker_instance_key": case}
            if "known" in case:
                await api.call("record_worker_heartbeat", worker_heartbeat=[worker])
            options = {"request_eager_execution": "eager" in case} | ({} if "short" in case else long)
            await schedule_activities(api, case, queue, 1, worker_key=case, **options)
            if "eager" not in case:
                await api.call("poll_activity_task_queue", task_queue={"name": queue}, identity=case, **worker)
                # The broker forgets the poll at once, instead of after 90 s.
                await api.call("shutdown_worker", task_queue=queue, sticky_task_queue="s", identity=case, **worker)
            if "raised" in case:
                change = {"activity_options": long, "update_mask": "startToCloseTimeout"}
                await api.call("update_activity_options", execution={"workflow_id": case}, id="0", **change)
            await schedule_activities(api, f"waiting-{case}", queue, 1)
        queues = await listed("q/", address=client.service_client.config.target_host)
        assert {case: queue["state"] for (case, _), queue in queues.items()} == expected


@pytest.mark.long
async def test_the_list_stays_complete_while_each_node_fails(cluster, client, worker_client, name):
    for number in range(30):
        await client.start_workflow("Idle", id=f"{name}-{number}", task_queue=f"{name}/{number % 10}")
    expected = {(str(number), "workflow"): ("unknown", 3, 0) for number in range(10)}
    for node in (1, 2, 3):
        await asyncio.to_thread(cluster.kill, node)
        assert await states(f"{name}/", "--page-size=3", address=NODES[node % 3]) == expected
        await asyncio.to_thread(cluster.restart, node)


@pytest.mark.long
async def test_a_queue_falls_behind_and_another_becomes_idle():
    async with server() as (client, _):
        api, address = Api(client, "q"), client.service_client.config.target_host
        await schedule_activities(api, "idle", "slow", 1)
        rate = {"task_queue_type": "TASK_QUEUE_TYPE_ACTIVITY", "update_queue_rate_limit": {"rate_limit": {}}}
        await api.call("update_task_queue_config", task_queue="slow", **rate)
        async with Worker(client, task_queue="slow", activities=activities.ALL):
            expected = {("idle", "workflow"): ("idle", 0, 0), ("slow", "activity"): ("behind", 1, 1)}
            await until_equal(lambda: states("", address=address), expected, 110)
