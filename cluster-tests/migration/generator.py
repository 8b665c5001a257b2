"""Turns a seed into families of workflows, each with a script of client actions. Calls no server.

# Contract
A seed determines its families, and the stage of the move in which each step is taken, whatever other seeds share its
namespace. Each step carries the states in which its workflows come to rest. The next step waits for those, so no
outcome depends on a race. A move does not wait for them, and so meets timers, retries and timeouts in progress.
"""

import random
from dataclasses import dataclass, field
from enum import IntEnum

# Temporal's shortest catch-up window, and one that no test outlasts, in seconds.
SHORT_WINDOW, LONG_WINDOW = 10, 3600
OVERLAP_POLICIES = "ALLOW_ALL", "BUFFER_ALL", "SKIP", "BUFFER_ONE", "CANCEL_OTHER", "TERMINATE_OTHER"
REUSE_POLICIES = "ALLOW_DUPLICATE", "ALLOW_DUPLICATE_FAILED_ONLY", "REJECT_DUPLICATE"
# The status that each parent close policy gives to a child.
CLOSE_POLICIES = {"TERMINATE": "TERMINATED", "REQUEST_CANCEL": "CANCELED", "ABANDON": None}


class Stage(IntEnum):
    BEFORE = 0  # No migration has started.
    COPYING = 1  # Clients and workers still call Temporal.
    FORWARDED = 2  # They call a node.
    CUTOVER = 3  # `migrate cutover` is running.
    HERE = 4
    BACK = 5  # After the export.


@dataclass(frozen=True)
class State:
    """The current run of a workflow id, at rest. A status of None means that there is no such run."""

    status: str | None
    # Only for an open run: the last thing that it has done, and the number of its open children.
    progress: str | None = None
    children: int = 0


@dataclass
class Step:
    number: int
    stage: Stage
    workflow_id: str
    action: str
    options: dict
    states: dict[str, State]
    # Whether the stage may end only once the workflows are in those states.
    is_awaited: bool

    def __str__(self):
        return f"step {self.number} ({self.stage.name}): {self.action} {self.workflow_id} {self.options}"


@dataclass
class Tree:
    """A workflow and its descendants. `runs` is the number of their runs after the last step."""

    name: str
    steps: list[Step]
    runs: int

    def __str__(self):
        return "\n".join(map(str, self.steps))


@dataclass
class Cron:
    """A cron workflow that is started in `stage`, with an interval of `every` seconds."""

    name: str
    stage: Stage
    every: int


@dataclass
class Timetable:
    """A schedule that is created in `stage`, and has `count` times. Durations are in seconds."""

    name: str
    stage: Stage
    every: int
    count: int
    jitter: int
    window: int
    overlap: str


@dataclass
class Neighbors:
    """Two workflows in two namespaces, of which one stays on Temporal. Each message is a stage and who sends it."""

    name: str
    messages: list[tuple[Stage, str]]


@dataclass
class Throttle:
    """After the cutover, a worker runs `count` activities. Its `limit` allows `rate` of them per second."""

    name: str
    limit: str
    rate: int
    count: int


@dataclass
class Damage:
    """One entity of each kind, which Temporal fails to return until the first copy has ended. Each takes a fault."""

    name: str
    faults: list[str]


def surroundings(seed):
    """Returns the families that concern a whole namespace. Each namespace has these once."""
    rng, prefix = random.Random(f"surroundings {seed}"), f"around{seed}"
    stages = sorted([Stage.BEFORE, *rng.choices([Stage.BEFORE, Stage.COPYING, Stage.FORWARDED], k=3)])
    senders = rng.sample(["moving", "staying"], 2) + rng.choices(["moving", "staying"], k=2)
    return [
        Neighbors(f"{prefix}-neighbor", list(zip(stages, senders, strict=True))),
        *(Throttle(f"{prefix}-{limit}-limit", limit, rng.randint(2, 3), 8) for limit in ("queue", "worker")),
        Damage(f"{prefix}-damaged", rng.choices(["INTERNAL", "DATA_LOSS", "UNKNOWN", "garbage"], k=6)),
    ]


def families(seed):
    """Returns the families of a seed. Each has a name, with which all its workflow ids begin."""
    rng, prefix = random.Random(seed), f"seed{seed}"
    found = [TreeGenerator(rng, f"{prefix}-tree{n}").generate() for n in range(2)]
    stages = Stage.BEFORE, Stage.COPYING, Stage.FORWARDED, Stage.HERE
    if rng.random() < 0.25:
        found.append(Cron(f"{prefix}-cron", rng.choice(stages), rng.randint(8, 12)))
    if rng.random() < 0.4:
        every, window = rng.randint(3, 7), rng.choice([SHORT_WINDOW, LONG_WINDOW])
        options = rng.choice([0, every]), window, rng.choice(OVERLAP_POLICIES)
        found.append(Timetable(f"{prefix}-frequent", rng.choice(stages), every, rng.randint(2, 4), *options))
    if rng.random() < 0.4:
        # Jitter may delay its only time beyond the cutover, and by more than the catch-up window.
        options = rng.randint(25, 35), SHORT_WINDOW, rng.choice(OVERLAP_POLICIES)
        found.append(Timetable(f"{prefix}-daily", Stage.BEFORE, 86400, 1, *options))
    # Some seeds have only one tree, which keeps a campaign affordable.
    if rng.random() < 0.4:
        del found[1]
    return found


@dataclass(eq=False)
class Member:
    """The model of one workflow id and its current run."""

    id: str
    # The ids that it may start as children.
    candidates: list[Member] = field(default_factory=list)
    status: str | None = None
    progress: str | None = None
    # The number of the step that gave the run its input.
    origin: int = 0
    attempt: int = 1
    attempts_max: int = 1
    # The open children, with their parent close policies.
    children: dict[Member, str] = field(default_factory=dict)
    # Whether a reset may reapply the run's signals, because they start no child and take little time.
    is_repeatable: bool = True
    # Whether its children were started before its reset.
    has_inherited: bool = False

    @property
    def is_open(self):
        return self.status == "RUNNING"

    def state(self):
        return State(self.status, self.progress, len(self.children)) if self.is_open else State(self.status)


class TreeGenerator:
    """Draws steps that suit the state of the model. The method of each action applies it, and returns its options."""

    def __init__(self, rng, name):
        self.rng, self.name, self.steps, self.runs = rng, name, [], 0
        grandchild = Member(f"{name}-grandchild")
        children = [Member(f"{name}-first", [grandchild]), Member(f"{name}-second")]
        self.root = Member(f"{name}-root", children[: rng.choice([0, 1, 1, 2])])
        self.members = [self.root, *children, grandchild]
        self.stage, self.precedes_move = Stage.BEFORE, False

    def generate(self):
        stages = self.rng.choices(list(Stage), [4, 1, 2, 2, 2, 1], k=self.rng.randint(5, 10)) + [Stage.BACK]
        for self.stage in Stage:
            for left in reversed(range(stages.count(self.stage))):
                self.precedes_move = left == 0 and self.stage in (Stage.FORWARDED, Stage.CUTOVER, Stage.HERE)
                self.add(*self.choose())
            # A child from before a reset blocks an export.
            while self.stage == Stage.HERE and self.root.has_inherited:
                self.add(next(iter(self.root.children)), "complete", is_awaited=True)
            # So does an id whose current run was deleted, if it has earlier runs.
            if self.stage == Stage.HERE and self.root.status is None and self.runs:
                self.add(self.root, "start", is_awaited=True)
        if self.root.is_open and not self.root.has_inherited:
            self.add(self.root, "complete")
        return Tree(self.name, self.steps, self.runs)

    def choose(self):
        member = self.rng.choice([self.root, self.root, *(it for it in self.members if it.is_open)])
        if member.status is None:
            weights = {"start": 5, "start_unattended": 1}
        elif not member.is_open:
            weights = {"start": 5, "start_unattended": 1, "note": 0.5, "delete": 1}
            weights["reset"] = 0 if member.status == "TIMED_OUT" else 2
        else:
            slow = 3 if self.precedes_move else 0.7
            weights = {"note": 1, "activity": 2 * slow, "sleep": slow, "unattended_activity": slow}
            if not member.has_inherited:
                weights |= {"continue_as_new": 5 if member.children else 2, "complete": 1, "terminate": 1, "cancel": 1}
                weights["fail"] = 3 if member.attempt < member.attempts_max else 1
                weights["child"] = (12 if member is self.root else 3) * (len(member.children) < len(member.candidates))
                if member is self.root:
                    weights |= {"start": 1, "reset": 2, "delete": 0 if member.children else 1}
        return member, self.rng.choices(list(weights), list(weights.values()))[0]

    def add(self, member, action, is_awaited=False):
        before, had_inherited = {it: it.state() for it in self.members}, self.root.has_inherited
        options = getattr(self, action)(member) or {}
        states = {it.id: it.state() for it in self.members if it is member or it.state() != before[it]}
        # A worker that stops may lose an activity task, which would then have to time out.
        is_awaited |= self.stage <= Stage.COPYING and action in ("activity", "reset")
        # An export refuses the first two, and keeps a run that is deleted after it was copied.
        is_awaited |= self.stage == Stage.HERE and (had_inherited or options.get("timeout") == "schedule_to_start")
        is_awaited |= action == "delete"
        self.steps.append(Step(self.number, self.stage, member.id, action, options, states, is_awaited))

    @property
    def number(self):
        return len(self.steps) + 1

    def seconds(self):
        """Draws a duration. Just before a move, it is long enough to end during or after that."""
        return round(self.rng.uniform(1, 6) if self.precedes_move else self.rng.uniform(0.1, 0.5), 1)

    # ------------------------------------------------------------ calls of a client

    def start(self, member):
        options = {"reuse": self.reuse_policy(), "conflict": "FAIL", "attempts": self.rng.randint(1, 3)}
        if member.is_open:
            options["conflict"] = self.rng.choice(["FAIL", "USE_EXISTING", "TERMINATE_EXISTING"])
        if options["conflict"] == "TERMINATE_EXISTING":
            options["reuse"] = "ALLOW_DUPLICATE"
            self.close(member, "TERMINATED")
        self.try_start(member, options)
        return options | {"backoff": self.seconds(), "delay": self.rng.choice([0, 0, self.seconds()])}

    def start_unattended(self, member):
        """Starts a workflow that no worker polls for, so that each of its attempts times out."""
        attempts = self.rng.randint(1, 2)
        self.runs += attempts
        member.status = "TIMED_OUT"
        return {"attempts": attempts, "seconds": max(1, self.seconds() / attempts)}

    def terminate(self, member):
        self.close(member, "TERMINATED")

    def cancel(self, member):
        self.close(member, "CANCELED")

    def delete(self, member):
        self.runs -= 1
        member.status = None

    def reset(self, member):
        if member.children:
            self.runs += 1
            member.has_inherited = True
            return {"task": "last", "reapplies": True}
        progress, reapplies = member.progress, member.is_open and member.is_repeatable and self.rng.random() < 0.7
        self.open(member, member.origin, member.attempt)
        if reapplies:
            member.progress = progress
        return {"task": "first", "reapplies": reapplies}

    # ------------------------------------------------------------ orders, which a signal gives to a workflow

    def note(self, member):
        member.progress = f"order {self.number}"

    def sleep(self, member):
        self.note(member)
        member.is_repeatable &= not self.precedes_move
        return {"seconds": self.seconds()}

    def activity(self, member):
        failures = self.rng.randint(0, 1 if self.precedes_move else 2)
        return self.sleep(member) | {"failures": failures, "succeeds": self.rng.random() < 0.8}

    def unattended_activity(self, member):
        member.is_repeatable = False
        options = self.sleep(member) | {"timeout": self.rng.choice(["schedule_to_start", "schedule_to_close"])}
        if self.stage == Stage.HERE and options["timeout"] == "schedule_to_start":
            # It delays the export, while the timers of other families run out.
            options["seconds"] = 0.1
        return options

    def child(self, member):
        self.note(member)
        member.is_repeatable = False
        child = self.rng.choice([it for it in member.candidates if it not in member.children])
        options = {"id": child.id, "reuse": self.reuse_policy(), "attempts": self.rng.randint(1, 2)}
        options["policy"] = self.rng.choices(list(CLOSE_POLICIES), [2, 1, 1])[0]
        if self.try_start(child, options):
            member.children[child] = options["policy"]
        return options | {"backoff": self.seconds()}

    def continue_as_new(self, member):
        self.open(member, self.number)

    def complete(self, member):
        self.close(member, "COMPLETED")

    def fail(self, member):
        if member.attempt < member.attempts_max:
            self.open(member, member.origin, member.attempt + 1)
        else:
            self.close(member, "FAILED")

    # ------------------------------------------------------------ Temporal's rules

    def reuse_policy(self):
        return self.rng.choices(REUSE_POLICIES, [4, 2, 1])[0]

    def try_start(self, member, options):
        allowed = {None: REUSE_POLICIES, "RUNNING": (), "COMPLETED": REUSE_POLICIES[:1]}
        if options["reuse"] not in allowed.get(member.status, REUSE_POLICIES[:2]):
            return False
        member.attempts_max = options["attempts"]
        self.open(member, self.number)
        return True

    def open(self, member, origin, attempt=1):
        self.apply_close_policies(member)
        self.runs += 1
        member.status, member.progress = "RUNNING", f"start {origin}, attempt {attempt}"
        member.origin, member.attempt, member.is_repeatable = origin, attempt, True

    def close(self, member, status):
        member.status = status
        self.apply_close_policies(member)
        for parent in self.members:
            parent.children.pop(member, None)
            parent.has_inherited &= bool(parent.children)

    def apply_close_policies(self, member):
        children, member.children = member.children, {}
        for child, policy in children.items():
            if status := CLOSE_POLICIES[policy]:
                self.close(child, status)
