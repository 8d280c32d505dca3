//! The record of a consumer whose position is past the end of its log.
//!
//! New messages close such a gap, and the broker then shows nothing wrong. So it is stored until the consumer has been
//! replaced. The first row also decides which replica repairs it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Deployment;
use crate::error::StoreError;
use crate::store::system_tables::Table;

const GAPS: Table<Gap> = Table::new("gaps");

/// It is stored as JSON, so its field names must not change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Gap {
    /// The name of the consumer, with that of its stream.
    pub consumer: String,
    /// Tells the consumer from its replacement.
    pub created: String,
    /// What was found, and how an operator repairs it.
    pub finding: String,
    /// The settings for the replacement, if a worker may create it.
    pub settings: Option<serde_json::Value>,
    /// A random number of the worker that has found the gap.
    pub finder: u64,
}

impl Deployment {
    /// Returns the first record of a gap of `consumer`, and its age.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn gap(&self, consumer: &str) -> Result<Option<(Gap, Duration)>, StoreError> {
        let Some(store) = self.enforced_records() else { return Ok(None) };
        let rows = unless_refused(GAPS.read(&store).await)?.into_iter();
        Ok(rows.filter_map(|row| Some((row.value?, row.age))).find(|(gap, _)| gap.consumer == consumer))
    }

    /// Records `gap`, and returns the first record of its consumer. Returns `None` if the store can't keep it, or would
    /// not recognize the messages of a replay.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn add_gap(&self, gap: &Gap) -> Result<Option<(Gap, Duration)>, StoreError> {
        let Some(store) = self.enforced_records() else { return Ok(None) };
        unless_refused(GAPS.append(&store, gap).await)?;
        self.gap(&gap.consumer).await
    }

    /// Removes the records of `gap`.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn remove_gap(&self, gap: &Gap) -> Result<(), StoreError> {
        let Some(store) = self.enforced_records() else { return Ok(()) };
        let is_same = |other: &Gap| other.consumer == gap.consumer && other.created == gap.created;
        let rows = GAPS.read(&store).await?.into_iter().filter(|row| row.value.as_ref().is_some_and(is_same));
        unless_refused(GAPS.remove(&store, &Vec::from_iter(rows.map(|row| row.number))).await)
    }
}

pub(super) fn unless_refused<T: Default>(result: Result<T, StoreError>) -> Result<T, StoreError> {
    result.or_else(|error| if error.is_retryable() { Err(error) } else { Ok(T::default()) })
}
