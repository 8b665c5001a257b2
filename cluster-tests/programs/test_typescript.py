"""The TypeScript SDK: docs/examples/typescript, compiled in advance."""

from harness import TOOLS


def test_first_workflow(any_cluster):
    output = any_cluster.run("node", TOOLS / "typescript" / "lib" / "main.js", variables=any_cluster.variables(3))
    assert "Hello, TypeScript!" in output
