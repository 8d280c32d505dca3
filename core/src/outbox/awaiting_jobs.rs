//! The job queues whose due jobs wait for a consumer. No full job queue may stop the messages that they wait for,
//! because it might never drain.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::store::queue::QueueName;

/// Which messages of the consumer the jobs wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// Those that were in the store at this monotonic time.
    StoredBy(Duration),
    AllMessages,
}

#[derive(Debug, Default)]
pub(crate) struct AwaitingJobs(Mutex<BTreeMap<QueueName, Awaited>>);

impl AwaitingJobs {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<QueueName, Awaited>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, queue: &QueueName, awaited: Option<Awaited>) {
        match awaited {
            Some(awaited) => self.lock().insert(queue.clone(), awaited),
            None => self.lock().remove(queue),
        };
    }

    /// Returns whether jobs may be waiting for a message that was stored at this time, or else is at its broker.
    pub(crate) fn wait_for(&self, stored_at: Option<Duration>) -> bool {
        self.lock().values().any(|awaited| match awaited {
            Awaited::StoredBy(time) => stored_at.is_some_and(|stored_at| stored_at <= *time),
            Awaited::AllMessages => true,
        })
    }
}
