"""Bristlecone's development server, started directly or by the SDK's test environment."""

import asyncio
import functools
import re
import signal

from temporalio.testing import WorkflowEnvironment

from harness.environment import PROGRAM, inherited_variables
from harness.ports import free_port, is_listening
from harness.process import Process, unique


class DevServer(Process):
    """`start-dev` on a free port, unless `flags` name one. A `with` block waits until it serves.

    Its log is in `directory`, or else goes to pytest. With `certs`, a directory from `cert init`, it has TLS and
    authorization.
    """

    def __init__(self, *flags, directory=None, certs=None):
        self.certs = certs
        if certs:
            self.admin_key = (certs / "admin-key").read_text().strip()
            self.config = directory / "auth.toml"
            self.config.touch()
            flags += (f"--tls-dir={certs}", f"--auth-config={self.config}", f"--admin-key-file={certs}/admin-key")
        ports = [int(flag.removeprefix("--port=")) for flag in flags if flag.startswith("--port=")]
        self.port = ports[0] if ports else free_port()
        self.address = f"127.0.0.1:{self.port}"
        command = [PROGRAM, "start-dev", *flags, *([] if ports else [f"--port={self.port}"])]
        super().__init__(command, directory and directory / f"{unique('dev')}.log", env=inherited_variables())

    def __enter__(self):
        try:
            self.wait_until(self._serves, "the development server")
        except BaseException:
            self.close()
            raise
        return self

    async def __aenter__(self):
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *error):
        self.__exit__(*error)

    @functools.cached_property
    def url(self):
        """The URL of its console. It needs a log."""
        return self.wait_until(lambda: re.search(r"UI: +(\S+)", self.output()), "the console's URL")[1]

    def configure(self, text):
        """Replaces the auth configuration. It takes effect a moment later."""
        draft = self.config.with_suffix(".new")
        draft.write_text(text)
        draft.replace(self.config)
        self.send_signal(signal.SIGHUP)

    def _serves(self):
        # It prints its address once the namespace and the search attributes exist.
        return "Server:" in self.output() if self.log else is_listening(self.port)


async def start_dev_server(**options):
    """Returns a `WorkflowEnvironment` with a development server."""
    start = functools.partial(WorkflowEnvironment.start_local, dev_server_existing_path=PROGRAM, **options)
    return await launch_environment(start)


async def launch_environment(start):
    """Starts a test environment. The SDK waits only 5 s for it, which a stall can exceed, so this tries again."""
    for _ in range(2):
        try:
            return await start()
        except RuntimeError as error:
            if "did not start within" not in str(error):
                raise
    return await start()
