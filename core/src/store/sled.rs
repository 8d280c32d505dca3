//! The embedded store on [sled](https://docs.rs/sled), which is the default engine.
//!
//! sled's `insert` is not durable, and its `flush` is not a full sync, so this module syncs sled's file itself.

mod disk;
mod garbage;
mod open;
mod repair;
mod reverse;
mod small_store;
#[cfg(test)]
mod tests;
mod watchdog;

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

/// An embedded store on sled.
///
/// [Opening](EmbeddedStore::open) the store can modify its files in two ways:
///
/// - If sled cannot read its own log, the file `db`, to the end, it discards the rest. Copy the directory before you
///   try to recover a damaged store.
/// - A snapshot that sled did not finish writing is renamed to `einmal.aside.*`.
///
/// If only single bytes of the log are damaged, opening fails and leaves the log unchanged. Use
/// [`export`](EmbeddedStore::export) to recover the data.
///
/// # Examples
///
/// ```
/// use einmal::{SledConfig, SledStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let directory = tempfile::tempdir()?;
/// let store = SledStore::open(SledConfig::new(directory.path())?).await?;
/// // Pass clones of the store to your workers, and close it after they have stopped.
/// store.close().await?;
/// # Ok(())
/// # }
/// ```
pub type SledStore = EmbeddedStore<Sled>;

/// The settings of a [`SledStore`].
///
/// # Examples
///
/// ```
/// use einmal::{Durability, SledConfig};
///
/// let config = SledConfig::builder("data/einmal")
///     .durability(Durability::Fsync)
///     .cache_bytes(64 * 1024 * 1024)
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub type SledConfig = EmbeddedConfig<Sled>;

/// A builder for [`SledConfig`].
pub type SledConfigBuilder = EmbeddedConfigBuilder<Sled>;

/// An inbox transaction of a [`SledStore`].
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure, Reply, SledStore, SledTx, TxHandler};
///
/// struct Book;
///
/// #[async_trait::async_trait]
/// impl TxHandler<SledStore> for Book {
///     async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
///         // The ledger entry and the outcome are committed together.
///         tx.append("ledger", context.payload())?;
///         Ok(Reply::none())
///     }
/// }
/// ```
pub type SledTx = EmbeddedTx;

/// A read-only view of a tree that handlers write to in a [`SledStore`].
pub type SledView = EmbeddedView;

/// The marker type that selects sled as the database of an [`EmbeddedStore`].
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
