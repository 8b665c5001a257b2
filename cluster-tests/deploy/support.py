"""Paths, commands and waiting."""

import functools
import subprocess

import harness
from harness import ROOT

DEPLOY = ROOT / "scripts" / "deploy"
CHART = DEPLOY / "helm" / "bristlecone"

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


# Here, a failed command or connection means that the condition does not hold yet.
eventually = functools.partial(harness.eventually, seconds=TIMEOUT, interval=0.2, retry_on=(CommandFailed, OSError))


def documented_commands(page, heading):
    """Returns the shell code blocks of one section of a page in docs/."""
    return documented_blocks(page, heading, "sh")


def documented_blocks(page, heading, language):
    """Returns the code blocks in one language of one section of a page in docs/."""
    section = (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return [block.split("```")[0] for block in section.split(f"```{language}\n")[1:]]
