"""What `scripts/test` tells the tests through environment variables."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
# The server under test.
PROGRAM = os.path.abspath(os.environ.get("BRISTLECONE_BIN", TARGET / "debug" / "bristlecone"))
# Holds the installed tools and the compiled example programs.
TOOLS = Path(os.environ.get("BRISTLECONE_TOOLS", TARGET / "tools"))
# Whether tests use their full sizes. The choice of tests does not depend on it.
IS_FULL = bool(os.environ.get("BRISTLECONE_FULL"))
# Tests derive all of their random choices from this. It is 1 in the gate, and varies in the long tier.
SEED = int(os.environ.get("BRISTLECONE_SEED", 1))
# The server of Temporal's newer release, if this run uses it instead of the CLI's development server.
NEWER_SERVER = os.environ.get("BRISTLECONE_TEMPORAL_SERVER")
# The servers of Temporal's older releases, from which the tests with the marker `older` migrate.
OLDER_SERVERS = [path for path in os.environ.get("BRISTLECONE_OLDER_TEMPORAL", "").split(":") if path]


def inherited_variables():
    """Returns the environment without the variables that would configure a node, or point a client at another one."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("TEMPORAL_", "BRISTLECONE_"))}
