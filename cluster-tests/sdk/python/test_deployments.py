"""Worker deployments: registration, routing changes, overrides, drainage, limits and deletion."""

import asyncio
import contextlib
from datetime import timedelta

from google.protobuf.json_format import MessageToDict, ParseDict
from temporalio.api.workflowservice import v1 as messages
from temporalio.service import RPCError
from temporalio.service import RPCStatusCode as Code

from conftest import rpc_error, tolerating, until
from harness import free_port
from test_rollout import versioned_worker
from test_settings import counter, server

PAYLOAD = {"data": "MQ=="}


class Api:
    """Makes calls with requests and responses as JSON. The deployment and its task queue are both named `name`."""

    def __init__(self, client, name):
        self.client, self.name = client, name

    async def call(self, rpc, timeout=60, retry=True, **fields):
        request = getattr(messages, rpc.title().replace("_", "") + "Request")(namespace="default")
        method = getattr(self.client.workflow_service, rpc)
        response = await method(ParseDict(fields, request), retry=retry, timeout=timedelta(seconds=timeout))
        return MessageToDict(response, preserving_proto_field_name=True)

    def version(self, build_id):
        return {"deployment_name": self.name, "build_id": build_id}

    def on_deployment(self, rpc, **fields):
        return self.call(rpc, **{"deployment_name": self.name, "identity": "me", **fields})

    def on_version(self, rpc, build_id, **fields):
        return self.call(rpc, deployment_version=self.version(build_id), **fields)

    def set_current(self, build_id, **fields):
        return self.on_deployment("set_worker_deployment_current_version", build_id=build_id, **fields)

    def ramp(self, build_id, percentage, **fields):
        rpc = "set_worker_deployment_ramping_version"
        return self.on_deployment(rpc, build_id=build_id, percentage=percentage, **fields)

    def delete(self, build_id, **fields):
        return self.on_version("delete_worker_deployment_version", build_id, **fields)

    def describe_version(self, build_id, **fields):
        return self.on_version("describe_worker_deployment_version", build_id, **fields)

    async def describe(self):
        return (await self.call("describe_worker_deployment", deployment_name=self.name))["worker_deployment_info"]

    async def statuses(self):
        """Returns the status of each version, newest first."""
        summaries = (await self.describe()).get("version_summaries", [])
        return {it["deployment_version"]["build_id"]: it["status"].rpartition("_")[2].lower() for it in summaries}

    async def until_status(self, build_id, status):
        async def holds():
            return (await self.statuses()).get(build_id) == status

        await until(holds)

    async def until_registered(self, build_id, queue, count=1):
        async def holds():
            with contextlib.suppress(RPCError):
                queues = (await self.describe_version(build_id)).get("version_task_queues", [])
                return sum(it["name"] == queue for it in queues) >= count

        await until(holds)

    def poll(self, build_id, queue=None, retry=True, **options):
        options = {**self.version(build_id), "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED", **options}
        fields = dict(task_queue={"name": queue or self.name}, identity=build_id, deployment_options=options)
        return self.call("poll_workflow_task_queue", retry=retry, **fields)

    @contextlib.asynccontextmanager
    async def polling(self, build_id, queue=None):
        """Keeps concurrent polls waiting, and enters once they have registered their queue."""
        polls = [asyncio.create_task(self.poll(build_id, queue)) for _ in range(3)]
        try:
            await self.until_registered(build_id, queue or self.name)
            yield
        finally:
            for poll in polls:
                poll.cancel()

    async def register(self, build_id, queue=None):
        async with self.polling(build_id, queue):
            pass

    def pin(self, build_id):
        return {"pinned": {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": self.version(build_id)}}

    def start_fields(self, workflow_id, queue=None, **fields):
        kind, queue = {"name": "Pinned"}, {"name": queue or self.name}
        return dict(workflow_id=workflow_id, workflow_type=kind, task_queue=queue, request_id=workflow_id, **fields)


async def fails(call, code, text):
    status, message = await rpc_error(call)
    assert status == code and text in message, (status, message)


async def test_routing_changes_follow_tokens_and_the_manager(client, clients, name):
    api = Api(client, name)
    await fails(api.set_current("1"), Code.NOT_FOUND, "does your Worker Deployment have pollers?")
    await asyncio.gather(*(Api(other, name).register("1") for other in clients))
    await fails(api.on_deployment("create_worker_deployment"), Code.ALREADY_EXISTS, "(auto-created from worker polls)")
    await fails(api.set_current("2"), Code.NOT_FOUND, f"build ID '2' not found in Worker Deployment '{name}'")
    await fails(api.ramp("1", 101), Code.INVALID_ARGUMENT, "Percentage must be between 0 and 100")
    await fails(api.ramp("", 5), Code.FAILED_PRECONDITION, "version __unversioned__ is already current")
    await fails(api.set_current("", version="other.1"), Code.INVALID_ARGUMENT, "does not match deployment name")
    assert await api.statuses() == {"1": "inactive"}

    first = (await api.set_current("", version=f"{name}.1"))["conflict_token"]
    await fails(api.ramp("1", 5), Code.FAILED_PRECONDITION, f"version {name}.1 is already current")
    ramped = await api.ramp("2", 5, allow_no_pollers=True, conflict_token=first)
    repeated = await api.ramp("2", 5, conflict_token=first)
    assert (repeated["conflict_token"], repeated["previous_percentage"]) == (ramped["conflict_token"], 5)
    await fails(api.ramp("2", 9, conflict_token=first), Code.FAILED_PRECONDITION, "conflict token mismatch")
    await api.ramp("2", 9)
    info = (await api.describe_version("2"))["worker_deployment_version_info"]
    assert (info["ramp_percentage"], info["version"]) == (9, f"{name}.2")
    assert info["create_time"] == info["ramping_since_time"] != info["routing_changed_time"]

    await api.on_deployment("set_worker_deployment_manager", manager_identity="robot")
    await fails(api.set_current("2"), Code.FAILED_PRECONDITION, "ManagerIdentity 'robot' is set")
    await api.set_current("2", identity="robot")
    await fails(api.delete("1"), Code.FAILED_PRECONDITION, "ManagerIdentity 'robot' is set")
    await api.on_deployment("set_worker_deployment_manager", manager_identity="")
    for other in [Api(other, name) for other in clients]:
        # A change does not wait for a stalled node.
        await other.until_status("2", "current")
        routing = (await other.describe())["routing_config"]
        assert (routing["current_version"], routing["revision_number"]) == (f"{name}.2", "4")
        assert "ramping_version" not in routing
    assert list((await api.statuses()).items()) == [("2", "current"), ("1", "draining")]
    await fails(api.delete("2"), Code.FAILED_PRECONDITION, "since it is current or ramping")
    await fails(api.delete("1"), Code.FAILED_PRECONDITION, "since it is draining")
    await fails(api.on_deployment("delete_worker_deployment"), Code.FAILED_PRECONDITION, "deployment has versions")

    await api.set_current("1")
    old = (await api.describe())["version_summaries"][1]
    assert "last_deactivation_time" not in old and old["first_activation_time"] != old["last_current_time"]


async def test_versions_are_created_configured_listed_and_deleted(client, name):
    api, others = Api(client, name), [Api(client, f"{name}-{n}") for n in range(2)]
    for each in [api, api, *others]:
        await each.on_deployment("create_worker_deployment", request_id="once")
    await fails(Api(client, "a.b").on_deployment("create_worker_deployment"), Code.INVALID_ARGUMENT, "contain '.'")
    listed, token = [], {}
    while "next_page_token" in token or not listed:
        page = await api.call("list_worker_deployments", page_size=2, **token)
        listed += [it["name"] for it in page.pop("worker_deployments")]
        token = page
    assert [it for it in listed if it.startswith(name)] == [name, f"{name}-0", f"{name}-1"]

    def create(provider, request_id="once"):
        config = {"scaling_groups": {"all": {"provider": {"type": provider}}}}
        return api.on_version("create_worker_deployment_version", "1", compute_config=config, request_id=request_id)

    await fails(create("nothing"), Code.INVALID_ARGUMENT, "entry all: invalid compute provider type 'nothing'")
    await fails(create("aws-lambda"), Code.UNIMPLEMENTED, "launches no workers")
    for _ in range(2):
        await create("test-invoke")
    await fails(create("test-invoke", "again"), Code.ALREADY_EXISTS, f'Version "{name}.1" already exists')
    assert await api.statuses() == {"1": "created"}

    def compute(verb, **groups):
        rpc = f"{verb}_worker_deployment_version_compute_config"
        return api.on_version(rpc, "1", compute_config_scaling_groups=groups)

    group = {"provider": {"type": "test-worker-set"}, "task_queue_types": ["TASK_QUEUE_TYPE_NEXUS"]}
    await compute("validate", more={"scaling_group": group})
    await compute("update", all={"scaling_group": group, "update_mask": "taskQueueTypes"})
    await fails(compute("validate", more={"scaling_group": group}), Code.INVALID_ARGUMENT, "Nexus appears in more")
    update = dict(upsert_entries={"a": PAYLOAD, "b": PAYLOAD}, remove_entries=["a"], identity="me")
    updated = await api.on_version("update_worker_deployment_version_metadata", "1", **update)
    info = (await api.describe_version("1"))["worker_deployment_version_info"]
    assert info["metadata"] == updated["metadata"] == {"entries": {"b": PAYLOAD}}
    assert info["compute_config"]["scaling_groups"] == {"all": {**group, "provider": {"type": "test-invoke"}}}

    for _ in range(2):
        await api.delete("1")
    await fails(api.describe_version("1"), Code.NOT_FOUND, "Worker Deployment Version not found")
    for each in [api, api, *others]:
        await each.on_deployment("delete_worker_deployment")
    await fails(api.describe(), Code.NOT_FOUND, "no Worker Deployment found")


async def test_a_version_must_have_the_busy_queues_of_the_current_one(client, name):
    api, busy = Api(client, name), f"{name}-busy"
    await asyncio.gather(api.register("1"), api.register("1", f"{name}-idle"), api.register("2"))
    await api.set_current("1")
    await api.ramp("2", 1)
    await api.ramp("", 0)
    # A poll that has been dropped may still take a task, so there are more workflows than polls.
    await api.register("1", busy)
    for number in range(4):
        await api.call("start_workflow_execution", **api.start_fields(f"{name}-{number}", busy))

    async def has_backlog():
        queues = (await api.describe_version("1", report_task_queue_stats=True))["version_task_queues"]
        return [it["name"] for it in queues if "approximate_backlog_count" in it["stats"]] == [busy]

    async def is_rejected():
        try:
            await api.ramp("", 0)
            await api.ramp("2", 1)
        except RPCError as error:
            return f"proposed ramping version '{name}:2' is missing active task queues" in error.message

    await until(has_backlog)
    # A broker that has just moved does not know the backlog yet.
    await until(is_rejected)
    await api.set_current("2", ignore_missing_task_queues=True)


async def test_overrides_must_name_a_version_of_the_queue(client, name):
    api = Api(client, name)
    await api.register("elsewhere", f"{name}-other")
    override, execution = api.pin("elsewhere"), {"workflow_id": name}
    missing = Code.FAILED_PRECONDITION, f"Pinned version '{name}:elsewhere' is not present in task queue '{name}'"
    start = api.start_fields(name, versioning_override=override)
    await fails(api.call("start_workflow_execution", **start), *missing)
    await fails(api.call("signal_with_start_workflow_execution", signal_name="s", **start), *missing)
    update = {"workflow_execution": execution, "request": {"meta": {"update_id": "u"}, "input": {"name": "step"}}}
    start["workflow_id_conflict_policy"] = "WORKFLOW_ID_CONFLICT_POLICY_FAIL"
    both = api.call("execute_multi_operation", operations=[{"start_workflow": start}, {"update_workflow": update}])
    await fails(both, Code.FAILED_PRECONDITION, "Update-with-Start could not be executed")
    action = {"workflow_id": name, "workflow_type": {"name": "Pinned"}, "task_queue": {"name": name}}
    schedule = {"spec": {}, "action": {"start_workflow": {**action, "versioning_override": {"pinned": {}}}}}
    created = api.call("create_schedule", schedule_id=name, request_id=name, schedule=schedule)
    await fails(created, Code.INVALID_ARGUMENT, "must provide version if override is pinned")

    await api.call("start_workflow_execution", **api.start_fields(name))
    options = {"workflow_execution_options": {"versioning_override": override}, "update_mask": "versioningOverride"}
    await fails(api.call("update_workflow_execution_options", workflow_execution=execution, **options), *missing)
    await api.call("signal_workflow_execution", workflow_execution=execution, signal_name="s")
    reset = dict(workflow_execution=execution, workflow_task_finish_event_id=3, request_id="reset")
    reset["post_reset_operations"] = [{"update_workflow_options": options}]
    await fails(api.call("reset_workflow_execution", **reset), *missing)
    job = dict(reason="test", executions=[execution], update_workflow_options_operation=options)
    await tolerating(Code.ALREADY_EXISTS, api.call("start_batch_operation", job_id=f"{name}-job", **job))

    async def has_failed_once():
        described = await api.call("describe_batch_operation", job_id=f"{name}-job")
        return described["state"].endswith("COMPLETED") and described["failure_operation_count"] == "1"

    await until(has_failed_once)


async def test_versions_drain_and_make_room_for_new_ones(name):
    settings = [
        "matching.wv.VersionDrainageStatusVisibilityGracePeriod=200ms",
        "matching.wv.VersionDrainageStatusRefreshInterval=100ms",
        "history.enableVersionReactivationSignals=true",
        "frontend.WorkflowPauseEnabled=true",
        "matching.maxDeployments=1",
        "matching.maxVersionsInDeployment=3",
        "matching.maxTaskQueuesInDeploymentVersion=1",
    ]
    port = free_port()
    async with server(*settings, flags=[f"--metrics-port={port}"]) as (client, _):
        api = Api(client, name)
        await api.set_current("1", allow_no_pollers=True)
        async with versioned_worker(client, name, "1"):
            await api.until_registered("1", name, count=2)
            handle = await client.start_workflow("Pinned", id=name, task_queue=name)
            assert await handle.execute_update("step") == "1"
            await api.call("pause_workflow_execution", workflow_id=name, request_id=name)
            for build_id in ["2", "3"]:
                await api.set_current(build_id, allow_no_pollers=True, ignore_missing_task_queues=True)
            # The version that was replaced later has drained, so the paused workflow holds the first one.
            await api.until_status("2", "drained")
            assert await api.statuses() == {"3": "current", "2": "drained", "1": "draining"}
            assert counter(port, "worker_deployment_routing_changes", "") == 3
            assert counter(port, "worker_deployment_versions_draining", "") >= 1
            assert counter(port, "worker_deployments_propagating", "") == 0
            await handle.terminate()
            await api.until_status("1", "drained")
            await api.call("start_workflow_execution", **api.start_fields("again", versioning_override=api.pin("1")))
            assert (await api.statuses())["1"] == "draining"
            await client.get_workflow_handle("again").terminate()
            await api.until_status("1", "drained")
            await fails(api.delete("1"), Code.FAILED_PRECONDITION, "since it has active pollers")

            # The oldest version has pollers, so the next one is replaced. The manager does not prevent that.
            await api.on_deployment("set_worker_deployment_manager", manager_identity="robot")
            async with api.polling("4"):
                assert await api.statuses() == {"4": "inactive", "3": "current", "1": "drained"}
                await api.ramp("4", 1, identity="robot")
                full = Code.RESOURCE_EXHAUSTED
                await asyncio.gather(
                    fails(api.poll("5", retry=False), full, "maximum number of versions (3)"),
                    fails(api.poll("4", "second", retry=False), full, "maximum number of task queues (1)"),
                    fails(api.poll("1", retry=False, deployment_name="second"), full, "maximum deployments"),
                )


async def test_settings_limit_and_disable_deployments(name):
    port = free_port()
    settings = [
        "matching.maxVersionsInTaskQueue=0",
        "matching.PollerHistoryTTL=1ms",
        "matching.longPollExpirationInterval=1s",
        "frontend.globalNamespaceWorkerDeploymentReadRPS=0.001",
    ]
    async with server(*settings, flags=[f"--metrics-port={port}"]) as (client, _):
        api = Api(client, name)
        await api.poll("1")
        await fails(api.poll("2", retry=False), Code.RESOURCE_EXHAUSTED, "Deployment Versions in this task queue")
        assert counter(port, "worker_deployment_polls_rejected", 'reason="limit"') == 1
        await api.delete("1")
        assert await api.statuses() == {}
        await fails(api.describe_version("1", retry=False), Code.RESOURCE_EXHAUSTED, "Read API rate limit exceeded")
    async with server("system.enableDeploymentVersions=false") as (client, _):
        await fails(Api(client, name).describe(), Code.PERMISSION_DENIED, "Worker Deployment Versions are disabled")
