"""`bristlecone doctor` on healthy and broken clusters and machines, and the secrets that its bundle must not hold."""

import base64
import json
import signal
import socket
import subprocess
import tarfile
from datetime import timedelta

import pytest

from conftest import NODES
from harness import PROGRAM, TIMEOUT, Cluster, eventually, free_port, inherited_variables, start_dev_server
from harness.preload import preload, skewed_clock

pytestmark = pytest.mark.long

CANARY = "canary"
DYNAMIC_CONFIG = f"""
limit.blobSize.warn: [{{value: 10}}]
component.nexusoperations.callback.endpoint.template: [{{value: "https://host/{CANARY}?key={CANARY}"}}]
{CANARY}.unknown: [{{value: {CANARY}}}]
"""
ISSUER = f'[[jwt]]\nissuer = "https://127.0.0.1:1/{CANARY}"\naudience = "{CANARY}"\n'
SECRETS = {"AWS_SECRET_ACCESS_KEY": CANARY, "OTEL_EXPORTER_OTLP_HEADERS": f"authorization={CANARY}"}
ENVIRONMENT = inherited_variables() | SECRETS


def run(*arguments, environment=None, open_files=None):
    command = limited([PROGRAM, *map(str, arguments)], open_files)
    variables = ENVIRONMENT | (environment or {})
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT)


def limited(command, open_files):
    return ["sh", "-c", f'ulimit -n {open_files} && exec "$@"', "sh", *command] if open_files else command


class Report:
    """The result of one run of `doctor`."""

    def __init__(self, *arguments, **options):
        result = run("doctor", "--output=json", *arguments, **options)
        assert result.stdout, result.stderr
        self.code, self.checks = result.returncode, json.loads(result.stdout)["checks"]

    def has(self, name, status, text="", node=None):
        """Returns whether a check has this status, and `text` in its measurement or error."""
        found = (check for check in self.checks if (check["name"], check["node"]) == (name, node))
        return any(check["status"] == status and text in check["measured"] + check["error"] for check in found)

    def __repr__(self):
        return f"exit code {self.code}\n" + "\n".join(str(list(check.values())) for check in self.checks)


def report_until(condition, *arguments, **options):
    """Runs `doctor` until its report meets a condition, because a stall can fail any check once."""
    reports = []

    def is_met():
        reports.append(Report(*arguments, **options))
        return condition(reports[-1])

    try:
        eventually(is_met, "a matching report", retry_on=())
    except AssertionError as error:
        error.add_note(f"the last report: {reports[-1:]}")
        raise
    return reports[-1]


def fails_to_connect(text, *arguments):
    report_until(lambda report: report.code == 1 and report.has("connection", "failed", text), *arguments)


def bundle_until(condition, bundle, *arguments):
    """Writes a bundle until its files meet a condition, because a stall can leave out any part. Returns the files."""

    def is_complete(report):
        if report.code != 1 and condition(files_in(bundle)):
            return True
        bundle.unlink()
        return False

    report_until(is_complete, *arguments, "--bundle", bundle)
    return files_in(bundle)


def missing_parts(files, reason):
    return [part for part in json.loads(files["manifest.json"])["missing"] if reason in part["reason"]]


def files_in(bundle):
    with tarfile.open(bundle) as archive:
        return {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}


def snapshot(directory):
    paths = [directory, *directory.rglob("*")]
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in paths}


class Examined(Cluster):
    """Three secured nodes with secrets in their settings. Node 3 has a setting of its own, and few file descriptors."""

    PORT_NAMES = ("api", "internal", "metrics")

    def __init__(self):
        super().__init__(dynamic_config=DYNAMIC_CONFIG)
        assert run("backup", "generate-key", self.certs / "backup-key").returncode == 0
        (self.certs / "auth.toml").write_text(ISSUER)
        self.anonymous = ["--address", self.address(), "--tls-ca-path", self.certs / "ca.crt"]
        self.admin = [*self.anonymous, "--api-key-file", self.certs / "admin-key"]

    def flags(self, n):
        flags = super().flags(n) | {
            "backup-key-file": self.certs / "backup-key",
            "archival-uri": f"file://{self.directory}/{CANARY}",
            "otlp-endpoint": f"http://127.0.0.1:1/{CANARY}",
            "otlp-protocol": "http/protobuf",
        }
        return flags | ({"set": "limit.maxIDLength=500", "metrics-port": None} if n == 3 else {"set": None})

    def command(self, n):
        return limited(super().command(n), n == 3 and 1024)

    def environment(self, n):
        return ENVIRONMENT | (skewed_clock(self.directory, timedelta(0)) if n == 3 else {})

    def serves(self):
        return report_until(lambda report: report.code == 0, *self.admin)

    def secrets(self):
        """Returns the long lines of the files with keys and tokens, and the canary, as text and in base64."""
        paths = [path for path in self.certs.iterdir() if path.name.endswith(("key", "token"))]
        lines = [line for path in paths for line in path.read_text().splitlines() if len(line) > 30] + [CANARY]
        return lines + [base64.b64encode(line.encode()).decode()[:24] for line in lines]


@pytest.fixture
def examined():
    with Examined() as examined:
        yield examined


async def test_a_healthy_cluster_and_a_development_server_have_no_failure():
    report = report_until(lambda report: report.code == 0, "--address", ",".join(["127.0.0.1:1", *NODES]))
    assert report.has("cli-version", "ok") and report.has("settings", "ok"), report
    assert report.has("backup-not-scheduled", "warning"), report
    assert report.has("security", "warning", "no TLS", node="n2"), report
    assert all(check["remedy"] for check in report.checks if check["status"] == "warning"), report
    async with await start_dev_server() as server:
        address = server.client.service_client.config.target_host
        report = report_until(lambda report: report.code == 0, "--address", address)
        assert report.has("fsync", "skipped", node="dev") and not report.has("backup-not-scheduled", "warning"), report
        assert run("doctor", "--address", address).stdout.startswith("STATUS")
        fails_to_connect("does not use TLS", "--address", address, "--tls")


async def test_finds_the_faults_of_a_cluster_and_keeps_its_secrets(examined, tmp_path):
    def has_found_node_3(report):
        differs = report.has("settings", "warning", "limit.maxIDLength differs: default on n1, n2; 500 on n3")
        return differs and report.has("open-files", "warning", "limit 1024", node="n3")

    report = report_until(has_found_node_3, *examined.admin)
    for name in ["security", "api-certificate", "node-certificate", "node-ca"]:
        assert report.has(name, "ok", node="n3"), report
    assert not report.has("certificate", "warning"), report
    check_access(examined)
    await check_bundle(examined, tmp_path / "bundle.tar.gz")
    running = Report("--data-dir", examined.data_dir(1), "--", *examined.arguments(1))
    assert running.has("data-directory", "warning", f"in use by process {examined.processes[1].pid}"), running
    assert all(running.has(name, "ok") for name in ["api-certificate", "client-ca"]), running

    def blames_only_node_3(report):
        skewed_clocks = [check["measured"] for check in report.checks if check["name"] == "clock-skew"]
        return len(skewed_clocks) == 1 and "(n3)" in skewed_clocks[0] and "ahead of" in skewed_clocks[0]

    skewed_clock(examined.directory, timedelta(seconds=5))
    assert report_until(blames_only_node_3, *examined.admin).code in (2, 4)

    examined.kill(2)
    examined.kill(3)
    report = report_until(
        lambda report: report.code == 4 and report.has("round-trip", "skipped", node="n1"), *examined.admin
    )
    assert report.has("quorum-lost", "failed") and report.has("measurements", "skipped", node="n2"), report
    outage = tmp_path / "outage.tar.gz"
    bundle_until(lambda files: len(missing_parts(files, "no response")) >= 2, outage, *examined.admin)
    check_stopped_node(examined, examined.data_dir(2))


def check_access(examined):
    fails_to_connect("refused", "--address", "127.0.0.1:1")
    fails_to_connect("requires TLS", "--address", examined.address())
    fails_to_connect("unknown CA", "--address", examined.address(), "--tls")
    fails_to_connect("credentials", *examined.anonymous, "--api-key", "wrong")
    reader = [*examined.anonymous, "--api-key", examined.create_key("reader", "read")]
    report = report_until(lambda report: report.has("measurements", "failed", "permission denied"), *reader)
    assert report.has("cli-version", "ok"), report


async def check_bundle(examined, bundle):
    client = await examined.connect()
    workflow = await client.start_workflow(CANARY, CANARY * 9, id=CANARY, task_queue=CANARY, memo={CANARY: CANARY})
    await workflow.signal(CANARY, CANARY * 9)

    def is_complete(files):
        warnings = [text for name, text in files.items() if name.endswith("warnings.json")]
        metrics = [text for name, text in files.items() if name.endswith("metrics.txt")]
        has_warning = len(warnings) == 3 and "exceeds a size warning threshold" in "".join(warnings)
        return has_warning and "service_requests" in "".join(metrics) and missing_parts(files, "--metrics-port")

    files = bundle_until(is_complete, bundle, *examined.admin)
    assert CANARY in examined.log_file(1).read_text(), "the log itself has what the bundle leaves out"
    assert not [(name, secret) for name, text in files.items() for secret in examined.secrets() if secret in text]
    assert "tokenKey" not in files["cluster-status.json"]
    assert sum("limit.blobSize.warn" in text for name, text in files.items() if name.endswith("node.json")) == 3
    manifest = json.loads(files.pop("manifest.json"))
    assert sorted(manifest["files"]) == sorted(files), manifest
    before = bundle.read_bytes()
    again = run("doctor", *examined.admin, "--bundle", bundle)
    assert (again.returncode, bundle.read_bytes(), bundle.stat().st_mode & 0o777) == (1, before, 0o600), again


def check_stopped_node(examined, data):
    def check(condition, *flags, **options):
        report_until(condition, "--data-dir", data, "--", *examined.arguments(2), *flags, **options)

    before = snapshot(data)
    check(lambda report: report.code == 0 and report.has("data-directory", "ok", "at feature level"))
    for days, status, text in [(-30, "failed", "not valid"), (350, "warning", "in"), (999, "failed", "expired")]:
        clock = skewed_clock(examined.directory, timedelta(days=days))
        check(lambda report, status=status, text=text: report.has("api-certificate", status, text), environment=clock)
    assert snapshot(data) == before
    (data / "identity").write_bytes((data / "identity").read_bytes()[:-1])
    check(lambda report: report.code == 2 and report.has("data-directory", "failed", "corrupt"))


async def test_checks_a_machine_before_its_first_start(tmp_path):
    data = tmp_path / "new" / "data"

    def check(name, status, text="", flags=(), **options):
        report_until(lambda report: report.has(name, status, text), "--data-dir", data, "--", *flags, **options)

    check("data-directory", "ok", "no node yet")
    check("open-files", "failed", "limit 200", open_files=200)
    check("configuration", "failed", "neither a size", environment={"BRISTLECONE_MEMORY_LIMIT": "much"})
    check("ports", "failed", "not an address of this machine", ["--listen=192.0.2.1:7233", "--insecure"])
    with socket.create_server(("127.0.0.1", port := free_port())):
        check("ports", "failed", "is in use", [f"--listen=127.0.0.1:{port}"])
    for delay, status, text in [(-1, "failed", "Input/output error"), (25, "warning", "median")]:
        check("fsync", status, text, environment=preload("slow_probe", tmp_path, PROBE_DELAY_MS=delay))
    bundle = tmp_path / "bundle.tar.gz"
    report = Report("--data-dir", data, "--bundle", bundle, "--", f"--set=limit.maxIDLength={CANARY}")
    assert report.has("configuration", "failed", CANARY) and CANARY not in str(files_in(bundle))
    assert not data.parent.exists()
    report_until(lambda report: report.has("file-system", "warning", "tmpfs"), "--data-dir", "/dev/shm")


async def test_a_node_or_disk_that_hangs_does_not_stop_the_checks(examined, tmp_path):
    hanging_disk = preload("slow_probe", tmp_path, PROBE_DELAY_MS=3_600_000)
    assert Report("--data-dir", tmp_path / "new", environment=hanging_disk).has("fsync", "failed", "not finished")
    examined.processes[2].send_signal(signal.SIGSTOP)
    report = report_until(lambda report: report.has("node-unreachable", "failed", "(n2)"), *examined.admin)
    assert report.has("measurements", "skipped", node="n2"), report
