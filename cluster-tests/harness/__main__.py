"""Runs pytest: PYTHONPATH=cluster-tests python -m harness cluster-tests/SUITE [PYTEST ARGUMENTS]"""

import os
import sys

import pytest

status = pytest.main(sys.argv[1:])
# A filter may match only in another suite of the same part, so `scripts/test` decides whether that is a failure.
if status == pytest.ExitCode.NO_TESTS_COLLECTED and "-k" in sys.argv and "BRISTLECONE_TEST_RECORDS" in os.environ:
    status = pytest.ExitCode.OK
sys.stdout.flush()
sys.stderr.flush()
# Skip the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
os._exit(status)
