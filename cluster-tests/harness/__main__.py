"""Runs pytest: PYTHONPATH=cluster-tests python -m harness cluster-tests/SUITE [PYTEST ARGUMENTS]"""

import os
import sys

import pytest

status = pytest.main(sys.argv[1:])
# A filter may match only in another suite of the same part, so `scripts/test` decides whether that is a failure.
whole_part = f"{os.environ.get('BRISTLECONE_TEST_PART')}/"
is_filtered = whole_part not in os.environ.get("BRISTLECONE_TEST_FILTERS", whole_part).splitlines()
if status == pytest.ExitCode.NO_TESTS_COLLECTED and is_filtered:
    status = pytest.ExitCode.OK
sys.stdout.flush()
sys.stderr.flush()
# Skip the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
os._exit(status)
