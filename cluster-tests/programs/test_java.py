"""The Java SDK: docs/examples/java, compiled in advance."""

from harness import TOOLS


def test_first_workflow(any_cluster):
    # Offline, because the tests have no network.
    command = "mvn", "--offline", "--quiet", "--batch-mode", "--file", TOOLS / "java" / "pom.xml", "exec:java"
    assert "Hello, Java!" in any_cluster.run(*command, variables=any_cluster.variables(3))
