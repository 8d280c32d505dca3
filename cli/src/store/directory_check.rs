//! Checks an embedded store for `einmal doctor`. Its database is never opened, because that would write to the files
//! and keep a worker from starting.

use std::path::Path;

use anyhow::Result;
use einmal::check::{Finding, with_skipped};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, check_file_system};

use super::has_store;
use crate::args::EngineArg;
use crate::doctor::Checked;

pub(super) async fn check(path: &Path, engine: EngineArg) -> Result<Checked> {
    let path = std::path::absolute(path)?;
    let mut findings = vec![match engine {
        EngineArg::Sled => {
            EmbeddedStore::<einmal::store::sled::Sled>::check_directory(&EmbeddedConfig::new(&path)?)
        }
        #[cfg(feature = "fjall")]
        EngineArg::Fjall => einmal::FjallStore::check_directory(&EmbeddedConfig::new(&path)?),
    }];
    if findings.iter().any(Finding::is_failure) {
        findings = with_skipped(findings, &["permissions", "capacity", "file_system", "contents"]);
        return Ok((path.display().to_string(), findings));
    }
    // A worker creates the store in the nearest directory that exists. A dangling link prevents that.
    let nearest = path.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(&path);
    #[cfg(unix)]
    findings.extend([permissions(&path, nearest), capacity(&path, nearest)]);
    #[cfg(not(unix))]
    findings
        .extend(["permissions", "capacity"].map(|check| Finding::unchecked(check, "this needs Unix", "")));
    findings.push(check_file_system(nearest));
    findings.push(Finding::unchecked(
        "storage",
        "the lifetime of the volume and the worker's limits are not visible from here",
        "make sure that the volume outlives the pod or the machine, and has space for `max_bytes`",
    ));
    if has_store(&path) {
        #[cfg(unix)]
        findings
            .push(worker(&path).await.unwrap_or_else(|error| Finding::from_store_error("worker", &error)));
        let fix = "to look for damage, run `einmal verify` on the directory while no worker runs";
        findings.push(Finding::unchecked("contents", "opening the files would change them", fix));
    }
    Ok((path.display().to_string(), findings))
}

/// Checks all files of the store, or the directory in which a worker would create it.
#[cfg(unix)]
fn permissions(store: &Path, nearest: &Path) -> Finding {
    use rustix::fs::{Access, access};
    let mut paths = vec![nearest.to_owned()];
    while let Some(path) = paths.pop() {
        let search = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
        match access(&path, Access::READ_OK | Access::WRITE_OK | search) {
            Ok(()) => {}
            // A running worker removes old log files.
            Err(rustix::io::Errno::NOENT) if !path.is_symlink() => {}
            Err(error) => {
                let found = format!("this user can't write to {}: {error}", path.display());
                let fix = "run this command as the worker's user, and give that user a writable volume";
                return Finding::failed("permissions", found, fix);
            }
        }
        if path == store || path.starts_with(store) && !path.is_symlink() {
            let entries = std::fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path());
            paths.extend(entries.filter(|entry| !entry.ends_with("lost+found")));
        }
    }
    Finding::passed("permissions", "this user may write the store's files")
}

#[cfg(unix)]
fn capacity(store: &Path, nearest: &Path) -> Finding {
    // A file system without a limit on inodes reports a total of 0.
    if rustix::fs::statvfs(nearest).is_ok_and(|volume| volume.f_files > 0 && volume.f_favail == 0) {
        return Finding::failed(
            "capacity",
            "the volume has no free inode",
            "delete files or enlarge the volume",
        );
    }
    einmal::store::embedded::check_capacity(store)
}

/// Asks the worker that has the store open, if there is one.
#[cfg(unix)]
async fn worker(path: &Path) -> Result<Finding, einmal::StoreError> {
    let Some(store) = einmal::store::embedded::SocketStore::connect(path).await? else {
        let fix = "make sure that no process without a socket has it open, and that it is below `max_keys`";
        return Ok(Finding::unchecked("worker", "no worker responds on the store's socket", fix));
    };
    let stats = einmal::DedupStore::stats(&store).await?;
    let found = format!("a worker has the store open (keys: {})", stats.keys);
    if stats.keys_left == Some(0) {
        return Ok(Finding::failed(
            "worker",
            format!("{found}, and refuses new IDs"),
            "raise `max_keys` and `max_keys_per_scope`, or remove old IDs with `einmal expire`",
        ));
    }
    // As in `einmal stats`, this stores a short-lived request, because an idle worker does not report otherwise.
    let reports = match einmal::operator::Operator::new(store).workers().await {
        Ok(reports) => reports,
        Err(error) => {
            return Ok(Finding::unchecked(
                "worker",
                format!("{found}, but its health can't be read: {error}"),
                "",
            ));
        }
    };
    Ok(match reports.iter().find(|report| !report.degraded && !report.troubles.is_empty()) {
        Some(report) => Finding::warning(
            "worker",
            format!("{found}, but {:?} is not ready: {}", report.scope.as_str(), report.troubles.join("; ")),
            "fix the cause; `einmal stats` lists the health issues of all workers",
        ),
        None => Finding::passed("worker", format!("{found}, and must stop before the next one starts")),
    })
}
