//! End-to-end tests against clusters of real server processes.

#![allow(clippy::indexing_slicing, reason = "an out-of-bounds index should fail the test")]

mod admission;
mod archival;
mod archive_reading;
mod at_rest;
mod authentication;
mod authorization;
mod backup;
mod backup_directories;
mod batch;
mod bench;
mod bootstrap;
mod callbacks;
mod clocks;
mod command_line;
mod compatibility;
mod concurrency;
mod configuration;
mod connections;
mod copies;
mod corruption;
mod data_directory;
mod deletion;
mod disasters;
mod discovery;
mod dns;
mod durability;
mod environment;
mod fan_out;
mod growth;
mod health;
mod http_port;
mod isolation;
mod large_runs;
mod large_stores;
mod listeners;
mod long_polls;
mod memory;
mod nexus_failover;
mod node_tls;
mod object_stores;
mod operations;
mod pages;
mod placement;
mod quarantine;
mod redundancy;
mod refusals;
mod rejections;
mod release;
mod repair;
mod restore;
mod scaling;
mod shutdown;
mod split_exactness;
mod splits;
mod stalls;
mod starvation;
mod stored_backups;
mod syncs;
mod takeover_model;
mod tls;
mod upgrades;
mod visibility;
mod workflow_tasks;

use std::process::Output;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::cluster::{META_GROUP, leader_of};
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::admin::ClusterStatusResponse;

/// Waits for a status in which every group has a leader. On a busy machine, a status can lack a slow node's reply.
async fn status_with_leaders(cluster: &Cluster) -> ClusterStatusResponse {
    until("a leader for every group", || async {
        let status = cluster.status().await?;
        for group in status.shards.iter().map(|shard| shard.group_id).chain([META_GROUP]) {
            ensure!(leader_of(&status, group).is_some(), "group {group} has no leader");
        }
        Ok(status)
    })
    .await
}

/// Waits until every group has a leader, and returns the terms of the shards.
async fn terms(cluster: &Cluster) -> Vec<u64> {
    let status = status_with_leaders(cluster).await;
    status
        .shards
        .iter()
        .filter_map(|shard| Some(leader_of(&status, shard.group_id)?.1.term))
        .collect()
}

/// Retries a read-only `bristlecone cluster` command until it succeeds, and returns its output.
async fn wait_cli_success(cluster: &Cluster, number: usize, arguments: &[&str]) -> Output {
    wait_output(|| cluster.cli(number, arguments), &arguments.join(" "), "").await
}

/// Repeats `run` until it succeeds and prints `expected`, and returns its output.
async fn wait_output(run: impl Fn() -> Output, what: &str, expected: &str) -> Output {
    until_costly(what, || async {
        let output = run();
        if output.status.success() && stdout(&output).contains(expected) {
            Ok(output)
        } else {
            Err(output)
        }
    })
    .await
}

/// Retries a `bristlecone cluster` command until it has taken effect. An attempt that fails during an election may
/// still take effect, after which the next one fails with `repeated`.
async fn wait_cli_done(cluster: &Cluster, number: usize, arguments: &[&str], repeated: &str) {
    wait_done(|| cluster.cli(number, arguments), repeated).await;
}

/// Like [`wait_cli_done`], for any command.
async fn wait_done(run: impl Fn() -> Output, repeated: &str) {
    until_costly(&format!("success or {repeated:?}"), || async {
        let output = run();
        if output.status.success() || stderr(&output).contains(repeated) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

/// Retries a `bristlecone cluster` command until it fails with `message`. Other errors, which an election can cause,
/// are retried. The command must never succeed.
async fn wait_cli_error(cluster: &Cluster, number: usize, arguments: &[&str], message: &str) {
    wait_error(|| cluster.cli(number, arguments), message).await;
}

/// Like [`wait_cli_error`], for any command.
async fn wait_error(run: impl Fn() -> Output, message: &str) {
    until(message, || async {
        let output = run();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        if stderr(&output).contains(message) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts that a command succeeded, and returns its standard output.
#[track_caller]
fn assert_success(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}{}", stdout(output), stderr(output));
    stdout(output)
}

/// Asserts that a command exited with `code`, and parses its standard output as JSON.
#[track_caller]
fn json(output: &Output, code: i32) -> serde_json::Value {
    assert_eq!(output.status.code(), Some(code), "{}{}", stdout(output), stderr(output));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Asserts that a command exited with code 1 and that its standard error contains `message`.
#[track_caller]
fn assert_error(output: &Output, message: &str) {
    assert_eq!(output.status.code(), Some(1), "{}{}", stdout(output), stderr(output));
    assert!(stderr(output).contains(message), "{}", stderr(output));
}
