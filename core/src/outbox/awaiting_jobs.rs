//! The job queues whose due jobs wait for a consumer. No full job queue may stop the messages that they wait for,
//! because it might never drain.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::store::queue::QueueName;

/// Which messages of the consumer the jobs wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    StoredMessages,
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

    /// Returns whether jobs may be waiting for messages that come from the store, or else from the broker.
    pub(crate) fn wait_for(&self, are_stored: bool) -> bool {
        self.lock().values().any(|awaited| are_stored || *awaited == Awaited::AllMessages)
    }
}
