//! What differs from one database to the next.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::EmbeddedStore;
use super::config::{BaseConfig, EmbeddedConfig};
use super::disk::Database;
use crate::error::StoreError;

/// A database that an [`EmbeddedStore`] keeps its entries in.
///
/// Sealed: what such a database must do is written for those who read Einmal, and may change.
pub trait Engine: Sealed {}

impl<E: Sealed> Engine for E {}

pub trait Sealed: Clone + Copy + fmt::Debug + Send + Sync + 'static {
    const NAME: &'static str;

    /// How much it is best given at once.
    const LOG_BYTES: u64;

    /// Whether the directory has the files without which there is no database of this kind.
    fn exists(path: &Path) -> bool;

    /// Sets right the damaged bytes of which a checksum tells what they were; how many.
    fn repair(_: &Path) -> std::io::Result<u64> {
        Ok(0)
    }

    /// Opens the database, or makes it. One try: [`Locked`](crate::StoreErrorKind::Locked) when somebody else
    /// has it open.
    fn open(base: &BaseConfig) -> Result<Arc<dyn Database>, StoreError>;

    /// Calls `EmbeddedStore::open_on_current_thread`. By that an unoptimised program finds the store compiled, and does not do it again.
    fn open_store(config: EmbeddedConfig<Self>) -> Result<EmbeddedStore<Self>, StoreError>;
}
