//! Reads the files that configure a node or a command: settings, certificates, keys and tokens.
//!
//! Their size is limited. Code that reloads a file while the node runs uses [`read_with_timeout`], because the file may
//! be on a network file system that hangs.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_runtime::Tasks;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Timeout of the first read. If it expires, startup fails.
pub const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of each later read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum reads in flight, which is the size of the semaphore that callers pass to [`read_with_timeout`]. A hung read
/// cannot be cancelled, so it keeps its thread.
pub const HUNG_READS_MAX: usize = 4;
/// Largest configuration file, in bytes.
const BYTES_MAX: u64 = 8 << 20;

/// Reads a text file. This blocks without a timeout if the file system hangs. If the file is a pipe, it blocks until
/// the writer closes the pipe.
///
/// # Errors
/// The file cannot be read, is larger than 8 MiB, or is not UTF-8. The message does not begin with the path. If access
/// is denied, it has the remedy.
pub fn read_file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| crate::permissions::explained(path, error))?;
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it is larger than {BYTES_MAX} bytes"),
        ));
    }
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Runs `read` on a blocking thread, with a timeout.
///
/// # Errors
/// Says why the read failed, timed out or found no free thread.
pub async fn read_with_timeout<T: Send + 'static>(
    tasks: &Tasks,
    threads: &Arc<Semaphore>,
    read: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let hung = || format!("the file system does not respond within {READ_TIMEOUT:?}");
    let permit = Arc::clone(threads).try_acquire_owned().map_err(|_| hung())?;
    let work = tasks.blocking(move || {
        let _permit = permit;
        read()
    });
    timeout(READ_TIMEOUT, work).await.map_err(|_| hung())?
}

/// Returns whether `path` is a pipe, a socket or a device.
pub fn is_special(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_reads_time_out_and_their_threads_are_limited() {
        let tasks = Tasks::threaded();
        let threads = Arc::new(Semaphore::new(1));
        let (release, released) = std::sync::mpsc::channel::<()>();
        let hung = read_with_timeout(&tasks, &threads, move || {
            released.recv().map_err(|error| error.to_string())
        });
        assert!(hung.await.expect_err("timed out").contains("does not respond"));
        assert!(
            read_with_timeout(&tasks, &threads, || Ok("text")).await.is_err(),
            "no thread is left"
        );
        // A paused clock would skip ahead to the next timeout.
        tokio::time::resume();
        drop(release);
        drop(threads.acquire().await);
        assert_eq!(read_with_timeout(&tasks, &threads, || Ok("text")).await, Ok("text"));
    }
}
