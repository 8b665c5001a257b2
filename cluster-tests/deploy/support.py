"""Paths, commands and waiting."""

import os
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "scripts" / "deploy"
CHART = DEPLOY / "helm" / "bristlecone"
PROGRAM = Path(os.environ["BRISTLECONE_BIN"])

# Seconds for any one command or condition. Only a failure takes this long.
TIMEOUT = 300


class CommandFailed(Exception):
    """A command exited with an error. The message has its output."""


def run(*command, **options):
    """Runs a command, and returns its standard output."""
    command = [str(word) for word in command]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, **options)
    if result.returncode != 0:
        raise CommandFailed(f"{command[0]} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def until(what, condition):
    """Returns the first true result of `condition`. A failed command or connection counts as false."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            last = condition()
            if last:
                return last
        except (CommandFailed, OSError) as error:
            last = error
        assert time.monotonic() < deadline, f"timed out waiting until {what}; last result: {last}"
        time.sleep(0.2)


def documented_commands(page, heading):
    """Returns the shell code blocks of one section of a page in docs/."""
    section = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return [block.split("```")[0] for block in section.split("```sh\n")[1:]]
