"""The life of one node as docs/start/one-node.md describes it, with plain processes in place of containers."""

import asyncio
import contextlib
import os
import pty
import shutil
import subprocess

from temporalio import workflow
from temporalio.client import Client, TLSConfig
from temporalio.worker import Worker

from harness import PROGRAM, TIMEOUT, WORKFLOW_OPTIONS, Endpoint, Process, free_port, inherited_variables, until


@workflow.defn
class Approval:
    def __init__(self):
        self.is_approved = False

    @workflow.signal
    def approve(self):
        self.is_approved = True

    @workflow.run
    async def run(self) -> str:
        await workflow.wait_condition(lambda: self.is_approved)
        return workflow.info().workflow_id


class Container(Endpoint):
    """The image's command, and the commands that `docker exec` runs with the same variables."""

    def __init__(self, directory, variables):
        self.directory, self.address = directory, f"127.0.0.1:{free_port()}"
        self.own = variables | {
            "BRISTLECONE_DATA_DIR": str(directory / "data"),
            "BRISTLECONE_SECRETS_DIR": str(directory / "secrets"),
            "BRISTLECONE_LISTEN": self.address,
            "BRISTLECONE_INTERNAL_LISTEN": f"127.0.0.1:{free_port()}",
            "BRISTLECONE_UI_PORT": str(free_port()),
        }

    def variables(self):
        return self.own

    def start(self):
        self.directory.mkdir(exist_ok=True)
        environment = inherited_variables() | self.own
        self.process = Process([PROGRAM, "start", "--container"], self.directory / "log", env=environment)
        return self.process

    def cli(self, *arguments, **options):
        return self.run(PROGRAM, *arguments, **options)

    async def wait_ready(self):
        await until(lambda: self.process.require_running() or self.cli("ready"), "the node is ready")

    def answer_yes(self, *arguments):
        """Runs a command whose input is a terminal."""
        keyboard, terminal = pty.openpty()
        try:
            os.write(keyboard, b"y\n" * 4)
            command, environment = [PROGRAM, *arguments], inherited_variables() | self.own
            result = subprocess.run(
                command, stdin=terminal, env=environment, capture_output=True, text=True, timeout=2 * TIMEOUT
            )
        finally:
            os.close(keyboard)
            os.close(terminal)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr


async def connect(node, secrets):
    tls = TLSConfig(server_root_ca_cert=(secrets / "ca.crt").read_bytes())
    return await Client.connect(node.address, tls=tls, api_key=(secrets / "admin-key").read_text().strip())


async def test_one_node_is_secured_restored_and_grown(tmp_path):
    first = Container(tmp_path / "first", {"BRISTLECONE_BACKUP_TO": str(tmp_path / "backups")})
    secrets = first.directory / "secrets"
    with contextlib.ExitStack() as processes:
        assert "not ready" in first.cli("ready", succeeds=False)
        processes.enter_context(first.start())
        await first.wait_ready()
        assert str(secrets / "ca.crt") in first.process.output()
        assert (secrets / "admin-key").read_text().strip() not in first.process.output()
        assert "survives: no failure" in await until(lambda: first.cli("cluster", "health"))
        # With a TLS setting of its own, a command still finds the node, but does not borrow its key.
        anonymous = first.own | {"TEMPORAL_TLS_SERVER_CA_CERT_PATH": str(secrets / "ca.crt")}
        assert "permission denied" in first.cli("cluster", "status", variables=anonymous, succeeds=False)

        client = await connect(first, secrets)
        names = [f"before-{number}" for number in range(10)]
        for name in names:
            await client.start_workflow(Approval.run, id=name, task_queue="approvals")
        await until(lambda: first.cli("backup", "run"), "a restore point has the workflows")

        first.process.close()
        shutil.rmtree(first.directory / "data")
        processes.enter_context(first.start())
        await until(lambda: "backup restore" in first.cli("ready", succeeds=False), "the node says how to restore")
        assert str(tmp_path / "backups") not in first.cli("ready", succeeds=False)
        assert "has backups of cluster" in first.process.output()
        first.cli("backup", "restore")
        assert "Accept this loss?" in await asyncio.to_thread(first.answer_yes, "cluster", "take-over")

        invitation = dict(line.split("=", 1) for line in first.cli("cluster", "invite").splitlines())
        hasty = Container(tmp_path / "hasty", {"BRISTLECONE_INSECURE": "true"})
        del hasty.own["BRISTLECONE_SECRETS_DIR"]
        with hasty.start():
            await hasty.wait_ready()
        late = Container(hasty.directory, invitation)
        assert "already belongs to one without TLS" in late.cli("start", "--container", succeeds=False)

        # This container first starts without the invitation, finds the backups, and waits with secrets of its own.
        waiting = Container(tmp_path / "third", {"BRISTLECONE_BACKUP_TO": str(tmp_path / "backups")})
        del waiting.own["BRISTLECONE_SECRETS_DIR"]
        with waiting.start():
            await until(lambda: "cluster invite" in waiting.process.output(), "the node says how to join")

        others = [Container(tmp_path / name, invitation) for name in ["second", "third"]]
        others[1].own["BRISTLECONE_SECRETS_DIR"] = str(waiting.directory / "data/secrets")
        for node in others:
            processes.enter_context(node.start())
        await until(lambda: "survives: any one node" in first.cli("cluster", "health"), "the cluster is redundant")

        # The first node's CA and admin key work on the others, whose health checks do not depend on it.
        first.process.close()
        for node in others:
            await node.wait_ready()
        client = await connect(others[0], secrets)
        async with Worker(client, task_queue="approvals", workflows=[Approval], **WORKFLOW_OPTIONS):
            for name in names:
                handle = client.get_workflow_handle(name)
                await handle.signal(Approval.approve)
                assert await handle.result() == name

        # Health checks of a node without a quorum do not fill its audit log with denials.
        processes.enter_context(first.start())
        await first.wait_ready()
        audit_log = first.directory / "data/audit.log"
        recorded = audit_log.read_text()
        for node in others:
            node.process.close()
        await until(lambda: "not ready" in first.cli("ready", succeeds=False), "the node is not ready")
        first.cli("cluster", "status", variables=anonymous, succeeds=False)
        denials = await until(lambda: audit_log.read_text().removeprefix(recorded), "the last denial is recorded")
        assert denials.count("denied") == 1, denials
