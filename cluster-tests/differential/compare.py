"""Normalizes responses, and finds the differences that the compatibility guide does not explain.

A response becomes a map from field paths to values. These must be equal, except where two runs of Temporal would differ
too: a time counts from the script's start and may be off by minutes, a UUID is compared by where else it occurs, and a
token only has to be present.
"""

import hashlib
import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from functools import cache
from itertools import zip_longest
from operator import attrgetter
from pathlib import Path

import temporalio.api.errordetails.v1  # noqa: F401 (registers the types of error details)
from google.protobuf import symbol_database
from google.protobuf.descriptor import FieldDescriptor
from temporalio.service import RPCError

from harness.temporal import RELEASE

GUIDE = Path(__file__).parents[2] / "docs" / "reference" / "compatibility.md"
PLAIN_UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
# A request id that a server derives from a run id counts as one UUID.
UUID = re.compile(rf"{PLAIN_UUID}(?::\d+:\d+|:{PLAIN_UUID})?")
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z")
# A time within this distance of a script's start is taken to come from a clock. Any other is taken for a fixed date.
RECENT = timedelta(days=7)
MINUTE = timedelta(minutes=1)
# What `Normalizer` writes for a UUID, and for a time that comes from a clock.
NUMBERED_ID = re.compile(r"<id \d+>")
RELATIVE_TIME = re.compile(r"<start([+-]\d+)m>")
LOCAL_PORT = re.compile(r"(?<=127\.0\.0\.1:)\d{4,5}")
REPETITION = re.compile(r"(.)\1{39,}")
# How far the two servers may be apart in a script. Scripts use hours wherever a time or a duration matters.
TIME_TOLERANCE = timedelta(minutes=5)
# Durations between two readings of a clock.
MEASURED = re.compile(r"\b(execution_duration|current_retry_interval|\w*skipped_duration)$")
# Where Temporal prints a task queue in a message, Go puts one or two spaces between the fields, depending on the build.
RANDOM_SPACE = re.compile(r"  (?=kind:TASK_QUEUE_KIND|normal_name:)")
# Fields whose values depend on how a server encodes and stores things, and Nexus headers that hold a clock's reading.
OPAQUE = re.compile(
    r"(task|page|conflict|poll|callback)[-_]?token|task_?id|(history|state)_?size_?bytes|transition_count"
    r"|(request|operation)-timeout|operation-start-time",
    re.IGNORECASE,
)
# Fields whose presence depends on timing. Scripts that control the timing check them.
IGNORED = {"poller_scaling_decision", "routing_config_update_state"}
# Lists that Temporal fills from a hash map, and the field by which to sort them.
UNORDERED = {"pending_activities": "activity_id", "task_queue_infos": "type", "version_task_queues": "type"}
# Scripts pass on the headers of a Nexus callback, and only Temporal's have this one.
CALLBACK_SOURCE = re.compile(r"\bheaders?\.source$")
# Later differences tend to be consequences of the first ones.
REPORTED_MAX = 60

# The patterns of the guide that have explained a difference so far.
needed_patterns = set()


@dataclass
class Step:
    rpc: str
    label: str
    fields: dict
    # A digest of the requests since the step before, including those whose responses are not recorded.
    requests: str


class Normalizer:
    """Rewrites the values of one run of a script, so that they are the same in the next run."""

    def __init__(self) -> None:
        # Some times are rounded down to seconds.
        self.start = datetime.now(UTC).replace(microsecond=0)
        self.numbers: dict[str, int] = {}

    def normalize(self, path: str, value: str) -> str:
        if MEASURED.search(path):
            return f"{round(duration(value) / MINUTE) * MINUTE.seconds}s"
        value = REPETITION.sub(lambda found: f"<{len(found[0])} times {found[1]}>", value)
        value = LOCAL_PORT.sub("<port>", RANDOM_SPACE.sub(" ", value))
        return TIME.sub(self.relative_time, UUID.sub(self.numbered_id, value))

    def numbered_id(self, found: re.Match[str]) -> str:
        return f"<id {self.numbers.setdefault(found[0], len(self.numbers) + 1)}>"

    def relative_time(self, found: re.Match[str]) -> str:
        offset = datetime.fromisoformat(found[0]) - self.start
        return f"<start{offset // MINUTE:+}m>" if abs(offset) < RECENT else found[0]


def describe_request(call: str, fields: dict[str, str]) -> str:
    """Returns a text for a flattened request, without the values that a script takes from its server or its host."""
    lines = sorted(f"{path}={value}" for path, value in fields.items() if not CALLBACK_SOURCE.search(path))
    return LOCAL_PORT.sub("<port>", UUID.sub("<uuid>", "\n".join([call, *lines])))


def digest(requests: set[str]) -> str:
    return hashlib.sha256(json.dumps(sorted(requests)).encode()).hexdigest()[:8]


def flatten_outcome(outcome):
    """Flattens a response or an RPCError."""
    if not isinstance(outcome, RPCError):
        return {"code": "OK"} | dict(flatten(outcome, ""))
    fields = {"code": outcome.status.name, "error.message": with_plain_spaces(outcome.message)}
    for detail in outcome.grpc_status.details:
        fields.update(flatten(detail, "error"))
    return fields


def flatten(message, path):
    kind = message.DESCRIPTOR.full_name
    if kind in ("google.protobuf.Timestamp", "google.protobuf.Duration"):
        try:
            yield path, message.ToJsonString()
        except ValueError:
            yield path, f"out of range: {message.seconds} s, {message.nanos} ns"
    elif kind == "google.protobuf.Any":
        inner = symbol_database.Default().GetSymbol(message.TypeName())()
        message.Unpack(inner)
        yield from flatten(inner, join(path, inner.DESCRIPTOR.name))
    elif not message.ListFields() and path:
        yield path, "{}"
    else:
        for field, value in message.ListFields():
            if field.name in UNORDERED:
                value = sorted(value, key=attrgetter(UNORDERED[field.name]))
            if field.name not in IGNORED:
                yield from flatten_field(field, value, join(path, field.name))


def flatten_field(field, value, path):
    if field.message_type and field.message_type.GetOptions().map_entry:
        # Keys with a UUID differ between the servers, so they are numbered in the order of their values.
        keys = sorted(value, key=lambda key: (True, str(value[key])) if UUID.search(str(key)) else (False, key))
        for index, key in enumerate(keys):
            name = UUID.sub(f"<uuid>[{index}]", str(key))
            yield from flatten_value(field.message_type.fields_by_name["value"], value[key], join(path, name))
    elif field.is_repeated:
        for index, item in enumerate(value):
            yield from flatten_value(field, item, f"{path}[{index}]")
    else:
        yield from flatten_value(field, value, path)


def flatten_value(field, value, path):
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        yield from flatten(value, path)
    elif field.type == FieldDescriptor.TYPE_ENUM and value in field.enum_type.values_by_number:
        yield path, field.enum_type.values_by_number[value].name
    else:
        yield path, opaque_or(path, value.decode(errors="backslashreplace") if isinstance(value, bytes) else value)


def flatten_json(value, path=""):
    if isinstance(value, dict) and value:
        items = [(join(path, key), item) for key, item in value.items()]
    elif isinstance(value, list) and value:
        items = [(f"{path}[{index}]", item) for index, item in enumerate(value)]
    else:
        return {path: opaque_or(path, json.dumps(value, default=repr))}
    return {name: leaf for path, item in items for name, leaf in flatten_json(item, path).items()}


def opaque_or(path, value):
    return "<present>" if OPAQUE.search(path.rsplit(".", 1)[-1]) else with_plain_spaces(str(value))


def with_plain_spaces(text):
    """Go's protobuf library deliberately varies the spaces in its texts from one build of Temporal to the next."""
    return text.replace("proto:\xa0", "proto: ").replace('"  kind:', '" kind:')


def join(path, name):
    return f"{path}.{name}" if path else str(name)


def unexplained(ours, theirs, time_tolerance, explains_only_labels):
    """Describes each difference between two transcripts that matches no pattern of the guide.

    With `explains_only_labels`, the patterns apply only to calls that have a label.
    """
    found = []
    matcher = Matcher(time_tolerance)
    for number, (our_step, their_step) in enumerate(zip_longest(ours, theirs), 1):
        if not our_step or not their_step or (our_step.rpc, our_step.label) != (their_step.rpc, their_step.label):
            found.append(f"call {number}: the script continues with {our_step!r:.200} | {their_step!r:.200}")
            break
        if our_step.fields.get("code") == "INTERNAL" != their_step.fields.get("code"):
            found.append(f"call {number}: only Bristlecone had an internal error: {our_step!r:.300}")
            continue
        may_be_explained = our_step.label or not explains_only_labels
        for path, our_value, their_value in paired_fields(our_step.fields, their_step.fields):
            place = place_of(our_step, path)
            if may_be_explained and (matching := patterns_for(place)):
                # A matcher of its own, because an accepted difference must not pair two UUIDs for later calls.
                if not Matcher(time_tolerance).are_equal(path, our_value, their_value):
                    needed_patterns.update(matching)
            elif not matcher.are_equal(path, our_value, their_value):
                found.append(f"call {number}: {place} (at {path}): {our_value!r:.300} | {their_value!r:.300}")
    return found[:REPORTED_MAX]


def place_of(step, path):
    """Returns the name of a field in a step, as the patterns of the guide have it."""
    call = f"{step.rpc}({step.label})" if step.label else step.rpc
    return call + "/" + re.sub(r"\[\d+\]", "", path)


def paired_fields(ours, theirs):
    if ours.get("code") != theirs.get("code"):
        summaries = (f"{fields.get('code')} {fields.get('error.message', '')}" for fields in (ours, theirs))
        return [("code", *summaries)]
    return [(path, ours.get(path), theirs.get(path)) for path in ours | theirs]


class Matcher:
    """Compares the normalized values of two transcripts, in their order."""

    def __init__(self, time_tolerance):
        self.time_tolerance = time_tolerance
        self.our_ids, self.their_ids = {}, {}

    def are_equal(self, path, ours, theirs):
        """Two UUIDs are equal if they have only ever occurred in the same places."""
        if ours is None or theirs is None:
            return False
        if MEASURED.search(path):
            return abs(duration(ours) - duration(theirs)) < TIME_TOLERANCE
        if skeleton(ours) != skeleton(theirs):
            return False
        times = zip(TIME.findall(ours), TIME.findall(theirs), strict=True)
        if any(abs(datetime.fromisoformat(a) - datetime.fromisoformat(b)) >= self.time_tolerance for a, b in times):
            return False
        minutes = zip(RELATIVE_TIME.findall(ours), RELATIVE_TIME.findall(theirs), strict=True)
        if any(abs(int(a) - int(b)) * MINUTE >= self.time_tolerance for a, b in minutes):
            return False
        ids = zip(NUMBERED_ID.findall(ours), NUMBERED_ID.findall(theirs), strict=True)
        return all((self.our_ids.setdefault(a, b), self.their_ids.setdefault(b, a)) == (b, a) for a, b in ids)


def duration(value):
    return timedelta(seconds=float(value.removesuffix("s")))


def skeleton(value):
    return RELATIVE_TIME.sub("<start>", TIME.sub("<time>", NUMBERED_ID.sub("<id>", value)))


@cache
def patterns_for(place):
    """Returns the patterns of the guide that explain a difference at `place`."""
    return [pattern for pattern in explained_patterns() if fnmatchcase(place, pattern)]


@cache
def explained_patterns():
    """Returns the patterns in the first column of the guide's tables: for every release, and for that of this run."""
    guide, patterns = GUIDE.read_text(), []
    for name in ["differences", f"differences from {RELEASE}"]:
        table = guide.split(f"<!-- {name} -->")[1].split("<!-- /differences -->")[0]
        patterns += [found for row in table.strip().splitlines() for found in re.findall(r"`(.+?)`", row.split("|")[1])]
    return patterns
