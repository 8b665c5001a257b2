"""nginx in front of Temporal, like the ingress of many deployments."""

import subprocess
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.environment import PROGRAM
from harness.ports import free_port, is_listening
from harness.process import Process

# It keeps nginx's limits for a connection: 128 streams at a time, and 1,000 in all. Each stream takes a connection to
# Temporal. Paths are relative to the server's own directory.
CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr warn;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_temp_path temporary;
    fastcgi_temp_path temporary;
    proxy_temp_path temporary;
    scgi_temp_path temporary;
    uwsgi_temp_path temporary;
    server {{
        listen 127.0.0.1:{port} http2 {tls};
        client_max_body_size 0;
        grpc_read_timeout 120s;
        location / {{ grpc_pass grpc://{temporal}; }}
    }}
}}
"""
TLS = "ssl; ssl_certificate certs/server.crt; ssl_certificate_key certs/server.key"


@dataclass
class Nginx:
    """`ca` is the file of the authority that signed its certificate, or None without TLS."""

    address: str
    ca: Path | None


@contextmanager
def nginx(temporal, *, has_tls=False):
    """Runs an `Nginx` that passes all calls to a `harness.temporal.Temporal`."""
    with tempfile.TemporaryDirectory(prefix="nginx-") as name:
        directory, port = Path(name), free_port()
        if has_tls:
            subprocess.run([PROGRAM, "cert", "init", "--dir", directory / "certs"], check=True, capture_output=True)
        config = directory / "nginx.conf"
        config.write_text(CONFIG.format(port=port, tls=TLS if has_tls else "", temporal=temporal.address))
        # Without a master process, nginx does not raise its own limit on open files.
        command = ["prlimit", "--nofile=4096", "nginx", "-p", directory, "-c", config, "-e", "stderr"]
        with Process(command, directory / "nginx.log") as process:
            process.wait_until(lambda: is_listening(port), "nginx to listen")
            yield Nginx(f"127.0.0.1:{port}", directory / "certs/ca.crt" if has_tls else None)
