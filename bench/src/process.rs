//! Reads the resource usage of this process and of servers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the user and system CPU time of all threads of this process, in seconds.
#[must_use]
pub fn cpu_seconds() -> f64 {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    std::time::Duration::try_from(used).unwrap_or_default().as_secs_f64()
}

/// Returns the resident memory of this process in KiB, or `None` on a system without `/proc`.
#[must_use]
pub fn resident_kib() -> Option<u64> {
    field("/proc/self/status", "VmRSS:")
}

/// Returns the highest value that [`resident_kib`] has had.
#[must_use]
pub fn peak_kib() -> Option<u64> {
    field("/proc/self/status", "VmHWM:")
}

/// Returns the bytes that this process has written to disks, or `None` on a system without `/proc`.
#[must_use]
pub fn written_bytes() -> Option<u64> {
    field("/proc/self/io", "write_bytes:")
}

/// Returns the number of file descriptors of this process, or `None` on a system without `/proc`.
#[must_use]
pub fn open_files() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// Returns the disk space of the files below `dir`. It skips files that are deleted meanwhile.
#[must_use]
pub fn disk_bytes(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * 512 })
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(size).sum()
}

/// Returns the CPU time of a process and its children in seconds, including children that have exited.
#[must_use]
pub fn family_cpu_seconds(pid: u32) -> f64 {
    // There are 100 clock ticks per second.
    family(pid).map(|(_, ticks)| ticks).sum::<f64>() / 100.0
}

/// Returns the resident memory of a process and its children in KiB. Memory that they share counts once.
#[must_use]
pub fn family_kib(pid: u32) -> u64 {
    family(pid).filter_map(|(dir, _)| field(dir.join("smaps_rollup"), "Pss:")).sum()
}

/// Returns the directories in `/proc` of a process and its children, each with its CPU time in clock ticks.
fn family(pid: u32) -> impl Iterator<Item = (PathBuf, f64)> {
    let pid = pid.to_string();
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |process| {
        let (stat, pid) = (fs::read_to_string(process.path().join("stat")).ok()?, pid.as_str());
        // Counting from after the process name, field 2 is the parent's PID, and fields 12 to 15 are CPU times.
        let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let times =
            fields.get(11..15).filter(|_| process.file_name() == pid || fields.get(1) == Some(&pid))?;
        Some((process.path(), times.iter().flat_map(|time| time.parse::<f64>()).sum::<f64>()))
    })
}

fn field(file: impl AsRef<Path>, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}
