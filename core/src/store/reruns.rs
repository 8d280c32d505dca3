//! Records that an operator wants a finished operation to run again.
//!
//! A transactional step can find its row although the store knows nothing about the step. After `force` or `forget`, it
//! must write again. After the loss of the store, it must not. Only this table tells the two apart.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::system_tables::Table;
use super::timed::TimedStore;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;

const RERUNS: Table<Rerun> = Table::new("reruns");
const MAX_ROWS: u64 = 10_000;

/// Its JSON is a stored format.
#[derive(Serialize, Deserialize)]
struct Rerun {
    /// A hash, so that the table has nothing to erase.
    key: String,
    /// The time of the request, by the store's clock.
    at: Timestamp,
}

fn hash(key: &DedupKey) -> String {
    format!("{:032x}", xxh3_128(&key.encode()))
}

impl TimedStore {
    pub(crate) async fn request_rerun(&self, key: &DedupKey) -> Result<(), StoreError> {
        if self.queue().is_none() || self.steps().is_none() {
            return Ok(());
        }
        let rerun = Rerun { key: hash(key), at: self.call(self.store_time()).await? };
        match RERUNS.append(self, &rerun).await {
            Ok(()) => self.trim(RERUNS.queue(), MAX_ROWS).await,
            // `forget` must still work on a store that is full or not set up for queues.
            Err(error) if matches!(error.kind(), StoreErrorKind::Full | StoreErrorKind::Misuse) => {
                tracing::warn!(%key, %error, "if this message has transactional steps, they will not run again");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn has_rerun_since(&self, key: &DedupKey, since: Timestamp) -> Result<bool, StoreError> {
        let rows = match RERUNS.read(self).await {
            Err(error) if error.kind() == StoreErrorKind::Misuse => return Ok(false),
            rows => rows?,
        };
        let key = hash(key);
        Ok(rows.into_iter().filter_map(|row| row.value).any(|rerun| rerun.key == key && rerun.at >= since))
    }
}
