"""The TypeScript SDK: docs/examples/typescript, compiled in advance, the server's npm package, and heartbeats."""

import itertools
import platform
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from harness import PROGRAM, ROOT, TOOLS, Cluster, Endpoint, Process, eventually, free_port, is_listening

EXAMPLE = TOOLS / "typescript"
TSC = EXAMPLE / "node_modules/.bin/tsc", *"--strict --skipLibCheck --target es2022 --module node16 --types node".split()
# The SDK's retries have jitter, so with its default options it cancels only about half of the activities.
ACTIVITIES_PER_QUEUE = 25


class Offline(Endpoint):
    def variables(self):
        return {"npm_config_offline": "true", "npm_config_audit": "false", "npm_config_update_notifier": "false"}


def test_first_workflow(any_cluster):
    output = any_cluster.run("node", EXAMPLE / "lib" / "main.js", variables=any_cluster.variables(3))
    assert "Hello, TypeScript!" in output


@pytest.mark.long
def test_the_standby_pages_heartbeat_interval_keeps_an_activity_running_while_writes_pause(tmp_path):
    (tmp_path / "node_modules").symlink_to(EXAMPLE / "node_modules")
    shutil.copy(Path(__file__).with_name("heartbeats.ts"), tmp_path)
    Offline().run(*TSC, "heartbeats.ts", cwd=tmp_path)

    with Cluster(size=1, is_secured=False) as cluster:
        cluster.cli("backup", "schedule", f"--to={(tmp_path / 'backups').as_uri()}", "--continuous")
        command = ["node", tmp_path / "heartbeats.js", cluster.address()]
        with Process(command, tmp_path / "worker.log", stdin=subprocess.PIPE) as worker:
            for queue, number in itertools.product(["advised", "default"], range(ACTIVITIES_PER_QUEUE)):
                id = f"{queue}-{number}"
                activity = {"activityId": id, "activityType": {"name": "haul"}, "taskQueue": {"name": queue}}
                timeouts = {"startToCloseTimeout": "600s", "heartbeatTimeout": "15s"}
                cluster.rpc("StartActivityExecution", namespace="default", requestId=id, **activity, **timeouts)
            total = 2 * ACTIVITIES_PER_QUEUE
            worker.wait_until(lambda: worker.output().count(" started\n") == total, "the activities to start")

            # This is the state of a primary during a switchover.
            cluster.cli("cluster", "hold", "--final")
            worker.wait_until(lambda: "default was canceled" in worker.output(), "the SDK's own timer to fire")
            cluster.cli("cluster", "resume")
            worker.stdin.close()

            def completed(id):
                info = cluster.rpc("DescribeActivityExecution", namespace="default", activityId=id)["info"]
                return info["status"] == "ACTIVITY_EXECUTION_STATUS_COMPLETED" and info

            for number in range(ACTIVITIES_PER_QUEUE):
                info = eventually(partial(completed, f"advised-{number}"), "the activity to complete")
                assert info["attempt"] == 1
            assert "advised was canceled" not in worker.output()


def test_the_npm_package_serves_the_test_environments(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    (project / "package.json").write_text("{}")
    # Node.js also looks for modules in the directories above the project, and finds the SDK there.
    (tmp_path / "node_modules").symlink_to(EXAMPLE / "node_modules")

    def run(*command, **options):
        return Offline().run(*command, cwd=project, **options)

    # npm would take half a minute to compress the binary itself.
    binary = tmp_path / "binary"
    binary.write_text(f'#!/bin/sh\nexec "{PROGRAM}" "$@"\n')
    run(ROOT / "scripts/deploy/npm/pack", binary, "1.2.3", project, ROOT / "LICENSE-MIT", platform.machine())
    section = (ROOT / "docs/start/install.md").read_text().split("## npm package\n")[1]
    assert run(PROGRAM, "version") in run("bash", "-ec", section.split("```sh\n")[1].split("```")[0])
    assert "no-such-command" in run("npx", "bristlecone", "no-such-command", succeeds=False)

    shutil.copy(Path(__file__).with_name("npm_package.ts"), project)
    run(*TSC, "npm_package.ts")
    output = run("node", "npm_package.js", EXAMPLE / "lib")
    assert "Hello, createLocal!" in output and "Hello, createTimeSkipping!" in output

    port = free_port()
    command = [project / "node_modules/.bin/bristlecone", "start-dev", "--headless", "--port", port]
    with Process(command, tmp_path / "server.log") as server:
        eventually(lambda: is_listening(port), "the server listens")
        server.terminate()
        assert server.wait() == 0
        assert not is_listening(port)
