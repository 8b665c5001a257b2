"""Normalizes responses, and finds the differences that the compatibility guide does not explain.

A response becomes a map from field paths to values. Only the presence of times and tokens is kept. A UUID is compared
by where else it occurs.
"""

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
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
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
# Bristlecone adds this to Temporal's message for a limit.
SETTING = re.compile(r" \(setting: [\w.]+\)")
# Fields whose values depend on timing or on the server's encoding.
OPAQUE = re.compile(
    r"(task|page|conflict|poll|callback)[-_]?token|task_?id|execution_duration|size_?bytes|transition_count"
    r"|current_retry_interval|(request|operation)-timeout|operation-start-time",
    re.IGNORECASE,
)
# Fields whose presence depends on timing too.
IGNORED = {"poller_scaling_decision", "routing_config_update_state"}
# Lists in no particular order, and the field by which to sort them.
UNORDERED = {"pending_activities": "activity_id", "task_queue_infos": "type", "version_task_queues": "type"}
# Later differences tend to be consequences of the first ones.
REPORTED_MAX = 60


@dataclass
class Step:
    rpc: str
    label: str
    fields: dict


def flatten_outcome(outcome):
    """Flattens a response or an RPCError."""
    if not isinstance(outcome, RPCError):
        return {"code": "OK"} | dict(flatten(outcome, ""))
    fields = {"code": outcome.status.name, "error.message": outcome.message}
    for detail in outcome.grpc_status.details:
        fields.update(flatten(detail, "error"))
    return fields


def flatten(message, path):
    kind = message.DESCRIPTOR.full_name
    if kind == "google.protobuf.Timestamp":
        yield path, "<time>"
    elif kind == "google.protobuf.Duration" and path.endswith("skipped_duration"):
        # The real time that passes before a skip is not part of it.
        yield path, f"{round(message.seconds / 60)} minutes"
    elif kind == "google.protobuf.Duration":
        yield path, opaque_or(path, message.ToJsonString())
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
        for index, key in enumerate(sorted(value, key=lambda key: (bool(UUID.search(str(key))), str(value[key])))):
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
        yield path, opaque_or(path, value.decode(errors="replace") if isinstance(value, bytes) else value)


def flatten_json(value, path=""):
    if isinstance(value, dict) and value:
        items = [(join(path, key), item) for key, item in value.items()]
    elif isinstance(value, list) and value:
        items = [(f"{path}[{index}]", item) for index, item in enumerate(value)]
    else:
        return {path: opaque_or(path, value)}
    return {name: leaf for path, item in items for name, leaf in flatten_json(item, path).items()}


def opaque_or(path, value):
    return "<present>" if OPAQUE.search(path.rsplit(".", 1)[-1]) else TIME.sub("<time>", str(value))


def join(path, name):
    return f"{path}.{name}" if path else str(name)


def unexplained(ours, theirs):
    """Describes each difference between two transcripts that matches no pattern of the guide."""
    patterns, found = explained_patterns(), []
    our_ids, their_ids = {}, {}
    for number, (our_step, their_step) in enumerate(zip_longest(ours, theirs), 1):
        if not our_step or not their_step or (our_step.rpc, our_step.label) != (their_step.rpc, their_step.label):
            found.append(f"call {number}: the script continues with {our_step!r:.200} | {their_step!r:.200}")
            break
        for path, our_value, their_value in paired_fields(our_step.fields, their_step.fields):
            place = f"{our_step.rpc}({our_step.label})" if our_step.label else our_step.rpc
            place += "/" + re.sub(r"\[\d+\]", "", path)
            if any(fnmatchcase(place, pattern) for pattern in patterns):
                continue
            if not are_equal(our_value, their_value, our_ids, their_ids):
                found.append(f"call {number}: {place} (at {path}): {our_value!r:.300} | {their_value!r:.300}")
    return found[:REPORTED_MAX]


def paired_fields(ours, theirs):
    if ours.get("code") != theirs.get("code"):
        summaries = (f"{fields.get('code')} {fields.get('error.message', '')}" for fields in (ours, theirs))
        return [("code", *summaries)]
    return [(path, ours.get(path), theirs.get(path)) for path in ours | theirs]


def are_equal(ours, theirs, our_ids, their_ids):
    """Compares two values. Two UUIDs are equal if they have only ever occurred in the same places."""
    if ours is None or theirs is None or UUID.sub("", SETTING.sub("", ours)) != UUID.sub("", theirs):
        return False
    pairs = zip_longest(UUID.findall(ours), UUID.findall(theirs))
    return all((our_ids.setdefault(a, b), their_ids.setdefault(b, a)) == (b, a) for a, b in pairs)


def explained_patterns():
    """Returns the patterns in the first column of the guide's tables: for every release, and for that of this run."""
    guide, patterns = GUIDE.read_text(), []
    for name in ["differences", f"differences from {RELEASE}"]:
        table = guide.split(f"<!-- {name} -->")[1].split("<!-- /differences -->")[0]
        patterns += [found for row in table.strip().splitlines() for found in re.findall(r"`(.+?)`", row.split("|")[1])]
    return patterns
