//! Runs the SDK programs of `cluster-tests/sdk`.
//!
//! # Contract
//! A program reads commands from its standard input, one per line, and exits when that is closed. It responds with a
//! line that begins with `reply: `.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::needs;
use crate::secure::TlsClient;
use crate::wait::within;

/// How long a program may take to reply or to exit. Only a stuck workflow takes this long.
const TIMEOUT: Duration = Duration::from_secs(180);
/// How much of a program's standard error a failed test prints.
const LOG_LINES: usize = 30;

/// A running program. Killed on drop.
#[derive(Debug)]
pub struct Program {
    name: String,
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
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
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).expect("create the log"));
        let mut process = command.kill_on_drop(true).spawn().expect("start the program");
        let replies = BufReader::new(process.stdout.take().expect("piped")).lines();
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
        let reply = async {
            // The Python SDK logs to standard output too.
            while let Some(line) = self.replies.next_line().await.expect("read the output") {
                if let Some(reply) = line.strip_prefix("reply: ") {
                    return reply.to_owned();
                }
            }
            panic!("{} has failed", self.name)
        };
        within(&self.name, TIMEOUT, reply).await
    }

    /// Closes the program's standard input, and panics unless it then exits successfully.
    pub async fn finish(mut self) {
        drop(self.process.stdin.take());
        let exit = async {
            while let Ok(Some(_)) = self.replies.next_line().await {}
            self.process.wait().await.expect("wait for the program")
        };
        let status = within(&self.name, TIMEOUT, exit).await;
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
