//! Restores backups, and starts clusters from them.

use std::path::Path;
use std::process::{Command, Output};

use crate::cluster::Cluster;
use crate::node::{Location, StartMode, server_binary};
use crate::wait::until;

/// Returns the command `bristlecone backup restore` with `arguments`, which include `--from`.
pub fn restore_command(data_dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(server_binary());
    command
        .args(["backup", "restore", "--data-dir"])
        .arg(data_dir)
        .args(arguments);
    command
}

impl Cluster {
    /// Restores a backup on `count` new nodes, starts them, and waits until the cluster is healthy. It is held.
    pub async fn restored(name: &str, count: usize, arguments: &[&str]) -> Self {
        let mut cluster = Self::first_members(name, count);
        for number in cluster.numbers() {
            let output = cluster.restore(number, arguments);
            assert!(output.status.success(), "{output:?}");
        }
        cluster.start_all();
        cluster.wait_healthy().await;
        cluster
    }

    /// Creates `count` local nodes that will create a cluster together, without starting them.
    pub fn first_members(name: &str, count: usize) -> Self {
        if count == 1 {
            return Self::unstarted(name, 1);
        }
        let mut cluster = Self::empty(name);
        let locations: Vec<Location> = (0..count).map(|_| Location::local()).collect();
        let seeds: Vec<String> = locations.iter().map(|location| location.internal.clone()).collect();
        for location in locations {
            let number = cluster.create(location, StartMode::Join { seeds: seeds.clone() });
            cluster.node(number).flags.push(format!("--bootstrap-expect={count}"));
        }
        cluster
    }

    /// Runs `bristlecone backup restore` on the data directory of a stopped node, with the node's environment.
    pub fn restore(&mut self, number: usize, arguments: &[&str]) -> Output {
        let node = self.node(number);
        let mut command = restore_command(&node.data_dir(), arguments);
        command
            .envs(node.environment.iter().map(|(key, value)| (key, value)))
            .output()
            .expect("run the CLI")
    }

    /// Ends any hold. A restored cluster takes over without the bucket, and so without waiting for its source.
    /// It then stops a source that still runs, and becomes the cluster whose backups a restore uses by default.
    pub async fn resume(&self) {
        until("the cluster to resume", || async {
            let mut output = self.cli(1, &["resume", "--delete-expired"]);
            let message = String::from_utf8_lossy(&output.stderr).into_owned();
            let owner = message.split_once(" owns the workflows");
            if let Some(owner) = owner.and_then(|(before, _)| before.rsplit(' ').next()) {
                output = self.cli(
                    1,
                    &["take-over", "--from", owner, "--without-bucket", "--delete-expired"],
                );
            }
            if output.status.success() { Ok(()) } else { Err(output) }
        })
        .await;
    }
}
