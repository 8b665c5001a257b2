"""Checks of the console's source files. They need no server and no browser."""

import re

from harness import ROOT

ASSETS = ROOT / "src" / "api" / "console" / "assets"
FILES = {path: path.read_text() for path in sorted(ASSETS.rglob("*")) if path.is_file()}

MARKUP_OR_CODE_FROM_TEXT = (
    r"\b(innerHTML|outerHTML|insertAdjacentHTML|setHTMLUnsafe|srcdoc|DOMParser|createContextualFragment|trustedTypes)\b"
    r"|\beval\b|\bFunction\(|document\.write|javascript:"
)
# XML namespace names look like URLs, but are never fetched.
EXTERNAL_URL = r"""\b(https?|wss?)://(?!www\.w3\.org/2000/svg)\w|["'`(]//\w"""


def lines_matching(pattern):
    lines = ((path, line) for path, text in FILES.items() for line in text.splitlines())
    return [f"{path.relative_to(ASSETS)}: {line.strip()}" for path, line in lines if re.search(pattern, line)]


def test_no_text_becomes_markup_or_code():
    assert lines_matching(MARKUP_OR_CODE_FROM_TEXT) == []


def test_nothing_is_loaded_from_another_site():
    assert lines_matching(EXTERNAL_URL) == []


def test_every_import_and_route_names_a_file():
    wanted = [path.parent / name for path, text in FILES.items() for name in re.findall(r"from '(\.[^']+)';", text)]
    for key, directory in (("page", "pages"), ("style", "styles")):
        wanted += [ASSETS / directory / name for name in re.findall(rf"{key}: '(.+?)'", FILES[ASSETS / "app.js"])]
    assert [path for path in wanted if not path.is_file()] == []
