//! Runs the SDK programs of `cluster-tests/sdk`.
//!
//! # Contract
//! A program reads commands from its standard input, one per line, and exits when that is closed. It responds with a
//! line that begins with `reply: `. All its other output goes to its log.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::mpsc;

use crate::needs;
use crate::secure::TlsClient;
use crate::wait::within;

/// How much of a program's log a failed test prints.
const LOG_LINES: usize = 30;

/// A running program. Killed on drop.
#[derive(Debug)]
pub struct Program {
    name: String,
    process: Child,
    replies: mpsc::Receiver<String>,
    log: PathBuf,
}

impl Program {
    /// Starts `cluster-tests/sdk/go/NAME`. Its first argument is `address`, and it gets the TLS settings for that.
    pub fn go(name: &str, address: &str, arguments: &[&str]) -> Self {
        let command = Command::new(needs::path("go_sdk", "BRISTLECONE_GO_PROGRAMS").join(name));
        Self::start(format!("go/{name}"), command, address, arguments)
    }

    /// Like [`Program::go`], for `cluster-tests/sdk/python/NAME.py`.
    pub fn python(name: &str, address: &str, arguments: &[&str]) -> Self {
        let name = format!("python/{name}.py");
        let mut command = Command::new(needs::path("python_sdk", "BRISTLECONE_PYTHON"));
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("sdk").join(&name));
        Self::start(name, command, address, arguments)
    }

    fn start(name: String, mut command: Command, address: &str, arguments: &[&str]) -> Self {
        let log = std::env::temp_dir().join(format!("bristlecone-program-{:08x}.log", rand::random::<u32>()));
        command
            .arg(address)
            .args(arguments)
            .envs(TlsClient::of(address).iter().flat_map(TlsClient::environment));
        let file = File::create(&log).expect("create the log");
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(file.try_clone().expect("share the log"));
        let mut process = command.kill_on_drop(true).spawn().expect("start the program");
        let (sender, replies) = mpsc::channel(1);
        tokio::spawn(read_output(process.stdout.take().expect("piped"), sender, file));
        Self {
            name,
            process,
            replies,
            log,
        }
    }

    /// Sends a command, and returns the reply. Panics if the program fails.
    pub async fn ask(&mut self, command: &str) -> String {
        // If the program has exited, the missing reply reports that.
        drop(
            self.process
                .stdin
                .as_mut()
                .expect("piped")
                .write_all(format!("{command}\n").as_bytes())
                .await,
        );
        self.reply().await
    }

    /// Returns the next reply. Panics if the program fails.
    pub async fn reply(&mut self) -> String {
        let reply = within(&self.name, self.replies.recv()).await;
        reply.unwrap_or_else(|| panic!("{} has failed", self.name))
    }

    /// Closes the program's standard input, and panics unless it then exits successfully.
    pub async fn finish(mut self) {
        drop(self.process.stdin.take());
        let exit = async {
            while self.replies.recv().await.is_some() {}
            self.process.wait().await.expect("wait for the program")
        };
        let status = within(&self.name, exit).await;
        assert!(status.success(), "{} exited with {status}", self.name);
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("-- end of the log of {} ({})", self.name, self.log.display());
            log.lines()
                .skip(log.lines().count().saturating_sub(LOG_LINES))
                .for_each(|line| eprintln!("{line}"));
        } else {
            drop(fs::remove_file(&self.log));
        }
    }
}

/// Separates the replies from what the SDKs log to standard output. A worker would block once an unread pipe is full.
async fn read_output(output: ChildStdout, replies: mpsc::Sender<String>, mut log: File) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match line.strip_prefix("reply: ") {
            Some(reply) => drop(replies.send(reply.to_owned()).await),
            None => drop(writeln!(log, "{line}")),
        }
    }
}
