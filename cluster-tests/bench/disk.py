"""Adds a delay to the syncs of any server; see slow_sync.c."""

import os
import struct
import subprocess
import tempfile
from pathlib import Path

COUNTERS = struct.Struct("QQ")


class Disk:
    """The machine's disk, with `sync_ms` added to each sync of the servers whose commands begin with `wrapper`."""

    def __init__(self, sync_ms):
        self.sync_ms = sync_ms
        self.wrapper = []
        if sync_ms:
            self._directory = tempfile.TemporaryDirectory(prefix="disk-")
            program = Path(self._directory.name) / "slow-sync"
            source = Path(__file__).with_name("slow_sync.c")
            subprocess.run([os.environ.get("CC", "cc"), "-std=gnu23", "-O2", "-o", program, source], check=True)
            self._counters = program.with_name("counters")
            self._counters.write_bytes(COUNTERS.pack(0, 0))
            self.wrapper = [program, str(round(1000 * sync_ms)), self._counters]

    def delayed(self):
        """Returns how many syncs have been delayed so far, and by how many milliseconds in all."""
        if not self.sync_ms:
            return 0, 0
        syncs, nanoseconds = COUNTERS.unpack(self._counters.read_bytes())
        return syncs, nanoseconds / 1e6
