//! The system tables on which the IDs of outbox messages depend.
//!
//! The store's ID keeps the messages of different stores apart, and survives a restore. A `force` gives its message a
//! seed of its own, because receivers would otherwise drop what the forced run sends.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::queue::Counts;
use super::system_tables::{Table, find};
use super::timed::TimedStore;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

pub(crate) type Seed = [u8; 16];

const STORE_ID: Table<Seed> = Table::new("store-id");
const FORCED: Table<Forced> = Table::new("forced");
const MAX_FORCED: u64 = 10_000;
/// A full table loses this many rows, so that each `force` changes the count that workers watch.
const TRIMMED: u64 = 1000;

/// Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
struct Forced {
    /// A hash, so that the table has nothing to erase.
    key: KeyHash,
    seed: Seed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct KeyHash([u8; 16]);

impl KeyHash {
    pub(crate) fn new(key: &DedupKey) -> Self {
        Self(xxh3_128(&key.encode()).to_be_bytes())
    }
}

/// The numbers of rows in both tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowCounts {
    store_ids: u64,
    pub(crate) forced: u64,
}

impl RowCounts {
    pub(crate) fn new(all: &[Counts]) -> Self {
        let rows = |queue| find(all, &queue).map_or(0, Counts::dead_letters);
        Self { store_ids: rows(STORE_ID.queue()), forced: rows(FORCED.queue()) }
    }
}

impl TimedStore {
    /// Returns the store's ID. If it has none yet, this adds `proposed`. Of concurrent proposals, the first row counts.
    pub(crate) async fn store_id(&self, proposed: Seed) -> Result<Seed, StoreError> {
        let first =
            async || Ok::<_, StoreError>(STORE_ID.read(self).await?.into_iter().find_map(|row| row.value));
        if let Some(id) = first().await? {
            return Ok(id);
        }
        STORE_ID.append(self, &proposed).await?;
        Ok(first().await?.unwrap_or(proposed))
    }

    /// Returns the seed of the latest `force` of each message.
    pub(crate) async fn forced_seeds(&self) -> Result<HashMap<KeyHash, Seed>, StoreError> {
        let rows = FORCED.read(self).await?.into_iter().filter_map(|row| row.value);
        Ok(rows.map(|Forced { key, seed }| (key, seed)).collect())
    }

    /// Gives `key` a new seed. A store without an ID has never sent a message whose ID depends on one.
    pub(crate) async fn record_force(&self, key: &DedupKey) -> Result<(), StoreError> {
        let counts = match self.all_counts().await {
            // `force` must still work on a store whose queues are missing or damaged.
            Err(error) if matches!(error.kind(), StoreErrorKind::Misuse | StoreErrorKind::Undecodable) => {
                RowCounts::default()
            }
            all => RowCounts::new(&all?),
        };
        if counts.store_ids == 0 {
            return Ok(());
        }
        if counts.forced >= MAX_FORCED {
            FORCED.trim(self, MAX_FORCED - TRIMMED).await?;
        }
        FORCED.append(self, &Forced { key: KeyHash::new(key), seed: rand::random() }).await
    }
}
