//! Reloads certificates, keys and similar files while the node runs. A caller names the files and a function that
//! builds a value from them, and the value is rebuilt whenever they change.
//!
//! # Contract
//! - Files are compared by content, so it does not matter how they are replaced: in place, by renaming, or by swapping
//!   a symbolic link as Kubernetes does.
//! - A change is applied once two reads agree on it, so that a partly written file is not used. [`request_all`] skips
//!   this wait.
//! - If a file is unreadable or the value cannot be built, the last good value stays in effect. The attempt is repeated
//!   every second, because a certificate can become valid without changing.
//! - Files are read and values are built on blocking threads, and every read has a timeout.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bristlecone_runtime::Tasks;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::pem::Pem;
use crate::config_file::{HUNG_READS_MAX, LOAD_TIMEOUT, is_special, read_file, read_with_timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between the two reads that must agree on a change.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Reload requests. They are process-wide, like the signal that causes them.
static REQUESTS: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Makes every [`Reloadable`] in the process read its files now. SIGHUP calls this.
pub fn request_all() {
    REQUESTS.send_replace(());
}

/// The latest good value that was built from a set of files. Clones share it, and the files are watched until the last
/// clone and the last subscriber are dropped.
pub struct Reloadable<T> {
    value: watch::Receiver<Arc<T>>,
}

/// The content of a set of text files at one moment. `Debug` shows only the paths.
#[derive(Clone, PartialEq, Eq)]
pub struct Files(BTreeMap<PathBuf, File>);

#[derive(Clone, PartialEq, Eq)]
struct File {
    text: Arc<str>,
    /// A pipe, such as a shell's `<(command)`, can be read only once.
    is_pipe: bool,
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Builds the first value from `paths`, and spawns a task that keeps it current. `name` identifies the set of files
    /// in metrics and logs. The errors of `build` are logged, so they must name the file and contain no secrets.
    ///
    /// # Errors
    /// A file cannot be read within 30 seconds, or `build` fails.
    pub async fn load(
        name: &'static str,
        paths: Vec<PathBuf>,
        tasks: &Tasks,
        build: impl Fn(&Files) -> anyhow::Result<T> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let requests = REQUESTS.subscribe();
        let hung = format!("cannot read {}: timed out after {LOAD_TIMEOUT:?}", listed(&paths));
        let first = tasks.blocking(move || {
            let files = Files::read(&paths)?;
            anyhow::Ok((build(&files)?, files, build))
        });
        let (first, applied, build) = timeout(LOAD_TIMEOUT, first).await.ok().context(hung)??;
        let (sender, value) = watch::channel(Arc::new(first));
        let threads = Arc::new(Semaphore::new(HUNG_READS_MAX));
        let watcher = Watcher {
            name,
            build: Arc::new(build),
            applied,
            failure: None,
            tasks: tasks.clone(),
            threads,
        };
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = watcher.run(&sender, requests) => {}
            }
        });
        Ok(Self { value })
    }
}

impl<T> Reloadable<T> {
    /// Returns a value that has no files and never changes.
    pub fn fixed(value: T) -> Self {
        Self {
            value: watch::channel(Arc::new(value)).1,
        }
    }

    /// Returns the latest good value.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&self.value.borrow())
    }

    /// Returns a receiver that is notified of every later value. For a fixed value, its `changed` fails immediately.
    pub fn subscribe(&self) -> watch::Receiver<Arc<T>> {
        let mut receiver = self.value.clone();
        receiver.mark_unchanged();
        receiver
    }
}

impl<T> Clone for Reloadable<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
        }
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloadable").finish_non_exhaustive()
    }
}

impl Files {
    /// Reads the files, blocking the calling thread.
    ///
    /// # Errors
    /// A file cannot be read, is larger than 8 MiB, or is not text. The message names the file.
    pub fn read(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> anyhow::Result<Self> {
        let mut files = BTreeMap::new();
        for path in paths {
            let path = path.as_ref();
            if !files.contains_key(path) {
                files.insert(
                    path.to_path_buf(),
                    File {
                        is_pipe: is_special(path),
                        text: read_text(path)?,
                    },
                );
            }
        }
        Ok(Self(files))
    }

    /// Returns the content of `path`, which is empty if the path is not in the set.
    pub fn text(&self, path: &Path) -> &str {
        self.0.get(path).map_or("", |file| &file.text)
    }

    /// Returns the content of `path` for parsing as PEM.
    pub fn pem(&self, path: &Path) -> Pem<'_> {
        Pem::new(path.display(), self.text(path))
    }

    fn read_again(mut self) -> anyhow::Result<Self> {
        for (path, file) in self.0.iter_mut().filter(|(_, file)| !file.is_pipe) {
            ensure!(!is_special(path), "{} is no longer a regular file", path.display());
            file.text = read_text(path)?;
        }
        Ok(self)
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// The state of the task that watches one set of files.
struct Watcher<B> {
    name: &'static str,
    build: Arc<B>,
    /// The content that the current value was built from.
    applied: Files,
    /// Why the files on disk are not in effect.
    failure: Option<String>,
    tasks: Tasks,
    threads: Arc<Semaphore>,
}

impl<T: Send + Sync + 'static, B: Fn(&Files) -> anyhow::Result<T> + Send + Sync + 'static> Watcher<B> {
    async fn run(mut self, value: &watch::Sender<Arc<T>>, mut requests: watch::Receiver<()>) {
        loop {
            // Set in every round, because the metrics recorder may be installed after the first.
            metrics::gauge!("file_reload_failing", "files" => self.name).set(u8::from(self.failure.is_some()));
            let is_requested = timeout(POLL_INTERVAL, requests.changed()).await.is_ok();
            let found = self.read().await;
            if found.as_ref() == Ok(&self.applied) {
                if self.failure.take().is_some() {
                    tracing::info!(files = self.listed(), "the files are valid again");
                }
                continue;
            }
            if !is_requested {
                sleep(SETTLE_TIME).await;
                if self.read().await != found {
                    continue;
                }
            }
            match self.rebuild(found).await {
                Ok(built) => {
                    value.send_replace(Arc::new(built));
                    self.failure = None;
                    self.count("applied");
                    tracing::info!(files = self.listed(), "reloaded");
                }
                Err(error) if is_requested || self.failure.as_ref() != Some(&error) => {
                    self.count("rejected");
                    tracing::warn!(
                        files = self.listed(),
                        "failed to reload; keeping the last good state: {error}"
                    );
                    self.failure = Some(error);
                }
                Err(_) => {}
            }
        }
    }

    async fn read(&self) -> Result<Files, String> {
        let files = self.applied.clone();
        read_with_timeout(&self.tasks, &self.threads, move || {
            files.read_again().map_err(|error| error.to_string())
        })
        .await
    }

    async fn rebuild(&mut self, found: Result<Files, String>) -> Result<T, String> {
        let files = found?;
        let build = Arc::clone(&self.build);
        let (built, files) = self.tasks.blocking(move || (build(&files), files)).await;
        let built = built.map_err(|error| format!("{error:#}"))?;
        self.applied = files;
        Ok(built)
    }

    fn count(&self, outcome: &'static str) {
        metrics::counter!("file_reloads", "files" => self.name, "outcome" => outcome).increment(1);
    }

    fn listed(&self) -> String {
        listed(self.applied.0.keys())
    }
}

fn read_text(path: &Path) -> anyhow::Result<Arc<str>> {
    // If PEM text was given in place of a path, the error below would print it, and it may be a key.
    ensure!(
        !path.to_string_lossy().contains("-----BEGIN"),
        "a setting that needs a file name holds PEM text instead; save the text in a file, and pass its path"
    );
    read_file(path).map(Arc::from).map_err(|error| {
        let path = path.display();
        match error.kind() {
            ErrorKind::InvalidData => {
                anyhow!(
                    "{path} is not a text file; convert DER or PKCS#12 to PEM with `openssl x509`, `pkey` or `pkcs12`"
                )
            }
            _ => anyhow!("cannot read {path}: {error}"),
        }
    })
}

fn listed<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
    paths
        .into_iter()
        .map(|path| path.display().to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn applies_only_settled_and_valid_content() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("number");
        let write = |text: &str| std::fs::write(&path, text).expect("written");
        write("1");
        let file = path.clone();
        let build = move |files: &Files| Ok(files.text(&file).parse::<u32>()?);
        let number = Reloadable::load("test", vec![path.clone()], &Tasks::single_threaded(), build).await;
        let number = number.expect("valid");
        let mut changes = number.subscribe();

        write("2");
        sleep(POLL_INTERVAL + SETTLE_TIME / 2).await;
        write("23");
        changes.changed().await.expect("watched");
        assert_eq!(*number.current(), 23, "the half-written content was skipped");

        write("nonsense");
        sleep(POLL_INTERVAL * 5).await;
        std::fs::remove_file(&path).expect("removed");
        sleep(POLL_INTERVAL * 5).await;
        assert_eq!(*number.current(), 23);

        write("4");
        request_all();
        timeout(SETTLE_TIME * 2, changes.changed())
            .await
            .expect("requested")
            .expect("watched");
        assert_eq!(*number.current(), 4);
    }
}
