//! Tests of the RocksDB store: conformance on disk and in memory, process kills, and corrupt files.

mod erasure;
mod growth;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use rocksdb::WaitForCompactOptions;
use tempfile::TempDir;

use super::*;
use crate::state::Op;
use crate::state::conformance::{self, Subject};
use crate::state::keys::{EntityRow, Key, RunRow};
use crate::vfs::RealVfs;
use crate::vfs::corruption::{CorruptionKind, Image};

/// Ends a wait for compactions that never happen. They have a low priority, so a busy machine can take minutes.
const COMPACTION_TIMEOUT: Duration = Duration::from_mins(10);

fn options() -> RocksOptions {
    RocksOptions {
        memtable_bytes: 4 << 20,
        cache_bytes: 1 << 20,
        snapshot_file_bytes: 64 << 10,
        ..RocksOptions::small()
    }
}

struct DiskSubject {
    directory: TempDir,
    generation: u32,
    store: Option<RocksStore>,
    scratches: u32,
}

impl DiskSubject {
    fn new() -> Self {
        let directory = TempDir::new().expect("a temporary directory can be made");
        let mut subject = Self {
            directory,
            generation: 0,
            store: None,
            scratches: 0,
        };
        subject.open();
        subject
    }

    fn state(&self) -> PathBuf {
        self.directory.path().join(format!("state-{}", self.generation))
    }

    fn open(&mut self) {
        self.store = Some(RocksStore::open(&self.state(), options()).expect("the store opens"));
    }

    fn rocks(&self) -> &RocksStore {
        self.store.as_ref().expect("the store is open")
    }
}

impl Subject for DiskSubject {
    fn store(&self) -> &dyn StateStore {
        self.rocks()
    }

    /// Simulates a crash by copying the files while the store is still open.
    fn crash(&mut self) -> bool {
        // No file may change during the copy.
        let store = self.store.take().expect("the store is open");
        drop(store.reclaimer);
        store.db.cancel_all_background_work(true);
        let from = self.state();
        self.generation += 1;
        std::fs::create_dir(self.state()).expect("the directory is new");
        for entry in std::fs::read_dir(from).expect("the store has a directory") {
            let file = entry.expect("the directory can be read").path();
            let name = file.file_name().expect("a file has a name");
            std::fs::copy(&file, self.state().join(name)).expect("the file can be copied");
        }
        self.open();
        true
    }

    fn scratch(&mut self) -> Option<PathBuf> {
        self.scratches += 1;
        Some(self.directory.path().join(format!("snapshot-{}", self.scratches)))
    }

    fn flip_bit(&self, file: &SnapshotFile, bit: u64) {
        flip(&file.path, bit);
    }

    fn break_disk(&mut self) -> bool {
        std::fs::remove_dir_all(self.state()).expect("the directory can be removed");
        true
    }
}

struct MemorySubject(RocksStore);

impl Subject for MemorySubject {
    fn store(&self) -> &dyn StateStore {
        &self.0
    }

    fn crash(&mut self) -> bool {
        false
    }

    fn scratch(&mut self) -> Option<PathBuf> {
        None
    }

    fn flip_bit(&self, file: &SnapshotFile, _bit: u64) {
        panic!("the in-memory store has no snapshots, but got {file:?}");
    }

    fn break_disk(&mut self) -> bool {
        false
    }
}

fn flip(path: &Path, bit: u64) {
    let mut bytes = std::fs::read(path).expect("the file is there");
    let at = usize::try_from(bit / 8).expect("the file is small");
    bytes[at] ^= 1 << (bit % 8);
    std::fs::write(path, bytes).expect("the file can be written");
}

fn batch(build: impl FnOnce(&mut BatchBuilder)) -> Batch {
    let mut batch = BatchBuilder::new();
    build(&mut batch);
    batch.finish().expect("the batch is well-formed")
}

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn rows(store: &dyn Read) -> Result<Map> {
    let mut map = Map::new();
    store.scan(&KeyRange::all(), Direction::Forward, &mut |key, value| {
        map.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(map)
}

#[test]
fn rocksdb_on_disk_conforms() {
    conformance::run(&|| Box::new(DiskSubject::new()), 16);
}

#[test]
fn rocksdb_in_memory_conforms() {
    let make = || RocksStore::in_memory(options()).expect("the store opens");
    conformance::run(&|| Box::new(MemorySubject(make())), 48);
    let one = make();
    let other = make();
    one.write(&[batch(|batch| batch.put(b"a", b"1"))])
        .expect("the write succeeds");
    assert_eq!(other.get(b"a"), Ok(None), "two stores share nothing");
    let file = SnapshotFile {
        path: "unused".into(),
        bytes: 0,
        crc: 0,
    };
    assert!(matches!(
        one.ingest(&[file], &Batch::default()),
        Err(Error::Unsupported(_))
    ));
    assert!(matches!(
        one.view().export(&[KeyRange::all()], Path::new("unused")),
        Err(Error::Unsupported(_))
    ));
}

/// Returns the batches for write `number`: a few row changes, and an update of the write counter.
fn numbered(number: u64) -> [Batch; 2] {
    let row = |salt: u64| (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> salt) % 500;
    let rows = batch(|batch| {
        batch.put(&row(7).to_be_bytes(), &vec![number as u8; 600]);
        batch.put(&row(17).to_be_bytes(), &number.to_be_bytes());
        batch.delete(&row(27).to_be_bytes());
    });
    [rows, batch(|batch| batch.put(b"count", &number.to_be_bytes()))]
}

/// Like [`numbered`], with a row that is not overwritten soon, so that memtables fill despite the write buffer.
fn growing(number: u64) -> [Batch; 3] {
    let [rows, count] = numbered(number);
    [
        rows,
        batch(|batch| batch.put(format!("filler {}", number % 4096).as_bytes(), &[number as u8; 800])),
        count,
    ]
}

fn apply(map: &mut Map, batch: &Batch) {
    for op in batch {
        match op {
            Op::Put { key, value } => drop(map.insert(key.to_vec(), value.to_vec())),
            Op::Delete { key } | Op::SingleDelete { key } => drop(map.remove(key)),
            Op::Add { .. } => unreachable!("this test adds nothing"),
            Op::DeleteRange { start, end } => map.retain(|key, _| !(start <= &key[..] && &key[..] < end)),
        }
    }
}

/// Number of writes between the child's explicit flushes.
const FLUSH_INTERVAL: u64 = 3500;
const CHILD: &str = "STATE_STORE_KILLED_IN_THIS_DIRECTORY";

fn count(row: Option<Bytes>) -> u64 {
    row.map_or(0, |count| {
        u64::from_be_bytes(count[..].try_into().expect("eight bytes"))
    })
}

/// Not a real test: the next test runs it as a child process and kills it.
#[test]
fn child_that_writes_until_it_is_killed() {
    let Some(directory) = std::env::var_os(CHILD) else {
        return;
    };
    let store = RocksStore::open(Path::new(&directory), options()).expect("the store opens");
    let first = count(store.get(b"count").expect("the read succeeds"));
    for number in first + 1..=u64::MAX {
        store.write(&growing(number)).expect("the write succeeds");
        if number.is_multiple_of(500) {
            if number.is_multiple_of(FLUSH_INTERVAL) {
                store.flush().expect("the flush succeeds");
            }
            println!(
                "persisted {}",
                count(store.persisted(b"count").expect("the read succeeds"))
            );
            io::stdout().flush().expect("the parent is reading");
        }
    }
}

#[test]
fn killed_process_leaves_a_prefix_of_the_writes() {
    let directory = TempDir::new().expect("a temporary directory can be made");
    let mut expected = Map::new();
    let mut applied = 0;
    for round in 1..=4 {
        let mut child = Command::new(std::env::current_exe().expect("the test binary has a path"))
            .args([
                "--exact",
                "state::rocks::tests::child_that_writes_until_it_is_killed",
                "--nocapture",
            ])
            .env(CHILD, directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the child starts");
        let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        // Kill the child after an automatic flush, which can happen between any two writes.
        let persisted = lines
            .by_ref()
            .map(|line| line.expect("the child writes text"))
            .filter_map(|line| line.split_once("persisted ")?.1.parse().ok())
            .skip(round * 9)
            .find(|persisted: &u64| !persisted.is_multiple_of(FLUSH_INTERVAL))
            .expect("the child writes until it is killed");
        child.kill().expect("the child can be killed");
        child.wait().expect("the child ends");

        let store = RocksStore::open(directory.path(), options()).expect("the store opens");
        let found = rows(&store).expect("nothing is corrupt");
        let count = count(store.get(b"count").expect("the read succeeds"));
        assert!(
            count >= persisted,
            "{persisted} writes were persisted, but only {count} survived"
        );
        (applied + 1..=count)
            .flat_map(growing)
            .for_each(|batch| apply(&mut expected, &batch));
        applied = count;
        assert!(found == expected, "after {count} writes");
        store.verify().expect("nothing is corrupt");
    }
}

#[test]
fn dropping_the_store_discards_unflushed_writes() {
    let mut subject = DiskSubject::new();
    subject
        .store()
        .write(&[batch(|batch| batch.put(b"a", b"1"))])
        .expect("the write succeeds");
    subject.store().flush().expect("the flush succeeds");
    subject
        .store()
        .write(&[batch(|batch| batch.put(b"a", b"2"))])
        .expect("the write succeeds");
    assert!(
        matches!(RocksStore::open(&subject.state(), options()), Err(Error::Io(_))),
        "one process at a time"
    );
    subject.store = None;
    subject.open();
    assert_eq!(subject.store().get(b"a"), Ok(Some(Bytes::from_static(b"1"))));
}

#[test]
fn every_flipped_bit_is_detected_or_harmless() {
    let mut subject = DiskSubject::new();
    for number in 0..4000u64 {
        subject.store().write(&numbered(number)).expect("the write succeeds");
        let blob = batch(|batch| {
            batch.put(
                format!("blob {}", number % 9).as_bytes(),
                &number.to_be_bytes().repeat(700),
            );
        });
        subject.store().write(&[blob]).expect("the write succeeds");
        if number % 1500 == 0 {
            subject.store().flush().expect("the flush succeeds");
        }
    }
    subject.store().flush().expect("the flush succeeds");
    subject
        .rocks()
        .db
        .wait_for_compact(&WaitForCompactOptions::default())
        .expect("compactions end");
    let expected = rows(subject.store()).expect("nothing is corrupt");
    subject.store = None;
    let files: Vec<PathBuf> = std::fs::read_dir(subject.state())
        .expect("the store has a directory")
        .map(|entry| entry.expect("the directory can be read").path())
        .filter(|file| file.extension().is_some_and(|kind| kind == "sst" || kind == "blob"))
        .collect();
    assert!(
        files
            .iter()
            .any(|file| file.extension().is_some_and(|kind| kind == "blob")),
        "expected a blob file"
    );
    let mut detected = 0;
    let mut tried = 0;
    for file in &files {
        // Blob files also contain overwritten values, which are never read, so only SST files are counted.
        let is_rows = file.extension().is_some_and(|kind| kind == "sst");
        let bits = std::fs::metadata(file).expect("the file is there").len() * 8;
        for at in 0..40 {
            let bit = bits * at / 40 + (at * 7 + 3) % 64;
            flip(file, bit);
            let found = is_detected(&mut subject, file, &expected);
            detected += u32::from(found && is_rows);
            tried += u32::from(is_rows);
            flip(file, bit);
        }
    }
    assert!(
        detected * 10 >= tried * 9,
        "only {detected} of {tried} flipped bits were detected"
    );
    subject.open();
    assert_eq!(rows(subject.store()), Ok(expected));
    subject.store().verify().expect("the files are intact again");
    let checks = std::cell::Cell::new(0);
    subject
        .store()
        .verify_while(&|| checks.replace(checks.get() + 1) < 2)
        .expect("a scrub can be ended early");
    assert_eq!(checks.get(), 3, "the scrub read on after its second row");
}

/// Corrupts each file of a closed store in every way. Either all flushed rows survive or the error names the file.
#[test]
fn corrupt_file_is_reported_or_harmless() {
    let mut subject = DiskSubject::new();
    let state = subject.state();
    let mut older_images = Vec::new();
    for round in 0..4u32 {
        for number in 0..100 {
            let key = format!("{round} {number}");
            let bytes = if number % 20 == 0 { 6_000 } else { 100 };
            let row = batch(|batch| batch.put(key.as_bytes(), &noise(round * 100 + number, bytes)));
            subject.store().write(&[row]).expect("the write succeeds");
        }
        subject.store().flush().expect("the flush succeeds");
        if round % 2 == 0 {
            older_images.push(Image::capture(&RealVfs, &state).expect("the files can be read"));
        }
        if round == 1 {
            // Reopen to start a new MANIFEST, so that the older copies cover both the current and the previous one.
            subject.store = None;
            subject.open();
        }
    }
    let expected = rows(subject.store()).expect("nothing is corrupt");
    subject.store = None;
    let intact = Image::capture(&RealVfs, &state).expect("the files can be read");
    let mut named = 0;
    let mut wrong = Vec::new();
    for path in intact.paths() {
        let name = path.file_name().expect("a file has a name").to_string_lossy();
        for corruption in CorruptionKind::ALL {
            for older in &older_images[..if corruption == CorruptionKind::OlderCopy { 2 } else { 1 }] {
                intact.restore(&RealVfs, &state).expect("the files can be written");
                corruption
                    .apply(&RealVfs, &path, older)
                    .expect("the file can be written");
                // Open twice: a failed first attempt must not make the second one succeed with missing rows.
                for start in 1..=2 {
                    let store = RocksStore::open(&state, options());
                    match store.and_then(|store| store.verify().and_then(|()| rows(&store))) {
                        Ok(found) if found == expected => {}
                        Err(Error::Corrupt { file, .. }) if file.ends_with(&*name) => named += 1,
                        other => {
                            let rows = other.map(|found| found.len());
                            wrong.push(format!("{corruption:?} of {name}, start {start}: {rows:?}"));
                        }
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(named > 100, "only {named} corruptions were reported");
}

/// Returns whether the flipped bit was detected. Asserts that no row changed silently and that errors name `file`.
fn is_detected(subject: &mut DiskSubject, file: &Path, expected: &Map) -> bool {
    let check_error = |error: Error| match error {
        Error::Corrupt { file: named, detail } => {
            let named = Path::new(&named).file_name();
            // If a file cannot be opened at all, RocksDB may name the manifest or no file.
            let vague = !detail.contains(".sst") && !detail.contains(".blob");
            assert!(named == file.file_name() || vague, "{named:?}: {detail}");
        }
        other => panic!("{other}"),
    };
    let store = match RocksStore::open(&subject.state(), options()) {
        Ok(store) => store,
        Err(error) => {
            check_error(error);
            return true;
        }
    };
    let verified = store.verify();
    match rows(&store) {
        Ok(found) => assert_eq!(&found, expected),
        Err(error) => check_error(error),
    }
    for (key, value) in expected {
        match store.get(key) {
            Ok(found) => assert_eq!(found.as_deref(), Some(&value[..])),
            Err(error) => check_error(error),
        }
    }
    subject.store = None;
    match verified {
        Ok(()) => false,
        Err(error) => {
            check_error(error);
            true
        }
    }
}

#[test]
fn snapshots_replace_rows_at_every_level() {
    let mut subject = DiskSubject::new();
    let whole = KeyRange::new(&b"k"[..], &b"l"[..]);
    let row = |number: u32, value: &'static [u8]| batch(|batch| batch.put(format!("k{number:03}").as_bytes(), value));
    let to_the_bottom = |store: &RocksStore| {
        let mut how = CompactOptions::default();
        how.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        store.db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &how);
    };
    subject
        .store()
        .write(&(0..100).map(|number| row(number, b"old")).collect::<Vec<_>>())
        .expect("the write succeeds");
    let scratch = subject.scratch().expect("the store supports snapshots");
    let files = subject
        .store()
        .view()
        .export(std::slice::from_ref(&whole), &scratch)
        .expect("the export succeeds");
    let before = rows(subject.store()).expect("nothing is corrupt");
    for depth in 0..3 {
        let strays = (100..200).map(|number| row(number * (depth + 1) % 997, b"stray"));
        subject
            .store()
            .write(&strays.collect::<Vec<_>>())
            .expect("the write succeeds");
        subject.store().flush().expect("the flush succeeds");
        if depth == 0 {
            to_the_bottom(subject.rocks());
        }
    }
    subject
        .store()
        .ingest(&files, &Batch::default())
        .expect("the ingest succeeds");
    assert_eq!(rows(subject.store()).as_ref(), Ok(&before));

    // Single deletes of ingested rows must not resurrect the rows that the snapshot replaced.
    let deletes = (0..50).map(|number| batch(|batch| batch.single_delete(format!("k{number:03}").as_bytes())));
    subject
        .store()
        .write(&deletes.collect::<Vec<_>>())
        .expect("the write succeeds");
    let expected: Map = before.into_iter().skip(50).collect();
    assert_eq!(rows(subject.store()).as_ref(), Ok(&expected));
    subject.store().flush().expect("the flush succeeds");
    assert_eq!(rows(subject.store()).as_ref(), Ok(&expected));
    to_the_bottom(subject.rocks());
    assert_eq!(rows(subject.store()).as_ref(), Ok(&expected));
    assert!(subject.crash());
    assert_eq!(rows(subject.store()), Ok(expected));
}

#[test]
fn the_many_files_of_a_large_snapshot_do_not_stall_writes() {
    let mut source = DiskSubject::new();
    let target = DiskSubject::new();
    let row = |number: u32| batch(|batch| batch.put(format!("k{number:06}").as_bytes(), &noise(number, 2_000)));
    source
        .store()
        .write(&(0..8_000).map(row).collect::<Vec<_>>())
        .expect("the write succeeds");
    let scratch = source.scratch().expect("the store supports snapshots");
    let files = source
        .store()
        .view()
        .export(&[KeyRange::new(&b"k"[..], &b"l"[..])], &scratch)
        .expect("exported");
    assert!(files.len() > throttle::L0_STOP as usize);
    // Rows in level 0 keep the files that overlap them from going to a lower level.
    target
        .store()
        .write(&(0..8_000).step_by(10).map(row).collect::<Vec<_>>())
        .expect("the write succeeds");
    target
        .store()
        .ingest(&files, &Batch::default())
        .expect("the ingest succeeds");
    assert!(!target.store().activity().expect("the store is running").is_stalled);
}

/// Returns incompressible bytes that differ for each `number`.
fn noise(number: u32, bytes: usize) -> Vec<u8> {
    // Tests are not optimized, so this avoids a loop over single bytes.
    let mut noise = Vec::with_capacity(bytes + 16);
    while noise.len() < bytes {
        let word = xxhash_rust::xxh3::xxh3_128_with_seed(&number.to_le_bytes(), noise.len() as u64);
        noise.extend_from_slice(&word.to_le_bytes());
    }
    noise.truncate(bytes);
    noise
}

/// Returns the disk usage in bytes after all flushes and compactions have finished.
fn settled_disk_usage(subject: &DiskSubject) -> u64 {
    subject.store().flush().expect("the flush succeeds");
    subject
        .rocks()
        .db
        .wait_for_compact(&WaitForCompactOptions::default())
        .expect("compactions end");
    subject.store().usage().expect("the store is running").disk
}

/// Polls until background compactions have made `holds` true. `failure` is the message after a timeout.
fn wait_until(failure: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < COMPACTION_TIMEOUT, "{failure}");
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

fn wait_for_disk_usage_below(subject: &DiskSubject, bytes: u64) {
    wait_until(&format!("{bytes} bytes or more are left"), || {
        settled_disk_usage(subject) < bytes
    });
}

/// As on a node that gives up one of three shards, every file has rows both inside and outside the range.
#[test]
fn reclaim_frees_the_space_of_small_and_large_rows_once_older_views_close_or_after_a_restart() {
    for (count, bytes, restarts) in [(12_000, 1000, false), (1_200, 10_000, false), (1_200, 10_000, true)] {
        let mut subject = DiskSubject::new();
        let store = subject.store();
        for number in 0..count {
            let key = format!("{}{number:06}", number % 3);
            store
                .write(&[batch(|batch| batch.put(key.as_bytes(), &noise(number, bytes)))])
                .expect("it is written");
            if number % (count / 4) == 0 {
                store.flush().expect("the flush succeeds");
            }
        }
        let before = settled_disk_usage(&subject);
        let range = KeyRange::new(&b"1"[..], &b"2"[..]);
        let view = store.view();
        store
            .write(&[batch(|batch| batch.delete_range(&range))])
            .expect("the write succeeds");
        store.reclaim(&range).expect("the range is empty");
        let kept = rows(store).expect("nothing is corrupt");
        if restarts {
            // The open view keeps the work from beginning before the restart.
            std::mem::forget(view);
            subject.crash();
        } else {
            drop(view);
        }
        let store = subject.store();
        wait_until(&format!("the space of {bytes}-byte rows was not freed"), || {
            settled_disk_usage(&subject) <= before / 10 * 7 && !subject.state().join("RECLAIMING").exists()
        });
        assert!(kept.len() == count as usize / 3 * 2 && rows(store).expect("nothing is corrupt") == kept);
    }
}

/// Imitates retention, which deletes scattered rows one by one in an otherwise idle store.
#[test]
fn individual_deletes_free_disk_space() {
    for (count, bytes) in [(12_000, 1000), (3_000, 6000)] {
        let subject = DiskSubject::new();
        let store = subject.store();
        let key = |number: u32| format!("{number:06}");
        for number in 0..count {
            let row = batch(|batch| batch.put(key(number).as_bytes(), &noise(number, bytes)));
            store.write(&[row]).expect("the write succeeds");
        }
        store.flush().expect("the flush succeeds");
        subject.rocks().db.compact_range(None::<&[u8]>, None::<&[u8]>);
        let before = settled_disk_usage(&subject);
        for number in (0..count).filter(|number| number % 8 != 0) {
            store
                .write(&[batch(|batch| batch.delete(key(number).as_bytes()))])
                .expect("the write succeeds");
        }
        assert!(before > 10 << 20);
        wait_for_disk_usage_below(&subject, before / 2);
        assert_eq!(rows(store).expect("nothing is corrupt").len(), count as usize / 8);
    }
}

#[test]
fn prefix_filters_never_hide_existing_rows() {
    let subject = DiskSubject::new();
    let store = subject.rocks();
    let id = |number: u32| format!("0192f1a0-0000-7000-8000-{number:012}");
    let namespace = id(0);
    // The entities are interleaved across files, so key ranges alone cannot rule out any file.
    for file in 0..5 {
        for number in (0..500).filter(|number| number % 5 == file) {
            let workflow = format!("w{number}");
            let rows = batch(|batch| {
                batch.put(
                    &Key::entity(&namespace, &workflow, EntityRow::Record).encode(7),
                    b"entity",
                );
                batch.put(&Key::run(&id(number), RunRow::Head).encode(7), b"head");
                batch.put(&Key::run(&id(number), RunRow::Timer { event: 5 }).encode(7), b"timer");
            });
            store.write(&[rows]).expect("the write succeeds");
        }
        store.flush().expect("the flush succeeds");
    }
    for number in 0..500 {
        let entity = keys::entity_rows(7, &namespace, &format!("w{number}"));
        assert!(!store.empty_range_check()(&entity));
        let count = |range: &KeyRange| {
            let mut rows = 0;
            let mut counted = |_: &[u8], _: &[u8]| {
                rows += 1;
                ControlFlow::Continue(())
            };
            store
                .scan(range, Direction::Forward, &mut counted)
                .expect("the scan succeeds");
            rows
        };
        assert_eq!((count(&entity), count(&keys::run_rows(7, &id(number)))), (1, 2));
        assert_eq!(count(&keys::outbox_of(7, &namespace, &format!("w{number}"))), 0);
    }
}

#[test]
fn try_write_returns_false_instead_of_blocking() {
    let subject = DiskSubject::new();
    let store = subject.rocks();
    let row = |key: &[u8]| [batch(|batch| batch.put(key, &vec![0; 3 << 20]))];
    let ingesting = store.order.write();
    assert!(!store.try_write(&row(b"a")).expect("the store runs"));
    drop(ingesting);
    assert_eq!(store.get(b"a").expect("the store runs"), None);
    assert!(store.try_write(&row(b"a")).expect("the store runs"));
    // Each write fills a memtable faster than the previous one can be flushed.
    let mut keys = (0..2_000u16).map(u16::to_be_bytes);
    let stalled = keys
        .find(|key| !store.try_write(&row(key)).expect("the store runs"))
        .expect("writes stall");
    assert_eq!(store.get(&stalled).expect("the store runs"), None);
    store.write(&row(&stalled)).expect("a blocking write succeeds");
    assert!(store.get(&stalled).expect("the store runs").is_some());
}

#[test]
fn short_lived_rows_do_not_reach_rocksdb() {
    let store = RocksStore::in_memory(options()).unwrap();
    let life = |number: u8| {
        batch(|batch| {
            batch.put(&[0, 1, number], b"open");
            batch.put(b"head", &[number]);
            batch.add(b"count", 1);
            batch.single_delete(&[0, 1, number]);
        })
    };
    store.write(&(0..100).map(life).collect::<Vec<_>>()).unwrap();
    store.flush().unwrap();
    assert_eq!(
        store.db.latest_sequence_number(),
        2,
        "one put and one addition, of 400 operations"
    );
    assert_eq!(
        store.writer.written_rows().load(Ordering::Relaxed),
        400,
        "the compaction throttle counts all of them"
    );
    assert_eq!(
        rows(&store).unwrap().into_values().collect::<Vec<_>>(),
        [100_i64.to_le_bytes().to_vec(), vec![99]]
    );
}

/// A view that counted a buffer twice or not at all during its drain would see a counter that differs from the row.
#[test]
fn views_are_consistent_during_drains() {
    const WRITES: i64 = 20_000;
    let store = RocksStore::in_memory(options()).unwrap();
    let write = |number: i64| {
        batch(|batch| {
            batch.add(b"\0\0sum", 1);
            batch.put(b"\0\0row", &number.to_le_bytes());
            if number % 3_000 == 0 {
                batch.delete_range(&KeyRange::one(&b"other"[..]));
            }
        })
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..=WRITES).try_for_each(|number| store.write(&[write(number)])));
        let mut last = 0;
        while !writer.is_finished() {
            let view = store.view();
            let row = view.get(b"\0\0row").unwrap();
            assert_eq!(view.get(b"\0\0sum").unwrap(), row);
            assert_eq!(
                rows(&*view).unwrap().get(&b"\0\0sum"[..]).map(Vec::as_slice),
                row.as_deref()
            );
            let number = row.map_or(0, |row| i64::from_le_bytes(row[..].try_into().unwrap()));
            assert!(std::mem::replace(&mut last, number) <= number, "a write disappeared");
        }
        writer.join().unwrap().unwrap();
    });
    assert_eq!(store.get(b"\0\0sum").unwrap().unwrap(), &WRITES.to_le_bytes()[..]);
}

#[test]
fn a_buffer_counts_as_used_memory_until_its_last_view_ends() {
    let store = RocksStore::in_memory(options()).unwrap();
    // The view must include the buffer that takes the write, so try again if a periodic drain comes in between.
    let view = std::iter::repeat_with(|| {
        store.write(&[batch(|batch| batch.put(b"a", &[0; 1_000]))]).unwrap();
        store.current_view()
    })
    .find(|view| view.overlay.touches(&KeyRange::all()))
    .unwrap();
    store.flush().unwrap();
    assert!(store.writer.bytes_len() > 1_000);
    drop(view);
    assert_eq!(store.writer.bytes_len(), 0);
}

#[test]
fn a_read_does_not_cause_new_files_to_be_rewritten() {
    let subject = DiskSubject::new();
    let store = subject.rocks();
    for key in [b"a", b"b"] {
        store.write(&[batch(|batch| batch.put(key, b"row"))]).unwrap();
        store.flush().unwrap();
    }
    assert!(store.get(b"a").unwrap().is_some());
    store.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    assert_eq!(store.activity().unwrap().compacted_bytes, 0);
}

#[test]
fn a_read_only_store_buffers_nothing() {
    let subject = DiskSubject::new();
    let store = RocksStore::open_read_only(&subject.state(), options()).unwrap();
    assert!(store.write(&[batch(|batch| batch.put(b"a", b"1"))]).is_err());
}

#[test]
fn classifies_errors() {
    let named = "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in /data/state/000012.sst offset 0 size 9";
    assert_eq!(messages::file_in(named), Some("/data/state/000012.sst"));
    assert_eq!(messages::file_in("Corruption: nothing is named"), None);
    let text = |error: &Error| error.to_string();
    let missing = RocksStore::open(Path::new("/proc/nowhere"), options()).expect_err("the directory cannot be created");
    assert!(matches!(missing, Error::Io(_)), "{}", text(&missing));
}

#[test]
fn activity_counts_flushes_level_0_files_and_cache_lookups() {
    let directory = TempDir::new().unwrap();
    let store = RocksStore::open(directory.path(), options()).unwrap();
    assert_eq!(store.activity().unwrap(), Activity::default());
    let key = keys::group_state(1);
    let mut batch = BatchBuilder::new();
    batch.put(&key, b"value");
    store.write(&[batch.finish().unwrap()]).unwrap();
    store.flush().unwrap();
    store.get(&key).unwrap();
    store.get(&key).unwrap();
    let activity = store.activity().unwrap();
    assert_eq!(
        (activity.level0_files, activity.is_stalled, activity.stalled),
        (1, false, Duration::ZERO)
    );
    assert!(
        activity.flushed_bytes > 0 && activity.cache_hits > 0 && activity.cache_misses > 0,
        "{activity:?}"
    );
}

#[test]
fn an_interrupted_scrub_continues_after_a_restart() {
    let mut subject = DiskSubject::new();
    let mut batch = BatchBuilder::new();
    for slot in 0..keys::SLOTS {
        batch.put(&keys::slot_range(slot, keys::SLOTS).start, b"row");
    }
    subject
        .store()
        .write(&[batch.finish().expect("a small batch")])
        .expect("write succeeds");
    subject.store().flush().expect("flush succeeds");
    let mut positions = Vec::new();
    for _ in 0..3 {
        let checks = std::cell::Cell::new(0);
        let part_bytes = subject.store().usage().expect("running").disk / 8;
        let is_wanted = || checks.replace(checks.get() + 1) < 300;
        subject
            .rocks()
            .scrub(part_bytes, Position::Saved, &is_wanted)
            .expect("the files are intact");
        subject.store = None;
        positions.push(std::fs::read(subject.state().join(scrub::POSITION_FILE)).expect("the position is saved"));
        subject.open();
    }
    assert!(
        positions.is_sorted_by(|earlier, later| earlier < later),
        "{positions:?}"
    );
}

#[test]
fn the_parts_of_a_scrub_cover_every_key() {
    for (bytes, count) in [(0, 1), (200 << 20, 4), (1 << 40, 1024), (u64::MAX, 1024)] {
        let parts = scrub::divide_keys(bytes, scrub::PART_BYTES);
        assert_eq!(parts.len(), count);
        assert!(
            parts
                .windows(2)
                .all(|pair| pair[0].end == pair[1].start && !pair[0].is_empty())
        );
        assert_eq!(
            KeyRange::new(parts[0].start.clone(), parts[count - 1].end.clone()),
            KeyRange::all()
        );
    }
}

#[test]
fn a_load_an_ingest_and_a_reclaim_make_earlier_writes_durable() {
    let put = |key: &[u8]| batch(|rows| rows.put(key, b"1"));
    let mut subject = DiskSubject::new();
    for operation in ["load", "ingest", "reclaim"] {
        let store = subject.rocks();
        let staging = subject.directory.path().join("staged.sst");
        store.write(&[put(operation.as_bytes())]).unwrap();
        match operation {
            "load" => store.load(&[put(b"zz")], &staging).unwrap(),
            "ingest" => store.ingest(&[], &put(b"extra")).unwrap(),
            _ => store.reclaim(&keys::slot_range(1, 2)).unwrap(),
        }
        let expected = rows(store).unwrap();
        subject.crash();
        assert_eq!(rows(subject.rocks()).unwrap(), expected, "{operation}");
    }
}

#[test]
fn an_ingest_makes_a_write_durable_that_follows_its_first_flush() {
    let put = |key: &[u8]| [batch(|rows| rows.put(key, b"1"))];
    let mut subject = DiskSubject::new();
    let scratch = subject.scratch().unwrap();
    let store = subject.rocks();
    store.write(&put(b"key")).unwrap();
    let files = store
        .view()
        .export(&[KeyRange::new(&b"k"[..], &b"l"[..])], &scratch)
        .unwrap();
    store.write(&put(b"early")).unwrap();
    std::thread::scope(|scope| {
        let _writing = store.order.write();
        let ingest = scope.spawn(|| store.ingest(&files, &Batch::default()).unwrap());
        let began = Instant::now();
        while store.persisted(b"early").unwrap().is_none() && !ingest.is_finished() {
            assert!(began.elapsed().as_secs() < 60, "the ingest did not flush");
            std::thread::yield_now();
        }
        store.write_now(&put(b"written late")).unwrap();
    });
    assert!(store.persisted(b"written late").unwrap().is_some());
}
