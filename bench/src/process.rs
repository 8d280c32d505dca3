//! What this process has used.

/// Seconds of CPU that this process has used so far, all threads, user and system; `None` where there is no
/// `/proc`. Linux counts them in hundredths for programs.
#[must_use]
pub fn cpu() -> Option<f64> {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Some(std::time::Duration::try_from(used).ok()?.as_secs_f64())
}

/// A line of `/proc/self/status`, in KiB; `None` where there is no such file.
#[must_use]
pub fn memory(field: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}
