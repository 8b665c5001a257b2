//! Takes backups of a test cluster, and inspects them, through the CLI.

use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::node::server_binary;
use crate::object_store::ObjectStore;
use crate::wait::{until, until_costly};
use crate::{Cluster, Node};

/// Node flags for frequent restore points.
pub const FAST_FLAGS: [&str; 2] = ["--set", "bristlecone.backupPointInterval=300ms"];

const KEY_FILE_VARIABLE: &str = "BRISTLECONE_BACKUP_KEY_FILE";

/// A backup destination, and what is needed to read it.
#[derive(Debug, Clone)]
pub struct Backups {
    /// The URI for `--to` and `--from`.
    pub uri: String,
    /// The key file, if the backups are encrypted.
    pub key_file: Option<PathBuf>,
    /// Variables with the store's endpoint and credentials.
    pub environment: Vec<(String, PathBuf)>,
}

impl Backups {
    /// Returns a destination below the prefix `backups` of an object store.
    pub fn in_store(store: &ObjectStore) -> Self {
        let environment = store
            .env()
            .into_iter()
            .map(|(name, value)| (name, value.into()))
            .collect();
        Self {
            uri: store.uri("backups"),
            key_file: None,
            environment,
        }
    }

    /// Generates a key in `key_file`, with which [`Backups::prepare`] makes the nodes encrypt.
    pub fn encrypted(self, key_file: PathBuf) -> Self {
        let output = Command::new(server_binary())
            .args(["backup", "generate-key"])
            .arg(&key_file)
            .output();
        let output = output.expect("run the CLI");
        assert!(output.status.success(), "{output:?}");
        Self {
            key_file: Some(key_file),
            ..self
        }
    }

    /// Gives all nodes [`FAST_FLAGS`], the key and the store's variables, from their next start on.
    pub fn prepare(&self, cluster: &mut Cluster) {
        for number in cluster.numbers() {
            let node = cluster.node(number);
            node.flags.extend(FAST_FLAGS.map(String::from));
            self.configure(node);
        }
    }

    /// Gives a node the key and the store's variables, from its next start on.
    pub fn configure(&self, node: &mut Node) {
        node.environment.extend(self.environment.iter().cloned());
        node.environment
            .extend(self.key_file.clone().map(|file| (KEY_FILE_VARIABLE.to_string(), file)));
    }

    /// Runs `backup run` with further `flags` until it succeeds. Returns its `id`, `time`, `base`, `full` and
    /// `stored_bytes`.
    pub async fn run(&self, cluster: &Cluster, flags: &[&str]) -> Value {
        until_success(cluster, &[&["run", "--to", &self.uri], flags].concat()).await
    }

    /// Runs `backup schedule` with `flags` until it succeeds, and returns the new settings.
    pub async fn schedule(&self, cluster: &Cluster, flags: &[&str]) -> Value {
        until_success(cluster, &[&["schedule", "--to", &self.uri], flags].concat()).await
    }

    /// Runs a `backup` command that needs no cluster, such as `list`, `verify` or `restore`, with `--from` and the key.
    pub fn offline(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(server_binary());
        command
            .arg("backup")
            .args(arguments)
            .args(["--from", &self.uri])
            .envs(self.environment.iter().cloned());
        command.envs(self.key_file.iter().map(|file| (KEY_FILE_VARIABLE, file)));
        command.output().expect("run the CLI")
    }

    /// Asserts that every restore point is intact, and returns their number.
    #[track_caller]
    pub fn verify_all(&self) -> u64 {
        let output = self.offline(&["verify", "--all", "--output", "json"]);
        assert!(output.status.success(), "{output:?}");
        let verified: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        verified["restorable_points"].as_u64().expect("a count")
    }
}

/// Returns the JSON output of `backup status`, from the first node that responds.
///
/// # Errors
/// Fails if no node responds.
pub fn status(cluster: &Cluster) -> anyhow::Result<Value> {
    let output = command(cluster, &["status"]);
    serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
}

/// Waits until the output of `backup status` satisfies `condition`, and returns it.
pub async fn wait_status(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    until_costly(what, || async {
        let status = status(cluster)?;
        ensure!(condition(&status), "{status:#}");
        Ok(status)
    })
    .await
}

/// Waits until continuous backup has stored everything that was acknowledged before this call. Returns the time up to
/// which it has, in RFC 3339.
pub async fn wait_current(cluster: &Cluster) -> String {
    let now = prost_types::Timestamp::from(std::time::SystemTime::now());
    let is_current = |status: &Value| {
        let time = status["current_as_of"]
            .as_str()
            .and_then(|time| time.parse::<prost_types::Timestamp>().ok());
        time.is_some_and(|time| (time.seconds, time.nanos) > (now.seconds, now.nanos))
    };
    let status = wait_status(cluster, "a current restore point", is_current).await;
    status["current_as_of"].as_str().unwrap_or_default().to_string()
}

/// Runs `bristlecone backup …` with JSON output against all nodes, of which it uses the first that is reachable.
pub fn command(cluster: &Cluster, arguments: &[&str]) -> Output {
    command_line(cluster, arguments).output().expect("run the CLI")
}

/// Returns the command that [`command`] runs.
pub fn command_line(cluster: &Cluster, arguments: &[&str]) -> Command {
    let first = cluster.numbers()[0];
    let mut command = cluster.command_line(first, "backup", arguments);
    command.args(["--address", &cluster.addresses().join(","), "--output", "json"]);
    command
}

/// Retries [`command`] until it succeeds, because an election can fail it.
pub async fn wait_success(cluster: &Cluster, arguments: &[&str]) -> Output {
    until(&arguments.join(" "), || async {
        // Do not block this thread, which may run the test's workers.
        let mut command = command_line(cluster, arguments);
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{output:?}");
        Ok(output)
    })
    .await
}

async fn until_success(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_slice(&wait_success(cluster, arguments).await.stdout).expect("JSON")
}
