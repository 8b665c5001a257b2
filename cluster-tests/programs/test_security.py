"""Python and Go workers and the `temporal` CLI over TLS, with an API key, a JWT and a client certificate."""

import re
import sys

import pytest

from harness import PROGRAM, ROOT, OidcProvider, eventually

# Skips the interpreter's finalization, which aborts if one of the SDK's native threads is still inside a callback.
PYTHON_HELLO = "import asyncio, os, hello; asyncio.run(hello.main()); os._exit(0)"
AUTH_CONFIG = """
[[jwt]]
issuer = '{issuer}'
audience = 'bristlecone'
ca-file = 'ca.crt'

[[certificate]]
common-name = 'worker'
permissions = ['default:write']
"""


@pytest.fixture(scope="module")
def anonymous(secured):
    """The variables that connect to node 3 over TLS, without credentials."""
    variables = secured.variables(3) | {"TEMPORAL_TLS": "true"}
    del variables["TEMPORAL_API_KEY"]
    return variables


@pytest.fixture(scope="module")
def credentials(secured, tmp_path_factory):
    """The variables of each method of authentication. All of them may write in the namespace `default`."""
    certs = secured.certs
    with OidcProvider(tmp_path_factory.mktemp("oidc"), certs) as provider:
        with (certs / "auth.toml").open("a") as file:
            file.write(AUTH_CONFIG.format(issuer=provider.issuer))
        secured.cli("cert", "issue-client", "worker", "--dir", certs)
        yield {
            "api-key": {"TEMPORAL_API_KEY": secured.create_key("worker", "write", "default")},
            "jwt": {"TEMPORAL_API_KEY": provider.token()},
            "certificate": {
                "TEMPORAL_TLS_CLIENT_CERT_PATH": str(certs / "clients" / "worker.crt"),
                "TEMPORAL_TLS_CLIENT_KEY_PATH": str(certs / "clients" / "worker.key"),
            },
        }


@pytest.mark.parametrize("method", ["api-key", "jwt", "certificate"])
def test_clients_and_workers_authenticate(secured, anonymous, credentials, go_programs, method):
    def run(*command, **options):
        return secured.run(*command, variables=anonymous | credentials[method], **options)

    def is_writer():
        identity = run(PROGRAM, "auth", "whoami").strip()
        assert re.fullmatch(f"Method: .* {method}.*Permissions:  default:write", identity, re.DOTALL), identity
        return True

    eventually(is_writer, "the node to reload its auth configuration")
    run(sys.executable, ROOT / "cluster-tests" / "sdk" / "python" / "secure_worker.py")
    assert "Hello, Go!" in run(go_programs / "hello")
    assert "Hello, Python!" in run(sys.executable, "-c", PYTHON_HELLO, cwd=ROOT / "docs" / "examples" / "python")
    run(go_programs / "temporal", "--concurrency=2", "--warmup=0s", "--duration=100ms")


@pytest.mark.usefixtures("credentials")
def test_a_call_without_credentials_is_refused(secured, anonymous):
    assert "Request unauthorized" in secured.temporal("workflow", "list", variables=anonymous, succeeds=False)
