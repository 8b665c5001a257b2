"""Runs pytest: PYTHONPATH=cluster-tests python -m harness cluster-tests/SUITE [PYTEST ARGUMENTS]"""

import os
import sys
from pathlib import Path

import pytest

status = pytest.main(sys.argv[1:])
if outcome_file := os.environ.get("BRISTLECONE_SUITE_OUTCOME"):
    # A filter may match only in another suite of the same part, so `scripts/test` decides whether that is a failure.
    is_empty = status == pytest.ExitCode.NO_TESTS_COLLECTED and "-k" in sys.argv
    Path(outcome_file).write_text("empty" if is_empty else "finished")
    status = pytest.ExitCode.OK if is_empty else status
sys.stdout.flush()
sys.stderr.flush()
# Skip the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
os._exit(status)
