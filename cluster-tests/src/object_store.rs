//! Object stores for tests: a directory, MinIO for S3, SeaweedFS for Google Cloud Storage, and Azurite for Azure.
//!
//! # Contract
//! Clients reach a server through a proxy, so an outage begins and ends at once and loses no object. Dropping a store
//! kills its server and deletes its objects, unless the test has failed.

mod azurite;
mod gateway;
mod minio;
mod seaweed;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use self::gateway::{Gateway, Mode};
use crate::Node;
use crate::network::Network;

/// The bucket or container that every server has.
pub const BUCKET: &str = "bucket";
/// Timeout of one request to a server that is starting.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// A running object store.
#[derive(Debug)]
pub struct ObjectStore {
    dir: PathBuf,
    /// The address at which clients reach a server.
    host: String,
    /// The URI of the bucket or directory, without a trailing slash.
    root: String,
    variables: Vec<(String, String)>,
    /// `None` for a directory.
    server: Option<(Child, Gateway)>,
}

impl ObjectStore {
    /// Creates a `file://` store, which starts no process.
    pub fn directory() -> Self {
        let mut store = Self::empty("file");
        fs::create_dir(store.dir.join("objects")).expect("create the directory");
        fs::write(store.dir.join("outage"), "").expect("create a file");
        store.root = format!("file://{}", store.dir.join("mount").display());
        store.start();
        store
    }

    /// Starts an S3 server behind https with a private CA. Takes about 1 s.
    pub async fn s3() -> Self {
        minio::start(Self::empty("s3")).await
    }

    /// Like [`ObjectStore::s3`], but the server lets several concurrent conditional writes succeed. Takes about 3 s.
    pub async fn racy_s3() -> Self {
        seaweed::s3(Self::empty("s3")).await
    }

    /// Like [`ObjectStore::s3`], for nodes in the namespaces of `network`.
    pub async fn s3_in(network: &Network) -> Self {
        let mut store = Self::empty("s3");
        store.host = network.host_address();
        minio::start(store).await
    }

    /// Starts a server for the requests that our client sends to Google Cloud Storage. It does not authenticate them,
    /// and ignores the condition of a write.
    pub async fn gcs() -> Self {
        seaweed::gcs().await
    }

    /// Starts an Azure Blob Storage emulator. Takes about 3 s.
    pub async fn azure() -> Self {
        azurite::start().await
    }

    /// Returns the URI of `prefix` in the store.
    pub fn uri(&self, prefix: &str) -> String {
        format!("{}/{prefix}", self.root)
    }

    /// Returns the environment variables with which a node or a command reaches the store.
    pub fn env(&self) -> Vec<(String, String)> {
        self.variables.clone()
    }

    /// Adds [`ObjectStore::env`] to the environment of a node's next start.
    pub fn configure(&self, node: &mut Node) {
        node.environment
            .extend(self.env().into_iter().map(|(name, value)| (name, value.into())));
    }

    /// Begins an outage in which requests fail at once, including those in flight. A directory becomes unreachable.
    pub fn stop(&self) {
        match &self.server {
            Some((_, gateway)) => gateway.set(Mode::Stopped),
            None => self.mount("outage"),
        }
    }

    /// Begins an outage in which requests hang, including those in flight. Panics for a directory.
    pub fn pause(&self) {
        self.gateway().set(Mode::Paused);
    }

    /// Lets `bytes` more bytes of requests through and then pauses, which catches a client in the middle of an upload.
    /// Panics for a directory.
    pub fn pause_after(&self, bytes: u64) {
        self.gateway().set(Mode::PausesAfter(bytes));
    }

    /// Returns whether the store is paused. Panics for a directory.
    pub fn is_paused(&self) -> bool {
        self.gateway().mode() == Mode::Paused
    }

    /// Ends an outage.
    pub fn start(&self) {
        match &self.server {
            Some((_, gateway)) => gateway.set(Mode::Running),
            None => self.mount("objects"),
        }
    }

    /// Returns the files of the objects below `prefix`, sorted, so that a test can inspect or corrupt them. Works
    /// during an outage too. Panics unless the store is a directory.
    pub fn files(&self, prefix: &str) -> Vec<PathBuf> {
        assert!(self.server.is_none(), "only a directory has files");
        let mut files = Vec::new();
        let mut dirs = vec![self.dir.join("objects").join(prefix)];
        while let Some(dir) = dirs.pop() {
            // A node may delete a directory meanwhile. Names that start with '~' are not objects.
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            for entry in entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('~')) {
                if entry.path().is_dir() {
                    dirs.push(entry.path());
                } else {
                    files.push(entry.path());
                }
            }
        }
        files.sort();
        files
    }

    fn empty(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("bristlecone-{name}-store-{:08x}", rand::random::<u32>()));
        fs::create_dir_all(&dir).expect("write to the temporary directory");
        Self {
            dir,
            host: "127.0.0.1".into(),
            root: String::new(),
            variables: Vec::new(),
            server: None,
        }
    }

    /// Starts the server, and a gateway to its `port`. Returns the gateway's URL.
    fn serve(&mut self, mut command: Command, port: u16, ca_file: Option<&Path>) -> String {
        let log = File::create(self.dir.join("log")).expect("create the log");
        command
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a handle"))
            .stderr(log);
        let gateway = Gateway::start(&self.host, port, ca_file);
        let url = gateway.url.clone();
        self.server = Some((command.spawn().expect("start the object store"), gateway));
        url
    }

    fn set_s3_endpoint(&mut self, url: &str, ca_file: &Path, key: &str, secret: &str) {
        self.root = format!("s3://{BUCKET}");
        self.set_variables(&[
            ("AWS_ENDPOINT_URL", url),
            ("AWS_CA_BUNDLE", &ca_file.display().to_string()),
            ("AWS_ACCESS_KEY_ID", key),
            ("AWS_SECRET_ACCESS_KEY", secret),
        ]);
    }

    fn set_variables(&mut self, variables: &[(&str, &str)]) {
        self.variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_string(), (*value).to_string()))
            .collect();
    }

    fn gateway(&self) -> &Gateway {
        &self.server.as_ref().expect("a directory cannot be paused").1
    }

    /// Atomically points the directory's URI at `target`.
    fn mount(&self, target: &str) {
        let link = self.dir.join("next-mount");
        std::os::unix::fs::symlink(target, &link).expect("create a link");
        fs::rename(link, self.dir.join("mount")).expect("replace the link");
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        if let Some((mut process, _)) = self.server.take() {
            // It may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
        if std::thread::panicking() {
            eprintln!("-- the object store's files are in {}", self.dir.display());
        } else {
            drop(fs::remove_dir_all(&self.dir));
        }
    }
}

/// Sends a request such as `PUT /path` to a local port, and fails unless the response has one of the `accepted`
/// statuses.
async fn send(port: u16, request: &str, body: &str, accepted: &[u16]) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let headers = format!(
        "host: 127.0.0.1:{port}\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    stream
        .write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())
        .await?;
    let mut response = String::new();
    tokio::time::timeout(ATTEMPT_TIMEOUT, BufReader::new(stream).read_line(&mut response)).await??;
    let status = response.split(' ').nth(1).context("no response")?.parse()?;
    ensure!(accepted.contains(&status), "{response}");
    Ok(())
}
