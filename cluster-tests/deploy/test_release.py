"""The checks that keep the notices and the bill of materials complete, and the pins of the hosted workflows."""

import re
import runpy
from pathlib import Path

import pytest

from harness import ROOT
from support import DEPLOY

third_party = runpy.run_path(DEPLOY / "third_party.py")


@pytest.mark.parametrize(
    "fields, files, is_refused",
    [
        ({}, ["lib.rs"], False),
        ({"links": "z"}, [], True),
        ({"dependencies": [{"name": "cc", "kind": "build"}]}, [], True),
        ({}, ["libz.a"], True),
        ({"name": "librocksdb-sys", "links": "rocksdb", "enabled": {"lz4"}}, [], False),
        ({"name": "librocksdb-sys", "links": "rocksdb", "enabled": {"snappy"}}, [], True),
    ],
)
def test_new_native_code_must_be_described(fields, files, is_refused, tmp_path):
    for name in files:
        (tmp_path / name).touch()
    crate = {"name": "new", "links": None, "dependencies": [], "enabled": set(), "directory": tmp_path} | fields
    assert bool(third_party["uncovered"]([crate])) == is_refused


def test_code_that_is_copied_into_the_console_must_be_described(tmp_path):
    for name, text in {"own.js": "", "chart.min.js": "", "font.woff2": "", "copied.js": "// Copyright X"}.items():
        (tmp_path / name).write_text(text)
    problems = third_party["third_party_files"](tmp_path)
    assert {Path(problem.split()[0]).name for problem in problems} == {"chart.min.js", "font.woff2", "copied.js"}


def test_the_actions_and_the_base_image_are_pinned():
    workflows = "".join(path.read_text() for path in (ROOT / ".github").rglob("*.yml"))
    actions = [action for action in re.findall(r"uses: (.*)", workflows) if not action.startswith("./")]
    assert actions and [action for action in actions if not re.fullmatch(r"\S+@[0-9a-f]{40} # v[\d.]+", action)] == []
    assert re.search(r"(?m)^ARG BASE_IMAGE=\S+@sha256:[0-9a-f]{64}$", (DEPLOY / "Containerfile").read_text())
