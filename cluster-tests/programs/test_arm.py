"""Builds the release for Arm on x86-64, and runs it under qemu-user.

The emulator keeps the memory ordering of x86-64, so this cannot find a race that only Arm's weaker ordering allows.
"""

import os
import subprocess

import pytest
from temporalio import workflow
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from harness import ROOT, Cluster, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * 3600)]


@workflow.defn
class Collect:
    """Returns the payloads of its first three signals."""

    def __init__(self):
        self.received = []

    @workflow.signal
    def add(self, payload: str):
        self.received.append(payload)

    @workflow.query
    def count(self) -> int:
        return len(self.received)

    @workflow.run
    async def run(self) -> list[str]:
        await workflow.wait_condition(lambda: len(self.received) == 3)
        return self.received


class EmulatedNode(Cluster):
    def __init__(self, program):
        super().__init__(size=1)
        self.program = program

    def command(self, n):
        return [*self.program, *super().command(n)[1:]]


@pytest.fixture(scope="module")
def binary(tmp_path_factory):
    """The binary of the release archive."""
    directory = tmp_path_factory.mktemp("arm")
    env = {name: value for name, value in os.environ.items() if name != "BRISTLECONE_BIN"}
    release = [ROOT / "scripts/deploy/release", "--target", "aarch64-unknown-linux-gnu", "--out", directory, "archive"]
    subprocess.run(release, env=env, check=True)
    subprocess.run(["tar", "-x", "--strip-components=1", "-f", *directory.glob("*.tar.gz")], cwd=directory, check=True)
    return directory / "bristlecone"


@pytest.mark.parametrize("page_bytes", [4096, 65536])
async def test_a_workflow_survives_a_kill_and_a_restart(binary, page_bytes):
    # The compiler's sysroot has glibc 2.28, the oldest that releases support. With larger pages, QEMU crashes while it
    # loads those libraries, even for an empty C program, so that case uses Debian's.
    sysroot = "/usr/aarch64-linux-gnu"
    if page_bytes == 4096:
        sysroot = subprocess.check_output(["aarch64-conda-linux-gnu-c++", "-print-sysroot"], text=True).strip()
    qemu = ["qemu-aarch64", "-L", sysroot, "-p", str(page_bytes)]
    loader = subprocess.check_output([*qemu, "-E", "LD_SHOW_AUXV=1", binary, "version"], text=True)
    assert f"AT_PAGESZ: {page_bytes} " in " ".join(loader.split()), "this version of QEMU ignores -p"

    # Large and repetitive, so that the store compresses them.
    payloads = [word * 20_000 for word in ["first", "second", "third"]]
    with EmulatedNode([*qemu, binary]) as node:
        client = await node.connect()
        handle = await client.start_workflow(Collect.run, id="collect", task_queue="arm")
        async with Worker(client, task_queue="arm", workflows=[Collect], workflow_runner=UnsandboxedWorkflowRunner()):
            for count, end in enumerate([node.kill, node.stop], start=1):
                await handle.signal(Collect.add, payloads[count - 1])
                assert await handle.query(Collect.count) == count
                end(1)
                node.start_all()
            await handle.signal(Collect.add, payloads[2])
            assert await handle.result() == payloads

        async def is_listed():
            return (await client.count_workflows("ExecutionStatus = 'Completed'")).count == 1

        await until(is_listed, "the run to be listed as completed")
