"""Rules that take more than one cell of the table to show: whole staged operations, history files, and credentials."""

import json
import re
from functools import partial

import grpc
import pytest
from google.protobuf.json_format import MessageToJson
from grpc import StatusCode

from harness import eventually
from moves import Move
from runs import ITEM, History, TaskLost, Workflow, command, payload, start_of
from server import CROSS_NAMESPACE, STORED_BYTES, Client, Server
from ways.calls import SIGNALED
from ways.resets import reset_point

pytestmark = pytest.mark.long

LARGE = {"payloads": [payload(200_000)]}


def refusal(call, code, **fields):
    with pytest.raises(grpc.RpcError) as raised:
        call(**fields)
    assert raised.value.code() == code, raised.value
    return raised.value.details()


def needed_bytes(message):
    assert STORED_BYTES in message
    return int(re.search(r"needs (\d+) more", message)[1])


def restore_file(server, tmp_path, history, *flags, **options):
    file = tmp_path / "history.json"
    file.write_text(MessageToJson(server.api.message("temporal.api.history.v1.History", events=history.events)))
    return server.cli(
        "workflow", "restore", "-n", history.workflow.client.name, "--from-history", file, *flags, **options
    )


@pytest.mark.parametrize("events", ["copied", "reapplied"])
def test_a_staged_reset_needs_room_for_its_whole_run(server, events):
    namespace = server.namespace()
    run, marker = Workflow(namespace).start(), command("record_marker", marker_name=ITEM, details={ITEM: LARGE})
    point = reset_point(run, *[marker] * 5 * (events == "copied"))
    for _ in range(5 * (events == "reapplied")):
        namespace.SignalWorkflowExecution(workflow_execution=run.execution, signal_name=ITEM, input=LARGE)
    size = namespace.usage().stored_bytes

    with server.setting(STORED_BYTES, {namespace: size * 5 // 2}):
        namespace.ResetWorkflowExecution(**run.reset_to(point))
        used = namespace.usage().stored_bytes
        message = refusal(namespace.ResetWorkflowExecution, StatusCode.RESOURCE_EXHAUSTED, **run.reset_to(point))
        assert needed_bytes(message) >= 1_000_000, "it is refused before the staging begins"
        assert namespace.usage().stored_bytes == used
        Workflow(namespace).start()


def test_large_changes_by_a_client_stop_at_the_quota(server):
    namespace = server.namespace()
    run = Workflow(namespace).start()

    def schedule(**fields):
        return {"schedule_id": ITEM, "schedule": {"action": {"start_workflow": start_of(ITEM) | fields}, "spec": {}}}

    namespace.CreateSchedule(request_id="create", **schedule())
    cancel = partial(namespace.RequestCancelWorkflowExecution, workflow_execution=run.execution)
    with server.setting(STORED_BYTES, {namespace: 150_000}):
        assert needed_bytes(refusal(namespace.UpdateSchedule, StatusCode.RESOURCE_EXHAUSTED, **schedule(input=LARGE)))
        assert needed_bytes(refusal(cancel, StatusCode.RESOURCE_EXHAUSTED, reason="x" * 200_000))
    with server.setting(STORED_BYTES, {namespace: 1}):
        namespace.UpdateSchedule(**schedule())
        cancel(reason="short")


def test_a_staged_restore_needs_room_for_its_whole_run(server, tmp_path):
    namespace = server.namespace()
    history = History(Workflow(namespace))
    for _ in range(10):
        history.add(SIGNALED, signal_name=ITEM, input=LARGE)
    with server.setting(STORED_BYTES, {namespace: 1_500_000}):
        assert needed_bytes(restore_file(server, tmp_path, history, succeeds=False)) >= 2_000_000
        assert namespace.usage().stored_bytes == 0
    with server.setting(STORED_BYTES, {namespace: 2_100_000}):
        restore_file(server, tmp_path, history)


@pytest.mark.parametrize("may_cross", [False, True])
def test_a_history_file_that_hides_another_namespace_is_refused(server, tmp_path, may_cross):
    tenant, victim = server.namespace(), Workflow(server.namespace()).start()
    id, target = victim.client.id, {"workflow_execution": victim.execution}
    histories = [History(Workflow(tenant), parent_workflow_namespace_id=id, parent_workflow_execution=victim.execution)]
    for request, fields in (
        ("signal_external", target),
        ("request_cancel_external", target),
        ("start_child", start_of("a")),
    ):
        history = History(Workflow(tenant)).complete_task()
        history.add(f"{request}_workflow_execution_initiated", namespace_id=id, **fields)
        histories.append(history.schedule_task().complete_task().add("workflow_execution_completed"))

    with server.setting(CROSS_NAMESPACE, may_cross):
        for history in histories:
            assert f"another namespace, {victim.client.name}" in restore_file(server, tmp_path, history, succeeds=False)
        assert tenant.usage().stored_bytes == 0

        # As a run from that namespace, it refers to its new one.
        restore_file(server, tmp_path, histories[1], f"--source-namespace={victim.client.name}")
        [signal] = histories[1].workflow.events("signal_external_workflow_execution_initiated")
        assert signal.namespace_id == tenant.id


def test_the_cluster_admin_repeats_a_request_to_another_namespace_unless_it_was_imported(server):
    tenant, other = server.namespace(), Workflow(server.namespace()).start()
    signal = {"namespace": other.client.name, "signal_name": ITEM}
    sender = Workflow(tenant).start()
    point = reset_point(sender, command("signal_external_workflow_execution", execution=other.execution, **signal))
    tenant.ResetWorkflowExecution(**sender.reset_to(point))
    eventually(lambda: len(other.events(SIGNALED)) == 2, "both signals")

    signal |= {"namespace_id": other.client.id, "workflow_execution": other.execution}
    history = History(Workflow(tenant)).complete_task().add("signal_external_workflow_execution_initiated", **signal)
    request = len(history.events)
    unanswered = len(history.schedule_task().complete_task().events)
    history.add("external_workflow_execution_signaled", initiated_event_id=request).schedule_task().complete_task()
    run = history.restore()
    # A reset to a harmless point does not make the events that it copies trustworthy.
    for _ in range(3):
        assert "imported" in refusal(
            tenant.ResetWorkflowExecution, StatusCode.INVALID_ARGUMENT, **run.reset_to(unanswered)
        )
        run.run_id = tenant.ResetWorkflowExecution(**run.reset_to(len(history.events))).run_id


def test_a_deprecated_namespace_starts_no_child_for_another_namespace(server):
    parent, child = Workflow(server.namespace()).start(), Workflow(server.namespace())
    child.client.DeprecateNamespace()
    parent.complete(command("start_child_workflow_execution", namespace=child.client.name, **start_of(child.id)))
    eventually(parent.gets("start_child_workflow_execution_failed"), "the refusal")
    assert not child.describe()


def test_a_write_that_waits_for_a_move_is_checked_again(server, temporal, stack):
    move = Move(server, temporal, stack)
    namespace = move.here.register()
    run, key = Workflow(namespace), namespace.key_of("write")
    run.keep_busy()
    move.export()
    namespace.await_phase("PHASE_EXPORT_QUIESCING")
    call = Client(server.api, namespace.name, key).begin("TerminateWorkflowExecution", workflow_execution=run.execution)

    def is_authorized():
        lines = server.audit_log.read_text().split("\n")[:-1]
        return any(json.loads(line)["outcome"] == "started" for line in lines if run.id in line)

    eventually(is_authorized, "the call")
    namespace.RevokeApiKey(id=key.split("_")[1])
    move.abort()
    assert call.code() in (StatusCode.PERMISSION_DENIED, StatusCode.UNAVAILABLE)
    assert not run.events("workflow_execution_terminated")


def test_unsigned_tokens_expire_with_the_key_of_the_cutover(temporal, stack):
    server = stack.enter_context(Server())
    server.admin.RotateTokenKey(keep_seconds=0)
    move = Move(server, temporal, stack).register_there().start()
    task = eventually(lambda: Workflow(move.here).keep_busy(), "an activity", retry_on=TaskLost)
    run, token = Workflow(move.here, task.workflow_execution.workflow_id), task.task_token
    move.cut_over()
    move.here.RecordActivityTaskHeartbeat(task_token=token)
    server.admin.RotateTokenKey(keep_seconds=3600)
    move.here.RecordActivityTaskHeartbeat(task_token=token)

    server.admin.RotateTokenKey(keep_seconds=0)
    refusal(move.here.RespondActivityTaskCompleted, StatusCode.NOT_FOUND, task_token=token)
    assert run.activity()


@pytest.mark.parametrize("claims", [["id"], ["name"], ["id", "name"]], ids="+".join)
def test_a_source_cannot_take_over_another_migration(server, temporal, stack, claims):
    victim = Move(server, temporal, stack).register_there().start()
    hostile = Move(server, temporal, stack).register_there()
    lies = {getattr(hostile.there, it).encode(): getattr(victim.there, it).encode() for it in claims}
    hostile.proxy.rewrite["DescribeNamespace"] = lambda it: re.sub(b"|".join(lies), lambda found: lies[found[0]], it)
    refusal(hostile.start, StatusCode.FAILED_PRECONDITION)
    assert victim.here.migration().endpoint.address == victim.proxy.address
