//! Lease renewal: one task per flow renews all claims that are due, in one call.
//!
//! A lease period is measured from the moment *before* its claim or renewal was sent, so the holder never trusts it
//! for longer than the store does.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use slab::Slab;

use crate::claim::{Refusal, SettleAnswer, SettleRequest, Transition};
use crate::flow::store_client::StoreClient;
use crate::handler::HeldClaim;
use crate::logs::repeats::log_repeated;
use crate::message::id::DedupKey;
use crate::mode::Mode;
use crate::names;
use crate::policy::Policy;
use crate::task;

/// The claims that a flow holds.
#[derive(Debug)]
pub(crate) struct Leases {
    pub(crate) client: StoreClient,
    pub(crate) policy: Policy,
    /// If set, a claim whose effect may have happened is left to expire instead of being released, so that the next
    /// attempt learns of the interruption.
    pub(in crate::flow) tracks_interruptions: bool,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    entries: Slab<Entry>,
    is_task_running: bool,
    has_renewed: bool,
}

#[derive(Debug)]
struct Entry {
    held: Arc<HeldClaim>,
    mode: Mode,
    claimed_at: Duration,
    /// When the current lease period started; `None` once the lease is lost.
    period_start: Option<Duration>,
}

impl Leases {
    pub(crate) fn new(client: StoreClient, policy: Policy, tracks_interruptions: bool) -> Arc<Self> {
        Arc::new(Self { client, policy, tracks_interruptions, table: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::flow) fn insert(
        self: &Arc<Self>,
        held: Arc<HeldClaim>,
        mode: Mode,
        sent_at: Duration,
    ) -> usize {
        let mut table = self.lock();
        let index =
            table.entries.insert(Entry { held, mode, claimed_at: sent_at, period_start: Some(sent_at) });
        if !std::mem::replace(&mut table.is_task_running, true) {
            drop(table);
            task::spawn(RenewalTask(Some(Arc::clone(self))).run());
        }
        index
    }

    /// Returns whether a claim has lived long enough to be renewed since the last call.
    pub(in crate::flow) fn take_renewed(&self) -> bool {
        std::mem::take(&mut self.lock().has_renewed)
    }

    /// Returns the key of the claim that has been held for the longest time.
    pub(crate) fn oldest_key(&self) -> Option<DedupKey> {
        let table = self.lock();
        let (_, oldest) = table.entries.iter().min_by_key(|(_, entry)| entry.claimed_at)?;
        Some(oldest.held.claim.key.clone())
    }

    pub(in crate::flow) fn remove(&self, index: usize) {
        self.lock().entries.try_remove(index);
    }

    pub(crate) fn remaining(&self, index: usize) -> Option<Duration> {
        let period_start = self.lock().entries.get(index)?.period_start?;
        self.remaining_since(period_start)
    }

    /// Returns the time that is left of the period that began at `period_start`. The last tenth of a lease is a
    /// safety margin, and is not included.
    fn remaining_since(&self, period_start: Duration) -> Option<Duration> {
        let StoreClient { clock, lease, .. } = &self.client;
        (period_start + *lease - *lease / 10)
            .checked_sub(clock.monotonic())
            .filter(|remaining| !remaining.is_zero())
    }

    /// Returns how often the task checks for claims that are due. A claim is due for renewal after a third of its
    /// lease.
    fn poll_interval(&self) -> Duration {
        self.client.lease / 12
    }

    /// Returns the claims that are due. `None` means that no claim is held, so the task ends and the next claim
    /// starts a new one.
    fn due(&self) -> Option<Vec<(usize, Arc<HeldClaim>)>> {
        let mut table = self.lock();
        table.is_task_running = !table.entries.is_empty();
        let next_poll = self.client.clock.monotonic() + self.poll_interval();
        let is_due = |entry: &Entry| {
            entry.period_start.is_some_and(|start| start + self.client.lease / 3 <= next_poll)
        };
        let due = table.entries.iter().filter(|(_, entry)| is_due(entry));
        table.is_task_running.then(|| due.map(|(index, entry)| (index, Arc::clone(&entry.held))).collect())
    }

    async fn renew(&self, due: Vec<(usize, Arc<HeldClaim>)>) {
        let sent_at = self.client.clock.monotonic();
        let request = |(_, held): &(_, Arc<HeldClaim>)| SettleRequest {
            claim: held.claim.clone(),
            verb: Transition::Renew,
            group: None,
        };
        let mut call = pin!(self.client.write(due.iter().map(request).collect(), self.client.call_timeout()));
        // Leases must expire on time even while this call hangs.
        let responses = loop {
            tokio::select! {
                biased;
                responses = &mut call => break responses,
                () = self.client.clock.sleep(self.poll_interval()) => self.expire_overdue(),
            }
        };
        for ((index, held), response) in due.iter().zip(responses) {
            let mut table = self.lock();
            table.has_renewed |= response.is_ok();
            // The index may have been reused for another claim by now.
            let is_current =
                |entry: &&mut Entry| Arc::ptr_eq(&entry.held, held) && entry.period_start.is_some();
            let Some(entry) = table.entries.get_mut(*index).filter(is_current) else { continue };
            match response {
                Ok(SettleAnswer::Applied(_)) => entry.period_start = Some(sent_at),
                // A provisional claim has no record to renew. Any response shows that this process is not cut off.
                Ok(_) if held.provisional.is_some() => entry.period_start = Some(sent_at),
                // `AlreadyEnded` means that the holder has just ended the claim and awaits the response, so nothing
                // is lost.
                Ok(SettleAnswer::Refused(Refusal::AlreadyEnded)) | Err(_) => {}
                Ok(SettleAnswer::Refused(refusal)) => {
                    self.client.count_refusal(refusal);
                    self.mark_lost(entry, &refusal.to_string());
                }
            }
        }
        self.expire_overdue();
    }

    /// Marks overdue leases as lost, unless no other process can claim their keys. In that case the handlers keep
    /// running, and the leases are renewed when the store is available again.
    fn expire_overdue(&self) {
        if self.client.store.is_exclusive() {
            return;
        }
        for (_, entry) in &mut self.lock().entries {
            if entry.period_start.is_some_and(|start| self.remaining_since(start).is_none()) {
                self.mark_lost(entry, "it could not be renewed");
            }
        }
    }

    fn mark_lost(&self, entry: &mut Entry, reason: &str) {
        let HeldClaim { claim, position, lost, .. } = &*entry.held;
        let position = position.as_ref().map(tracing::field::display);
        log_repeated!(warn, self.client.repeats, reason;
            key = %claim.key, position, attempt = claim.attempt(), "the lease was lost: {reason}");
        metrics::counter!(names::LEASE_LOST, "scope" => self.client.scope_label.clone()).increment(1);
        entry.period_start = None;
        // An observed run continues; only its outcome is not stored.
        if entry.mode.is_enforced() {
            lost.raise();
        }
    }
}

/// The renewal task. If it is dropped with its runtime or by a panic, the next claim starts another.
struct RenewalTask(Option<Arc<Leases>>);

impl RenewalTask {
    async fn run(mut self) {
        while let Some(leases) = &self.0 {
            leases.client.clock.sleep(leases.poll_interval()).await;
            match leases.due() {
                Some(due) if due.is_empty() => {}
                Some(due) => leases.renew(due).await,
                None => self.0 = None,
            }
        }
    }
}

impl Drop for RenewalTask {
    fn drop(&mut self) {
        if let Some(leases) = &self.0 {
            leases.lock().is_task_running = false;
        }
    }
}
