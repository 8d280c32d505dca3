//! The embedded store on [sled](https://docs.rs/sled): the default.
//!
//! The rule that shapes it: sled's `insert` is not durable, and its `flush` is not a sync.

mod disk;
mod repair;
mod open;
#[cfg(test)]
mod tests;
mod watchdog;

use std::path::Path;
use std::sync::Arc;

use super::embedded::disk::Database;
use super::embedded::engine::Sealed;
use super::embedded::{BaseConfig, EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, EmbeddedTx, EmbeddedView};
use crate::error::StoreError;

pub use super::embedded::{Durability, WritePoint};

/// An embedded store on sled.
///
/// Two things that [opening](EmbeddedStore::open) can do to the files are sled's: when it can't read its log
/// to the end it cuts off what comes after, so copy the directory before you try to save it; and a snapshot
/// that it has not finished is renamed to `einmal.aside.*`. A log in which single bytes are damaged is left as it is, and
/// [`export`](EmbeddedStore::export) mends it.
pub type SledStore = EmbeddedStore<Sled>;

/// The settings of a [`SledStore`].
pub type SledConfig = EmbeddedConfig<Sled>;

/// Makes a [`SledConfig`].
pub type SledConfigBuilder = EmbeddedConfigBuilder<Sled>;

/// The handler's side of a [`SledStore`]'s transaction.
pub type SledTx = EmbeddedTx;

/// Reads one of the user's trees in a [`SledStore`].
pub type SledView = EmbeddedView;

/// Names sled as an [`EmbeddedStore`]'s database.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Sled;

impl Sealed for Sled {
    const NAME: &'static str = "sled";

    const LOG_BYTES: u64 = 1 << 20;

    fn exists(path: &Path) -> bool {
        path.join("db").is_file() && path.join("conf").is_file()
    }

    fn repair(path: &Path) -> std::io::Result<u64> {
        open::repair(path)
    }

    fn open(base: &BaseConfig) -> Result<Arc<dyn Database>, StoreError> {
        Ok(Arc::new(open::open(base)?))
    }

    fn open_store(config: SledConfig) -> Result<SledStore, StoreError> {
        EmbeddedStore::open_on_current_thread(config)
    }
}
