//! The handovers that wait for the next call to the store, and the size limit of that call.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::error::StoreError;
use crate::store::queue::{Handover, HandoverResponse};

/// A call gets no more requests once it has this many, or this many bytes.
pub(in crate::worker) const MAX_CALL_LEN: usize = 256;
const MAX_CALL_BYTES: usize = 4 << 20;

pub(in crate::worker) type Responses = Result<Vec<HandoverResponse>, StoreError>;

#[derive(Default)]
pub(in crate::worker) struct Calls {
    waiting: Mutex<VecDeque<Group>>,
    /// The task that holds this makes the next call, for all waiting tasks.
    pub(in crate::worker) turn: tokio::sync::Mutex<()>,
    /// How often the size limit of a call is halved, because a small store never takes a large write.
    halvings: AtomicU32,
}

/// The requests of one task.
pub(in crate::worker) struct Group {
    pub(in crate::worker) requests: Vec<Handover>,
    pub(in crate::worker) holds_keys: bool,
    pub(in crate::worker) reply: oneshot::Sender<Responses>,
}

impl Calls {
    pub(in crate::worker) fn max_bytes(&self) -> usize {
        (MAX_CALL_BYTES >> self.halvings.load(Relaxed)).max(1)
    }

    pub(in crate::worker) fn adapt(&self, is_full: bool) {
        let before = self.halvings.load(Relaxed);
        let after = if is_full { before + 2 } else { before.saturating_sub(1) };
        self.halvings.store(after.min(MAX_CALL_BYTES.ilog2()), Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Group>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::worker) fn push(&self, group: Group) {
        self.lock().push_back(group);
    }

    /// Takes the groups for one call, in which no message may appear twice.
    pub(in crate::worker) fn take_groups(&self) -> Vec<Group> {
        let mut waiting = self.lock();
        let mut groups = Vec::new();
        let mut ids = HashSet::new();
        let mut bytes = 0;
        for group in std::mem::take(&mut *waiting).into_iter().filter(|group| !group.reply.is_closed()) {
            let entries = || group.requests.iter().map(|handover| &handover.request.entry);
            if ids.len() >= MAX_CALL_LEN
                || bytes >= self.max_bytes()
                || entries().any(|entry| ids.contains(&entry.id))
            {
                waiting.push_back(group);
                continue;
            }
            ids.extend(entries().map(|entry| entry.id));
            bytes += entries().map(|entry| entry.body.len()).sum::<usize>();
            groups.push(group);
        }
        groups
    }
}
