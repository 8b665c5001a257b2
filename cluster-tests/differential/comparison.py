"""Runs a script on Bristlecone, exactly once, and compares its answers with Temporal's.

Temporal does not always answer alike, because its services race and retry internally. For example, it may report a new
current version as the previous one too. So only Temporal's side is repeated: a live comparison looks for a run that
agrees with Bristlecone's, and a recording is the answer that most runs give.
"""

import difflib
import os
import shlex
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Self

import pytest

import compare
import recording
from compare import Step
from harness.temporal import IS_NEWER, RELEASE
from servers import Server, Servers
from session import Session

type Script = Callable[[Session], Awaitable[None]]

RECORDINGS = Path(__file__).with_name("recordings")
LIVE_RUNS_MAX = 3
RECORDING_RUNS_MAX = 5
RECORDING_MAJORITY = RECORDING_RUNS_MAX // 2 + 1


class Source(Enum):
    """Where Temporal's answers come from."""

    RECORDING = auto()
    NEW_RECORDING = auto()
    LIVE = auto()


@dataclass
class Run:
    """A script's run on one server, and the exception that ended it early."""

    session: Session
    error: Exception | None


@dataclass
class Comparison:
    """How one test compares its script."""

    source: Source
    path: Path
    test_name: str

    @classmethod
    def of(cls, test: pytest.Function) -> Self:
        is_live = os.environ.get("BRISTLECONE_LIVE_TEMPORAL") == "1"
        if IS_NEWER or not is_recorded(test):
            source = Source.LIVE
        elif is_live and os.environ.get("BRISTLECONE_REWRITE") == "1":
            source = Source.NEW_RECORDING
        else:
            source = Source.LIVE if is_live else Source.RECORDING
        return cls(source, recording_path(test), test.name)

    async def run(self, servers: Servers, name: str, script: Script, kind: type[Session] = Session) -> None:
        """Fails if the script fails, or if the answers differ in a way that the compatibility guide does not list."""

        async def play(server: Server) -> Run:
            async with kind.connect(server, name) as session:
                # A recording is also out of date if it was made with other settings.
                session.depends_on("start-dev", [RELEASE, servers.settings, servers.search_attributes])
                try:
                    await script(session)
                except Exception as error:
                    return Run(session, error)
                return Run(session, None)

        async def play_on_temporal(number: int) -> Run:
            return await play(servers.temporal(number))

        if self.source == Source.NEW_RECORDING:
            await self.record(play_on_temporal)

        ours = await play(servers.ours)
        if self.source == Source.LIVE:
            await compare_live(ours, play_on_temporal)
        else:
            self.compare_recorded(ours)

    async def record(self, play_on_temporal: Callable[[int], Awaitable[Run]]) -> None:
        texts: Counter[str] = Counter()
        failed = []
        for number in range(RECORDING_RUNS_MAX):
            theirs = await play_on_temporal(number)
            if theirs.error:
                failed.append(theirs)
                continue

            text = recording.to_text(theirs.session.transcript)
            texts[text] += 1
            if texts[text] == RECORDING_MAJORITY:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self.path.write_text(text)
                return

        if len(texts) < 2:
            require_success(failed[0])
        first, second = (text.splitlines() for text, _ in texts.most_common(2))
        changes = list(difflib.unified_diff(first, second, lineterm="", n=1))[: compare.REPORTED_MAX]
        advice = "Temporal has no usual answer. Make the script wait for what varies, or mark it `long`:"
        raise AssertionError("\n".join([advice, *changes]))

    def compare_recorded(self, ours: Run) -> None:
        command = "BRISTLECONE_REWRITE=1 scripts/test --long " + shlex.quote(f"differential/{self.test_name}")
        if not self.path.exists():
            raise AssertionError(f"the script has no recording of Temporal's answers. Make one with: {command}")
        our_steps, their_steps = ours.session.transcript, recording.from_text(self.path.read_text())

        # Answers to different requests cannot be compared.
        common = common_requests(our_steps, their_steps)
        require_same_answers(ours, our_steps[:common], their_steps[:common])
        is_finished = common == len(our_steps) and (ours.error or common == len(their_steps))
        if not is_finished:
            raise AssertionError(
                f"from call {common + 1} on, the requests are not those in {self.path.name}. If the script or the"
                f" servers' settings have changed, record it again with: {command}\n"
                "If not, Bristlecone has answered differently in a call that the script uses without recording it."
            ) from ours.error
        require_success(ours)


def compared(script: Script) -> Callable[[Servers, Comparison], Awaitable[None]]:
    """Turns a script, which takes a `Session`, into a test."""

    async def test(servers: Servers, comparison: Comparison) -> None:
        await comparison.run(servers, script_name(script), script)

    return test


def script_name(script: Script) -> str:
    return script.__name__.removeprefix("test_").replace("_", "-")


def is_recorded(test: pytest.Function) -> bool:
    """Whether the test is a script of the gate."""
    is_long = test.get_closest_marker("long") or test.get_closest_marker("newer")
    return "comparison" in test.fixturenames and not is_long


def recording_path(test: pytest.Function) -> Path:
    name = test.name.removeprefix("test_").replace("[", "-").removesuffix("]")
    return RECORDINGS / test.path.stem.removeprefix("test_") / f"{name}.txt"


async def compare_live(ours: Run, play_on_temporal: Callable[[int], Awaitable[Run]]) -> None:
    for number in range(LIVE_RUNS_MAX):
        theirs = await play_on_temporal(number)
        try:
            our_steps, their_steps = ours.session.transcript, theirs.session.transcript
            if ours.error or theirs.error:
                common = min(len(our_steps), len(their_steps))
                our_steps, their_steps = our_steps[:common], their_steps[:common]
            # A difference usually explains why a script could not continue, so it is reported first.
            require_same_answers(ours, our_steps, their_steps)
            require_success(ours)
            require_success(theirs)
            return
        except AssertionError as error:
            if ours.error or number == LIVE_RUNS_MAX - 1:
                raise
            warnings.warn(f"running the script on another Temporal: {error}", stacklevel=1)


def common_requests(ours: list[Step], theirs: list[Step]) -> int:
    """Returns how many steps at the beginning differ at most in their answers."""
    count = 0
    for our_step, their_step in zip(ours, theirs, strict=False):
        if replace(our_step, fields={}) != replace(their_step, fields={}):
            break
        count += 1
    return count


def require_same_answers(ours: Run, our_steps: list[Step], their_steps: list[Step]) -> None:
    session = ours.session
    if differences := compare.unexplained(our_steps, their_steps, session.time_tolerance, session.explains_only_labels):
        raise AssertionError("\n".join(["Bristlecone, then Temporal:", *differences])) from ours.error


def require_success(run: Run) -> None:
    if run.error:
        raise AssertionError(f"the script failed on {run.session.server.name}: {run.error!r:.300}") from run.error
