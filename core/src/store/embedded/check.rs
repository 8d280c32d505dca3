//! Checks a store's directory without opening its database, because opening writes to it.

use std::io::ErrorKind;

use super::EmbeddedStore;
use super::config::EmbeddedConfig;
use super::engine::Engine;
use super::open::{CREATING_MARKER, UNFINISHED_MARKER, file_names};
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
