//! The writes that accompany a commit at `READ COMMITTED`, but must follow it at a higher level.
//!
//! A renewal may have changed the next claim's record since the snapshot, and the queue removes entries only at `READ
//! COMMITTED`. Neither write is needed for correctness. Without its start, one crash of the next message is not counted,
//! and an entry that stays in the queue is delivered again and recognised as a duplicate.

use std::sync::Arc;

use einmal::DedupStore;
use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::QueueChanges;

use super::Isolation;
use crate::queue::attach::AttachArguments;
use crate::store::{PostgresStore, StoreInner};

#[derive(Default)]
pub(crate) struct Postponed {
    start: Option<SettleRequest>,
    removals: Vec<QueueChanges>,
}

impl Postponed {
    pub(crate) const fn is_empty(&self) -> bool {
        self.start.is_none() && self.removals.is_empty()
    }

    /// Takes the start of the next claim out of `requests`, if the level requires that.
    pub(crate) fn take_start(&mut self, isolation: Isolation, requests: &mut Vec<SettleRequest>) {
        if isolation > Isolation::ReadCommitted && requests.len() > 1 {
            self.start = requests.pop_if(|last| last.verb == Transition::Started);
        }
    }

    /// Takes the finished entry out of `changes`, if the level requires that.
    pub(crate) fn take_removal(&mut self, isolation: Isolation, changes: &mut QueueChanges) {
        if isolation > Isolation::ReadCommitted && changes.done.is_some() {
            self.removals.push(QueueChanges { entries: Arc::default(), done: changes.done.take() });
        }
    }

    /// Sends the writes. Call this after the commit has succeeded.
    pub(crate) async fn send(self, store: Arc<StoreInner>) {
        if !self.removals.is_empty() {
            let attach = AttachArguments::new(self.removals.iter().map(|changes| (1, changes)));
            let (sql, params) = attach.statement(&store);
            if let Err(failure) = store.connections.query(sql, &params).await {
                tracing::warn!(error = %failure.error, "finished jobs stay in the queue until they are recognised as duplicates");
            }
        }
        if let Some(start) = self.start {
            PostgresStore { inner: store, pool_check: None }.settle_many(vec![start]).await;
        }
    }
}
