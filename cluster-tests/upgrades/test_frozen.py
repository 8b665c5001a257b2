"""The current code opens the data that each release wrote, and finishes its workflows. See sets.py.

If one of these tests fails, the code has changed a format. Fix the code, and never the data.
"""

import asyncio
import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from temporalio.api.workflowservice.v1 import SignalWorkflowExecutionRequest
from temporalio.client import WorkflowHistory

import kinds
from application import LATER, LIMITED, MAIN, VERSIONED, Collector, workers
from harness import TIMEOUT, until
from sets import CALLBACK_PORT, ITEMS, LARGE_SIGNALS, ROUNDS, SETS, Site

# Rows that exist only for a moment. A set has them in its log, together with their deletion.
SHORT_LIVED = {"Key ArchiveDue", "Key BackupChunk", "Key Outbox", "RunRow ExternalCancel", "RunRow ExternalSignal"}
# The kinds that no set holds, and why.
ABSENT = {
    "every store has them, but the log from which the rows are listed does not": [
        "Key Group",
        "GroupRow Extent",
        "GroupRow State",
    ],
    "nothing writes them": ["Attribute CloseTime", "Attribute RunId", "Key Node"],
    "they hold private keys, or come only with those; test_rolling.py has node TLS": [
        "Key PeerCredentials",
        "file peer-keys",
        "file server.pem",
    ],
    "it names paths of the machine, and each start writes it again": ["file local.toml"],
    "only a standby has it, as in test_rolling.py": ["file standby"],
    "they exist only during a first start or a restore": [
        "backup .lease",
        "file founding",
        "file join",
        "file promised",
        "file restored",
    ],
    "only a bug or a corrupt store leaves them": ["Key Quarantine", "file repair"],
    "it needs a Temporal, from which a migration is running": ["Key DirtyMarker"],
    "only a deposed leader writes it": ["log record Truncate"],
    "it needs a group that pins an old segment; its layout is that of an Entry": ["log record Moved"],
}


def test_the_sets_hold_every_kind_of_record():
    found = set()
    written = set()
    for release in SETS:
        with closing(Site("plain")) as plain, closing(Site("encrypted")) as encrypted:
            plain.unpack(release, "n1", "backups", "archive")
            encrypted.unpack(release, "backups", "archive")
            objects = kinds.of_objects(plain.directory)
            assert kinds.of_objects(encrypted.directory) == objects
            data = kinds.DataDirectory(plain.data_dir(1))
            found |= objects | data.kinds
            written |= data.written

            # The node was killed, so its store has only a part of the runs that its log has.
            stored = json.loads(plain.cli("debug", "rows", f"--data-dir={plain.data_dir(1)}", "-ojson", variables={}))
            logged = sum("Key Visibility" in kinds.of_key(key) for key in data.keys)
            assert 0 < stored["visibility"] < logged

    known = kinds.in_the_code()
    assert sorted(found - known) == [], "the code no longer lists a kind that a release has written"
    missing = known - found - (written & SHORT_LIVED)
    excepted = {kind for group in ABSENT.values() for kind in group}
    assert sorted(missing - excepted) == [], "list a new kind in ABSENT, until the set of the next release holds it"
    assert sorted(excepted - missing) == [], "a set holds this kind, so remove it from ABSENT"


@pytest.mark.parametrize("release", SETS)
async def test_a_data_directory_opens_and_its_workflows_finish(release, callbacks):
    with closing(Site("plain")) as site:
        histories = site.unpack(release, "n1", "backups", "archive")
        site.start_all()
        await finish_workflows(site, histories, callbacks)
        assert not (site.data_dir(1) / "repair").exists()

        # This run's retention ended years ago. After a leap of the clock, it is kept for a day.
        await (await site.connect("archived")).get_workflow_handle(f"kept-{ROUNDS[0]}").describe()
        assert "expired" in site.cli("auth", "key", "list")
        site.cli("backup", "run")
        site.read("backup", "verify")


@pytest.mark.parametrize("variant", ["plain", "encrypted"])
@pytest.mark.parametrize("release", SETS)
async def test_a_backup_is_restored_and_its_workflows_finish(release, variant, callbacks):
    with closing(Site(variant)) as site:
        histories = site.unpack(release, "backups", "archive")
        site.read("backup", "verify", "--all")
        site.read("backup", "restore", f"--data-dir={site.data_dir(1)}")
        site.start_all()
        site.take_over("--delete-expired")
        await finish_workflows(site, histories, callbacks)


@pytest.mark.parametrize("variant", ["plain", "encrypted"])
@pytest.mark.parametrize("release", SETS)
def test_an_archive_is_verified_and_exported(release, variant):
    with closing(Site(variant)) as site:
        histories = site.unpack(release, "archive")["archived"]
        site.read("archive", "verify")

        def export(id):
            return WorkflowHistory.from_json(id, site.read("archive", "export", "--namespace=archived", f"-w{id}"))

        assert len(histories) == len(ROUNDS)
        for id, history in histories.items():
            assert export(id) == WorkflowHistory.from_json(id, history)
        signals = [event.HasField("workflow_execution_signaled_event_attributes") for event in export("large").events]
        assert sum(signals) == LARGE_SIGNALS


async def finish_workflows(site, histories, callbacks):
    client = await site.connect()
    async with asyncio.timeout(TIMEOUT):
        for id, history in histories["default"].items():
            frozen = WorkflowHistory.from_json(id, history).events
            assert (await client.get_workflow_handle(id).fetch_history()).events[: len(frozen)] == frozen, id
        query = "Customer = 'ada' AND IsPaid = true AND Items = 3 AND Price > 2 AND Tags = 'red' AND Note = 'tea'"
        assert {run.id async for run in client.list_workflows(query)} == {f"{round}-order" for round in ROUNDS}

        async with workers(client, MAIN, VERSIONED, LATER, LIMITED):
            await asyncio.gather(*(finish_round(client, round) for round in ROUNDS))
    await until(lambda: callbacks.keys() == set(ROUNDS), "the callbacks")
    assert callbacks == {round: f"{round}-calling, attempt 1" for round in ROUNDS}
    assert (await client.count_workflows("ExecutionStatus = 'Running'")).count == 0
    site.verify_visibility()

    for namespace, name in ("archived", "kept"), ("listed", "listed"):
        runs = site.rpc("ListArchivedWorkflowExecutions", namespace=namespace, pageSize=100)["executions"]
        archived = {run["execution"]["workflowId"] for run in runs} - {"large"}
        assert archived == {f"{name}-{round}" for round in ROUNDS}


async def finish_round(client, round):
    def handle(name):
        return client.get_workflow_handle(f"{round}-{name}")

    # Repeated requests are recognized, whether their rows are cold or not.
    collector = handle("collector")
    for number in range(ITEMS):
        names = {"namespace": "default", "workflow_execution": {"workflow_id": collector.id}, "signal_name": "finish"}
        repeated = SignalWorkflowExecutionRequest(request_id=f"signal-{number}", **names)
        await client.workflow_service.signal_workflow_execution(repeated)
        assert await collector.execute_update(Collector.append, "again", id=f"update-{number}") == 2 * (number + 1)
    await collector.signal(Collector.add, "last")

    for name in "collector", "pinned", "buffering", "order-child", "order-operation":
        await handle(name).signal(Collector.finish)
    items = [f"{kind} {number}" for number in range(ITEMS) for kind in ("signal", "update")]
    assert await collector.result() == [*items, "last"]
    assert await collector.get_update_handle("open").result() == len(items) + 1
    assert await handle("pinned").result() == ["pinned"]
    assert await handle("buffering").result() == ["buffered"]
    order = ["waiting, attempt 1", "running, attempt 2", "quoted tea", None, ["from the parent"], []]
    assert await handle("order").result() == order
    assert await handle("delayed").result() == f"{round}, attempt 1"
    assert await client.get_activity_handle(f"{round}-activity").result() == f"{round}, attempt 1"

    schedule = client.get_schedule_handle(f"{round}-schedule")
    await schedule.trigger()

    async def second_action():
        return (await schedule.describe()).info.recent_actions[1:]

    (action,) = await until(second_action)
    assert await client.get_workflow_handle(action.action.workflow_id).result() == f"{round}, attempt 1"


@pytest.fixture
def callbacks():
    """The results that completion callbacks have delivered, by round."""
    results = {}

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            results[self.path.removeprefix("/")] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", CALLBACK_PORT), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield results
        server.shutdown()
