//! The record of the topics for which a Kafka group has had a committed offset, which shows a later loss of its offsets.

use serde::{Deserialize, Serialize};

use super::{Deployment, TIMEOUT};
use crate::error::StoreError;
use crate::store::system_tables::Table;
use crate::store::timed::TimedStore;

pub(super) const OFFSETS: Table<TopicWithOffsets> = Table::new("offsets");
/// Beyond this many rows, the oldest are removed, and a loss of their offsets is not reported.
const MAX_OFFSET_ROWS: u64 = 4096;

/// A topic for which a group has had a committed offset. It is stored as JSON, so its field names must not change.
#[derive(Serialize, Deserialize)]
pub(super) struct TopicWithOffsets {
    pub(super) scope: String,
    group: String,
    pub(super) cluster: Option<String>,
    pub(super) topic: String,
}

/// The rows of [`OFFSETS`] that belong to one consumer group.
struct GroupOffsets<'a> {
    store: TimedStore,
    scope: String,
    group: &'a str,
    cluster: Option<&'a str>,
}

impl GroupOffsets<'_> {
    /// Returns the number and the topic of each row.
    async fn read(&self) -> Result<Vec<(u64, String)>, StoreError> {
        let is_own = |row: &TopicWithOffsets| {
            row.scope == self.scope && row.group == self.group && row.cluster.as_deref() == self.cluster
        };
        let rows = OFFSETS.read(&self.store).await?.into_iter();
        Ok(rows.filter_map(|row| Some((row.number, row.value.filter(is_own)?.topic))).collect())
    }

    async fn update(&self, topics: &[String], has_offsets: bool) -> Result<(), StoreError> {
        let mut rows = self.read().await?;
        rows.retain(|(_, topic)| topics.contains(topic));
        if !has_offsets {
            let numbers: Vec<_> = rows.into_iter().map(|(number, _)| number).collect();
            return OFFSETS.remove(&self.store, &numbers).await;
        }
        let mut new = topics.to_vec();
        new.retain(|topic| rows.iter().all(|(_, recorded)| recorded != topic));
        if new.is_empty() {
            return Ok(());
        }
        for topic in new {
            let scope = self.scope.clone();
            let group = self.group.to_owned();
            let row = TopicWithOffsets { scope, group, cluster: self.cluster.map(str::to_owned), topic };
            OFFSETS.append(&self.store, &row).await?;
        }
        self.store.trim(OFFSETS.queue(), MAX_OFFSET_ROWS).await
    }
}

impl Deployment {
    /// Returns `None` if no later run could read the rows.
    fn offsets_of<'a>(&self, group: &'a str, cluster: Option<&'a str>) -> Option<GroupOffsets<'a>> {
        let (store, scope) = self.recorded_scope()?;
        Some(GroupOffsets { store, scope, group, cluster })
    }

    /// Returns the topics for which the store shows that `group` has had a committed offset in `cluster`. Unlike
    /// [`has_consumed`](Self::has_consumed), this leaves out a topic whose first messages are still unsettled.
    pub async fn topics_with_offsets(&self, group: &str, cluster: Option<&str>) -> Vec<String> {
        let Some(offsets) = self.offsets_of(group, cluster) else { return Vec::new() };
        offsets.read().await.unwrap_or_default().into_iter().map(|(_, topic)| topic).collect()
    }

    /// Adds `topics` to the [`topics_with_offsets`](Self::topics_with_offsets), or removes them. It tries again while
    /// the store is unavailable, because the adapter reports each topic only once.
    pub async fn set_has_offsets(
        &self,
        group: &str,
        cluster: Option<&str>,
        topics: &[String],
        has_offsets: bool,
    ) {
        while let Some(offsets) = self.offsets_of(group, cluster).filter(|_| !topics.is_empty()) {
            let Err(error) = offsets.update(topics, has_offsets).await else {
                return tracing::debug!(group, ?topics, has_offsets, "updated the record of offsets");
            };
            tracing::debug!(group, %error, "the record of offsets could not be updated");
            if !error.is_retryable() {
                return;
            }
            let pause = offsets.store.clock.sleep(TIMEOUT);
            drop(offsets);
            pause.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_rows_have_the_format_of_0_1_7() {
        for released in [
            r#"{"scope":"ledger","group":"ledger","cluster":"c1","topic":"payments"}"#,
            r#"{"scope":"ledger","group":"ledger","cluster":null,"topic":"payments"}"#,
        ] {
            let row: TopicWithOffsets = serde_json::from_str(released).unwrap();
            assert_eq!(serde_json::to_string(&row).unwrap(), released);
        }
    }
}
