"""The Rust SDK: the tests in cluster-tests/sdk/rust, compiled in advance."""

import pytest

from harness import NODES, ROOT, TOOLS

SECONDS_MAX = 1200


# Compiling the SDK takes many minutes.
@pytest.mark.long
@pytest.mark.timeout(SECONDS_MAX + 300)
def test_the_sdks_workflows(plain):
    manifest = ROOT / "cluster-tests" / "sdk" / "rust" / "Cargo.toml"
    command = "cargo", "test", "--locked", "--offline", "--manifest-path", manifest, "--target-dir", TOOLS / "rust-sdk"
    variables = {"BRISTLECONE_NODES": ",".join(map(plain.address, NODES))}
    print(plain.run(*command, variables=variables, cwd=ROOT, timeout=SECONDS_MAX))
