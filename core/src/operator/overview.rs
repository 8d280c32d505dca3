//! A summary of a store's contents: the numbers of records, waiting messages and dead letters.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Operator, Projection, Result};
use crate::message::id::Scope;
use crate::process_state::growth::read_projection;
use crate::store::Capabilities;
use crate::store::queue::Counts;
use crate::store::system_tables::{archive_queue, find, is_internal, is_queue_of};

/// A summary of a store's contents.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Overview {
    /// The kind of store.
    pub store: &'static str,
    /// The number of records, or `None` if the store does not count them.
    pub records: Option<u64>,
    /// The size on disk, or `None` if the store can't report it.
    pub bytes_on_disk: Option<u64>,
    /// The queues that have messages or dead letters.
    pub queues: Vec<Queue>,
    /// The number of archived dead letters.
    pub archived: u64,
}

/// A queue in the store. It belongs to an outbox destination, a job queue, or a broker's worker (`consumer:<scope>`).
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Queue {
    /// The queue's name.
    pub name: String,
    /// The number of messages that are waiting or running.
    pub waiting: u64,
    /// The age of the oldest message that is due.
    pub oldest_seconds: Option<f64>,
    /// The number of dead letters for each reason.
    pub dead_letters: BTreeMap<String, u64>,
    /// Whether a worker or relay is currently reading the queue.
    pub is_held: bool,
}

impl Queue {
    /// Returns whether the workers of `scope` use this queue. Comparing names is not enough, because the name of a
    /// long scope's queue ends with a hash.
    #[must_use]
    pub fn belongs_to(&self, scope: &Scope) -> bool {
        is_queue_of(&self.name, scope)
    }
}

impl Operator {
    /// Returns the store's guarantees and limits.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    /// Returns the size at which the store will level off, from the rates, retentions and limits that its services have
    /// recorded. It is `None` until they have stored new IDs for about half an hour, and on a store without a queue.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn projection(&self) -> Result<Option<Projection>> {
        Ok(read_projection(&self.store).await?)
    }

    /// Returns a summary of the store. It is cheap enough to call every second.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn overview(&self) -> Result<Overview> {
        let stats = self.call(self.store.stats()).await?;
        let counts = self.store.all_counts().await?;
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
