"""Lists the kinds of record that the code knows, and those that a frozen set holds.

The code's lists are proto/formats.txt, which a unit test keeps true, and the contracts and enums of the modules that
own the other formats. A kind is a text such as `RunRow Timer`, `log record Vote` or `archive .history`.
"""

import re
import struct
from collections import defaultdict

from harness import ROOT

SECTOR_BYTES = 512
SECTOR_HEADER_BYTES = 16
BATCH_HEADER_BYTES = 32
RECORD_HEADER_BYTES = 20
LOG_ID_BYTES = 24
ENVELOPE_BYTES = 52
SPLIT_BYTES = 12
UUID_BYTES = 16
# These are outside the directories that the contracts describe. The first is the owner log.
OTHER_OBJECTS = {"backup owner", "backup .marker", "archive .enabled"}


def between(path, start, end):
    """Returns the text of a source file from the first `start` to the next `end`."""
    return re.search(f"{re.escape(start)}(.*?){re.escape(end)}", (ROOT / path).read_text(), re.DOTALL)[1]


def numbered(text, pattern, base=10):
    """Returns the names that the pattern finds, by their numbers."""
    found = {int(match["number"], base): match["name"].strip() for match in re.finditer(pattern, text)}
    assert found, f"{pattern} no longer matches the source"
    return found


def key_enums():
    """Returns the name and the field types of each variant, by enum and tag."""
    enums = defaultdict(dict)
    listing = (ROOT / "proto/formats.txt").read_text()
    for enum, tag, name, fields in re.findall(r"^\d+ key (\w+) 0x(\w\w) = (\w+)(.*)", listing, re.MULTILINE):
        enums[enum][int(tag, 16)] = name, re.findall(r": ([\w<>]+)", fields.replace("<'a>", ""))
    return dict(enums)


KEY_ENUMS = key_enums()
LOG_RECORDS = numbered(
    between("storage/src/log/record.rs", "fn kind(", "\n    }"), r"Record::(?P<name>\w+).* => (?P<number>\d+)"
)
ENTRY_PAYLOADS = numbered(
    between("proto/raft/bristlecone/raft.proto", "oneof payload {", "}"), r"(?P<name>\w+) = (?P<number>\d+);"
)
ENVELOPES = numbered(between("raft/src/entry.rs", "| kind: ", " |"), r"(?P<number>\d+) (?P<name>[^,]+)")
OPERATIONS = numbered(
    between("storage/src/state/batch.rs", "```text", "```"), r"//! (?P<number>\w\w) (?P<name>.+?) +length", base=16
)


def in_the_code():
    kinds = {f"{enum} {name}" for enum, variants in KEY_ENUMS.items() for name, _ in variants.values()}
    tables = {"log record": LOG_RECORDS, "entry": ENTRY_PAYLOADS, "envelope": ENVELOPES, "operation": OPERATIONS}
    kinds |= {f"{prefix} {name}" for prefix, names in tables.items() for name in names.values()}
    for prefix, path, pattern in (
        ("file ", "src/node/identity/mod.rs", r"//! (\S+) "),
        ("backup .", "src/backup/names.rs", r"\.([a-z]+)"),
        ("archive .", "src/archive/names.rs", r"\.([a-z]+)"),
    ):
        names = re.findall(pattern, between(path, "```text", "//! ```"))
        assert names, f"the contract of {path} no longer lists names"
        kinds |= {prefix + name for name in names}
    return kinds | OTHER_OBJECTS


def of_objects(directory):
    """Returns the kinds of object in the backups and the archive of an unpacked set."""
    kinds = {"backup owner" for _ in directory.glob("backups/owner/*")}
    for prefix, name in ("backup", "backups"), ("archive", "archive"):
        suffixes = {path.suffix.partition("-")[0] for path in (directory / name).rglob("*") if path.is_file()}
        kinds |= {f"{prefix} {suffix}" for suffix in suffixes if suffix}
    return kinds


class DataDirectory:
    """Reads a frozen data directory. It takes the rows from the log, which has all that the set's work has written.

    `kinds` are those of its files, of its log, and of the rows that exist at the end of the log. `written` are the
    kinds of all rows, also of those that were deleted again. `keys` are those of the existing rows.
    """

    def __init__(self, path):
        self.kinds = {f"file {file.name}" for file in path.iterdir() if file.is_file()}
        self.written = set()
        self.keys = set()
        for segment in sorted(path.glob("log/*.seg")):
            for kind, body in log_records(segment):
                self.kinds.add(f"log record {LOG_RECORDS[kind]}")
                if LOG_RECORDS[kind] == "Entry":
                    self._read_entry(Reader(body[LOG_ID_BYTES:]))
        for key in self.keys:
            self.kinds |= of_key(key)

    def _read_entry(self, entry):
        # The payload is the first or the second field of the protobuf message.
        field = entry.varint() >> 3
        if field not in ENTRY_PAYLOADS:
            entry.sized()
            field = entry.varint() >> 3
        self.kinds.add(f"entry {ENTRY_PAYLOADS[field]}")
        if ENTRY_PAYLOADS[field] != "normal":
            return

        envelope = Reader(entry.sized())
        kind = ENVELOPES[envelope.take(ENVELOPE_BYTES)[1]]
        self.kinds.add(f"envelope {kind}")
        if kind == "split":
            envelope.take(SPLIT_BYTES)
        while not envelope.is_empty():
            self._apply_operation(envelope)

    def _apply_operation(self, batch):
        operation = OPERATIONS[batch.take(1)[0]]
        self.kinds.add(f"operation {operation}")
        key = batch.sized()
        if operation in ("put", "add"):
            batch.take(batch.varint() if operation == "put" else 8)
            self.keys.add(key)
            self.written |= of_key(key)
        elif operation == "delete range":
            end = batch.sized()
            self.keys = {other for other in self.keys if not key <= other < end}
        else:
            self.keys.discard(key)


def log_records(segment):
    """Yields the kind and the body of each record in a segment's file, which has not been reused."""
    batches = defaultdict(bytearray)
    with open(segment, "rb") as file:
        while any(sector := file.read(SECTOR_BYTES)):
            batches[sector[8:SECTOR_HEADER_BYTES]] += sector[SECTOR_HEADER_BYTES:]
    for batch in batches.values():
        (length,) = struct.unpack_from("<I", batch, 4)
        records = Reader(bytes(batch[BATCH_HEADER_BYTES : BATCH_HEADER_BYTES + length]))
        while not records.is_empty():
            _, size, _, kind = struct.unpack_from("<IIQB", records.take(RECORD_HEADER_BYTES))
            yield kind, records.take(size)


def of_key(key):
    """Returns the kinds of a key: its table, and the variants of the enums in its fields."""
    # The slot comes first.
    reader = Reader(key[2:])
    kinds = set(read_key_part(reader, "Key"))
    assert reader.is_empty(), key
    return kinds


def read_key_part(reader, part):
    """Reads a field as storage/src/state/keys/encoding.rs describes it, and yields the kinds in it."""
    if part in KEY_ENUMS:
        name, fields = KEY_ENUMS[part][reader.take(1)[0]]
        yield f"{part} {name}"
        for field in fields:
            yield from read_key_part(reader, field)
    elif part == "Text":
        reader.terminated()
    elif part == "Id":
        if reader.take(1) == b"\1":
            reader.take(UUID_BYTES)
        else:
            reader.terminated()
    elif part.startswith("Option<"):
        if reader.take(1) == b"\1":
            yield from read_key_part(reader, part.removeprefix("Option<").removesuffix(">"))
    else:
        reader.take({"u8": 1, "bool": 1, "u64": 8, "i64": 8, "Reverse<i64>": 8, "Double": 8}[part])


class Reader:
    def __init__(self, content):
        self.content = content
        self.offset = 0

    def is_empty(self):
        return self.offset == len(self.content)

    def take(self, count):
        assert self.offset + count <= len(self.content), "a record is truncated"
        self.offset += count
        return self.content[self.offset - count : self.offset]

    def terminated(self):
        return self.take(self.content.index(0, self.offset) + 1 - self.offset)

    def varint(self):
        (byte,) = self.take(1)
        return byte if byte < 0x80 else byte - 0x80 + (self.varint() << 7)

    def sized(self):
        return self.take(self.varint())
