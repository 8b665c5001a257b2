//! Explains errors about file permissions, and keeps root from leaving files that a directory's owner cannot use.
//!
//! All functions here make blocking system calls.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, openat, statat};
use rustix::io::Errno;
use rustix::process::geteuid;

/// Directories that other programs use too, so that no remedy may change their owner.
const SHARED: [&str; 14] = [
    "/",
    "/home",
    "/media",
    "/mnt",
    "/opt",
    "/root",
    "/run",
    "/srv",
    "/tmp",
    "/usr",
    "/var",
    "/var/backups",
    "/var/lib",
    "/var/log",
];
/// How many levels of directories [`hand_over`] enters.
const DEPTH_MAX: usize = 8;

/// Returns the text that follows "cannot open PATH: " or a similar phrase.
///
/// If the operating system denied access, the text names this process's user, the owner and mode of the path, and the
/// command that gives access. It also has a remedy for a read-only file system. Any other error, including one that was
/// explained before, is returned as it is.
pub fn explain(path: &Path, error: &io::Error) -> String {
    match error.raw_os_error().and_then(|_| remedy(path, error.kind())) {
        Some(remedy) => format!("{error}; {remedy}"),
        None => error.to_string(),
    }
}

/// Like [`explain`], for a directory that the caller creates if it is missing. The remedy for a missing one leaves the
/// directory around it alone, which may have the files of other programs.
pub fn explain_directory(dir: &Path, error: &io::Error) -> String {
    let is_missing = matches!(dir.try_exists(), Ok(false));
    if !is_missing || error.kind() != ErrorKind::PermissionDenied || error.raw_os_error().is_none() {
        return explain(dir, error);
    }
    let uid = geteuid().as_raw();
    format!(
        "{error}; this process runs as {}, who may not create that directory. As root, run `install -d -o {uid} {}`",
        describe_user(uid),
        std::path::absolute(dir).as_deref().unwrap_or(dir).display()
    )
}

/// Returns an error of the same kind, with the text of [`explain`].
pub fn explained(path: &Path, error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            io::Error::new(error.kind(), explain(path, &error))
        }
        _ => error,
    }
}

/// Returns the user who owns `dir`, if this process runs as root and the owner is someone else.
pub fn other_owner(dir: &Path) -> Option<u32> {
    if !geteuid().is_root() {
        return None;
    }
    dir.metadata().ok().map(|found| found.uid()).filter(|uid| *uid != 0)
}

/// Describes a user, such as `bristlecone (uid 999)`, or `uid 999` if it has no name.
pub fn describe_user(uid: u32) -> String {
    match User::from_uid(Uid::from_raw(uid)) {
        Ok(Some(user)) => format!("{} (uid {uid})", user.name),
        Ok(None) | Err(_) => format!("uid {uid}"),
    }
}

/// If this process runs as root, gives a file or directory that it has just created to the owner of the directory
/// around it. `parent` returns the metadata of that directory.
///
/// Errors are ignored, because some file systems have no owners, and root in a container may be unable to change them.
pub fn inherit_owner(created: &File, parent: impl FnOnce() -> io::Result<Metadata>) {
    if geteuid().is_root()
        && let Ok(parent) = parent()
        && parent.uid() != 0
    {
        drop(fchown(created, Some(parent.uid()), Some(parent.gid())));
    }
}

/// If this process runs as root and `dir` belongs to another user, gives that user what root owns of the entries
/// `names` and their contents. Missing entries are skipped.
///
/// That user controls the directory, so symbolic links are not followed, and files with several names are skipped.
///
/// # Errors
/// An entry cannot be opened or changed. The message names the command that does it.
pub fn hand_over(dir: &Path, names: &[&str]) -> io::Result<()> {
    let Some(uid) = other_owner(dir) else {
        return Ok(());
    };
    let outcome = File::open(dir).and_then(|opened| {
        let owner = opened.metadata()?;
        names
            .iter()
            .try_for_each(|name| hand_over_entry(&opened, OsStr::new(name), &owner, DEPTH_MAX))
    });
    outcome.map_err(|error| {
        let dir = dir.display();
        let owner = describe_user(uid);
        let text = format!("cannot give the files in {dir} to its owner, {owner}: {error}; run `chown -R {uid} {dir}`");
        io::Error::new(error.kind(), text)
    })
}

fn hand_over_entry(dir: &File, name: &OsStr, owner: &Metadata, depth: usize) -> io::Result<()> {
    // Look before opening, because opening a device can have effects.
    let kind = match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(()),
        status => FileType::from_raw_mode(status?.st_mode),
    };
    if !matches!(kind, FileType::RegularFile | FileType::Directory) {
        return Ok(());
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let entry = match openat(dir, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        opened => File::from(opened?),
    };

    let found = entry.metadata()?;
    if found.is_dir() && depth > 0 {
        for child in Dir::read_from(&entry)? {
            let child = child?;
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            if name != "." && name != ".." {
                hand_over_entry(&entry, name, owner, depth - 1)?;
            }
        }
    }
    if found.uid() == 0 && (found.is_dir() || found.nlink() == 1) {
        fchown(&entry, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}

/// Returns what to do about an error of this kind, if it is about permissions.
pub(crate) fn remedy(path: &Path, kind: ErrorKind) -> Option<String> {
    match kind {
        ErrorKind::PermissionDenied => remedy_for_denial(&std::path::absolute(path).ok()?),
        ErrorKind::ReadOnlyFilesystem => remedy_for_read_only(&std::path::absolute(path).ok()?),
        _ => None,
    }
}

fn remedy_for_denial(path: &Path) -> Option<String> {
    // If the path is missing or out of reach, the last directory that can be reached has denied access.
    let (obstacle, found) = path
        .ancestors()
        .find_map(|ancestor| Some((ancestor, ancestor.metadata().ok()?)))?;
    let uid = geteuid().as_raw();
    let facts = format!(
        "this process runs as {}, and {} belongs to {} with mode {:03o}",
        describe_user(uid),
        obstacle.display(),
        describe_user(found.uid()),
        found.mode() & 0o777
    );

    let needed_mode = if found.is_dir() { 0o700 } else { 0o600 };
    let advice = if is_shared(obstacle) && found.is_dir() {
        let own = own_directory(path, obstacle);
        format!(
            "Use a directory of its own, which root can create with `install -d -o {uid} {}`",
            own.display()
        )
    } else if found.uid() == uid && found.mode() & needed_mode != needed_mode {
        format!("Run `chmod u+rwX {}`", obstacle.display())
    } else {
        let command = format!("`chown -R {uid} {}`", extent_of_fix(obstacle, uid).display());
        match found.uid() {
            owner if owner == uid => format!("As root, run {command}, and check for a policy such as SELinux"),
            0 => format!("As root, run {command}"),
            _ => format!("Run this command as the owner. If no node runs as that user, run {command} as root"),
        }
    };
    Some(format!("{facts}. {advice}"))
}

fn remedy_for_read_only(path: &Path) -> Option<String> {
    let existing = path.ancestors().find(|ancestor| ancestor.is_dir())?;
    let dir = if is_shared(existing) {
        own_directory(path, existing)
    } else {
        existing.to_owned()
    };
    Some(format!(
        "mount a writable volume at {0}. Under systemd, the directory must exist, and the unit needs \
         `ReadWritePaths={0}`: add that with `systemctl edit bristlecone`",
        dir.display()
    ))
}

/// Returns what has to change its owner. A stray entry in the user's directory, or a lock file, is rarely the only one,
/// so one command should fix the whole directory.
fn extent_of_fix(obstacle: &Path, uid: u32) -> &Path {
    let belongs_to_user = |path: &Path| path.metadata().is_ok_and(|found| found.uid() == uid);
    match obstacle.parent() {
        Some(parent) if is_shared(parent) || belongs_to_user(obstacle) => obstacle,
        Some(parent) if belongs_to_user(parent) || obstacle.ends_with("LOCK") => parent,
        Some(_) | None => obstacle,
    }
}

fn is_shared(dir: &Path) -> bool {
    SHARED.iter().any(|shared| dir == Path::new(shared))
        || dir.parent() == Some(Path::new("/home"))
        || (dir.starts_with("/etc") && !dir.starts_with("/etc/bristlecone"))
}

/// Suggests a directory for `path`, which is in the `shared` one. That is `path` itself, if it looks like a directory
/// that only has to be created.
fn own_directory(path: &Path, shared: &Path) -> PathBuf {
    if path.extension().is_none() && matches!(path.try_exists(), Ok(false)) {
        path.to_owned()
    } else if shared.starts_with("/var") && shared != Path::new("/var") {
        shared.join("bristlecone")
    } else {
        PathBuf::from("/srv/bristlecone")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_directory_keeps_its_owner() {
        let denied = |path: &str| explain(Path::new(path), &Errno::ACCESS.into());
        let missing = denied("/var/no-such-directory");
        assert!(missing.contains("belongs to root (uid 0)"), "{missing}");
        assert!(missing.ends_with(" /var/no-such-directory`"), "{missing}");
        for text in [missing, denied("/etc/no-such.key"), denied("/var/log/no-such.log")] {
            assert!(text.contains("`install -d -o ") && !text.contains("chown"), "{text}");
        }
    }

    #[test]
    fn a_missing_directory_is_created_instead_of_taking_over_its_parent() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("backups");
        let text = explain_directory(&dir, &Errno::ACCESS.into());
        assert!(text.ends_with(&format!(" {}`", dir.display())), "{text}");
        assert!(text.contains("`install -d -o ") && !text.contains("chown"), "{text}");
    }

    #[test]
    fn an_error_is_explained_once_and_keeps_its_kind() {
        let path = Path::new("/var/no-such-directory");
        let error = explained(path, Errno::ROFS.into());
        assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
        assert!(error.to_string().contains("`ReadWritePaths=/var/no-such-directory`"));
        assert_eq!(explain(path, &error), error.to_string());
    }
}
