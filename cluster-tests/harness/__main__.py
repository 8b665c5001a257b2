"""Runs pytest: PYTHONPATH=cluster-tests python -m harness cluster-tests/SUITE [PYTEST ARGUMENTS]"""

import os
import sys

import pytest

status = pytest.main(sys.argv[1:])
sys.stdout.flush()
sys.stderr.flush()
# Skip the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
# A suite may have no test in the selected tiers, which is not a failure.
os._exit(0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else status)
