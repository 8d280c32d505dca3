//! Checks a store's directory without opening its database, because opening writes to it.

use std::io::ErrorKind;
use std::path::Path;

use super::EmbeddedStore;
use super::config::EmbeddedConfig;
use super::disk_usage::{MIB, MIN_FREE_BYTES, SavedUsage};
use super::engine::Engine;
use super::file_system::free_bytes;
use super::journal;
use super::open::{CREATING_MARKER, UNFINISHED_MARKER, file_names};
use super::reserve::Reserve;
use crate::check::Finding;

const CHECK: &str = "directory";

impl<E: Engine> EmbeddedStore<E> {
    /// Checks that the directory contains a store of this engine, or that one can be created there.
    ///
    /// This reads only file names, so a worker may have the store open. [`verify`](Self::verify) reads the contents.
    ///
    /// ```
    /// # #[cfg(feature = "sled")] {
    /// use einmal::{SledConfig, SledStore};
    ///
    /// println!("{}", SledStore::check_directory(&SledConfig::new("billing-store")?));
    /// # }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn check_directory(config: &EmbeddedConfig<E>) -> Finding {
        let path = &config.base.path;
        let names = match file_names(path) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                let fix = "give the path of a directory that this user may read";
                return Finding::failed(CHECK, format!("the directory can't be read: {error}"), fix);
            }
        };
        let has = |marker: &str| names.iter().any(|name| name == marker);
        if has(UNFINISHED_MARKER) {
            Finding::failed(
                CHECK,
                "an import or a reset was interrupted",
                "empty the directory and run it again",
            )
        } else if has(CREATING_MARKER) || names.iter().all(|name| name == "lost+found") {
            Finding::passed(CHECK, "there is no store yet, so a worker will create an empty one")
        } else if E::exists(path) {
            Finding::passed(CHECK, format!("the directory contains a {} store", E::NAME))
        } else {
            let found = format!("the directory is not empty but has no complete {} database", E::NAME);
            Finding::failed(CHECK, found, "check the path and the engine, or restore a backup")
        }
    }
}

/// Checks the free space for the store in `path`, and whether its latest worker has reached a limit on disk space.
///
/// ```
/// println!("{}", einmal::store::embedded::check_capacity("billing-store".as_ref()));
/// ```
pub fn check_capacity(path: &Path) -> Finding {
    const CHECK: &str = "capacity";
    const FIX: &str =
        "free space or enlarge the volume, because the store refuses new work before it is full";
    const LOW_BYTES: u64 = 256 * MIB;
    let path = std::path::absolute(path).unwrap_or_default();
    let Some(free) = path.ancestors().find(|ancestor| ancestor.exists()).and_then(free_bytes) else {
        return Finding::unchecked(CHECK, "the volume does not report its free space", "");
    };
    let found = format!("the volume has {} MiB free", free / MIB);
    if free < MIN_FREE_BYTES && !path.join(journal::FILE_NAME).exists() {
        Finding::failed(CHECK, format!("{found}, but a new store needs {} MiB", MIN_FREE_BYTES / MIB), FIX)
    } else if let Some(limit) = SavedUsage::read(&path).reached {
        // A failure could keep the worker from starting, and only the worker can drain the store.
        let found =
            format!("the store refused new work at its last check, because {}; {found}", limit.problem());
        Finding::warning(CHECK, found, limit.fix())
    } else if free.saturating_add(Reserve::new(&path).measure()) < MIB {
        Finding::failed(CHECK, found, FIX)
    } else if free < LOW_BYTES {
        Finding::warning(CHECK, found, FIX)
    } else {
        Finding::passed(CHECK, found)
    }
}
