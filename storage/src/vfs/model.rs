//! An in-memory disk with simulated power loss and fault injection.
//!
//! # Contract
//! - The seed determines everything that a real disk leaves unspecified: which unsynced bytes and directory entries
//!   survive a power loss ([`ModelVfs::crash`]), and how much of a failed write or sync reaches the disk.
//! - Creating a directory and [`Vfs::remove_dir_all`] are durable immediately.
//! - [`ModelVfs::crash`] and [`ModelVfs::kill`] invalidate all existing file handles and locks.
//! - Each file is held in memory twice, or once on a [`ModelVfs::volatile`] disk. Keep files small, for example by
//!   configuring small log segments.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::model_disk::{Content, Names, Rng};
use super::{DirLock, FileType, Open, Space, Vfs, VfsFile};

/// Default capacity in bytes.
const CAPACITY: u64 = 1 << 40;

/// An in-memory file system for tests, simulations and development servers. Clones share the same disk.
#[derive(Debug, Clone)]
pub struct ModelVfs {
    disk: Arc<Mutex<Disk>>,
}

/// Operation counters of a [`ModelVfs`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of writes.
    pub writes: u64,
    /// Total bytes written.
    pub written: u64,
    /// Number of file syncs.
    pub syncs: u64,
    /// Number of calls that modify or sync the disk. [`ModelVfs::cut_power_after`] counts these calls.
    pub changes: u64,
}

#[derive(Debug, Clone)]
struct Disk {
    rng: Rng,
    volatile: bool,
    /// Incremented to invalidate all handles and locks.
    generation: u64,
    dirs: BTreeSet<PathBuf>,
    names: Names,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    locks: BTreeSet<PathBuf>,
    faults: Faults,
    counts: Counts,
    /// The operation and path of the last change. `last_file` is set if it changed a file's contents.
    last: (&'static str, PathBuf),
    last_file: Option<u64>,
}

#[derive(Debug, Clone)]
struct Faults {
    fail_next_sync: bool,
    fail_next_write: bool,
    fail_reads: Vec<(PathBuf, Range<u64>)>,
    sync_delay: Duration,
    capacity: u64,
    /// The space that other programs use.
    foreign_bytes: u64,
    /// Number of further changes that succeed before the power fails.
    power: Option<u64>,
    /// The path fragment that triggers a power cut, and the number of changes that succeed after the trigger.
    power_at: Option<(&'static str, u64)>,
}

impl ModelVfs {
    /// Creates an empty disk.
    pub fn new(seed: u64) -> Self {
        let faults = Faults {
            fail_next_sync: false,
            fail_next_write: false,
            fail_reads: Vec::new(),
            sync_delay: Duration::ZERO,
            capacity: CAPACITY,
            foreign_bytes: 0,
            power: None,
            power_at: None,
        };
        let disk = Disk {
            rng: Rng(seed),
            volatile: false,
            generation: 0,
            dirs: BTreeSet::new(),
            names: Names::default(),
            files: BTreeMap::new(),
            next_file: 0,
            locks: BTreeSet::new(),
            faults,
            counts: Counts::default(),
            last: ("nothing", PathBuf::new()),
            last_file: None,
        };
        Self {
            disk: Arc::new(Mutex::new(disk)),
        }
    }

    /// Creates an empty disk for data that need not outlive the process. It stores each file only once, so it must not
    /// be used with simulated power loss or injected faults.
    pub fn volatile() -> Self {
        let disk = Self::new(0);
        disk.disk.lock().volatile = true;
        disk
    }

    /// Returns an independent copy of the disk, with the same contents and faults but a new seed.
    pub fn fork(&self, seed: u64) -> Self {
        let mut disk = self.disk.lock().clone();
        disk.rng = Rng(seed);
        Self {
            disk: Arc::new(Mutex::new(disk)),
        }
    }

    /// Simulates a power loss and restart. The seed determines which unsynced changes survive. Invalidates all handles
    /// and locks, and clears any scheduled power cut.
    pub fn crash(&self) {
        let disk = &mut *self.disk.lock();
        disk.names.crash(&mut disk.rng);
        for file in disk.files.values_mut() {
            file.crash(&mut disk.rng);
        }
        disk.faults.power = None;
        disk.end_generation();
    }

    /// Simulates a process kill. Invalidates all handles and locks, but keeps unsynced data in the page cache.
    pub fn kill(&self) {
        let disk = &mut *self.disk.lock();
        disk.faults.power = None;
        disk.end_generation();
    }

    /// Schedules a power cut: after `changes` more changes (see [`Counts::changes`]), every call fails until
    /// [`ModelVfs::crash`] or [`ModelVfs::kill`]. This freezes the disk as if the process had died at that point.
    pub fn cut_power_after(&self, changes: u64) {
        self.disk.lock().faults.power = Some(changes);
    }

    /// Returns `false` between a scheduled power cut and the next [`ModelVfs::crash`] or [`ModelVfs::kill`].
    pub fn has_power(&self) -> bool {
        self.disk.lock().powered().is_ok()
    }

    /// Like [`ModelVfs::cut_power_after`], but starts counting when a path that contains the given string is next
    /// created or removed. `None` cancels the trigger. Nearly all changes are appends to one file, so an untargeted
    /// power cut rarely hits any other operation.
    pub fn cut_power_at(&self, trigger: Option<(&'static str, u64)>) {
        self.disk.lock().faults.power_at = trigger;
    }

    /// Makes the next file sync fail. An arbitrary part of the pending data reaches the disk, and later syncs do not
    /// write the rest.
    pub fn fail_next_sync(&self) {
        self.disk.lock().faults.fail_next_sync = true;
    }

    /// Makes the next write fail after writing an arbitrary part of its data.
    pub fn fail_next_write(&self) {
        self.disk.lock().faults.fail_next_write = true;
    }

    /// Makes all reads that overlap `bytes` in the given file fail, until [`ModelVfs::heal_reads`].
    pub fn fail_reads(&self, path: &Path, bytes: Range<u64>) {
        self.disk.lock().faults.fail_reads.push((path.to_owned(), bytes));
    }

    /// Clears all injected read failures.
    pub fn heal_reads(&self) {
        self.disk.lock().faults.fail_reads.clear();
    }

    /// Sets the simulated duration of a sync; see [`VfsFile::sync_delay`].
    pub fn set_sync_delay(&self, delay: Duration) {
        self.disk.lock().faults.sync_delay = delay;
    }

    /// Sets the disk's capacity in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.disk.lock().faults.capacity = bytes;
    }

    /// Simulates other programs that fill the disk until only `free` bytes are left. With `None`, they use no space.
    pub fn fill(&self, free: Option<u64>) {
        let disk = &mut *self.disk.lock();
        let unused = disk.faults.capacity.saturating_sub(disk.used());
        disk.faults.foreign_bytes = free.map_or(0, |free| unused.saturating_sub(free));
    }

    /// Flips one bit (0..8) in both the cached and the durable copy of a file. Returns whether the byte exists.
    pub fn flip(&self, path: &Path, offset: u64, bit: u8) -> bool {
        let disk = &mut *self.disk.lock();
        let Some(content) = disk.names.get(path).and_then(|file| disk.files.get_mut(&file)) else {
            return false;
        };
        let offset = to_usize(offset);
        content.flip(offset, bit);
        offset < content.len()
    }

    /// Returns the operation counters.
    pub fn counts(&self) -> Counts {
        self.disk.lock().counts
    }

    /// Returns the operation and path of the last call that modified or synced the disk, to identify a crash point.
    pub fn last_change(&self) -> (&'static str, PathBuf) {
        let disk = self.disk.lock();
        let (what, path) = disk.last.clone();
        // A handle remembers its original name, but log segments are renamed after creation. Use the current name.
        let current = disk
            .names
            .current()
            .iter()
            .find(|(_, file)| Some(**file) == disk.last_file);
        (what, current.map_or(path, |(name, _)| name.clone()))
    }
}

impl Disk {
    fn end_generation(&mut self) {
        self.generation += 1;
        self.faults.power_at = None;
        self.locks.clear();
        for file in self.files.values_mut() {
            file.handles = 0;
        }
        self.drop_unreachable();
    }

    fn drop_unreachable(&mut self) {
        let names = &self.names;
        self.files
            .retain(|file, content| content.handles > 0 || names.is_reachable(*file));
    }

    fn powered(&self) -> Result<()> {
        if self.faults.power == Some(0) {
            Err(Error::other("the power is off"))
        } else {
            Ok(())
        }
    }

    /// Records a modifying call and advances any scheduled power cut.
    fn change(&mut self, what: &'static str, path: &Path) -> Result<()> {
        self.powered()?;
        self.counts.changes += 1;
        self.last.0 = what;
        // Reuse the allocation.
        self.last.1.clear();
        self.last.1.push(path);
        self.last_file = None;
        if let Some((place, changes)) = self.faults.power_at
            && matches!(what, "create" | "remove")
            && path.to_string_lossy().contains(place)
        {
            // Add one so that the triggering change itself succeeds.
            self.faults.power = Some(changes + 1);
            self.faults.power_at = None;
        }
        if let Some(left) = &mut self.faults.power {
            *left -= 1;
        }
        Ok(())
    }

    fn used(&self) -> u64 {
        self.files.values().map(|file| file.reserved() as u64).sum()
    }

    /// Fails if the disk has too little space to grow a file from `reserved` to `wanted` bytes.
    fn fits(&self, reserved: usize, wanted: usize) -> Result<()> {
        let more = wanted.saturating_sub(reserved) as u64;
        if more > 0 && self.used() + self.faults.foreign_bytes + more > self.faults.capacity {
            return Err(Error::new(ErrorKind::StorageFull, "the disk is full"));
        }
        Ok(())
    }

    fn has_dir(&self, dir: &Path) -> bool {
        dir.parent().is_none() || dir.as_os_str().is_empty() || self.dirs.contains(dir)
    }

    fn parent_exists(&self, path: &Path) -> Result<()> {
        match path.parent() {
            Some(parent) if self.has_dir(parent) => Ok(()),
            _ => Err(not_found(path)),
        }
    }
}

impl Vfs for ModelVfs {
    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn VfsFile>> {
        let disk = &mut *self.disk.lock();
        disk.powered()?;
        disk.parent_exists(path)?;
        let file = match (disk.names.get(path), how) {
            (Some(_), Open::CreateNew) => {
                return Err(Error::new(ErrorKind::AlreadyExists, path.display().to_string()));
            }
            (Some(file), Open::Existing | Open::ReadOnly | Open::Create) => file,
            (None, Open::Existing | Open::ReadOnly) => return Err(not_found(path)),
            (None, Open::Create | Open::CreateNew) => {
                disk.change("create", path)?;
                let file = disk.next_file;
                disk.next_file += 1;
                disk.files.insert(file, Content::new(disk.volatile));
                disk.names.link(path, file);
                file
            }
        };
        let content = disk.files.get_mut(&file).ok_or_else(|| not_found(path))?;
        content.handles += 1;
        Ok(Arc::new(ModelFile {
            disk: Arc::clone(&self.disk),
            path: path.to_owned(),
            file,
            generation: disk.generation,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let disk = &mut *self.disk.lock();
        if from.parent() != to.parent() {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "cannot rename a file into another directory",
            ));
        }
        if disk.names.get(from).is_none() {
            return Err(not_found(from));
        }
        disk.change("rename", to)?;
        disk.names.rename(from, to);
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let disk = &mut *self.disk.lock();
        if disk.names.get(path).is_none() {
            return Err(not_found(path));
        }
        disk.change("remove", path)?;
        disk.names.unlink(path);
        disk.drop_unreachable();
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<()> {
        let disk = &mut *self.disk.lock();
        disk.change("remove", dir)?;
        let below: Vec<_> = disk
            .names
            .current()
            .keys()
            .filter(|path| path.starts_with(dir))
            .cloned()
            .collect();
        for path in &below {
            disk.names.unlink(path);
        }
        for removed in disk.dirs.extract_if(.., |known| known.starts_with(dir)) {
            disk.names.sync(&removed);
        }
        disk.drop_unreachable();
        Ok(())
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        let disk = self.disk.lock();
        disk.powered()?;
        if !disk.has_dir(dir) {
            return Err(not_found(dir));
        }
        let known = disk
            .names
            .current()
            .keys()
            .chain(&disk.dirs)
            .filter(|path| path.parent() == Some(dir));
        let mut names: Vec<_> = known
            .filter_map(|path| path.file_name())
            .map(|name| name.to_string_lossy().into_owned())
            .collect();
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        let disk = self.disk.lock();
        disk.powered()?;
        Ok(disk.has_dir(path) || disk.names.get(path).is_some())
    }

    fn file_type(&self, path: &Path) -> Result<Option<FileType>> {
        let disk = self.disk.lock();
        disk.powered()?;
        let file = disk.names.get(path).and_then(|file| disk.files.get(&file));
        let file = file.map(|content| FileType::File(content.len() as u64));
        Ok(file.or_else(|| disk.has_dir(path).then_some(FileType::Directory)))
    }

    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        let disk = &mut *self.disk.lock();
        disk.change("create", dir)?;
        if dir.ancestors().any(|path| disk.names.get(path).is_some()) {
            return Err(Error::new(ErrorKind::AlreadyExists, dir.display().to_string()));
        }
        disk.dirs.extend(
            dir.ancestors()
                .filter(|path| !path.as_os_str().is_empty())
                .map(Path::to_owned),
        );
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        let disk = &mut *self.disk.lock();
        if !disk.has_dir(dir) {
            return Err(not_found(dir));
        }
        disk.change("sync", dir)?;
        disk.names.sync(dir);
        disk.drop_unreachable();
        Ok(())
    }

    fn space(&self, dir: &Path) -> Result<Space> {
        let disk = self.disk.lock();
        disk.powered()?;
        if !disk.has_dir(dir) {
            return Err(not_found(dir));
        }
        Ok(Space {
            free: disk
                .faults
                .capacity
                .saturating_sub(disk.used() + disk.faults.foreign_bytes),
            total: disk.faults.capacity,
        })
    }

    fn lock(&self, dir: &Path) -> Result<Box<dyn DirLock>> {
        let disk = &mut *self.disk.lock();
        disk.powered()?;
        if !disk.has_dir(dir) {
            return Err(not_found(dir));
        }
        if !disk.locks.insert(dir.to_owned()) {
            return Err(Error::new(
                ErrorKind::WouldBlock,
                format!("{} is in use", dir.display()),
            ));
        }
        Ok(Box::new(ModelLock {
            disk: Arc::clone(&self.disk),
            dir: dir.to_owned(),
            generation: disk.generation,
        }))
    }
}

#[derive(Debug)]
struct ModelFile {
    disk: Arc<Mutex<Disk>>,
    path: PathBuf,
    file: u64,
    generation: u64,
}

impl ModelFile {
    /// Runs `run` on the locked disk. Fails if the handle is stale or the power is off.
    fn with<R>(&self, run: impl FnOnce(&mut Disk) -> Result<R>) -> Result<R> {
        let disk = &mut *self.disk.lock();
        if disk.generation != self.generation {
            return Err(Error::other("the process that opened this file is dead"));
        }
        disk.powered()?;
        run(disk)
    }

    /// Records a change to the file's contents.
    fn change(&self, disk: &mut Disk, what: &'static str) -> Result<()> {
        disk.change(what, &self.path)?;
        disk.last_file = Some(self.file);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.with(|disk| {
            self.change(disk, "sync")?;
            disk.counts.syncs += 1;
            let fails = std::mem::take(&mut disk.faults.fail_next_sync);
            let Some(content) = disk.files.get_mut(&self.file) else {
                return Err(not_found(&self.path));
            };
            if fails {
                content.fail_sync(&mut disk.rng);
                return Err(Error::other("the sync failed"));
            }
            content.sync();
            Ok(())
        })
    }

    fn content<'a>(&self, disk: &'a mut Disk) -> Result<&'a mut Content> {
        disk.files.get_mut(&self.file).ok_or_else(|| not_found(&self.path))
    }
}

impl VfsFile for ModelFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.with(|disk| {
            let end = offset + buffer.len() as u64;
            let hit =
                |(path, bytes): &(PathBuf, Range<u64>)| *path == self.path && bytes.start < end && offset < bytes.end;
            if disk.faults.fail_reads.iter().any(hit) {
                return Err(Error::other("the read failed"));
            }
            Ok(self.content(disk)?.read(buffer, to_usize(offset)))
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.with(|disk| {
            self.change(disk, "write")?;
            disk.counts.writes += 1;
            disk.counts.written += bytes.len() as u64;
            let offset = to_usize(offset);
            let reserved = self.content(disk)?.reserved();
            disk.fits(reserved, offset + bytes.len())?;
            let fails = std::mem::take(&mut disk.faults.fail_next_write);
            let Some(content) = disk.files.get_mut(&self.file) else {
                return Err(not_found(&self.path));
            };
            if fails {
                content.write_partially(bytes, offset, &mut disk.rng);
                return Err(Error::other("the write failed"));
            }
            content.write(bytes, offset);
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> Result<()> {
        self.with(|disk| {
            self.change(disk, "allocate")?;
            let reserved = self.content(disk)?.reserved();
            disk.fits(reserved, to_usize(len))?;
            self.content(disk)?.reserve(to_usize(len));
            Ok(())
        })
    }

    fn truncate(&self, len: u64) -> Result<()> {
        self.with(|disk| {
            self.change(disk, "truncate")?;
            self.content(disk)?.truncate(to_usize(len));
            Ok(())
        })
    }

    fn len(&self) -> Result<u64> {
        self.with(|disk| Ok(self.content(disk)?.len() as u64))
    }

    fn sync_data(&self) -> Result<()> {
        self.sync()
    }

    fn sync_all(&self) -> Result<()> {
        self.sync()
    }

    fn benefits_from_zero_fill(&self) -> bool {
        !self.disk.lock().volatile
    }

    fn sync_delay(&self) -> Duration {
        self.disk.lock().faults.sync_delay
    }
}

impl Drop for ModelFile {
    fn drop(&mut self) {
        let disk = &mut *self.disk.lock();
        if disk.generation != self.generation {
            return;
        }
        if let Some(content) = disk.files.get_mut(&self.file) {
            content.handles = content.handles.saturating_sub(1);
        }
    }
}

#[derive(Debug)]
struct ModelLock {
    disk: Arc<Mutex<Disk>>,
    dir: PathBuf,
    generation: u64,
}

impl DirLock for ModelLock {}

impl Drop for ModelLock {
    fn drop(&mut self) {
        let mut disk = self.disk.lock();
        if disk.generation == self.generation {
            disk.locks.remove(&self.dir);
        }
    }
}

fn not_found(path: &Path) -> Error {
    Error::new(ErrorKind::NotFound, path.display().to_string())
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
