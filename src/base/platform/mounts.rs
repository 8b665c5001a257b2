//! Judges whether the files in a directory can last, from the mount that holds it. Backups, archives, the check of the
//! data directory at startup and `doctor` all use this module.
//!
//! # Contract
//! A directory for copies of the data is compared with the data directory. It is at fault only if it would be lost
//! sooner than the data, because a data directory that cannot last is reported separately. Without
//! `/proc/self/mountinfo`, no mount is at fault. All public functions that take a path block on the file system.

use std::path::{Component, Path, PathBuf};

/// Why the files in a directory cannot last. The variants are ordered from the shortest life to the longest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impermanence {
    /// The `/tmp` or `/var/tmp` of a systemd service with `PrivateTmp`.
    PrivateTmp,
    /// tmpfs or ramfs.
    Memory,
    /// The writable layer of a container.
    ContainerLayer,
    /// A Docker or Podman volume without a name.
    AnonymousVolume,
}

/// What to do about a directory for backups or archives. The text continues a sentence that starts with its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing is known against it.
    Fine,
    /// Use it, and tell the operator who chooses it.
    Note(String),
    /// Use it, and report it as a problem for as long as it is in use.
    Warn(String),
    /// Do not begin to use it. If it is in use already, report it as a problem.
    Refuse(String),
}

/// A line of `/proc/self/mountinfo`.
#[derive(Debug)]
struct Mount<'a> {
    /// The file system's device, as `MAJOR:MINOR`.
    device: &'a str,
    /// The directory of the file system that is mounted.
    root: &'a str,
    point: PathBuf,
    file_system: &'a str,
    source: &'a str,
}

/// Returns why the files in `dir` cannot last, if that is so. `dir` need not exist.
pub fn impermanence(dir: &Path) -> Option<Impermanence> {
    mount_of(&read_mounts(), &resolve(dir))?.impermanence()
}

/// Judges `dir` as a place for copies of the data in `data_dir`, which is `None` for a node that keeps its data in
/// memory. Neither directory needs to exist.
pub fn judge_copies(dir: &Path, data_dir: Option<&Path>) -> Verdict {
    judge(&read_mounts(), &resolve(dir), data_dir.map(resolve).as_deref())
}

impl Impermanence {
    /// Says what loses the files, and what to do. The text continues a sentence that starts with the directory's name.
    pub fn describe(self) -> &'static str {
        match self {
            Self::PrivateTmp => {
                "is in the service's private temporary directory, which systemd deletes when the service stops; use a \
                 directory outside /tmp and /var/tmp"
            }
            Self::Memory => "is in memory, so a reboot loses it; use a directory on a disk",
            Self::ContainerLayer => {
                "is in the container's own layer, so replacing the container loses it; mount a named volume or a \
                 directory of the host there"
            }
            Self::AnonymousVolume => {
                "is on an anonymous volume, which a new container does not get after `docker compose down` or `docker \
                 rm`; mount a named volume or a directory of the host there"
            }
        }
    }
}

impl Verdict {
    /// Returns the text to report while the directory is in use, if there is any.
    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Fine | Self::Note(_) => None,
            Self::Warn(text) | Self::Refuse(text) => Some(text),
        }
    }
}

fn judge(mounts: &str, dir: &Path, data_dir: Option<&Path>) -> Verdict {
    if data_dir.is_some_and(|data_dir| dir.starts_with(data_dir)) {
        let text =
            "is inside the data directory, which is erased when a node is replaced; choose a location outside it";
        return Verdict::Refuse(text.to_owned());
    }
    let Some(mount) = mount_of(mounts, dir) else {
        return Verdict::Fine;
    };
    let data = data_dir.and_then(|data_dir| mount_of(mounts, data_dir));

    let Some(flaw) = mount.impermanence() else {
        if data.is_some_and(|data| data.device == mount.device) {
            let text = "is on the same file system as the data directory, so the loss of that disk loses both; copy it \
                        to another machine, or use an object store";
            return Verdict::Note(text.to_owned());
        }
        return Verdict::Fine;
    };

    let text = flaw.describe().to_owned();
    if !data.is_some_and(|data| data.outlasts(flaw)) {
        return Verdict::Note(text);
    }
    match flaw {
        Impermanence::PrivateTmp | Impermanence::ContainerLayer => Verdict::Refuse(text),
        Impermanence::Memory | Impermanence::AnonymousVolume => Verdict::Warn(text),
    }
}

impl<'a> Mount<'a> {
    /// Parses a line such as `36 35 98:0 /root /point rw master:1 - ext4 /dev/sda1 rw`. See `proc_pid_mountinfo(5)`.
    fn parse(line: &'a str) -> Option<Self> {
        let (mount, origin) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(2);
        let mut origin = origin.split(' ');
        Some(Self {
            device: mount.next()?,
            root: mount.next()?,
            point: unescape(mount.next()?).into(),
            file_system: origin.next()?,
            source: origin.next()?,
        })
    }

    fn impermanence(&self) -> Option<Impermanence> {
        let names: Vec<&str> = self.root.split('/').collect();
        let is_generated = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        if names.iter().any(|name| name.starts_with("systemd-private-")) {
            return Some(Impermanence::PrivateTmp);
        }
        match (self.file_system, names.as_slice()) {
            ("tmpfs" | "ramfs" | "devtmpfs", _) => Some(Impermanence::Memory),
            ("overlay" | "fuse.fuse-overlayfs", _) => Some(Impermanence::ContainerLayer),
            // These storage drivers keep a container's layer in a plain directory.
            (_, [.., "btrfs", "subvolumes", id] | [.., "vfs", "dir", id]) if is_generated(id) => {
                Some(Impermanence::ContainerLayer)
            }
            (_, [.., id, "_data"]) if is_generated(id) => Some(Impermanence::AnonymousVolume),
            _ => None,
        }
    }

    /// Returns whether this mount is known to last longer than one with `flaw`.
    fn outlasts(&self, flaw: Impermanence) -> bool {
        // A loop device lasts as long as its image file, which may be anywhere.
        !self.source.starts_with("/dev/loop") && self.impermanence().is_none_or(|own| own > flaw)
    }
}

/// Returns the mount that holds `path`. Of several mounts at one point, the last hides the others.
fn mount_of<'a>(mounts: &'a str, path: &Path) -> Option<Mount<'a>> {
    mounts
        .lines()
        .filter_map(Mount::parse)
        .filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.as_os_str().len())
}

fn unescape(field: &str) -> String {
    field
        .replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
}

fn read_mounts() -> String {
    let bytes = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns an absolute path without `..`, and without symbolic links in the part that exists.
fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    for component in absolute.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        if let Ok(real) = resolved.canonicalize() {
            resolved = real;
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: &str = "\
26 32 0:24 / /proc rw,relatime - proc proc rw
32 2 8:1 / / rw,relatime shared:1 master:2 - ext4 /dev/sda1 rw
33 32 0:30 / /run rw - tmpfs tmpfs rw,mode=755
34 32 8:1 /var/tmp/systemd-private-1f-bristlecone.service-Ab/tmp /var/tmp rw - ext4 /dev/sda1 rw
35 32 0:31 / /mnt/my\\040disk rw - tmpfs tmpfs rw
36 35 8:17 / /mnt/my\\040disk rw - xfs /dev/sdb1 rw
37 32 7:0 / /mnt/image rw - ext4 /dev/loop0 rw
";

    fn container() -> String {
        let id = "0123456789abcdef".repeat(4);
        format!(
            "1 0 0:50 / / rw - overlay overlay rw,lowerdir=/a,upperdir=/b\n\
             2 1 8:1 /var/lib/docker/volumes/app_data/_data /named rw - ext4 /dev/sda1 rw\n\
             3 1 8:1 /var/lib/docker/volumes/{id}/_data /docker rw - ext4 /dev/sda1 rw\n\
             4 1 8:1 /a/.local/share/containers/storage/volumes/{id}/_data /podman rw - ext4 /dev/sda1 rw\n\
             5 1 0:51 / /dev/shm rw - tmpfs shm rw\n"
        )
    }

    #[test]
    fn a_directory_is_at_fault_only_if_it_is_lost_sooner_than_the_data() {
        let container = container();
        let container = container.as_str();
        for (mounts, dir, data_dir, expected) in [
            (SERVICE, "/data/backups", "/data", "Refuse(\"is inside the data"),
            (SERVICE, "/var/tmp/x", "/data", "Refuse(\"is in the service's private"),
            (SERVICE, "/run/x", "/data", "Warn(\"is in memory"),
            (SERVICE, "/run/x", "/run/data", "Note(\"is in memory"),
            (SERVICE, "/run/x", "/mnt/image/data", "Note(\"is in memory"),
            (SERVICE, "/data-backups", "/data", "Note(\"is on the same file system"),
            (SERVICE, "/mnt/my disk/x", "/data", "Fine"),
            (container, "/backups", "/named", "Refuse(\"is in the container's"),
            (container, "/backups", "/docker", "Refuse(\"is in the container's"),
            (container, "/backups", "/data", "Note(\"is in the container's"),
            (container, "/docker/x", "/named", "Warn(\"is on an anonymous"),
            (container, "/podman", "/named", "Warn(\"is on an anonymous"),
            (container, "/dev/shm/x", "/data", "Warn(\"is in memory"),
            (container, "/named", "/data", "Fine"),
            ("", "/backups", "/data", "Fine"),
        ] {
            let verdict = format!("{:?}", judge(mounts, Path::new(dir), Some(Path::new(data_dir))));
            assert!(verdict.starts_with(expected), "{dir} for {data_dir}: {verdict}");
        }
        assert_eq!(judge(container, Path::new("/backups"), None).problem(), None);
    }

    #[test]
    fn a_link_does_not_hide_the_data_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let data = dir.path().join("data");
        std::fs::create_dir(&data).expect("created");
        std::os::unix::fs::symlink(&data, dir.path().join("link")).expect("linked");
        let verdict = judge_copies(&dir.path().join("link/not/yet"), Some(&data));
        assert!(matches!(verdict, Verdict::Refuse(_)), "{verdict:?}");
    }
}
