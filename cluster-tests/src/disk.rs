//! A per-node file system (ext4 on a loop device) for simulating power loss and a full disk.
//!
//! Power loss uses ext4's shutdown ioctl, which drops all unsynced data, including the journal. SIGKILL alone would
//! leave that data in the page cache.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate};

use crate::needs;

/// The usual size in bytes. The image file is sparse.
pub const SIZE: u64 = 4 << 30;
/// Issues EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH on each directory given as an argument.
const SHUTDOWN_SCRIPT: &str = "
import fcntl, os, struct, sys
for path in sys.argv[1:]:
    directory = os.open(path, os.O_RDONLY)
    fcntl.ioctl(directory, 0x8004587D, struct.pack('I', 2))
";

/// A mounted file system. Unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    /// The mount point.
    pub dir: PathBuf,
}

/// A file system on which every write hangs. Drop this before the node, which cannot be killed until then.
#[derive(Debug)]
pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        drop(run("fsfreeze", &["--unfreeze".as_ref(), self.0.as_ref()]));
    }
}

impl Disk {
    /// Creates a file system of `bytes` in an image file next to `dir` and mounts it at `dir`.
    ///
    /// # Errors
    /// Fails without root, loop devices or `mkfs.ext4`.
    pub fn new(dir: PathBuf, bytes: u64) -> anyhow::Result<Self> {
        fs::create_dir_all(&dir)?;
        let image = dir.with_extension("image");
        File::create(&image)?.set_len(bytes)?;
        // Reserve no blocks for root, because the nodes run as root.
        run("mkfs.ext4", &["-qFm0".as_ref(), image.as_ref()])?;
        let disk = Self { image, dir };
        disk.mount()?;
        Ok(disk)
    }

    /// Simulates a simultaneous power loss on all `disks`.
    pub fn power_off<'a>(disks: impl Iterator<Item = &'a Self>) {
        needs::assert_declared("python3");
        let mut arguments: Vec<&Path> = vec!["-c".as_ref(), SHUTDOWN_SCRIPT.as_ref()];
        arguments.extend(disks.map(|disk| disk.dir.as_path()));
        run("python3", &arguments).expect("shut down the file systems");
    }

    /// Remounts the file system, which replays its journal. No process may have it open.
    pub fn power_on(&self) {
        run("umount", &[self.dir.as_ref()])
            .and_then(|()| self.mount())
            .expect("remount the disk");
    }

    /// Allocates all space that is free now.
    pub fn fill(&self) {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("filler"))
            .expect("open the filler file");
        for step in [64 << 20, 1 << 20, 4 << 10] {
            while fallocate(
                &file,
                FallocateFlags::empty(),
                file.metadata().expect("open").len(),
                step,
            )
            .is_ok()
            {}
        }
    }

    /// Allocates all free space but `bytes`.
    pub fn fill_but(&self, bytes: u64) {
        let kept = self.dir.join("kept-free");
        fallocate(
            File::create(&kept).expect("create a file"),
            FallocateFlags::empty(),
            0,
            bytes,
        )
        .expect("allocated");
        self.fill();
        fs::remove_file(kept).expect("remove the file");
    }

    /// Makes every write hang.
    pub fn freeze(&self) -> Frozen {
        run("fsfreeze", &["--freeze".as_ref(), self.dir.as_ref()]).expect("freeze the file system");
        Frozen(self.dir.clone())
    }

    /// Undoes [`Disk::fill`].
    pub fn free_space(&self) {
        fs::remove_file(self.dir.join("filler")).expect("remove the filler file");
    }

    fn mount(&self) -> anyhow::Result<()> {
        // Without `discard`, the image would keep the blocks of deleted files, and grow to its full size.
        let options = "-oloop,discard";
        run("mount", &[options.as_ref(), self.image.as_ref(), self.dir.as_ref()])
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a process may still have files open.
        drop(run("umount", &["-l".as_ref(), self.dir.as_ref()]));
    }
}

fn run(program: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("{program} is missing"))?;
    ensure!(
        output.status.success(),
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
