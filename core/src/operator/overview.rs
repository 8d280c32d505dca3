//! What a store holds, in counts.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::store::system_tables::{archive_queue, find, is_internal};
use super::{Operator, Result};
use crate::store::queue::Counts;

/// What a store holds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Overview {
    /// The kind of store.
    pub store: &'static str,
    /// Remembered ids; `None` where the store does not count them.
    pub records: Option<u64>,
    /// `None` where that can't be told.
    pub bytes_on_disk: Option<u64>,
    /// Those that have messages or dead letters.
    pub queues: Vec<Queue>,
    /// Letters in the archive.
    pub archived: u64,
}

/// A queue in the store: of a destination, of jobs, or `consumer:` and the scope of a broker's worker.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Queue {
    /// Its name.
    pub name: String,
    /// Messages that wait or run.
    pub waiting: u64,
    /// The age of the oldest of these that is due.
    pub oldest_seconds: Option<f64>,
    /// Dead letters, by reason.
    pub dead_letters: BTreeMap<String, u64>,
    /// Whether a worker or relay takes from it now.
    pub is_held: bool,
}

impl Operator {
    /// Cheap enough to be asked each second.
    ///
    /// # Errors
    /// When the store failed.
    pub async fn overview(&self) -> Result<Overview> {
        let (stats, counts) = (self.call(self.store.stats()).await?, self.store.all_counts().await?);
        let queue = |counts: &Counts| Queue {
            name: counts.queue.to_string(),
            waiting: counts.waiting,
            oldest_seconds: counts.oldest.map(|age| age.as_secs_f64()),
            dead_letters: counts.dead.clone(),
            is_held: counts.is_held,
        };
        let capabilities = self.store.capabilities();
        Ok(Overview {
            store: capabilities.name,
            records: capabilities.counts_keys.then_some(stats.keys),
            bytes_on_disk: stats.bytes_on_disk,
            queues: counts.iter().filter(|counts| !is_internal(&counts.queue)).map(queue).collect(),
            archived: find(&counts, &archive_queue()).map_or(0, Counts::dead_letters),
        })
    }
}
