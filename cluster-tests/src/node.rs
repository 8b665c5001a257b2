//! A single server process with its directory and addresses.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::disk::Disk;
use crate::needs;
use crate::wait::until;

/// The ports that nodes listen on. They are below the ephemeral range, so that no outgoing connection takes a node's
/// port while the node restarts.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// A node's addresses and network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Address of the gRPC API.
    pub api: String,
    /// Address for traffic between nodes.
    pub internal: String,
    /// The network namespace to run in, if any.
    pub namespace: Option<String>,
}

impl Location {
    /// Picks two free loopback ports.
    pub fn local() -> Self {
        Self {
            api: format!("127.0.0.1:{}", free_port()),
            internal: format!("127.0.0.1:{}", free_port()),
            namespace: None,
        }
    }

    /// Returns the host of the API address.
    pub fn host(&self) -> &str {
        self.api.rsplit_once(':').map_or("", |(host, _)| host)
    }
}

/// What a node does when it starts with an empty data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Bootstraps a new cluster.
    Bootstrap,
    /// Joins an existing cluster.
    Join {
        /// Internal addresses of existing members.
        seeds: Vec<String>,
    },
    /// Waits for a `cluster join` command.
    Unjoined,
}

/// A server process, running or not. Killed on drop.
#[derive(Debug)]
pub struct Node {
    /// Addresses to use on the next start.
    pub location: Location,
    /// The value of `--http-port`, which another binary does not get.
    pub http_port: u16,
    /// The value of `--node-name`.
    pub name: String,
    /// Directory that holds the log and, by default, the data directory.
    pub dir: PathBuf,
    data_dir: PathBuf,
    disk: Option<Disk>,
    start_mode: StartMode,
    /// Additional command-line flags.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, PathBuf)>,
    /// Soft and hard limit on open files.
    pub open_files: Option<usize>,
    process: Option<Child>,
}

impl Node {
    /// Creates a node without starting it.
    pub fn new(dir: PathBuf, name: String, location: Location, start_mode: StartMode) -> Self {
        let data_dir = dir.join("data");
        Self {
            location,
            http_port: free_port(),
            name,
            dir,
            data_dir,
            disk: None,
            start_mode,
            flags: Vec::new(),
            environment: Vec::new(),
            open_files: None,
            process: None,
        }
    }

    /// Returns the path of the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Sets the data directory for the next start.
    pub fn set_data_dir(&mut self, data_dir: PathBuf) {
        self.data_dir = data_dir;
    }

    /// Mounts a dedicated file system and places the data directory on it for the next start. Needs root.
    pub fn mount_disk(&mut self, bytes: u64) {
        needs::assert_declared("root");
        self.try_mount_disk(bytes)
            .expect("mount a file system, which needs root");
    }

    pub(crate) fn try_mount_disk(&mut self, bytes: u64) -> anyhow::Result<()> {
        self.data_dir = self
            .disk
            .insert(Disk::new(self.dir.join("disk"), bytes)?)
            .dir
            .join("data");
        Ok(())
    }

    /// Returns the node's file system. Panics unless [`Node::mount_disk`] was called.
    pub fn disk(&self) -> &Disk {
        needs::assert_declared("root");
        self.disk.as_ref().expect("mount_disk was called")
    }

    /// Returns the file that receives the process's standard output and standard error.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns everything that the node has logged, across restarts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the log contains `text`. A node logs in the background, so a line can lag behind its event.
    pub async fn wait_for_log(&self, text: &str) {
        until(&format!("{} to log {text:?}", self.name), || async {
            let log = self.log();
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Selects the version for the next start, by its highest feature level.
    pub fn install(&mut self, level: u32) {
        self.flags.retain(|flag| flag != "--test-feature-level");
        self.flags
            .extend((level == bristlecone_proto::FEATURE_LEVEL_TEST).then(|| "--test-feature-level".to_owned()));
    }

    /// Sets the start mode for the next start.
    pub fn set_start_mode(&mut self, start_mode: StartMode) {
        self.start_mode = start_mode;
    }

    /// Starts the process without waiting for it to become ready.
    ///
    /// # Errors
    /// Fails if the node is already running, its log cannot be opened, or the process cannot be spawned.
    pub fn start(&mut self) -> anyhow::Result<()> {
        self.start_command(self.command(), |_| {})
    }

    /// Starts `command` as this node's process. Its output goes to the node's log, unless `adjust` changes that.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub fn start_command(&mut self, mut command: Command, adjust: impl FnOnce(&mut Command)) -> anyhow::Result<()> {
        ensure!(self.process.is_none(), "{} is already running", self.name);
        fs::create_dir_all(&self.dir)?;
        let log = File::options().create(true).append(true).open(self.log_path())?;
        adjust(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log));
        self.process = Some(command.spawn().with_context(|| format!("cannot start {command:?}"))?);
        Ok(())
    }

    /// Returns a `start-dev` command with this node's API port, data directory and flags.
    pub fn dev_command(&self) -> Command {
        let mut command = Command::new(server_binary());
        let port = self.location.api.rsplit(':').next().unwrap_or_default();
        command
            .args(["start-dev", "--headless", "--port", port, "-f"])
            .arg(self.data_dir())
            .args(&self.flags);
        command
    }

    /// Returns the command that [`Node::start`] runs.
    pub fn command(&self) -> Command {
        let binary = server_binary();
        let mut command = match &self.location.namespace {
            None => Command::new(binary),
            Some(namespace) => {
                // `ip netns exec` would copy the mount table, which would keep other nodes' disks from unmounting.
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{namespace}")).arg(binary);
                command
            }
        };
        if let Some(limit) = self.open_files {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"]);
            shell.arg(command.get_program()).args(command.get_args());
            command = shell;
        }
        command.arg("start").arg("--data-dir").arg(self.data_dir());
        command.args([
            "--node-name",
            &self.name,
            "--listen",
            &self.location.api,
            "--internal-listen",
            &self.location.internal,
        ]);
        command.arg(format!("--http-port={}", self.http_port));
        match &self.start_mode {
            StartMode::Bootstrap => drop(command.arg("--bootstrap")),
            StartMode::Join { seeds } => drop(command.args(["--join", &seeds.join(",")])),
            StartMode::Unjoined => {}
        }
        if self.location.namespace.is_some() {
            command.arg("--insecure");
        }
        command.args(&self.flags);
        for (key, _) in
            std::env::vars().filter(|(key, _)| key.starts_with("BRISTLECONE_") || key.starts_with("TEMPORAL_"))
        {
            command.env_remove(key);
        }
        if let Ok(level) = std::env::var("BRISTLECONE_LOG_LEVEL") {
            command.env("BRISTLECONE_LOG_LEVEL", level);
        }
        // Nodes with eight cores or more split their shards, and tests must see the same shards on every machine.
        if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 7) {
            command.env("TOKIO_WORKER_THREADS", "7");
        }
        command.envs(self.environment.iter().map(|(key, value)| (key, value)));
        command
    }

    /// Returns whether the process is running. Reaps it if it has exited.
    pub fn is_running(&mut self) -> bool {
        self.exit_status().is_none() && self.process.is_some()
    }

    /// Reaps the process and returns its exit status if it has exited. Later calls return `None`.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Kills the process with SIGKILL, if it is running.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
    }

    /// Sends SIGTERM and waits up to 30 seconds for the process to exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit().await
    }

    /// Waits for the process to exit.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let name = self.name.clone();
        let mut process = self.process.take().expect("node is running");
        until(&format!("{name} to exit"), || {
            let status = process.try_wait();
            async move { status.expect("poll the process").ok_or("still running") }
        })
        .await
    }

    /// Returns the process id, or `None` if the node is stopped.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Returns the resident memory of the process, in MiB.
    pub fn memory(&self) -> Option<u64> {
        self.status_mib("VmRSS:")
    }

    /// Returns the peak resident memory of the process, in MiB.
    pub fn peak_memory(&self) -> Option<u64> {
        self.status_mib("VmHWM:")
    }

    fn status_mib(&self, field: &str) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()?)).ok()?;
        let resident = status.lines().find_map(|line| line.strip_prefix(field))?;
        Some(resident.trim().trim_end_matches(" kB").parse::<u64>().ok()? >> 10)
    }

    /// Freezes the process with SIGSTOP. Its connections stay open.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        let process = self.process.as_ref().expect("node is running");
        kill_process(Pid::from_child(process), signal).expect("signal the process");
    }

    /// Deletes the data directory, as if the disk had been replaced. The node must be stopped.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "{} is still running", self.name);
        if self.data_dir.exists() {
            fs::remove_dir_all(&self.data_dir).expect("delete the data directory");
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.process.is_some() {
            // SIGKILL also ends a paused process.
            self.kill();
        }
    }
}

/// Returns the server binary under test: `BRISTLECONE_BIN`, or else the one built alongside the tests.
pub fn server_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("BRISTLECONE_BIN") {
        return path.into();
    }
    let test = std::env::current_exe().expect("locate the test binary");
    test.ancestors()
        .map(|dir| dir.join("bristlecone"))
        .find(|path| path.is_file())
        .expect("there is no server: run the test with scripts/test")
}

/// Returns an unused port. Successive calls return different ports, and each process starts at a different offset.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let count = PORTS.end - PORTS.start;
    let first = (std::process::id().wrapping_mul(1_009) % u32::from(count)) as u16;
    loop {
        let offset = (u32::from(first) + u32::from(NEXT.fetch_add(1, Ordering::Relaxed)) * 7) % u32::from(count);
        let port = PORTS.start + offset as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
