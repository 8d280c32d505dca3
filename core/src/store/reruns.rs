//! Records that an operator wants a finished operation to run again.
//!
//! A transactional step can find its row although the store knows nothing about the step. After `force` or `forget`, it
//! must write again. After the loss of the store, it must not. Only this table tells the two apart.
//!
//! The table is bounded, and has no IDs by which to see whether a message has run again. So a request counts as needed
//! until the retention of its message ends.
//!
//! Invariant: A request that may still be needed is not lost without a warning.
//! Tested by `dropped_rerun_request_is_reported_until_its_retention_ends`.

use std::time::Duration;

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
    /// The end of the message's retention, after which its steps write again without a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
}

/// A request that the table does not hold, although it may be needed.
pub(crate) enum LostRerun {
    /// The store refused the new request.
    Refused(StoreError),
    /// The new request has displaced one of this age.
    Dropped(Duration),
}

fn hash(key: &DedupKey) -> String {
    format!("{:032x}", xxh3_128(&key.encode()))
}

impl TimedStore {
    /// `until` is the end of the retention of `key`, if that is known.
    pub(crate) async fn request_rerun(
        &self,
        key: &DedupKey,
        until: Option<Timestamp>,
    ) -> Result<Vec<LostRerun>, StoreError> {
        if !self.supports_reruns() {
            return Ok(Vec::new());
        }
        let now = self.call(self.store_time()).await?;
        match RERUNS.append(self, &Rerun { key: hash(key), at: now, until }).await {
            // `forget` must still work on a store that is full or not set up for queues.
            Err(error) if matches!(error.kind(), StoreErrorKind::Full | StoreErrorKind::Misuse) => {
                return Ok(vec![LostRerun::Refused(error)]);
            }
            appended => appended?,
        }
        let dropped = RERUNS.trim(self, MAX_ROWS).await?;
        let needed = dropped.into_iter().filter(|old| old.until.is_none_or(|until| now < until));
        Ok(needed.map(|old| LostRerun::Dropped(now.since(old.at))).collect())
    }

    pub(crate) fn supports_reruns(&self) -> bool {
        self.queue().is_some() && self.steps().is_some()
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
