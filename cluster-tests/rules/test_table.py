"""Crosses every way to create, change or remove a run with every rule, and every state of a namespace.

table.txt has the expected outcomes, and explains them. A test runs one column. BRISTLECONE_WAYS, a regular expression,
selects some of its rows.
"""

import json
import os
import re
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from grpc import StatusCode

from cell import Cell
from conditions import NOT_STATES, RULES, STATES, Scene
from harness import ROOT, TIMEOUT, eventually
from runs import TaskLost
from server import ROLES
from ways import NOT_WAYS, WAYS

pytestmark = pytest.mark.long

REFUSALS = {
    "bad": StatusCode.INVALID_ARGUMENT,
    "full": StatusCode.RESOURCE_EXHAUSTED,
    "gone": StatusCode.NOT_FOUND,
    "state": StatusCode.FAILED_PRECONDITION,
    "retry": StatusCode.UNAVAILABLE,
    "wait": StatusCode.DEADLINE_EXCEEDED,
}
EFFECTS = ("ok", "queue", "call", "step", *ROLES)
OUTCOMES = (*EFFECTS, *REFUSALS, "later", "none", "safe", "sent")
# The deadlines of calls that are expected to wait, in seconds. A long poll needs more than two.
WAIT, LONG_WAIT = 0.5, 2.5
# Fewer than the concurrent starts that a node admits however busy it is.
THREADS = 40
# An overloaded Temporal loses tasks.
FORWARDING_THREADS = 6


def read_table():
    """Returns the cells by way and column, and the marks for which the table gives a reason."""
    cells, marks = {}, set()
    for line in Path(__file__).with_name("table.txt").read_text().splitlines():
        match line.split():
            case [] | ["#", *_]:
                pass
            case ["way", *columns]:
                pass
            case [mark, _, *_] if mark.startswith("-"):
                marks.add(mark)
            case [way, *row]:
                cells.setdefault(way, {}).update(zip(columns, row, strict=True))
    return cells, marks


TABLE, MARKS = read_table()


@pytest.mark.ci
def test_every_way_and_state_of_the_server_has_its_cells(server):
    pool = server.api.pool
    # A unit test keeps this file equal to the server's table of calls.
    calls = dict(line.split()[:2] for line in Path(ROOT, "cluster-tests/src/calls.txt").read_text().splitlines())
    reads = {name for name, role in calls.items() if role in ("Open", "Authenticated", "NamespaceRead", "ClusterRead")}
    ways = (calls.keys() | server.api.methods.keys()) - reads
    commands = pool.FindOneofByName("temporal.api.command.v1.Command.attributes")
    ways |= {f"command:{it.name.removesuffix('_command_attributes')}" for it in commands.fields}
    operations = pool.FindOneofByName("temporal.api.workflowservice.v1.StartBatchOperationRequest.operation")
    ways |= {f"batch:{it.name.removesuffix('_operation')}" for it in operations.fields}
    rows = {name.removeprefix("forwarded:").partition("/")[0] for name in WAYS}
    assert ways == rows | set(" ".join(NOT_WAYS.values()).split()), "add it to WAYS, or to NOT_WAYS with the reason"

    enums = map(pool.FindEnumTypeByName, ["temporal.api.enums.v1.NamespaceState", "bristlecone.migration.v1.Phase"])
    states = {value.name for enum in enums for value in enum.values}
    assert states == {name.partition("/")[0] for name in STATES} | NOT_STATES.keys(), "add it to STATES"

    assert TABLE.keys() == WAYS.keys()
    for way, row in TABLE.items():
        assert row.keys() == RULES.keys() | {column for column, _ in STATES.values()}, way
        assert set(row.values()) <= {*OUTCOMES, *MARKS}, way


@pytest.mark.parametrize("rule", RULES)
def test_rule(server, temporal, stack, rule):
    run_column(Scene(server, temporal, stack), rule, RULES[rule])


@pytest.mark.parametrize("state", STATES)
def test_state(server, temporal, stack, state):
    run_column(Scene(server, temporal, stack), *STATES[state], phase=state if state.startswith("PHASE") else None)


def run_column(scene, column, condition, phase=None):
    selected = [way for way in TABLE if re.search(os.environ.get("BRISTLECONE_WAYS", ""), way)]
    checks = [Check(scene, way, column) for way in selected if TABLE[way][column] not in MARKS]
    # The one difference from the column that this phase shares: the cutover has paused the schedules.
    for check in checks:
        if phase == "PHASE_PREPARING" and check.way == "UpdateSchedule":
            check.expected = "wait"
    failures = {}

    def each(step):
        def guarded(check):
            try:
                step(check)
            except Exception as error:
                text = describe(error)
                failures[check.way] = f"{check.way} [{column}: {check.expected}] {step.__name__}: {text}"

        with ThreadPoolExecutor(FORWARDING_THREADS if scene.namespace.is_temporals else THREADS) as threads:
            list(threads.map(guarded, [check for check in checks if check.way not in failures]))

    with closing(condition(scene)) as steps:
        next(steps)
        each(Check.prepare)
        for check in checks:
            if check.way not in failures:
                check.create_keys()
        next(steps)
        each(Check.deny)
        each(Check.send)
        if scene.is_readable:
            each(Check.await_outcome)
            each(Check.require_no_effect)
        assert not phase or (scene.stand_in or scene.namespace).phase() == phase, failures
        next(steps, None)
        if scene.is_reversible:
            each(Check.finish)
    if failures:
        pytest.fail("\n".join(sorted(failures.values())), pytrace=False)


def describe(error):
    if isinstance(error, grpc.RpcError):
        return f"{error.code().name} {error.details()}"
    return str(error).partition("\nassert")[0] if isinstance(error, AssertionError) else traceback.format_exc()


class Check:
    """The steps of one cell. All cells of a column take each step together."""

    def __init__(self, scene, way, column):
        self.scene, self.way, self.row, self.expected = scene, way, TABLE[way], TABLE[way][column]

    def prepare(self):
        def build():
            self.cell = Cell(self.scene)
            return WAYS[self.way](self.cell)

        self.attempt = eventually(build, "the subject", retry_on=TaskLost)
        self.scene.stack.callback(lambda: [call.cancel() for call in self.attempt.pending])
        self.scene.namespaces.add(self.cell.namespace)
        self.called = self.scene.stand_in or self.attempt.caller or self.cell.home

    def create_keys(self):
        role = max(self.row["role"], self.scene.role, key=ROLES.index)
        self.key = self.called.key_of(role)
        self.denied = {"another namespace's admin": self.scene.server.intruder.key_of("admin")}
        if self.expected in ROLES:
            # A migration creates its namespace, so nobody has a role there yet.
            owner = self.called if self.called.find("DescribeUsage") else self.scene.namespace
            self.denied |= {lower: owner.key_of(lower) for lower in ROLES[: ROLES.index(role)]}

    def deny(self):
        """No state or rule lets a caller without the role get further."""
        for caller, key in self.denied.items():
            code, message = self.answer(key, TIMEOUT)
            # A token is verified first, because it says in which namespace the role is needed.
            is_unreadable = self.scene.is_invalid and code == StatusCode.INVALID_ARGUMENT
            assert code == StatusCode.PERMISSION_DENIED or is_unreadable, f"{caller} got {code.name} {message}"
        if self.expected in ROLES:
            assert not self.attempt.has_effect(), "a denied call took effect"

    def send(self):
        expected, attempt = self.expected, self.attempt
        may_wait = expected == "wait" or (expected == "safe" and attempt.is_long)
        timeout = (LONG_WAIT if attempt.is_long else WAIT) if may_wait else TIMEOUT
        self.audit_offset = self.scene.server.audit_log.stat().st_size
        self.code, message = self.answer(self.key, timeout, expected)
        allowed = {REFUSALS.get(expected, StatusCode.OK)}
        if expected == "safe":
            allowed |= {StatusCode.PERMISSION_DENIED, *(REFUSALS[it] for it in ("bad", "gone", "state"))}
        if may_wait and attempt.is_long:
            allowed |= {StatusCode.OK, StatusCode.DEADLINE_EXCEEDED}
        assert self.code in allowed, f"got {self.code.name} {message}"
        assert expected != "full" or self.scene.limit_name in message, message

    def answer(self, key, timeout, expected=None):
        """Makes the attempt, again after an UNAVAILABLE that is not `expected`. Returns the code and the message."""

        def attempt():
            code, message = self.attempt.send(self.called, key, timeout, expected in EFFECTS)
            assert code != StatusCode.UNAVAILABLE or expected == "retry", message
            return code, message

        return eventually(attempt, "another status than UNAVAILABLE")

    def await_outcome(self):
        if self.expected in EFFECTS:
            self.await_effect()
        elif self.expected in ("none", "safe") and self.code == StatusCode.OK:
            eventually(lambda: self.attempt.has_ended() or self.attempt.has_effect(), "the end of the work")

    def require_no_effect(self):
        assert self.expected in (*EFFECTS, "sent") or not self.attempt.has_effect(), "it took effect"

    def finish(self):
        if self.expected == "later" or (self.expected in EFFECTS and not self.scene.is_readable):
            self.await_effect()
        elif self.expected == "safe" or self.expected in REFUSALS:
            self.require_no_effect()

    def await_effect(self):
        eventually(self.attempt.has_effect, "the effect", interval=0.3)
        if self.expected == "queue":
            eventually(self.is_queued, "the start queue")
        if self.row["audit"] == "call" or (self.row["audit"] == "step" and not self.scene.namespace.is_temporals):
            eventually(self.is_audited, "the audit record")

    def is_queued(self):
        info = self.cell.subject.describe().workflow_execution_info
        return "TemporalWaitsForLimit" in info.search_attributes.indexed_fields

    def is_audited(self):
        # A reset or a restore is recorded for the run that it writes, which may only send a request to the subject.
        fields = self.attempt.fields
        named = fields.get("encoded_id") or fields.get("workflow_execution", {}).get("workflow_id")
        id = named if named and self.row["audit"] == "call" else self.cell.id
        with self.scene.server.audit_log.open() as log:
            log.seek(self.audit_offset)
            records = [json.loads(line) for line in log if id in line and line[0] == "{" and line[-1] == "\n"]
        return any(it["namespace"] == self.cell.namespace.name and it["outcome"] != "denied" for it in records)
