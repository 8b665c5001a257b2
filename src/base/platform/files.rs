//! File operations that differ between operating systems: unnamed files, reserving space, identifying a file system,
//! and finding the process that holds a lock.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Creates a file in `dir` that has no name, and so disappears when it is closed.
///
/// # Errors
/// The directory is not writable.
pub fn unnamed_file(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    #[cfg(target_os = "linux")]
    if let Ok(file) = options
        .clone()
        .custom_flags(rustix::fs::OFlags::TMPFILE.bits().cast_signed())
        .open(dir)
    {
        return Ok(file);
    }
    // Without `O_TMPFILE`, create a file and unlink it. The name is hidden, because a node ignores hidden files in its
    // directories.
    let path = dir.join(format!(".doctor-{:016x}", rand::random::<u64>()));
    let file = options.create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// Names the file system by its magic number, as listed in `statfs(2)`.
#[cfg(target_os = "linux")]
pub fn file_system(dir: &Path) -> Option<&'static str> {
    Some(match rustix::fs::statfs(dir).ok()?.f_type as u32 {
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0x2fc1_2fc1 => "zfs",
        0xf2f5_2010 => "f2fs",
        0x0102_1994 => "tmpfs",
        0x8584_58f6 => "ramfs",
        0x794c_7630 => "overlay",
        0x6969 => "nfs",
        0x517b | 0xff53_4d42 | 0xfe53_4d42 => "smb",
        0x00c3_6400 => "ceph",
        0x0102_1997 => "9p",
        0x6573_5546 => "fuse",
        _ => return None,
    })
}

/// Returns `None`, because the numbers are those of Linux.
#[cfg(not(target_os = "linux"))]
pub fn file_system(_: &Path) -> Option<&'static str> {
    None
}

/// Returns the process that has locked a file, if Linux lists it. It does not try to take the lock, because a node that
/// is starting at that moment would then fail.
pub fn lock_holder(path: &Path) -> Option<u32> {
    let lock = std::fs::metadata(path).ok()?;
    let device = lock.dev() as rustix::fs::Dev;
    let file = format!(
        "{:02x}:{:02x}:{}",
        rustix::fs::major(device),
        rustix::fs::minor(device),
        lock.ino()
    );
    // A line is like "1: FLOCK ADVISORY WRITE 1234 08:01:5678 0 EOF".
    std::fs::read_to_string("/proc/locks").ok()?.lines().find_map(|line| {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [_, "FLOCK", _, _, pid, locked, ..] if *locked == file => pid.parse().ok(),
            _ => None,
        }
    })
}

/// Reserves disk space for `bytes` from `offset` on, without changing the file's size.
///
/// # Errors
/// The disk is full, or the system or the file cannot reserve space.
pub fn reserve(file: &File, offset: u64, bytes: u64) -> rustix::io::Result<()> {
    #[cfg(target_os = "linux")]
    return rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, offset, bytes);
    #[cfg(not(target_os = "linux"))]
    {
        _ = (file, offset, bytes);
        Err(rustix::io::Errno::NOTSUP)
    }
}
