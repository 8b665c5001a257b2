"""Injects faults into a process's libc calls with the libraries in `cluster-tests/src/preload`."""

import struct
import subprocess
from datetime import timedelta
from pathlib import Path

from harness.environment import ROOT

SOURCES = ROOT / "cluster-tests" / "src" / "preload"


def preload(name, directory, **variables):
    """Compiles the library `name` into `directory`, once. Returns the environment in which a process uses it."""
    library = directory / f"{name}.so"
    if not library.exists():
        subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", library, SOURCES / f"{name}.c"], check=True)
    return {"LD_PRELOAD": str(library)} | {variable: str(value) for variable, value in variables.items()}


def skewed_clock(directory, offset):
    """Returns the environment in which the wall clock is ahead by the `timedelta` `offset`.

    A later call with the same directory also changes the clocks of running processes.
    """
    path = directory / "skew"
    path.touch()
    _write_offset(path, offset)
    return preload("skew", directory, SKEW_FILE=path)


def move_clock(environment, distance):
    """Moves the wall clock of all processes in an environment from `skewed_clock` by the `timedelta` `distance`."""
    path = Path(environment["SKEW_FILE"])
    (nanoseconds,) = struct.unpack("q", path.read_bytes())
    _write_offset(path, timedelta(seconds=nanoseconds // 10**9) + distance)


def _write_offset(path, offset):
    # Running processes have mapped the file, so it must not be truncated.
    with path.open("r+b") as file:
        file.write(struct.pack("q", int(offset.total_seconds()) * 10**9))
