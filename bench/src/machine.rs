//! The machine that it was measured on.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use sysinfo::{CpuRefreshKind, Disks, MemoryRefreshKind, RefreshKind, System};

use crate::now;

/// What has to be known of it to read a number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Machine {
    cores: usize,
    cpu: String,
    kernel: String,
    memory_gib: u64,
    filesystem: String,
    rustc: String,
    /// Of an append of 64 bytes, in microseconds.
    fdatasync_p50_us: f64,
    /// Of one minute, before anything was measured: what else the machine had to do.
    load: f64,
}

impl Machine {
    /// Looks at this one, and times the disk that `dir` is on.
    ///
    /// # Errors
    /// When nothing can be written to `dir`.
    pub fn look(dir: &Path) -> Result<Self> {
        let wanted = RefreshKind::nothing().with_cpu(CpuRefreshKind::nothing());
        let system = System::new_with_specifics(wanted.with_memory(MemoryRefreshKind::everything()));
        let rustc = Command::new("rustc").arg("--version").output().map(|output| output.stdout);
        Ok(Self {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            cpu: system.cpus().first().map(|cpu| cpu.brand().to_owned()).unwrap_or_default(),
            kernel: System::kernel_long_version(),
            memory_gib: system.total_memory() >> 30,
            filesystem: filesystem(dir)?,
            rustc: String::from_utf8_lossy(&rustc.unwrap_or_default()).trim().to_owned(),
            fdatasync_p50_us: fdatasync(dir)?,
            load: System::load_average().one,
        })
    }

    /// Whether there was more other work than the machine has cores: then times say little, and only CPU a message
    /// can be compared.
    #[must_use]
    #[allow(clippy::cast_precision_loss, reason = "a handful")]
    pub fn is_busy(&self) -> bool {
        self.load > self.cores as f64
    }

    /// In one line.
    #[must_use]
    pub fn text(&self) -> String {
        let Self { cores, cpu, kernel, memory_gib, filesystem, rustc, fdatasync_p50_us, load } = self;
        format!(
            "{cores} cores ({cpu}), {memory_gib} GiB, {kernel}, {filesystem}, {rustc}; fdatasync of a 64-byte \
             append p50 {fdatasync_p50_us:.0} µs; load before the run {load:.1}"
        )
    }
}

/// The kind of the mount that `dir` is in.
fn filesystem(dir: &Path) -> Result<String> {
    let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
    let disks = Disks::new_with_refreshed_list();
    let around = disks.iter().filter(|disk| dir.starts_with(disk.mount_point()));
    let nearest = around.max_by_key(|disk| disk.mount_point());
    Ok(nearest.map_or("unknown".into(), |disk| disk.file_system().to_string_lossy().into_owned()))
}

fn fdatasync(dir: &Path) -> Result<f64> {
    let place = tempfile::tempdir_in(dir)?;
    let mut file = OpenOptions::new().create(true).append(true).open(place.path().join("log"))?;
    let mut times = Vec::new();
    for _ in 0..500 {
        let began = now();
        file.write_all(&[7; 64])?;
        file.sync_data()?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    times.sort_by(f64::total_cmp);
    times.get(times.len() / 2).copied().context("nothing was timed")
}
