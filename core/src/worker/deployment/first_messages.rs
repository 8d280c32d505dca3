//! The publish time of the earliest message that a scope has received from a stream.
//!
//! An earlier system may have handled the messages before it. They have no records, so a replay must not reach them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Deployment;
use super::gaps::unless_refused;
use super::new_scope::first_start_age;
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

const FIRST_MESSAGES: Table<FirstMessage> = Table::new("first-messages");

/// It is stored as JSON, so its field names must not change.
#[derive(Serialize, Deserialize)]
struct FirstMessage {
    scope: String,
    source: String,
    /// In microseconds since the Unix epoch.
    published_at: u64,
}

/// Returns the number and the time of each row of `scope` and `source`. Replicas write without a lock.
async fn read(store: &TimedStore, scope: &str, source: &str) -> Result<Vec<(u64, Timestamp)>, StoreError> {
    let is_own = |first: &FirstMessage| first.scope == scope && first.source == source;
    let rows = unless_refused(FIRST_MESSAGES.read(store).await)?.into_iter();
    let own = rows.filter_map(|row| Some((row.number, row.value.filter(is_own)?)));
    Ok(own.map(|(number, first)| (number, Timestamp::from_micros(first.published_at))).collect())
}

impl Deployment {
    /// Records that the scope has received a message of `source` that was published `at` this time. Returns `false` if
    /// its messages get no records, so that a replay must not reach this one either.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn record_received(&self, source: &str, at: Timestamp) -> Result<bool, StoreError> {
        let Some((store, scope)) = self.recorded_scope() else { return Ok(false) };
        let rows = read(&store, &scope, source).await?;
        if rows.iter().any(|(_, earlier)| *earlier <= at) {
            return Ok(true);
        }
        let first = FirstMessage { scope, source: source.to_owned(), published_at: at.as_micros() };
        let replace = async {
            FIRST_MESSAGES.append(&store, &first).await?;
            FIRST_MESSAGES.remove(&store, &Vec::from_iter(rows.iter().map(|(number, _)| *number))).await
        };
        unless_refused(replace.await).map(|()| true)
    }

    /// Returns the time at which a replay of `source` starts, at most `wanted` before `now`. Returns `None` if
    /// the replay could reach messages from before the scope's first, and the time of that one is unknown.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn replay_start(
        &self,
        source: &str,
        now: Timestamp,
        wanted: Duration,
    ) -> Result<Option<Timestamp>, StoreError> {
        let Some((store, scope)) = self.recorded_scope() else { return Ok(None) };
        let start = Timestamp::MIN.after(now.since(Timestamp::MIN.after(wanted)));
        if let Some(first) = read(&store, &scope, source).await?.into_iter().map(|(_, at)| at).min() {
            return Ok(Some(start.max(first)));
        }
        let age = unless_refused(first_start_age(&store, &scope).await)?;
        Ok(age.is_none_or(|age| age >= wanted).then_some(start))
    }
}
