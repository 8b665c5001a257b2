//! Build script: records the commit and the kind of build, which `bristlecone version` prints.
//!
//! The commit comes from `BRISTLECONE_COMMIT` if that is set (for builds from a source archive), and otherwise from
//! git. Without either, it is `unknown`.
//!
//! Rerunning this script recompiles the whole crate, so only release builds rerun it when `HEAD` moves. An incremental
//! dev or test build keeps the commit from the script's last run, which may be out of date.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=BRISTLECONE_COMMIT");
    let commit = env::var("BRISTLECONE_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(checkout_commit);
    println!(
        "cargo::rustc-env=BRISTLECONE_BUILD_COMMIT={}",
        commit.as_deref().unwrap_or("unknown")
    );
    println!(
        "cargo::rustc-env=BRISTLECONE_BUILD_KIND={}",
        if is_release() { "release" } else { "quick" }
    );
}

/// `PROFILE` is also `release` for profiles that inherit from it.
fn is_release() -> bool {
    env::var("PROFILE").is_ok_and(|profile| profile == "release")
}

/// Returns the abbreviated hash of `HEAD`, or `None` if the workspace is not the root of a git checkout.
fn checkout_commit() -> Option<String> {
    // Without this check, git would report the commit of an unrelated repository that contains the unpacked sources.
    if !Path::new("../../.git").exists() {
        return None;
    }
    if is_release() {
        rerun_when_head_moves();
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn rerun_when_head_moves() {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // Watch the reflog too, because a branch that is stored in `packed-refs` has no file of its own to watch.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would rerun the script on every build if a watched file did not exist.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Runs git and returns its trimmed output, or `None` if it is not installed or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .args(args)
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_string())
}
