//! The subjects of the power-loss tests: the embedded stores at each durability level, and the two controls.

use std::path::Path;

use anyhow::{Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::with_test_format;
use einmal::claim::{ClaimRequest, Rules, Token};
use einmal::{
    DedupKey, Durability, FjallConfig, FjallStore, MessageId, Scope, SledConfig, SledStore, StoreError,
    StoreFormat, TransactionalStore,
};

/// A store or control under test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// An embedded store, given by its name. With the suffix `-original`, it has the original format.
    Store(String, Durability),
    /// A file that is synced before each acknowledgement. It must lose nothing.
    Synced,
    /// A file that is never synced. It must lose data, or the simulation proves nothing.
    Unsynced,
}

impl Subject {
    /// Returns the name that is used on the command line and in reports.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Store(store, Durability::Flush) => format!("{store}:flush"),
            Self::Store(store, _) => format!("{store}:fsync"),
            Self::Synced => "control:synced".to_owned(),
            Self::Unsynced => "control:unsynced".to_owned(),
        }
    }

    /// Parses a name such as `sled:fsync`.
    ///
    /// # Errors
    /// If the name is unknown.
    pub fn parse(name: &str) -> Result<Self> {
        Ok(match name.split_once(':') {
            Some(("control", "synced")) => Self::Synced,
            Some(("control", "unsynced")) => Self::Unsynced,
            Some((store, "fsync")) => Self::Store(store.to_owned(), Durability::Fsync),
            Some((store, "flush")) => Self::Store(store.to_owned(), Durability::Flush),
            _ => bail!("unknown subject {name}"),
        })
    }

    /// Returns the format in which the store is created.
    #[must_use]
    pub fn format(&self) -> StoreFormat {
        match self {
            Self::Store(store, _) if store.ends_with("-original") => StoreFormat::Original,
            _ => StoreFormat::Compact,
        }
    }

    /// Returns whether acknowledged writes must survive a power loss.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        matches!(self, Self::Synced | Self::Store(_, Durability::Fsync))
    }
}

/// A common interface for the parts of the embedded stores that `TransactionalStore` does not cover.
#[async_trait]
pub trait Embedded: TransactionalStore + Clone + Sized {
    /// The store's name in a [`Subject`].
    const NAME: &'static str;

    /// Opens the store in a directory.
    ///
    /// # Errors
    /// If the store fails.
    async fn open_in(
        directory: &Path,
        durability: Durability,
        format: StoreFormat,
    ) -> Result<Self, StoreError>;

    /// Closes the store, and releases its directory.
    ///
    /// # Errors
    /// If the store fails.
    async fn close_files(&self) -> Result<(), StoreError>;

    /// Appends a value to a tree.
    ///
    /// # Errors
    /// If the store fails.
    fn append(tx: &mut Self::Tx, tree: &str, value: &str) -> Result<(), StoreError>;

    /// Reads a value from a tree.
    ///
    /// # Errors
    /// If the store fails.
    fn value(tx: &mut Self::Tx, tree: &str, key: &str) -> Result<Option<Bytes>, StoreError>;

    /// Writes a value to a tree.
    ///
    /// # Errors
    /// If the store fails.
    fn put(tx: &mut Self::Tx, tree: &str, key: &str, value: &str) -> Result<(), StoreError>;

    /// Returns all entries of a tree.
    ///
    /// # Errors
    /// If the store fails.
    fn entries(&self, tree: &str) -> Result<Vec<(Bytes, Bytes)>, StoreError>;
}

macro_rules! embedded {
    ($($name:literal: $store:ty, $config:ty;)*) => {$(
        #[async_trait]
        impl Embedded for $store {
            const NAME: &'static str = $name;

            async fn open_in(directory: &Path, durability: Durability, format: StoreFormat) -> Result<Self, StoreError> {
                // A small write-ahead log ensures that every cycle also writes to the database.
                let builder = with_test_format(<$config>::builder(directory), format).durability(durability);
                let config = builder.log_bytes(64 << 10);
                // The tests of a full disk need a write to fail.
                let config = config.watch_free_space(false).build();
                let misuse = |error: einmal::InvalidSetting| {
                    StoreError::new(einmal::StoreErrorKind::Misuse, error.to_string())
                };
                <$store>::open(config.map_err(misuse)?).await
            }

            async fn close_files(&self) -> Result<(), StoreError> {
                self.close().await
            }

            fn append(tx: &mut Self::Tx, tree: &str, value: &str) -> Result<(), StoreError> {
                tx.append(tree, value)
            }

            fn value(tx: &mut Self::Tx, tree: &str, key: &str) -> Result<Option<Bytes>, StoreError> {
                tx.get(tree, key.as_bytes())
            }

            fn put(tx: &mut Self::Tx, tree: &str, key: &str, value: &str) -> Result<(), StoreError> {
                tx.put(tree, key.as_bytes(), value)
            }

            fn entries(&self, tree: &str) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
                let view = self.view(tree)?;
                let (mut entries, mut after) = (Vec::new(), None::<Bytes>);
                loop {
                    let page = view.scan(after.as_deref(), 10_000)?;
                    let Some((last, _)) = page.last() else { return Ok(entries) };
                    after = Some(last.clone());
                    entries.extend(page);
                }
            }
        }
    )*};
}

embedded! {
    "sled": SledStore, SledConfig;
    "fjall": FjallStore, FjallConfig;
}

/// Evaluates `$body` with `$store` as an alias for the store type named `$name`.
macro_rules! with_store {
    ($name:expr, $store:ident => $body:expr) => {
        match $name {
            "sled" | "sled-original" => {
                type $store = einmal::SledStore;
                $body
            }
            "fjall" | "fjall-original" => {
                type $store = einmal::FjallStore;
                $body
            }
            other => anyhow::bail!("unknown store {other}"),
        }
    };
}
pub(crate) use with_store;

/// Returns the key of a message ID.
///
/// # Errors
/// If the ID is invalid.
pub fn key(id: &str) -> Result<DedupKey> {
    Ok(DedupKey::new(Scope::new("power")?, MessageId::new(id)?))
}

/// Builds a claim request for a handler that starts immediately.
///
/// # Errors
/// If the ID is invalid.
pub fn request(id: &str, group: Option<u32>) -> Result<ClaimRequest> {
    const HOUR: std::time::Duration = std::time::Duration::from_secs(3_600);
    let rules = Rules {
        lease: HOUR,
        retention: HOUR,
        max_failures: u32::MAX,
        // A message must run again however often its process is killed.
        max_crashes: u32::MAX,
        max_delay: HOUR,
        max_result: usize::MAX,
    };
    Ok(ClaimRequest { key: key(id)?, token: Token::random(), fingerprint: None, rules, started: true, group })
}

/// Derives an operation's result from its ID. The length varies from zero to a few hundred bytes.
#[must_use]
pub fn result_of(id: &str) -> Bytes {
    let length: usize = id.bytes().map(usize::from).sum();
    Bytes::from(id.repeat(length % 50))
}
