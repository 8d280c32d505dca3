//! The embedded store on [fjall](https://docs.rs/fjall), an LSM-tree database.
//!
//! Tables are written and compacted on background threads, and a failure there is reported only by the next write.

mod compactor;
mod disk;
mod garbage;
mod integrity;
mod open;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use super::embedded::disk::Database;
use super::embedded::engine::Sealed;
use super::embedded::{
    BaseConfig, EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, EmbeddedTx, EmbeddedView,
};
use crate::error::StoreError;

#[doc(no_inline)]
pub use super::embedded::Durability;

/// An embedded store on fjall.
///
/// The contents of the store's [write-ahead log](EmbeddedConfigBuilder::log_bytes) are flushed directly into fjall's
/// tables, bypassing fjall's own journal. That journal file has an apparent size of 64 MiB from the start, but uses
/// almost no disk space.
///
/// If a flush or a compaction fails, the store refuses all calls from the next write until a restart.
///
/// # Examples
///
/// ```
/// use einmal::{FjallConfig, FjallStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let directory = tempfile::tempdir()?;
/// let store = FjallStore::open(FjallConfig::new(directory.path())?).await?;
/// // Pass clones of the store to your workers, and close it after they have stopped.
/// store.close().await?;
/// # Ok(())
/// # }
/// ```
pub type FjallStore = EmbeddedStore<Fjall>;

/// The settings of a [`FjallStore`].
///
/// # Examples
///
/// ```
/// use einmal::{Durability, FjallConfig};
///
/// let config = FjallConfig::builder("data/einmal")
///     .durability(Durability::Fsync)
///     .cache_bytes(64 * 1024 * 1024)
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub type FjallConfig = EmbeddedConfig<Fjall>;

/// A builder for [`FjallConfig`].
pub type FjallConfigBuilder = EmbeddedConfigBuilder<Fjall>;

/// An inbox transaction of a [`FjallStore`].
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure, FjallStore, FjallTx, Reply, TxHandler};
///
/// struct Book;
///
/// #[async_trait::async_trait]
/// impl TxHandler<FjallStore> for Book {
///     async fn handle(&self, context: Context, tx: &mut FjallTx) -> Result<Reply, Failure> {
///         // The ledger entry and the outcome are committed together.
///         tx.append("ledger", context.payload())?;
///         Ok(Reply::none())
///     }
/// }
/// ```
pub type FjallTx = EmbeddedTx;

/// A read-only view of a tree that handlers write to in a [`FjallStore`].
pub type FjallView = EmbeddedView;

/// The marker type that selects fjall as the database of an [`EmbeddedStore`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Fjall;

impl Sealed for Fjall {
    const NAME: &'static str = "fjall";

    const LOG_BYTES: u64 = 16 << 20;

    const DROPS_EXPIRED: bool = true;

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
