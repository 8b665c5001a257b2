"""The Bristlecone server, for local development and tests."""

import os
import sys


def binary_path() -> str:
    """Returns the server's path, for `dev_server_existing_path` and `test_server_existing_path` of Temporal's SDK."""
    return os.path.join(os.path.dirname(os.path.abspath(__file__)), "bristlecone")


def main() -> None:
    """Replaces this process with the server, so that signals reach it."""
    os.execv(binary_path(), ["bristlecone", *sys.argv[1:]])
