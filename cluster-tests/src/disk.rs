//! A file system of a node's own (ext4 in a file, through a loop device), whose power can go and which can fill up.
//!
//! Shutting one down as ext4 can do for tests drops whatever was not synced, its journal included; kill -9 alone would
//! leave all that in the page cache.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Bytes; the file takes only those that are written.
const SIZE: u64 = 4 << 30;
/// What is left when it is full: far below what a node wants, enough for what it still has to write.
const LEFT: u64 = 8 << 20;
/// EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH, for all directories that are named.
const SHUT_DOWN: &str = "
import fcntl, os, struct, sys
for path in sys.argv[1:]:
    directory = os.open(path, os.O_RDONLY)
    fcntl.ioctl(directory, 0x8004587D, struct.pack('I', 2))
";

#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    /// Where it is mounted.
    pub dir: PathBuf,
}

impl Disk {
    /// # Errors
    /// This machine or user does not allow it; says what is missing.
    pub fn new(dir: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir_all(&dir)?;
        let image = dir.with_extension("image");
        File::create(&image)?.set_len(SIZE)?;
        // Without a reserve for root: full is full.
        run("mkfs.ext4", &["-qFm0".as_ref(), image.as_ref()])?;
        let disk = Self { image, dir };
        disk.mount()?;
        Ok(disk)
    }

    /// The power of all these goes in the same moment.
    pub fn power_off<'a>(disks: impl Iterator<Item = &'a Self>) {
        let mut arguments: Vec<&Path> = vec!["-c".as_ref(), SHUT_DOWN.as_ref()];
        arguments.extend(disks.map(|disk| disk.dir.as_path()));
        run("python3", &arguments).expect("the power goes");
    }

    /// Mounts it anew, once nobody uses it: its journal brings back what was promised.
    pub fn power_on(&self) {
        run("umount", &[self.dir.as_ref()]).and_then(|()| self.mount()).expect("the disk comes back");
    }

    /// Takes nearly all the room that is left.
    pub fn fill(&self) {
        let space = statvfs(&self.dir).expect("mounted");
        let free = space.f_bavail * space.f_frsize;
        let file = File::create(self.dir.join("filler")).expect("there is room");
        fallocate(&file, FallocateFlags::empty(), 0, free.saturating_sub(LEFT)).expect("there is room");
    }

    /// Undoes [`Disk::fill`].
    pub fn make_room(&self) {
        fs::remove_file(self.dir.join("filler")).expect("it was filled");
    }

    fn mount(&self) -> anyhow::Result<()> {
        run("mount", &["-o".as_ref(), "loop".as_ref(), self.image.as_ref(), self.dir.as_ref()])
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Whoever still has a file open keeps it until the end.
        drop(run("umount", &["-l".as_ref(), self.dir.as_ref()]));
    }
}

fn run(program: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).output().with_context(|| format!("{program} is missing"))?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
