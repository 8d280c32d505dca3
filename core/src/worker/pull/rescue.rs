//! Saves the messages that are about to reach the broker's delivery limit as [`Backups`].
//!
//! If the broker drops a message at its limit, each of the last two deliveries is saved before its handler may start.
//! The earlier backup covers a last delivery that is lost on its way, or meets a crash or a store outage. A first
//! delivery is not saved then, because that would add a write to every message.
//!
//! With any broker, a last delivery that is unfinished at shutdown is saved.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;

use super::client::{CLOSE_TIMEOUT, Pulled, Subscription};
use super::source::Consumer;
use crate::clock::timeout;
use crate::error::StoreError;
use crate::health::{IssueKind, IssueText};
use crate::message::delivery::Delivery;
use crate::worker::backups::{BackupId, Backups};
use crate::worker::{Shared, Worker};

/// Workers recognize each other's backups by this text, so it must not change.
const DETAIL: &str = "backup of a message that is close to the broker's delivery limit; it is removed when the message \
                      is acknowledged, so redrive it if it stays";
const SAVE_CONCURRENCY: usize = 64;
/// How long messages wait for their backups before they are processed without them.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// A scan reads all dead letters of the scope, so the pause after it is this many times as long as it took.
const SCAN_PAUSE_FACTOR: u32 = 4;
const MAX_FOUND: usize = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Backup {
    AtShutdown,
    Due,
    Saved,
}

/// An unsettled message that is close to the delivery limit.
#[derive(Clone)]
struct AtRisk {
    id: BackupId,
    broker_id: Arc<str>,
    delivery: Delivery,
    is_last: bool,
    backup: Backup,
}

pub(super) struct Rescue {
    shared: Arc<Shared>,
    queue: Arc<str>,
    backups: Backups,
    /// By their numbers in [`Held`](super::held::Held).
    messages: Mutex<BTreeMap<u64, AtRisk>>,
    /// Keeps two tasks from saving the same message.
    saving: tokio::sync::Mutex<()>,
}

impl Rescue {
    pub(super) fn new(worker: &Worker, queue: Arc<str>) -> Self {
        let shared = Arc::clone(&worker.shared);
        let backups = Backups::new(worker);
        Self { shared, queue, backups, messages: Mutex::default(), saving: tokio::sync::Mutex::default() }
    }

    fn messages(&self) -> MutexGuard<'_, BTreeMap<u64, AtRisk>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a delivery of the held message `number`. Returns whether it must be saved now.
    pub(super) fn receive(&self, number: u64, pulled: &Pulled, subscription: &Subscription) -> bool {
        let Some((count, max)) = pulled.delivery.attempt_hint().zip(subscription.max_deliveries) else {
            return false;
        };
        let is_due = !subscription.has_dead_letter_queue && count >= max.saturating_sub(1).max(2);
        if is_due || count >= max {
            let new = || AtRisk {
                id: BackupId::from_broker_id(&self.queue, &pulled.broker_id),
                broker_id: Arc::clone(&pulled.broker_id),
                delivery: pulled.delivery.clone(),
                is_last: false,
                backup: if is_due { Backup::Due } else { Backup::AtShutdown },
            };
            self.messages().entry(number).or_insert_with(new).is_last |= count >= max;
        }
        is_due
    }

    pub(super) fn is_at_risk(&self, number: u64) -> bool {
        self.messages().contains_key(&number)
    }

    /// Releases the backup of a settled message, whichever worker has saved it.
    pub(super) fn settle(&self, number: u64) {
        let message = self.messages().remove(&number);
        if let Some(message) = message.filter(|message| message.backup != Backup::AtShutdown) {
            self.backups.release(message.id);
        }
    }

    /// Makes one attempt to save the backups that are due, and reports a failure.
    pub(super) async fn save(&self) {
        let saved = timeout(&*self.shared.flow.clock, SAVE_TIMEOUT, self.save_due()).await;
        let error = saved.map_or_else(|| Some("the store did not respond in time".to_owned()), Result::err);
        let reason = error.map(|error| {
            let reason = format!(
                "messages of {:?} are close to the broker's delivery limit and can't be backed up, so a restart may \
                 lose them; raise or remove the limit",
                self.queue
            );
            IssueText::from(reason).then_detail(format_args!(": {error}"))
        });
        self.shared.health.issue(IssueKind::Backups).set_degraded(reason);
    }

    async fn save_due(&self) -> Result<(), String> {
        let _saving = self.saving.lock().await;
        let mut from = 0;
        let mut result = Ok(());
        loop {
            let batch = self.due_from(from);
            let Some((last, _)) = batch.last() else { return result };
            if !self.backups.is_supported() {
                return Err("the store has no queue, or the mode is `Off`".to_owned());
            }
            from = last + 1;
            let saves: Vec<_> =
                batch.into_iter().map(|(number, message)| self.save_one(number, message)).collect();
            // A message that the store refuses must not keep the later ones from being saved.
            if let Some(error) = join_all(saves).await.into_iter().find_map(Result::err) {
                result = Err(error.to_string());
            }
        }
    }

    fn due_from(&self, from: u64) -> Vec<(u64, AtRisk)> {
        let messages = self.messages();
        let due = messages.range(from..).filter(|(_, message)| message.backup == Backup::Due);
        due.take(SAVE_CONCURRENCY).map(|(number, message)| (*number, message.clone())).collect()
    }

    async fn save_one(&self, number: u64, AtRisk { id, delivery, .. }: AtRisk) -> Result<(), StoreError> {
        let result = self.backups.save(id, &delivery, DETAIL).await;
        match self.messages().get_mut(&number) {
            Some(message) if result.is_ok() => message.backup = Backup::Saved,
            Some(_) => {}
            // The message was settled during the write.
            None => self.backups.release(id),
        }
        result
    }

    async fn clean_up(&self) {
        if let Err(error) = self.backups.clean_up().await {
            tracing::debug!(queue = %self.queue, %error, "backups of settled messages could not be removed");
        }
    }

    /// Reports the backups of messages that this worker does not hold. `previous` has the number of candidates and the
    /// backups of the previous scan. A backup counts only if that scan found it too, as most are removed quickly.
    async fn scan(&self, previous: &mut (u64, HashSet<BackupId>)) -> Result<(), StoreError> {
        let candidates = self.backups.count_candidates().await?;
        let mut found = HashSet::new();
        if candidates > 0 && (candidates != previous.0 || !previous.1.is_empty()) {
            found = self.backups.find(DETAIL, MAX_FOUND).await?;
            self.messages().values().for_each(|message| _ = found.remove(&message.id));
        }
        let count = found.intersection(&previous.1).count();
        *previous = (candidates, found);
        let reason = (count > 0).then(|| {
            format!(
                "{count} messages of the scope {:?} were backed up close to the broker's delivery limit, and the \
                 broker may have stopped delivering them; redrive the dead letters with the reason `foreign`, and \
                 raise or remove the limit",
                self.backups.scope().as_str()
            )
        });
        self.shared.health.issue(IssueKind::DroppedMessages).set_degraded(reason);
        Ok(())
    }

    async fn close(&self) {
        for message in self.messages().values_mut().filter(|message| message.backup == Backup::AtShutdown) {
            message.backup = Backup::Due;
        }
        let last_writes = async {
            self.save().await;
            self.clean_up().await;
        };
        timeout(&*self.shared.flow.clock, CLOSE_TIMEOUT, last_writes).await;
        let last = std::mem::take(&mut *self.messages()).into_values().filter(|message| message.is_last);
        let (saved, unsaved): (Vec<_>, Vec<_>) = last.partition(|message| message.backup == Backup::Saved);
        if !saved.is_empty() {
            tracing::error!(
                queue = %self.queue,
                count = saved.len(),
                "unfinished messages have reached the broker's delivery limit, and are saved as dead letters with the \
                 reason `foreign`; redrive them, and raise or remove the limit"
            );
        }
        for AtRisk { broker_id, .. } in unsaved {
            tracing::error!(
                queue = %self.queue,
                ?broker_id,
                "an unfinished message has reached the broker's delivery limit, and could not be saved; unless it is \
                 among the dead letters of the store or the broker, publish it again"
            );
        }
        [IssueKind::Backups, IssueKind::DroppedMessages]
            .into_iter()
            .for_each(|kind| self.shared.health.issue(kind).clear());
    }
}

/// Retries, removes and reports backups until the worker has ended, and then saves its last deliveries.
pub(super) async fn run(consumer: Arc<Consumer>) {
    tokio::select! {
        biased;
        () = consumer.drained.raised() => {}
        never = maintain(&consumer) => match never {},
        never = report_dropped(&consumer) => match never {},
    }
    consumer.rescue.close().await;
}

async fn maintain(consumer: &Consumer) -> Infallible {
    loop {
        consumer.clock().sleep(UPKEEP_INTERVAL).await;
        consumer.rescue.save().await;
        consumer.rescue.clean_up().await;
    }
}

async fn report_dropped(consumer: &Consumer) -> Infallible {
    let rescue = &consumer.rescue;
    let mut previous = Default::default();
    let mut may_have_backups = true;
    loop {
        let began = consumer.now();
        let mut pause = MIN_SCAN_INTERVAL;
        // Backups outlive a limit that was removed.
        may_have_backups |= consumer.held().subscription.max_deliveries.is_some();
        if may_have_backups && rescue.backups.is_supported() && rescue.scan(&mut previous).await.is_ok() {
            may_have_backups = !previous.1.is_empty();
            pause = pause.max(consumer.now().saturating_sub(began) * SCAN_PAUSE_FACTOR);
        }
        consumer.clock().sleep(pause).await;
    }
}
