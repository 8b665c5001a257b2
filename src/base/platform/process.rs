//! Resource limits, CPU pressure and memory use of this process, as the operating system reports them.

use std::cell::Cell;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The shortest period over which [`cpu_pressure`] is measured.
const PRESSURE_PERIOD: Duration = Duration::from_millis(100);

/// The resources that this process uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// User and system time since the start.
    pub cpu: Duration,
    /// The number of threads.
    pub threads: u64,
    /// The size of the address space.
    pub virtual_bytes: u64,
    /// When the process started, relative to the machine's boot.
    started_after_boot: Duration,
}

/// Returns the current usage, or `None` on a system without `/proc`.
pub fn usage() -> Option<Usage> {
    parse_stat(
        &std::fs::read_to_string("/proc/self/stat").ok()?,
        rustix::param::clock_ticks_per_second(),
    )
}

/// Returns when this process started, as the time since the Unix epoch, or `None` on a system without `/proc`.
pub fn start_time() -> Option<Duration> {
    // The boot time moves when the clock is adjusted. Read it once, because a new start time looks like a restart.
    static STARTED: LazyLock<Option<Duration>> = LazyLock::new(|| {
        let stat = std::fs::read_to_string("/proc/stat").ok()?;
        let boot = stat
            .lines()
            .find_map(|line| line.strip_prefix("btime "))?
            .trim()
            .parse()
            .ok()?;
        Some(Duration::from_secs(boot) + usage()?.started_after_boot)
    });
    *STARTED
}

/// Returns how scarce CPU time has recently been for the calling thread, from 0 to 1. It is high if the thread is
/// rarely idle, or if it waits long for a core. It is 0 on a system without Linux's scheduler statistics.
pub fn cpu_pressure() -> f64 {
    thread_local! {
        static LAST: Cell<Option<(ThreadTimes, f64)>> = const { Cell::new(None) };
    }
    let last = LAST.get();
    let now = Instant::now();
    if let Some((_, pressure)) = last.filter(|(times, _)| now < times.at + PRESSURE_PERIOD) {
        return pressure;
    }
    let times = ThreadTimes::parse(
        &std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default(),
        now,
    );
    let pressure = last.map_or(0.0, |(before, _)| times.pressure_since(&before));
    LAST.set(Some((times, pressure)));
    pressure
}

/// For how long a thread had run, and had waited for a core, at one instant.
#[derive(Debug, Clone, Copy)]
struct ThreadTimes {
    at: Instant,
    running: Duration,
    waiting: Duration,
}

impl ThreadTimes {
    fn parse(schedstat: &str, at: Instant) -> Self {
        let mut fields = schedstat.split_ascii_whitespace().map_while(|field| field.parse().ok());
        let mut next = || Duration::from_nanos(fields.next().unwrap_or(0));
        Self {
            at,
            running: next(),
            waiting: next(),
        }
    }

    fn pressure_since(&self, before: &Self) -> f64 {
        let running = self.running.saturating_sub(before.running);
        let waiting = self.waiting.saturating_sub(before.waiting);
        if running.is_zero() {
            return 0.0;
        }
        let scale = |value: f64, low: f64, high: f64| ((value - low) / (high - low)).clamp(0.0, 1.0);
        let busy = (running + waiting).div_duration_f64(self.at.duration_since(before.at));
        // Some waiting is normal even on an idle machine, because a thread is often woken on its waker's core. So the
        // pressure rises from 0 to 1 as the waiting time goes from 50 % to 100 % of the running time, or as the thread
        // goes from 70 % to 95 % busy.
        scale(waiting.div_duration_f64(running), 0.5, 1.0).max(scale(busy, 0.7, 0.95))
    }
}

/// Raises the soft limit on open files to the hard limit, and returns the resulting limit. The initial soft limit is
/// usually 1,024, for compatibility with programs that use `select`.
pub fn raise_open_files() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            ..limit
        },
    )
    .is_ok();
    let files = if raised { limit.maximum } else { limit.current };
    files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX))
}

/// Returns the number of open files, or `None` if it is unknown. Reads a directory, so it may block.
pub fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// Returns the resident set size in bytes, or 0 if it is unknown.
pub fn resident_bytes() -> u64 {
    let Ok(statm) = std::fs::read_to_string("/proc/self/statm") else {
        return 0;
    };
    let pages: u64 = statm
        .split_ascii_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse().ok())
        .unwrap_or(0);
    pages * rustix::param::page_size() as u64
}

/// Returns the memory available to this process in bytes: the cgroup limit if there is one, or else the machine's
/// physical memory. Returns 0 if it is unknown.
pub fn machine_memory_bytes() -> u64 {
    cgroup_memory_bytes().unwrap_or_else(physical_memory_bytes)
}

/// Returns the smallest memory limit, in bytes, of this process's cgroup (v1 or v2) and its ancestors. Returns `None`
/// if there is no limit below the machine's physical memory.
pub fn cgroup_memory_bytes() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let limit = cgroup_limit(&read(Path::new("/proc/self/cgroup"))?, read)?;
    (limit < physical_memory_bytes()).then_some(limit)
}

fn parse_stat(stat: &str, ticks_per_second: u64) -> Option<Usage> {
    // The second field is the program's name in parentheses, which may contain spaces and parentheses itself.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    // Numbered as in proc_pid_stat(5). `fields` begins with field 3.
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let time = |ticks: u64| Duration::from_millis(ticks * 1000 / ticks_per_second.max(1));
    Some(Usage {
        cpu: time(field(14)? + field(15)?),
        threads: field(20)?,
        virtual_bytes: field(23)?,
        started_after_boot: time(field(22)?),
    })
}

/// Returns the machine's physical memory in bytes, or 0 if it is unknown.
pub fn physical_memory_bytes() -> u64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kibibytes: u64 = total
        .and_then(|rest| rest.trim().trim_end_matches(" kB").parse().ok())
        .unwrap_or(0);
    kibibytes * 1024
}

/// Returns the smallest limit on the path from the process's cgroup to the root. In a container, the cgroup's directory
/// is often mounted as the root, so the directories in its path may not exist.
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
        groups
            .filter_map(|group| {
                read(&Path::new(root).join(group).join(file))?
                    .trim()
                    .parse::<u64>()
                    .ok()
            })
            .min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_pressure_is_high_if_a_thread_is_busy_or_waits_for_a_core() {
        let start = Instant::now();
        let after_a_second = |schedstat| {
            let times = ThreadTimes::parse(schedstat, start + Duration::from_secs(1));
            format!("{:.1}", times.pressure_since(&ThreadTimes::parse("0 0 0", start)))
        };
        assert_eq!(after_a_second("400000000 100000000 9\n"), "0.0");
        assert_eq!(after_a_second("200000000 150000000 9\n"), "0.5");
        assert_eq!(after_a_second("100000000 300000000 9\n"), "1.0");
        assert_eq!(after_a_second("990000000 0 9\n"), "1.0");
        assert_eq!(after_a_second(""), "0.0");
    }

    fn limit(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(memberships, |path| {
            let file = files
                .iter()
                .find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn parses_the_stat_of_a_program_with_any_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 90 0 0 0 150 25 0 0 20 0 12 0 4200 8192 300";
        let cpu = Duration::from_millis(1_750);
        let started_after_boot = Duration::from_secs(42);
        assert_eq!(
            parse_stat(stat, 100),
            Some(Usage {
                cpu,
                threads: 12,
                virtual_bytes: 8192,
                started_after_boot
            })
        );
        assert_eq!(parse_stat("7 (a) S 1", 100), None);
    }

    #[test]
    fn uses_the_smallest_cgroup_limit() {
        let nested = [
            ("a/b/memory.max", "max"),
            ("a/memory.max", "700"),
            ("memory.max", "900"),
        ];
        assert_eq!(limit("0::/a/b\n", &nested), Some(700));
        assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
        let first_version = "5:cpu,cpuacct:/x\n4:memory:/pod/one\n0::/\n";
        assert_eq!(
            limit(first_version, &[("memory/pod/one/memory.limit_in_bytes", "512")]),
            Some(512)
        );
        assert_eq!(
            limit(first_version, &[("memory/memory.limit_in_bytes", "256")]),
            Some(256),
            "in a container"
        );
    }
}
