"""Text that is not UTF-8, as older SDKs send it and older releases of Temporal store it.

Python's messages cannot hold such text, so the tests write `MARKED`, and replace it in the encoding.
"""

import json
import re
import urllib.error
import urllib.request
from datetime import timedelta

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from temporalio.api.workflowservice import v1 as api

from calls import Calls, activity, command, fail
from harness import TIMEOUT, until
from harness.proxy import proxy
from harness.temporal import older_releases, older_server
from servers import SETTINGS
from test_lifecycle import PATIENT, Migration
from test_older import move, with_each_api
from test_restore import delete, refusal, restore

pytestmark = pytest.mark.long

# `MARKED` is as long as `CUT`, which ends within its second character.
MARKED, CUT, REPAIRED = "支@@", "支付".encode()[:5], "支\ufffd"
HOUR = timedelta(hours=1)


def cut(encoded):
    return encoded.replace(MARKED.encode(), CUT)


def failure(text, is_final=True):
    cause = {"message": text, "application_failure_info": {"type": text}}
    info = {"non_retryable": is_final}
    return {"message": text, "stack_trace": text, "source": text, "cause": cause, "application_failure_info": info}


def texts(failure):
    cause = failure.cause
    return {failure.message, failure.stack_trace, failure.source, cause.message, cause.application_failure_info.type}


def send(server, namespace, method, **fields):
    """Makes a call in which each `MARKED` is `CUT`. `server` is a Temporal or a secured cluster."""
    request = cut(getattr(api, f"{method}Request")(namespace=namespace, **fields).SerializeToString())
    variables, options = server.variables(), [("grpc.enable_http_proxy", 0)]
    if key := variables.get("TEMPORAL_API_KEY"):
        credentials = grpc.ssl_channel_credentials((server.certs / "ca.crt").read_bytes())
        channel = grpc.secure_channel(variables["TEMPORAL_ADDRESS"], credentials, options)
    else:
        channel = grpc.insecure_channel(variables["TEMPORAL_ADDRESS"], options)
    with channel:
        call = channel.unary_unary(f"/temporal.api.workflowservice.v1.WorkflowService/{method}")
        return call(request, TIMEOUT, metadata=[("authorization", f"Bearer {key}")] if key else [])


async def running_activity(calls, id, **poll):
    """Starts a workflow whose activity is retried after an hour. Returns the token of the first attempt."""
    await calls.start(id)
    await calls.complete(id, activity(id, retry_after=HOUR))
    return (await calls.PollActivityTaskQueue(task_queue={"name": id}, **poll)).task_token


async def event(calls, id, name):
    """Returns the attributes of a workflow's only event of a kind, such as `activity_task_failed`."""
    field = f"{name}_event_attributes"
    [found] = [getattr(event, field) for event in await calls.events(id) if event.HasField(field)]
    return found


async def last_failure(calls, id):
    return (await calls.describe(id)).pending_activities[0].last_failure


def repairs(cluster):
    url, headers = f"https://{cluster.address(1, 'metrics')}/metrics", {"Authorization": f"Bearer {cluster.admin_key}"}
    page = cluster.http.open(urllib.request.Request(url, headers=headers), timeout=TIMEOUT).read().decode()
    found = re.search(r"^service_texts_repaired (\d+)", page, re.MULTILINE)
    return int(found[1]) if found else 0


async def test_reports_are_repaired_and_accepted(cluster):
    name = cluster.create_namespace("text")
    calls, before = Calls(await cluster.connect(name)), repairs(cluster)

    token = await running_activity(calls, "final")
    send(cluster, name, "RespondActivityTaskFailed", task_token=token, failure=failure(MARKED), identity=MARKED)
    failed = await event(calls, "final", "activity_task_failed")
    assert texts(failed.failure) == {failed.identity} == {REPAIRED}
    assert repairs(cluster) >= before + 6

    await running_activity(calls, "retried")
    by_id = {"workflow_id": "retried", "activity_id": "retried", "failure": failure(MARKED, is_final=False)}
    send(cluster, name, "RespondActivityTaskFailedById", **by_id)
    assert texts(await last_failure(calls, "retried")) == {REPAIRED}
    send(cluster, name, "TerminateWorkflowExecution", workflow_execution={"workflow_id": "retried"}, reason=MARKED)
    assert (await event(calls, "retried", "workflow_execution_terminated")).reason == REPAIRED

    token = (await calls.poll("final")).task_token
    send(cluster, name, "RespondWorkflowTaskFailed", task_token=token, failure=failure(MARKED))
    commands = [command("record_marker", marker_name="local", failure=failure(MARKED)), fail(failure(MARKED))]
    token = (await calls.poll("final")).task_token
    send(cluster, name, "RespondWorkflowTaskCompleted", task_token=token, commands=commands)
    for kind in "workflow_task_failed", "marker_recorded", "workflow_execution_failed":
        assert texts((await event(calls, "final", kind)).failure) == {REPAIRED}, kind


async def test_a_repair_does_not_push_a_failure_over_the_size_limit(cluster):
    name = cluster.create_namespace("text")
    calls = Calls(await cluster.connect(name))
    # 2,000,000 bytes, which would be 2,400,000 with U+FFFD throughout. The limit is 2 MiB.
    large = {"message": MARKED * 400_000, "application_failure_info": {}}
    send(cluster, name, "RespondActivityTaskFailed", task_token=await running_activity(calls, "large"), failure=large)

    assert (await last_failure(calls, "large")).cause.message.startswith(REPAIRED * 100)


async def test_identifiers_and_json_are_rejected_as_in_temporal(cluster, temporal, namespace):
    name = cluster.create_namespace("text")
    signal = {"workflow_execution": {"workflow_id": "any"}, "signal_name": MARKED}
    with pytest.raises(grpc.RpcError, match="UTF-8"):
        send(temporal, namespace, "SignalWorkflowExecution", **signal)
    with pytest.raises(grpc.RpcError, match=r"(?s)INVALID_ARGUMENT.*signal_name.*UTF-8"):
        send(cluster, name, "SignalWorkflowExecution", **signal)

    body = cut(json.dumps({"reason": MARKED}, ensure_ascii=False).encode())
    for url, headers in [
        (f"http://{temporal.http_address}/namespaces/{namespace}", {}),
        (f"https://{cluster.address(1, 'http')}/namespaces/{name}", {"Authorization": f"Bearer {cluster.admin_key}"}),
    ]:
        request = urllib.request.Request(f"{url}/workflows/any/terminate", body, headers)
        with pytest.raises(urllib.error.HTTPError, match="400"):
            cluster.http.open(request, timeout=TIMEOUT)


async def test_a_move_repairs_forwarded_calls_and_the_copy(cluster, temporal, namespace):
    old, migrate = Calls(await temporal.connect(namespace)), Migration(cluster, temporal, namespace)
    schedule = await old.schedule("yearly", timedelta(days=365))
    await schedule.trigger()
    await old.complete("yearly", fail(failure(MARKED)))
    await schedule.pause(note=MARKED)
    token = await running_activity(old, "retried", identity=MARKED)
    await old.RespondActivityTaskFailed(task_token=token, failure=failure(MARKED, is_final=False), identity=MARKED)
    token = await running_activity(old, "forwarded")
    await migrate.listed(3)

    async def has_seen_the_failure():
        return not (await schedule.describe()).info.running_actions

    await until(has_seen_the_failure, "the schedule to notice the failure")

    # This release of Temporal stores no such text, so its responses are changed to those of an older one.
    with proxy(temporal) as source:
        reads = "DescribeMutableState DescribeWorkflowExecution DescribeSchedule GetWorkflowExecutionHistory"
        source.rewrite = dict.fromkeys([*reads.split(), "GetWorkflowExecutionRawHistory"], cut)
        await migrate.start("--wait", via=source)
        new = Calls(await cluster.connect(namespace))
        assert texts(await last_failure(new, "retried")) == {REPAIRED}
        send(cluster, namespace, "RespondActivityTaskFailed", task_token=token, failure=failure(MARKED))
        assert texts((await event(old, "forwarded", "activity_task_failed")).failure) == {REPAIRED}
        await migrate("verify")
        await migrate("cutover", *PATIENT, "--watch-for=0s")

    [retried] = (await new.describe("retried")).pending_activities
    assert texts(retried.last_failure) == {retried.last_worker_identity} == {REPAIRED}
    schedule = new.client.get_schedule_handle("yearly")
    described = await schedule.describe()
    assert described.schedule.state.note == REPAIRED
    failed_id = described.info.recent_actions[0].action.workflow_id
    assert texts((await event(new, failed_id, "workflow_execution_failed")).failure) == {REPAIRED}
    await schedule.trigger()
    started = (await new.poll("yearly")).history.events[0].workflow_execution_started_event_attributes
    assert texts(started.continued_failure) == {REPAIRED}


async def test_a_history_file_is_repaired_except_for_its_identifiers(cluster, tmp_path):
    original, name = Calls(await cluster.connect(cluster.create_namespace("text"))), cluster.create_namespace("text")
    await original.start("failed")
    await original.complete("failed", fail(failure(MARKED)))
    text = json.dumps({"events": list(map(MessageToDict, await original.events("failed")))}, ensure_ascii=False)
    file = tmp_path / "history.json"
    await delete(cluster, original.client, "failed")

    file.write_bytes(cut(text.replace('"Order"', f'"{MARKED}"').encode()))
    assert f'the identifier "{REPAIRED}" is not UTF-8' in refusal(cluster, name, "--from-history", file)
    file.write_bytes(cut(text.encode()))
    assert restore(cluster, name, "--from-history", file) == (1, 0)
    restored = await event(Calls(await cluster.connect(name)), "failed", "workflow_execution_failed")
    assert texts(restored.failure) == {REPAIRED}


@pytest.mark.older
@with_each_api
async def test_text_that_the_oldest_release_has_accepted_or_cut_moves(cluster, flags):
    with older_server(older_releases()[0], SETTINGS | {"frontend.enableUpdateWorkflowExecution": False}) as temporal:
        namespace = temporal.create_namespace("text")
        old = Calls(await temporal.connect(namespace))
        token = await running_activity(old, "accepted")
        send(temporal, namespace, "RespondActivityTaskFailed", task_token=token, failure=failure(MARKED))
        # Temporal keeps 4,096 bytes of a retried activity's message, which is not a multiple of three.
        long = {"message": "支" * 1_800, "application_failure_info": {}}
        await old.RespondActivityTaskFailed(task_token=await running_activity(old, "cut"), failure=long)

        new = await move(temporal, cluster, namespace, flags)

    assert texts((await event(new, "accepted", "activity_task_failed")).failure) == {REPAIRED}
    assert (await last_failure(new, "cut")).cause.message == "支" * 1_365 + "\ufffd"
