//! How many files level 0 collects before they are compacted: few as a rule, many while rows pour in.
//!
//! Each of these files has rows of all slots, so a compaction writes the whole next level anew, however little comes:
//! the more go together, the less each row costs. But a listing seeks in every one of them. So under a heavy load of
//! writes they pile up, and a few seconds after it they are compacted.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rocksdb::DB;

pub(super) const FILES_CALM: i32 = 8;
/// About as many bytes as the next level has.
pub(super) const FILES_BUSY: i32 = 32;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Rows between two looks, for each core, that are a heavy load: some 700 starts of workflows.
const BUSY_ROWS: u64 = 8_000;
/// Looks without one after which it is over: an election does not end it.
const CALM_AFTER: u32 = 3;

/// A thread that follows the load of a database, until this is dropped.
#[derive(Debug)]
pub(super) struct CompactionThrottle(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl CompactionThrottle {
    pub fn start(db: Arc<DB>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let cores = thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let mut pace = Pace { busy_rows: BUSY_ROWS * cores, sequence: db.latest_sequence_number(), busy_for: 0 };
        let thread = thread::Builder::new().name("state-pacer".into()).spawn(move || {
            while stopped.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                pace.look(&db);
            }
        })?;
        Ok(Self(Some((stop, thread))))
    }
}

impl Drop for CompactionThrottle {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // The directory is locked for as long as the thread has the database.
            drop(thread.join());
        }
    }
}

struct Pace {
    busy_rows: u64,
    /// RocksDB numbers the rows that are written: where it stood at the last look.
    sequence: u64,
    /// For how many more looks the load counts as heavy.
    busy_for: u32,
}

impl Pace {
    fn look(&mut self, db: &DB) {
        let (before, sequence) = (self.files(), db.latest_sequence_number());
        let rows = sequence - std::mem::replace(&mut self.sequence, sequence);
        self.busy_for = if rows >= self.busy_rows { CALM_AFTER } else { self.busy_for.saturating_sub(1) };
        if self.files() != before
            && let Err(error) = db.set_options(&[("level0_file_num_compaction_trigger", &self.files().to_string())])
        {
            // It holds all the same, and the file is never read.
            tracing::warn!(%error, "RocksDB has not written its file of options");
        }
    }

    fn files(&self) -> i32 {
        if self.busy_for > 0 { FILES_BUSY } else { FILES_CALM }
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::{WaitForCompactOptions, properties};

    use super::super::{RocksOptions, tuning};
    use super::*;

    #[test]
    fn level_0_piles_up_under_a_load_within_a_bound_and_is_compacted_after_it() {
        let directory = tempfile::tempdir().unwrap();
        let options = tuning::tuned(&RocksOptions::small(), &tuning::cache(1 << 20)).unwrap();
        let db = DB::open(&options, directory.path()).unwrap();
        let files = || {
            db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            i32::try_from(db.property_int_value(properties::num_files_at_level(0)).unwrap().unwrap()).unwrap()
        };
        let mut pace = Pace { busy_rows: 10, sequence: 0, busy_for: 0 };
        let mut load = |flushes: i32, rows: u8| {
            for _ in 0..flushes {
                (0..rows).for_each(|row| db.put([row], b"").unwrap());
                pace.look(&db);
                db.flush().unwrap();
            }
            files()
        };
        assert_eq!(load(FILES_CALM, 9), 0, "a light load");
        assert_eq!(load(FILES_BUSY - 1, 10), FILES_BUSY - 1);
        assert_eq!(load(1, 10), 0, "a heavy one that goes on");
        assert_eq!(load(FILES_CALM, 10), FILES_CALM);
        assert_eq!(load(CALM_AFTER.cast_signed() - 1, 0), FILES_CALM, "a pause");
        assert_eq!(load(1, 0), 0, "it is over, and nothing more is written");
    }
}
