"""A real OpenID Connect provider: cluster-tests/sdk/oidc."""

import shutil
import subprocess

from harness.environment import ROOT, TOOLS, inherited_variables
from harness.ports import free_port, is_listening
from harness.process import Process
from harness.wait import TIMEOUT

SOURCE = ROOT / "cluster-tests" / "sdk" / "oidc"
PACKAGES = TOOLS / "oidc" / "node_modules"


class OidcProvider(Process):
    """Runs in `directory`, with the server certificate in `certs`. A `with` block waits until it listens.

    It has the client "worker", and with a `redirect_uri` also the client "console".
    """

    # It has characters that a client must escape.
    CLIENT_SECRET = "a+b:c/d%e"

    def __init__(self, directory, certs, redirect_uri=None):
        assert PACKAGES.is_dir(), f"the packages of {SOURCE} are not in {PACKAGES}"
        # Node.js looks for packages next to a script. These copies are never older than the working tree.
        (directory / "node_modules").symlink_to(PACKAGES)
        provider, self._client = (shutil.copy(SOURCE / name, directory) for name in ("provider.mjs", "token.mjs"))
        self.port = free_port()
        self.issuer = f"https://127.0.0.1:{self.port}"
        self._variables = inherited_variables() | {
            "OIDC_CLIENT_SECRET": self.CLIENT_SECRET,
            "OIDC_REDIRECT_URI": redirect_uri or "",
            "NODE_EXTRA_CA_CERTS": str(certs / "ca.crt"),
        }
        command = ["node", provider, self.port, certs / "server.crt", certs / "server.key"]
        super().__init__(command, directory / "provider.log", env=self._variables)

    def __enter__(self):
        return self.wait_until_listening()

    def wait_until_listening(self):
        self.wait_until(lambda: is_listening(self.port), "the provider")
        return self

    def token(self):
        """Returns an access token of the client "worker", which may write in the namespace `default`."""
        command = ["node", self._client, self.issuer]
        return subprocess.check_output(command, env=self._variables, text=True, timeout=TIMEOUT).strip()
