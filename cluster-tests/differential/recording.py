"""Converts the steps of a script to the text of a file in `recordings`, and back.

A step begins with a line that has the digest of its requests, its RPC and any label. An indented line follows for each
field of the answer, or for each item of a list, with its value as JSON:

    5c0ffee5 PollWorkflowTaskQueue
      code = "OK"
      history.events[3] = {"event_id": "4", "event_time": "<start+0m>", ...}
      as before: history.events[0] history.events[1] history.events[2]

Histories are read many times. So a long value is only named if it equals the last one that had the same name.
"""

import json
import re
from collections.abc import Iterator

from compare import Step

type Tree = str | dict[str, Tree]

AS_BEFORE = "as before: "
# A value of at most this many characters is written out each time.
SHORT_VALUE = 100
# The part of a path that names a line: up to the first index, or else its first field.
LINE_NAME = re.compile(r"[\w.]*\[\d+\](?=\.|$)|[^.]*")
# The key of a value whose path also begins longer paths, as the keys `a` and `a.b` of a map do.
OWN_VALUE = "."


def to_text(steps: list[Step]) -> str:
    lines = []
    last_values: dict[str, str] = {}
    for step in steps:
        lines.append(f"{step.requests} {step.rpc}" + (f" ({step.label})" if step.label else ""))
        unchanged = []
        for name, tree in nested(step.fields).items():
            value = json.dumps(tree, ensure_ascii=False)
            if len(value) > SHORT_VALUE and last_values.get(name) == value:
                unchanged.append(name)
            else:
                lines.append(f"  {name} = {value}")
            last_values[name] = value
        if unchanged:
            lines.append(f"  {AS_BEFORE}{' '.join(unchanged)}")
    return "".join(f"{line}\n" for line in lines)


def from_text(text: str) -> list[Step]:
    steps: list[Step] = []
    last_values: dict[str, Tree] = {}
    for line in text.split("\n")[:-1]:
        if heading := re.fullmatch(r"(\w+) (.+?)(?: \((.+)\))?", line):
            requests, rpc, label = heading.groups("")
            steps.append(Step(rpc, label, {}, requests))
        elif line.startswith(f"  {AS_BEFORE}"):
            for name in line.removeprefix(f"  {AS_BEFORE}").split():
                steps[-1].fields.update(leaves(name, last_values[name]))
        else:
            name, value = line.removeprefix("  ").split(" = ", 1)
            last_values[name] = json.loads(value)
            steps[-1].fields.update(leaves(name, last_values[name]))
    return steps


def nested(fields: dict[str, str]) -> dict[str, Tree]:
    """Returns the value of each line, by the line's name."""
    lines: dict = {}
    for path, value in fields.items():
        name = LINE_NAME.match(path)[0]
        parent = lines
        for key in [name, *path.removeprefix(name).split(".")[1:]]:
            parent = parent.setdefault(key, {})
        parent[OWN_VALUE] = value
    return {name: simplified(tree) for name, tree in lines.items()}


def simplified(tree: Tree) -> Tree:
    if isinstance(tree, str):
        return tree
    if list(tree) == [OWN_VALUE]:
        return tree[OWN_VALUE]
    return {key: simplified(child) for key, child in tree.items()}


def leaves(path: str, tree: Tree) -> Iterator[tuple[str, str]]:
    if isinstance(tree, str):
        yield path, tree
    else:
        for key, child in tree.items():
            yield from leaves(path if key == OWN_VALUE else f"{path}.{key}", child)
