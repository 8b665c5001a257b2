"""Runs the commands of the guide "Moving from Temporal", and checks that its reference names things that exist."""

import os
import re
import subprocess

import pytest

from harness import PROGRAM, ROOT, TIMEOUT, until

pytestmark = pytest.mark.long

GUIDE = (ROOT / "docs/start/moving-from-temporal.md").read_text()
DETAILS = (ROOT / "docs/reference/migration.md").read_text()


def last_column(heading):
    """Returns the code in the last column of the table under a heading."""
    section = DETAILS.split(f"## {heading}\n")[1].split("\n## ")[0]
    rows = [line.split(" | ")[-1] for line in section.splitlines() if line.startswith("| `")]
    return [code for row in rows for code in re.findall("`(.*?)`", row)]


async def test_the_commands_move_a_running_workflow(temporal, cluster, namespace, tmp_path):
    old = await temporal.connect(namespace)
    started = await old.start_workflow("Order", id="order-1", task_queue="orders")
    await until(lambda: "order-1" in temporal.temporal("workflow", "list", "-n", namespace), "the listing")
    (tmp_path / "bristlecone").symlink_to(PROGRAM)
    (tmp_path / "dynamic-config.yaml").write_text("history.persistenceMaxQPS: [{value: 512}]\n")
    variables = [f"OLD={temporal.address}", f"NAMESPACE={namespace}", f"PATH={tmp_path}:{os.environ['PATH']}"]

    # Without a terminal, nobody can be asked.
    blocks = re.findall("```sh\n(.*?)```", GUIDE.replace("migrate lock -", "migrate lock --yes -"), re.DOTALL)
    output = [cluster.run("env", "-C", tmp_path, *variables, "bash", "-euc", block) for block in blocks]

    plan, settings, _, listing, cutover, lock = output
    assert "There are no blockers" in plan
    assert "history.persistenceMaxQPS" in settings
    assert "order-1" in listing
    assert "cannot be undone" in cutover and "is locked there" in lock
    moved = (await cluster.connect(namespace)).get_workflow_handle("order-1", run_id=started.result_run_id)
    await moved.signal("paid")
    assert (await moved.describe()).history_length == (await started.describe()).history_length + 1


def test_the_replacements_of_tctl_exist():
    commands = last_column("tctl and tdbg")
    assert len(commands) > 10
    for program, *words in map(str.split, commands):
        command = [PROGRAM if program == "bristlecone" else program, *words, "--help"]
        shown = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TIMEOUT).stdout
        assert f" {' '.join(words)} " in shown, command


def test_the_helm_values_exist():
    values = (ROOT / "scripts/deploy/helm/bristlecone/values.yaml").read_text()
    names = last_column("Helm values")
    assert len(names) > 10
    for name in names:
        top, _, nested = name.partition(".")
        section = re.search(rf"^{top}:.*\n(?:[ #].*\n|\n)*", values, re.MULTILINE)
        assert section and (not nested or f"\n  {nested}:" in section[0]), name
