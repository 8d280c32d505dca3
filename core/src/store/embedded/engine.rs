//! The [`Engine`] trait, which covers the differences between the databases that an embedded store can run on.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::EmbeddedStore;
use super::config::{BaseConfig, EmbeddedConfig};
use super::disk::Database;
use crate::error::StoreError;

/// A database that an [`EmbeddedStore`] can run on.
///
/// This trait is sealed, because the requirements on a database are internal to Einmal and may change.
pub trait Engine: Sealed {}

impl<E: Sealed> Engine for E {}

pub trait Sealed: Clone + Copy + fmt::Debug + Send + Sync + 'static {
    const NAME: &'static str;

    /// The default for `log_bytes`: the amount of data that this database writes most efficiently in one flush.
    const LOG_BYTES: u64;

    /// Whether the database drops expired records of the compact format by itself, so that they need no index.
    const DROPS_EXPIRED: bool = false;

    /// Returns whether the directory contains the essential files of this kind of database.
    fn exists(path: &Path) -> bool;

    /// Repairs damaged bytes whose original value can be derived from a checksum, and returns their number.
    fn repair(_: &Path) -> std::io::Result<u64> {
        Ok(0)
    }

    /// Opens or creates the database. Returns [`Locked`](crate::StoreErrorKind::Locked), without retrying, if it is
    /// open elsewhere.
    fn open(base: &BaseConfig) -> Result<Arc<dyn Database>, StoreError>;

    /// Calls `EmbeddedStore::open_on_current_thread`. Because this function is not generic, the store is compiled
    /// once in this crate, instead of again in every debug build that uses it.
    fn open_store(config: EmbeddedConfig<Self>) -> Result<EmbeddedStore<Self>, StoreError>;
}
