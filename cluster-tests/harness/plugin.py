"""Selects tests by tier, cancels those that hang, records their outcomes, and adds the servers' logs to failures.

A test's tier is its own marker `quick`, `ci` or `long`, or else that of its file, or else `ci`. Environment variables:

- BRISTLECONE_TIERS: the tiers to run, separated by commas. The default is all.
- BRISTLECONE_TEST_FILTERS: lines of the form PART/TEXT. A test runs if its name contains the text of a line whose part
  is BRISTLECONE_TEST_PART. A name is FILE::FUNCTION[PARAMETERS], without the file's directory.
- BRISTLECONE_TEST_RECORDS: a file to which a line is appended for each test. Its fields, separated by tabs, are the
  outcome (passed, failed or skipped), the part, PART/NAME, and a reason.
"""

import inspect
import os
import time

import pytest

from harness import process
from harness.environment import NEWER_SERVER, OLDER_SERVERS
from harness.wait import with_timeout

TIERS = ("quick", "ci", "long")
# An asynchronous test is cancelled this many seconds before its timeout would abort the whole run.
CANCELLATION_SECONDS = 30
# When the test's timeout ends, by `time.monotonic`.
DEADLINE = pytest.StashKey[float]()

# The reports of the current test's setup, call and teardown.
_reports = []


def pytest_collection_modifyitems(config, items):
    tiers = _selected_tiers()
    left_out = [item for item in items if not _is_selected(item, tiers)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if _is_selected(item, tiers)]


def pytest_collectreport(report):
    if not report.passed:
        _record_reports([report])


def pytest_runtest_logstart():
    _reports.clear()
    process.recent[:] = [each for each in process.recent if each.poll() is None]


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[DEADLINE] = time.monotonic() + settings.timeout


def pytest_runtest_setup(item):
    # An aborted run shows only the event loop's stack. A cancelled test shows where it waited, and the others go on.
    if DEADLINE in item.stash and inspect.iscoroutinefunction(item.obj):
        deadline = item.stash[DEADLINE] - CANCELLATION_SECONDS
        item.obj = with_timeout(item.obj, lambda: deadline - time.monotonic())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        # A restarted node appends to the log of its earlier process.
        for log, each in {each.log: each for each in process.recent}.items():
            report.sections.append((f"end of {log.parent.name}/{log.name}", each.tail()))
    return report


def pytest_runtest_logreport(report):
    _reports.append(report)
    if report.when == "teardown":
        _record_reports(_reports)


def _selected_tiers():
    tiers = (os.environ.get("BRISTLECONE_TIERS") or ",".join(TIERS)).split(",")
    if not set(tiers) <= set(TIERS):
        raise pytest.UsageError(f"BRISTLECONE_TIERS may list only {', '.join(TIERS)}")
    return tiers


def _name(nodeid):
    path, separator, rest = nodeid.partition("::")
    return os.path.basename(path) + separator + rest


def _matches_filter(item):
    if "BRISTLECONE_TEST_FILTERS" not in os.environ:
        return True
    filters = (line.partition("/") for line in os.environ["BRISTLECONE_TEST_FILTERS"].splitlines())
    return any(part == os.environ["BRISTLECONE_TEST_PART"] and text in _name(item.nodeid) for part, _, text in filters)


def _tier(item):
    return next((marker.name for marker in item.iter_markers() if marker.name in TIERS), "ci")


def _is_selected(item, tiers):
    if not _matches_filter(item):
        return False
    if item.get_closest_marker("not_newer") and NEWER_SERVER:
        return False
    if item.get_closest_marker("newer"):
        return "long" in tiers and bool(NEWER_SERVER)
    if item.get_closest_marker("older"):
        return "long" in tiers and bool(OLDER_SERVERS)
    return _tier(item) in tiers


def _record_reports(reports):
    """Records one outcome for all phases of a test. A failure of any phase, also of the teardown, takes precedence."""
    outcome, reason = "passed", ""
    if failed := next((report for report in reports if report.failed), None):
        crash = getattr(failed.longrepr, "reprcrash", None)
        outcome, reason = "failed", f"{failed.when}: {crash.message if crash else 'see the log'}"
    elif skipped := next((report for report in reports if report.skipped), None):
        # An expected failure is reported as skipped too, but has a traceback instead of a tuple.
        text = skipped.longrepr[2] if isinstance(skipped.longrepr, tuple) else "expected to fail"
        outcome, reason = "skipped", text.removeprefix("Skipped: ")
    _record(outcome, reports[0].nodeid, reason)


def _record(outcome, nodeid, reason):
    if path := os.environ.get("BRISTLECONE_TEST_RECORDS"):
        part = os.environ["BRISTLECONE_TEST_PART"]
        with open(path, "a") as file:
            file.write(f"{outcome}\t{part}\t{part}/{_name(nodeid)}\t{' '.join(reason.split())[:200]}\n")
