"""Tests of the comparison itself. Bristlecone stands in for Temporal, and the scripts play the faults of both."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from temporalio.service import RPCError, RPCStatusCode

import recording
from comparison import RECORDING_RUNS_MAX, RECORDINGS, Comparison, Source
from messages import HOUR
from session import Session

COMMAND = "BRISTLECONE_REWRITE=1 scripts/test --long differential/test_example"
BOTH_SOURCES = pytest.mark.parametrize("source", [Source.RECORDING, Source.LIVE], ids=["recorded", "live"])

pytestmark = pytest.mark.filterwarnings("ignore:running the script on another Temporal")


class Example:
    """Compares a script, and counts its runs on each side."""

    def __init__(self, servers, path):
        stand_ins = [replace(servers.ours, name="temporal") for _ in range(RECORDING_RUNS_MAX)]
        self.servers = replace(servers, theirs=stand_ins)
        self.path = path
        self.runs = Counter()

    async def run(self, source, script):
        async def counted(s):
            self.runs[s.server.name] += 1
            await script(s)

        self.runs.clear()
        await Comparison(source, self.path, "test_example").run(self.servers, "example", counted)

    def is_first_run(self, s, server):
        return s.server.name == server and self.runs[server] == 1


@pytest.fixture
def example(servers, tmp_path):
    return Example(servers, tmp_path / "example.txt")


def answers(value):
    async def script(s):
        s.record("Answer", value())

    return script


def fails_once(s, status):
    async def transmit(rpc, request):
        del s.transmit
        return RPCError("planted", status, b"")

    s.transmit = transmit


def test_every_recording_has_a_script(needed_recordings):
    unused = []
    for path in sorted(path for path in RECORDINGS.rglob("*") if path.is_file()):
        module = RECORDINGS.with_name(f"test_{path.parent.name}.py")
        # Nothing is known about a module that exists, but is not part of this run.
        if not module.exists() or path not in needed_recordings.get(module, [path]):
            unused.append(str(path.relative_to(RECORDINGS)))
    assert not unused, f"no script of the gate uses these recordings, so delete them: {unused}"


@BOTH_SOURCES
@pytest.mark.parametrize(
    ("fault", "report"),
    [
        ("answer", "'\"wrong\"' \\| '\"right\"'"),
        ("exception", "failed on bristlecone.*planted"),
        ("timeout", "failed on bristlecone.*timed out"),
        ("internal", "failed on bristlecone.*internal error"),
    ],
    ids=["answer", "exception", "timeout", "internal"],
)
async def test_a_fault_of_our_first_run_is_reported(example, source, fault, report):
    async def script(s, fault=None):
        if fault in ("timeout", "internal"):
            fails_once(s, RPCStatusCode.DEADLINE_EXCEEDED if fault == "timeout" else RPCStatusCode.INTERNAL)
        await s.wait("GetSystemInfo", lambda _: True)
        s.record("Answer", "wrong" if fault == "answer" else "right")
        assert fault != "exception", "planted"

    await example.run(Source.NEW_RECORDING, script)
    with pytest.raises(AssertionError, match=report):
        await example.run(source, lambda s: script(s, fault if example.is_first_run(s, "bristlecone") else None))
    assert example.runs["bristlecone"] == 1


@pytest.mark.parametrize("source", [Source.NEW_RECORDING, Source.LIVE], ids=["recorded", "live"])
@pytest.mark.parametrize("race", ["answer", "exception"])
async def test_a_race_that_temporal_loses_once_is_ignored(example, source, race):
    used = []

    async def script(s):
        used.append(id(s.server))
        is_lost = example.is_first_run(s, "temporal")
        assert not (is_lost and race == "exception")
        s.record("Answer", "rare" if is_lost else "usual")

    await example.run(source, script)
    assert example.runs == {"bristlecone": 1, "temporal": 2 if source == Source.LIVE else 4}
    assert len(used) == len(set(used)), "a server was used twice"


async def test_only_temporals_usual_answer_is_recorded(example):
    with pytest.raises(AssertionError, match="no usual answer"):
        await example.run(Source.NEW_RECORDING, answers(lambda: example.runs["temporal"] % 3))
    assert not example.path.exists()

    async def script(s):
        s.record("Answer", s.server.name)

    with pytest.raises(AssertionError, match="Bristlecone, then Temporal"):
        await example.run(Source.NEW_RECORDING, script)
    assert "temporal" in example.path.read_text()
    assert "bristlecone" not in example.path.read_text()


async def test_a_recording_compares_times_and_ids(example):
    def answer(delay=HOUR, date="2001-02-03T04:05:06Z", is_same_id=True, port=20_000, **more):
        run_id = str(uuid4())
        due = (datetime.now(UTC) + delay).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        ids = [run_id, run_id if is_same_id else str(uuid4())]
        return {"due": due, "date": date, "ids": ids, "url": f"http://127.0.0.1:{port}"} | more

    await example.run(Source.NEW_RECORDING, answers(answer))
    await example.run(Source.RECORDING, answers(lambda: answer(delay=HOUR + timedelta(minutes=2), port=30_000)))
    assert example.runs == {"bristlecone": 1}

    for field, change in {
        "due": {"delay": HOUR + timedelta(minutes=6)},
        "date": {"date": "2001-02-04T04:05:06Z"},
        "ids": {"is_same_id": False},
        "extra": {"extra": 1},
    }.items():
        with pytest.raises(AssertionError, match=f"call 1: Answer/{field} "):
            await example.run(Source.RECORDING, answers(lambda change=change: answer(**change)))


async def test_a_missing_or_outdated_recording_names_the_command(example):
    def script(peeked="a", described=("a", "a")):
        async def run(s):
            await s.peek("DescribeWorkflowExecution", execution={"workflow_id": peeked})
            for workflow_id in described:
                await s.call("DescribeWorkflowExecution", execution={"workflow_id": workflow_id})

        return run

    with pytest.raises(AssertionError, match=f"no recording.*{COMMAND}"):
        await example.run(Source.RECORDING, script())

    await example.run(Source.NEW_RECORDING, script())
    for call, changed in [
        (1, script(peeked="b")),
        (2, script(described="ab")),
        (2, script(described="a")),
        (3, script(described="aaa")),
    ]:
        with pytest.raises(AssertionError, match=f"from call {call} on.*{COMMAND}"):
            await example.run(Source.RECORDING, changed)

    example.servers = replace(example.servers, settings={})
    with pytest.raises(AssertionError, match=f"from call 1 on.*{COMMAND}"):
        await example.run(Source.RECORDING, script())


def test_the_text_of_a_recording_keeps_every_field():
    session = Session(None, None, "example")
    long_value = {"text": " ".join(map(str, range(50)))}
    session.record("GET /a path", {"events": [long_value, {}], "map": {"a": 1, "a.b": "two\nlines"}}, "a (label)")
    session.record("Again", {"events": [long_value, long_value, [[1], 2]], "empty": []})
    session.record("Scalar", 1)
    session.record("List", [1, {"a": "b = c"}])

    text = recording.to_text(session.transcript)
    assert "as before: events[0]\n" in text
    assert recording.from_text(text) == session.transcript
