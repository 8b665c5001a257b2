//! Reads the resource usage of other processes, so that a benchmark can report what the server consumes.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

/// Returns the child pids of every process.
pub fn children() -> HashMap<u32, Vec<u32>> {
    let mut children: HashMap<u32, Vec<u32>> = HashMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // The parent's pid is the second field after the process name.
        if let Some(parent) = stat(pid).and_then(|fields| fields.get(1)?.parse().ok()) {
            children.entry(parent).or_default().push(pid);
        }
    }
    children
}

/// Returns the fields of `/proc/PID/stat` that follow the process name, which may contain spaces.
fn stat(pid: u32) -> Option<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = text.rsplit_once(')')?;
    Some(fields.split_whitespace().map(str::to_string).collect())
}

/// Returns the user and system time of a process and its reaped children.
pub fn cpu(pid: u32) -> Option<Duration> {
    // Fields 14 to 17 of proc(5): utime, stime, cutime, cstime.
    let fields = stat(pid)?;
    let ticks: u64 = fields
        .get(11..15)?
        .iter()
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    let per_second = rustix::param::clock_ticks_per_second();
    Some(Duration::from_secs_f64(ticks as f64 / per_second as f64))
}

/// Returns the largest resident size that a process has had, in bytes.
pub fn peak_memory(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    // The value is in KiB.
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
