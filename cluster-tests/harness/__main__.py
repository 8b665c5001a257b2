"""Runs pytest: PYTHONPATH=cluster-tests python -m harness cluster-tests/SUITE [PYTEST ARGUMENTS]"""

import os
import sys
from pathlib import Path

import pytest

status = pytest.main(sys.argv[1:])
# A filter may match only in another suite of the same part, so `scripts/test` decides whether this is a failure.
if status == pytest.ExitCode.NO_TESTS_COLLECTED and (marker := os.environ.get("BRISTLECONE_EMPTY_MARKER")):
    Path(marker).touch()
    status = pytest.ExitCode.OK
sys.stdout.flush()
sys.stderr.flush()
# Skip the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
os._exit(status)
