//! The embedded store on [fjall](https://docs.rs/fjall): an LSM tree behind a journal.
//!
//! What shapes it: a write is durable when the journal is synced; the rest happens on threads of fjall's own,
//! where a failure shows only at the next write.

mod integrity;
mod disk;
mod open;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use super::embedded::disk::Database;
use super::embedded::engine::Sealed;
use super::embedded::{BaseConfig, EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, EmbeddedTx, EmbeddedView};
use crate::error::StoreError;

pub use super::embedded::{Durability, WritePoint};

/// An embedded store on fjall.
///
/// What its [log](EmbeddedConfigBuilder::log_bytes) holds becomes a table of fjall's at once, without fjall's own
/// journal. That one shows 64 MiB from the first moment on, and takes next to nothing.
///
/// Of the newest journal a last batch that was not finished is cut off when the store is
/// [opened](EmbeddedStore::open), if nothing in it was ever answered. Any other damage to a journal is an error,
/// and it is left as it is.
pub type FjallStore = EmbeddedStore<Fjall>;

/// The settings of a [`FjallStore`].
pub type FjallConfig = EmbeddedConfig<Fjall>;

/// Makes a [`FjallConfig`].
pub type FjallConfigBuilder = EmbeddedConfigBuilder<Fjall>;

/// The handler's side of a [`FjallStore`]'s transaction.
pub type FjallTx = EmbeddedTx;

/// Reads one of the user's trees in a [`FjallStore`].
pub type FjallView = EmbeddedView;

/// Names fjall as an [`EmbeddedStore`]'s database.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Fjall;

impl Sealed for Fjall {
    const NAME: &'static str = "fjall";

    const LOG_BYTES: u64 = 16 << 20;

    fn exists(path: &Path) -> bool {
        open::exists(path)
    }

    fn open(base: &BaseConfig) -> Result<Arc<dyn Database>, StoreError> {
        Ok(Arc::new(open::open(base)?))
    }

    fn open_store(config: FjallConfig) -> Result<FjallStore, StoreError> {
        EmbeddedStore::open_on_current_thread(config)
    }
}
