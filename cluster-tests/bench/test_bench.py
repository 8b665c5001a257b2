"""The benchmarks run, and report what they have measured. No test here depends on the speed of the machine."""

import json
import math
import subprocess
import sys

import pytest

import orders
from disk import Disk
from main import parse
from systems import Configuration
from tables import Comparison, endurance_summary, is_overloaded

pytestmark = pytest.mark.long

# An order gets a minute and a half, but the load ends as soon as the last one has finished.
SHORT = "--warmup=0", "--drain=90"


def run(*arguments):
    options = parse(list(map(str, arguments)))
    options.run(options)


def step(rate, p50, p99, finished=None, unfinished=0):
    """Returns a step of ten seconds."""
    counts = {"rate": rate, "seconds": 10, "offered": 10 * rate, "failed": 0, "unfinished": unfinished}
    return counts | {"finished_per_second": finished or rate, "order": {"p50": p50, "p99": p99}}


def test_compare_finishes_every_order_on_a_slow_disk_and_keeps_other_results(tmp_path):
    results = tmp_path / "orders.json"
    other = {"system": "restate", "sync_ms": 2, "steps": []}
    results.write_text(json.dumps([other, {"system": "durable-starts", "sync_ms": 2, "steps": []}]))

    run("compare", "--systems=durable-starts", "--sync-ms=2", "--rates=20", "--seconds=1", *SHORT, "--results", results)

    sweep, kept = json.loads(results.read_text())
    [measured] = sweep["steps"]
    assert kept == other
    assert (measured["offered"], measured["failed"], measured["unfinished"]) == (20, 0, 0)
    counts = [measured[call]["count"] for call in ("order", "start", "signal", "update", "query")]
    assert counts == [20, 20, 2, 2, 2]
    assert measured["delayed_syncs"] > 0 and measured["mean_delay_ms"] > 1
    assert "| 2 ms added | 20/s |" in Comparison([sweep]).orders_latency()


def test_pair_prints_a_row_for_each_configuration_and_rate(capsys):
    flags = "--rates=20,highest", "--sync-ms=0", "--rounds=1", "--seconds=1", *SHORT
    run("pair", "first", "second bristlecone.durableWorkflowTaskStarts=true", *flags)

    rows = [line.split(" | ")[1:3] for line in capsys.readouterr().out.splitlines() if line.startswith("| +0 ms")]
    assert rows == [["20", "first"], ["20", "second"], ["highest", "first"], ["highest", "second"]]


def test_endurance_reports_every_interval(tmp_path):
    results = tmp_path / "endurance.json"
    flags = "--runs=2000", "--rate=10", "--intervals=3", "--interval=4", *SHORT
    run("endurance", "--store", tmp_path / "store", *flags, "--results", results)

    result = json.loads(results.read_text())
    assert len(result["intervals"]) == 3
    assert sum(interval["start"]["count"] for interval in result["intervals"]) == 120
    assert "Of 120 orders, 0 failed or did not finish" in endurance_summary(result)


def test_the_disk_delays_and_counts_the_syncs_of_a_process_and_its_children(tmp_path):
    disk = Disk(20)
    script = """
import os, time
file = os.open("file", os.O_CREAT | os.O_WRONLY)
is_child = os.fork() == 0
began = time.monotonic()
os.fsync(file)
os.fdatasync(file)
assert time.monotonic() - began >= 0.04
assert is_child or os.wait()[1] == 0
"""
    subprocess.run([*disk.wrapper, sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=90)

    syncs, milliseconds = disk.delayed()
    assert syncs == 4 and milliseconds >= 80


def test_a_system_that_escapes_the_delay_is_refused():
    disk = Disk(2)
    with pytest.raises(SystemExit, match="no sync was delayed"):
        orders.verify_delays(disk, disk.delayed(), {"start": {"min": 5}})
    with pytest.raises(SystemExit, match="did not wait"):
        orders.verify_delays(disk, (-1, -2), {"start": {"min": 1.5}})


def test_a_configuration_with_an_unknown_setting_is_refused():
    configuration = Configuration.parse("typo TOKIO_WORKER_THREADS=2 bristlecone.durableStarts=true")
    assert configuration.variables == {"TOKIO_WORKER_THREADS": "2"}
    with pytest.raises(SystemExit, match="bristlecone.durableStarts"):
        configuration.check()


def test_a_step_is_overloaded_if_orders_pile_up_or_do_not_finish():
    assert not is_overloaded(step(100, 10, 20, finished=97))
    assert not is_overloaded(step(2, 10, 20, finished=1.6))
    assert is_overloaded(step(100, 900, 2_000, finished=80))
    assert is_overloaded(step(100, 10, 20, unfinished=1))


def test_rounds_with_unfinished_orders_count_as_the_slowest():
    rounds = [step(100, 10, None), step(100, 30, None), step(100, None, 50)]
    assert orders.medians(rounds)[:3] == [30, math.inf, 100]
    assert [orders.relative(value, 20) for value in (20, 23, math.inf)] == ["20", "23 (+15 %)", "unfinished"]


def test_tables_show_overload_and_where_we_lose():
    steps = {
        "bristlecone": [step(10, 30, 44), step(50, 4_000, None, finished=40, unfinished=9)],
        "restate": [step(10, 15, 40), step(50, 20, 60), step(100, 25, 70)],
    }
    comparison = Comparison([{"system": system, "sync_ms": 0, "steps": each} for system, each in steps.items()])

    assert comparison.orders_overview().splitlines()[2:] == [
        "| Bristlecone | 30, 44 ms | overloaded: finishes 40/s | 40/s |",
        "| Restate | 15, 40 ms | 20, 60 ms | 100/s |",
    ]
    assert comparison.orders_latency().splitlines()[2:] == [
        "| Fast | 10/s | 30, 44 ms | 15, 40 ms |",
        "| Fast | 50/s | overloaded: finishes 40/s | 20, 60 ms |",
        "| Fast | 100/s | overloaded | 25, 70 ms |",
    ]
    assert comparison.orders_losses().splitlines()[2:] == [
        "| Fast | Median at 10/s | Restate | 2.0 × |",
        "| Fast | Most orders finished | Restate | 2.5 × |",
    ]
