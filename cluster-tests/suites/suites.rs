//! Each test here runs a Python suite or a static check, so that they share one queue with the Rust tests.
//!
//! A module is a part of `scripts/test`, and is described in `cluster-tests/xtask/src/parts.rs`. Python tests declare
//! their tier with markers (`cluster-tests/pytest.ini`), and a suite has a test here for each tier.

use std::env;
use std::process::Command;

use bristlecone_tier::tier;

mod python {
    use super::*;

    #[tier(ci, in_memory, slow, needs(python_packages, temporal_cli))]
    fn ci() {
        run(&mut pytest("sdk/python", "ci"));
    }

    #[tier(long, in_memory, slow, needs(python_packages, temporal_cli))]
    fn long() {
        run(&mut pytest("sdk/python", "long"));
    }
}

mod go {
    use super::*;

    #[tier(ci, in_memory, needs(go_sdk, python_sdk))]
    fn ci() {
        run(&mut pytest("programs/test_go.py", "ci"));
    }

    #[tier(long, in_memory, needs(go_sdk, python_sdk))]
    fn long() {
        run(&mut pytest("programs/test_go.py", "long"));
    }
}

mod benchmarks {
    use super::*;

    #[tier(long, in_memory, slow, needs(go_sdk, python_packages))]
    fn long() {
        run(&mut pytest("bench", "long"));
    }
}

mod oldest_sdk {
    use super::*;

    #[tier(long, in_memory, needs(oldest_go_sdk, python_packages))]
    fn long() {
        run(pytest("programs/test_oldest_sdk.py", "long").args(["-m", "not older"]));
    }

    #[tier(long, in_memory, needs(older_temporal, oldest_go_sdk, python_packages, temporal_cli))]
    fn older_temporal() {
        run(pytest("programs/test_oldest_sdk.py", "long").args(["-m", "older"]));
    }
}

mod typescript {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk, typescript_sdk))]
    fn ci() {
        run(&mut pytest("programs/test_typescript.py", "ci"));
    }

    #[tier(long, in_memory, needs(python_sdk, typescript_sdk))]
    fn long() {
        run(&mut pytest("programs/test_typescript.py", "long"));
    }
}

mod java {
    use super::*;

    #[tier(ci, in_memory, needs(java_sdk, python_sdk))]
    fn ci() {
        run(&mut pytest("programs/test_java.py", "ci"));
    }

    #[tier(long, in_memory, needs(java_sdk, python_sdk))]
    fn long() {
        run(&mut pytest("programs/test_java.py", "long"));
    }
}

mod rust {
    use super::*;

    #[tier(long, in_memory, needs(python_sdk, rust_sdk))]
    fn long() {
        run(&mut pytest("programs/test_rust.py", "long"));
    }
}

mod security {
    use super::*;

    #[tier(ci, in_memory, needs(go_sdk, oidc_provider, python_sdk, temporal_cli))]
    fn ci() {
        run(&mut pytest("programs/test_security.py", "ci"));
    }
}

mod one_node {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk))]
    fn ci() {
        run(&mut pytest("programs/test_one_node.py", "ci"));
    }
}

mod containers {
    use super::*;

    #[tier(ci, in_memory, needs(python_packages))]
    fn ci() {
        run(&mut pytest("programs/test_containers.py", "ci"));
    }
}

mod safeguards {
    use super::*;

    #[tier(long, in_memory, needs(python_sdk))]
    fn long() {
        run(&mut pytest("programs/test_safeguards.py", "long"));
    }
}

mod service {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk, root))]
    fn ci() {
        run(&mut pytest("programs/test_service.py", "ci"));
    }
}

mod standby {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk, temporal_cli))]
    fn ci() {
        run(&mut pytest("programs/test_standby.py", "ci"));
    }

    #[tier(long, in_memory, slow, needs(python_sdk, temporal_cli))]
    fn long() {
        run(&mut pytest("programs/test_standby.py", "long"));
    }
}

mod upgrades {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk))]
    fn ci() {
        run(&mut pytest("upgrades", "ci"));
    }

    #[tier(long, in_memory, slow, needs(baseline, python_sdk))]
    fn long() {
        run(&mut pytest("upgrades", "long"));
    }
}

mod readme {
    use super::*;

    #[tier(ci, in_memory, needs(python_sdk))]
    fn ci() {
        run(&mut pytest("programs/test_cluster_script.py", "ci"));
    }

    #[tier(long, in_memory, slow, needs(python_sdk))]
    fn long() {
        run(&mut pytest("programs/test_cluster_script.py", "long"));
    }
}

mod aged {
    use super::*;

    #[tier(long, in_memory, slow, needs(python_sdk))]
    fn long() {
        run(&mut pytest("aged", "long"));
    }
}

mod differential {
    use super::*;

    #[tier(ci, in_memory, slow, needs(python_packages))]
    fn ci() {
        run(&mut pytest("differential", "ci"));
    }

    #[tier(long, in_memory, slow, needs(python_packages, temporal_cli))]
    fn live() {
        run(pytest("differential", "ci,long").env("BRISTLECONE_LIVE_TEMPORAL", "1"));
    }

    #[tier(long, in_memory, slow, needs(newer_temporal, python_packages, temporal_cli))]
    fn newer_temporal() {
        run(with_newer_temporal(
            pytest("differential", "ci,long").env("BRISTLECONE_LIVE_TEMPORAL", "1"),
        ));
    }
}

mod migration {
    use super::*;

    #[tier(ci, in_memory, slow, needs(python_packages, temporal_cli))]
    fn ci() {
        run(&mut pytest("migration", "ci"));
    }

    /// Beside other suites, Temporal imports so slowly that no export fits into the SDKs' deadline of 10 s.
    #[tier(long, alone, in_memory, slow, needs(go_sdk, nginx, python_packages, temporal_cli))]
    fn drill() {
        run(pytest("migration/test_drill.py", "long").args(["-m", "not older"]));
    }

    #[tier(long, in_memory, slow, needs(chromium, go_sdk, nginx, python_packages, temporal_cli))]
    fn long() {
        run(pytest("migration", "long").args(["-m", "not older", "--ignore=cluster-tests/migration/test_drill.py"]));
    }

    #[tier(
        long,
        in_memory,
        slow,
        needs(chromium, go_sdk, newer_temporal, nginx, postgres, python_packages, temporal_cli)
    )]
    fn newer_temporal() {
        run(with_newer_temporal(
            pytest("migration", "ci,long").args(["-m", "not older"]),
        ));
    }

    #[tier(long, in_memory, slow, needs(go_sdk, older_temporal, python_packages, temporal_cli))]
    fn older_temporal() {
        run(pytest("migration", "long").args(["-m", "older"]));
    }
}

mod rules {
    use super::*;

    #[tier(ci, in_memory, needs(python_packages))]
    fn ci() {
        run(&mut pytest("rules", "ci"));
    }

    #[tier(long, in_memory, slow, needs(python_packages, temporal_cli))]
    fn long() {
        run(&mut pytest("rules", "long"));
    }
}

mod console {
    use super::*;

    #[tier(ci, in_memory, slow, needs(chromium, oidc_provider, python_packages))]
    fn ci() {
        run(&mut pytest("console", "ci"));
    }

    #[tier(long, in_memory, slow, needs(chromium, oidc_provider, python_packages, web_ui))]
    fn long() {
        run(&mut pytest("console", "long"));
    }
}

mod monitoring {
    use super::*;

    #[tier(ci, in_memory, slow, needs(prometheus, python_packages))]
    fn ci() {
        run(&mut pytest("monitoring", "ci"));
    }

    #[tier(long, in_memory, slow, needs(prometheus, python_packages))]
    fn long() {
        run(&mut pytest("monitoring", "long"));
    }
}

mod deploy {
    use super::*;

    #[tier(ci, in_memory, needs(helm, openssl, python_packages, root, temporal_cli))]
    fn ci() {
        run(&mut pytest("deploy", "ci"));
    }

    #[tier(
        long,
        alone,
        in_memory,
        slow,
        needs(
            debian_root,
            kubelet,
            packaging_tools,
            python_packages,
            release_build,
            root,
            temporal_cli,
            web_ui
        )
    )]
    fn long() {
        let mut command = in_process_namespace(&pytest("deploy", "long"));
        command.arg("--ignore=cluster-tests/deploy/test_one_node.py");
        run(command.env("BRISTLECONE_BIN", variable("BRISTLECONE_RELEASE_BIN")));
    }
}

mod machines {
    use super::*;

    #[tier(
        long,
        alone,
        in_memory,
        slow,
        needs(podman, python_packages, root, temporal_cli, virtual_machines)
    )]
    fn long() {
        run(&mut in_process_namespace(&pytest("deploy/test_one_node.py", "long")));
    }
}

mod arm {
    use super::*;

    #[tier(long, alone, slow, needs(arm_toolchain, python_sdk))]
    fn long() {
        run(&mut pytest("programs/test_arm.py", "long"));
    }
}

mod check {
    use super::*;

    #[tier(ci, background, needs(linters))]
    fn sources() {
        run(in_repository("scripts/check").arg("sources"));
    }

    #[tier(ci, background, slow)]
    fn clippy() {
        run(in_repository("scripts/check").arg("clippy"));
    }

    #[tier(long, background)]
    fn api_docs() {
        run(in_repository("scripts/check").arg("api-docs"));
    }
}

/// Returns a command that runs the tests of `tiers` in `path`, which is relative to `cluster-tests`.
fn pytest(path: &str, tiers: &str) -> Command {
    let mut command = in_repository(&variable("BRISTLECONE_PYTHON"));
    command
        .args(["-u", "-m", "harness", "-v", "--durations=10"])
        .arg(format!("cluster-tests/{path}"));
    command
        .env("PYTHONPATH", "cluster-tests")
        .env("BRISTLECONE_TIERS", tiers);
    command
}

/// Wraps the command, so that nothing outlives pytest.
fn in_process_namespace(pytest: &Command) -> Command {
    let mut command = in_repository("unshare");
    command
        .args(["--pid", "--kill-child", "--mount-proc"])
        .arg(pytest.get_program())
        .args(pytest.get_args());
    command.envs(pytest.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

fn with_newer_temporal(command: &mut Command) -> &mut Command {
    command.env("BRISTLECONE_TEMPORAL_SERVER", variable("BRISTLECONE_NEWER_TEMPORAL"))
}

fn in_repository(program: &str) -> Command {
    env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).expect("the repository exists");
    Command::new(program)
}

/// Runs `command` with its own temporary directory, which is often in memory and must not be left behind.
fn run(command: &mut Command) {
    let scratch = tempfile::tempdir().expect("create a temporary directory");
    // Cargo would take the variables that describe this package for settings of its own builds.
    for (name, _) in
        env::vars().filter(|(name, _)| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        command.env_remove(name);
    }
    let status = command
        .env("TMPDIR", scratch.path())
        .status()
        .expect("start the command");
    assert!(status.success(), "{:?} ended with {status}", command.get_args());
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run this test with scripts/test"))
}
