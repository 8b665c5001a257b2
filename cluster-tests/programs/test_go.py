"""The Go SDK: the example of the documentation, the programs in cluster-tests/sdk/go, and the benchmark."""

import json
import subprocess

import pytest

from harness import ROOT


def test_first_workflow(plain, go_programs):
    assert "Hello, Go!" in plain.run(go_programs / "hello", variables=plain.variables(3))


@pytest.mark.parametrize("program", ["bursts", "capabilities"])
def test_program_passes_its_own_checks(plain, go_programs, program):
    plain.run(go_programs / program, variables={"BRISTLECONE_ADDRESS": plain.address(3)}, timeout=600)


@pytest.mark.long
def test_benchmark_gets_correct_results(plain, go_programs):
    load = "--load=noop,steps:2,fan-out:20", "--concurrency=20", "--warmup=0s", "--duration=500ms"
    plain.run(go_programs / "temporal", f"--address={plain.address(3)}", *load, variables={})


@pytest.mark.long
def test_benchmark_works_with_several_nodes_and_workers(plain, go_programs):
    addresses = f"--address={','.join(plain.address(n) for n in (1, 2, 3))}"
    load = "--nodes=3", "--workers=4", "--warmup=0s", "--duration=200ms", "--json"
    result = json.loads(plain.run(go_programs / "temporal", addresses, *load, variables={}))
    assert (result["nodes"], result["workers"]) == (3, 4)


@pytest.mark.long
def test_unit_tests_of_the_benchmark():
    command = ["go", "test", "-buildvcs=false", "-vet=off", "./bench/harness"]
    subprocess.run(command, cwd=ROOT / "cluster-tests" / "sdk" / "go", check=True, timeout=600)
