"""What freeze.py and the tests of its sets share.

A *frozen set* is the file frozen/RELEASE.tar.xz, with data that this release wrote:

    plain/n1                   the data directory of a node that was killed
    plain/backups              its continuous backup
    plain/archive              its archive
    plain/histories.json       the histories of its runs that were open or archived, as the release served them
    encrypted/                 the same for a node with keys, without its data directory
"""

import base64
import hashlib
import json
import tarfile
from pathlib import Path

from harness import PROGRAM, Cluster, Process

DIRECTORY = Path(__file__).parent / "frozen"
SETS = sorted(path.name.removesuffix(".tar.xz") for path in DIRECTORY.glob("*.tar.xz"))
# The node was restarted between these two rounds of the same work. The first is in the state store and in the backup's
# base. The second is only in the Raft log and in the backup's log.
ROUNDS = ("flushed", "logged")
# A cluster stores the URIs of its archive and its backups. This one is valid wherever a set is unpacked.
HOME_URI = "file:///proc/self/cwd"
# Stored in the callbacks, and outside the range of `free_port`.
CALLBACK_PORT = 15_999
# More signals and updates than a run keeps in its state, so that the last ones are in cold rows.
ITEMS = 4
# A history of this many signals is archived in parts. It compresses to almost nothing.
LARGE_SIGNALS = 35
LARGE_ITEM = "x" * 500_000
SETTINGS = (
    'component.callbacks.allowedAddresses=[{"Pattern":"127.0.0.1:*","AllowInsecure":true}]',
    "component.callbacks.retryPolicy.maxInterval=1s",
    "history.archivalProcessorArchiveDelay=100ms",
    "bristlecone.resumeGracePeriod=1s",
    f"bristlecone.residentRequestIds={ITEMS // 2}",
)


class Site(Cluster):
    """One node, which runs in the directory that has its archive and its backups."""

    def __init__(self, variant, settings=()):
        flags = {"archival-uri": f"{HOME_URI}/archive", "set": ",".join([*SETTINGS, *settings])}
        super().__init__(size=1, is_secured=False, flags=flags)
        self.variant = variant
        # For the commands that read an archive or a backup.
        self.key_flags = []
        if variant == "encrypted":
            key_file = self.directory / "key"
            key_file.touch(mode=0o600)
            key_file.write_bytes(base64.b64encode(hashlib.sha256(b"the frozen sets hold no secret").digest()))
            self.extra_flags |= {"backup-key-file": key_file, "archival-key-file": key_file}
            self.key_flags = [f"--key-file={key_file}"]

    def start(self, n):
        if n not in self.processes:
            self.processes[n] = Process(self.command(n), self.log_file(n), env=self.environment(n), cwd=self.directory)

    def serves(self):
        # A cluster that was switched off for years has warnings, and so is not healthy.
        self._require_running()
        self._post("rpc/CountWorkflowExecutions", {"namespace": "default"})
        return True

    def read(self, noun, *arguments):
        """Runs a command of `archive` or `backup` that needs no cluster, and returns its output."""
        source = self.directory / {"archive": "archive", "backup": "backups"}[noun]
        return self.run(PROGRAM, noun, *arguments, f"--from={source.as_uri()}", *self.key_flags, variables={})

    def unpack(self, release, *names):
        """Copies the named parts of a set into this site's directory, and returns the histories of its runs."""
        wanted = {*names, "histories.json"}
        with tarfile.open(DIRECTORY / f"{release}.tar.xz") as archive:
            for member in archive:
                variant, _, member.name = member.name.partition("/")
                if variant == self.variant and member.name.split("/")[0] in wanted:
                    archive.extract(member, self.directory, filter="tar")
        return json.loads((self.directory / "histories.json").read_text())
