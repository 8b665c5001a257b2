//! What the operating system says about this process.

use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Lets this process have as many files and connections open as the system allows it, and says how many. What it begins
/// with is 1,024 mostly, for the sake of programs that use `select`.
pub fn raise_open_files() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).is_ok();
    let files = if raised { limit.maximum } else { limit.current };
    files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX))
}

/// Bytes of memory in use (resident), 0 where it cannot be told.
pub fn resident_bytes() -> u64 {
    let Ok(statm) = std::fs::read_to_string("/proc/self/statm") else { return 0 };
    let pages: u64 = statm.split_ascii_whitespace().nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    pages * rustix::param::page_size() as u64
}

/// Bytes of memory that this process may have: the control group's limit, or the machine's memory; 0 where
/// it cannot be told.
pub fn machine_memory_bytes() -> u64 {
    cgroup_memory_bytes().unwrap_or_else(physical_memory_bytes)
}

/// The memory limit of this process's control group (version 1 or 2) or of one above it, in bytes; `None` if there is
/// none below the machine's memory.
pub fn cgroup_memory_bytes() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let limit = cgroup_limit(&read(Path::new("/proc/self/cgroup"))?, read)?;
    (limit < physical_memory_bytes()).then_some(limit)
}

fn physical_memory_bytes() -> u64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kibibytes: u64 = total.and_then(|rest| rest.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0);
    kibibytes * 1024
}

/// The smallest limit on the way from the process's group to the root. In a container the group's own directory is
/// often mounted as the root, and the directories that its path names do not exist.
fn cgroup_limit(memberships: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        groups.filter_map(|group| read(&Path::new(root).join(group).join(file))?.trim().parse::<u64>().ok()).min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(memberships, |path| {
            let file = files.iter().find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn the_tightest_control_group_counts() {
        let nested = [("a/b/memory.max", "max"), ("a/memory.max", "700"), ("memory.max", "900")];
        assert_eq!(limit("0::/a/b\n", &nested), Some(700));
        assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
        let first_version = "5:cpu,cpuacct:/x\n4:memory:/pod/one\n0::/\n";
        assert_eq!(limit(first_version, &[("memory/pod/one/memory.limit_in_bytes", "512")]), Some(512));
        assert_eq!(limit(first_version, &[("memory/memory.limit_in_bytes", "256")]), Some(256), "in a container");
    }
}
