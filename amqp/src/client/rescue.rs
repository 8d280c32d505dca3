//! Saves a message that its quorum queue may soon drop for having been returned too often.
//!
//! The measure depends on the message's [`Risk`]:
//!
//! - `Possible`: the message is backed up in the store, and processed as usual. If the backup fails, the message is
//!   treated as `High`. If republishing it would have a cost, it is backed up in the dead-letter queue instead.
//! - `High`: the message is republished to the end of its queue. If that fails, it is backed up in the store. If that
//!   fails too, it is moved to the dead-letter queue.
//! - `Imminent`: the message is republished. If that fails, it is moved to the dead-letter queue.
//!
//! Republishing would break the order, so an ordered message is left to the worker if that can move it into the store.
//! Behind a running handler it can't do so yet, which [`old_handlers`](super::old_handlers) covers.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::__private::{BackupId, Backups, IssueKind, near_delivery_limit};
use einmal::Delivery;
use einmal::worker::{Ack, HealthCell, Incoming, Worker};
use futures_util::future::OptionFuture;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::client::delivery_limit::{Risk, return_count};
use crate::client::publisher::Publisher;
use crate::client::requeue::Requeuer;
use crate::message::{is_broker_header, republish_properties};
use crate::source::{AmqpAck, DeliveryQueue};

/// The reason of the dead letters that this module publishes. With this reason, a redrive derives the message ID in
/// the same way as a first delivery does.
pub(crate) const REASON: &str = "foreign";
const DEAD_LETTER_DETAIL: &str =
    "the message was about to reach its queue's delivery limit, and could not be republished";
/// Workers recognize the backups in the store by this text, so it must not change.
pub(crate) const BACKUP_DETAIL: &str = "backup of a message that its queue may drop at the delivery limit; it is removed when the \
                             message is settled, so redrive it if it stays";
const COPY_DETAIL: &str = "backup of a message that its queue may drop at the delivery limit; a redrive runs it only if \
                           it has not run";
const IN_STORE: &str = "among the store's dead letters";
/// The maximum number of backup IDs to remember. It exceeds any prefetch, so a larger set would consist mostly of
/// messages that other workers have settled.
pub(crate) const MAX_REMEMBERED_BACKUPS: usize = 100_000;
const CLEAN_UP_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Rescue {
    pub(crate) queue: Arc<str>,
    pub(crate) in_order: bool,
    pub(crate) requeuer: Requeuer,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) dead_letter_queue: Option<String>,
    /// `None` for a consumer without a worker.
    pub(crate) backups: Option<Backups>,
    pub(crate) worker: Option<Arc<Worker>>,
    /// The unsettled messages that this process has backed up in the dead-letter queue, so that each is backed up
    /// only once.
    pub(crate) in_dead_letter_queue: Mutex<HashSet<BackupId>>,
    /// The messages that this process has backed up anywhere, and has not seen settled.
    pub(crate) backed_up: Mutex<HashSet<BackupId>>,
    pub(crate) intake: Arc<DeliveryQueue>,
    pub(crate) health: HealthCell,
}

/// Returns the ID of the backup of `delivery`, which is the same on each redelivery.
pub(crate) fn backup_id(delivery: &Delivery) -> BackupId {
    let headers = delivery.headers().iter().filter(|(name, _)| !is_broker_header(name));
    BackupId::new(&delivery.clone().with_headers(headers.cloned().collect()))
}

impl Rescue {
    /// Settles `incoming` if it could be republished or dead-lettered, and otherwise passes it to the worker. If
    /// messages are processed in order, this first waits for `previous_rescue`.
    pub(crate) async fn run(
        self: Arc<Self>,
        incoming: Incoming<AmqpAck>,
        risk: Risk,
        previous_rescue: Option<JoinHandle<()>>,
    ) {
        let queue = &*self.queue;
        let delivery = &incoming.delivery;
        let returned = return_count(delivery);
        // Backups need no order, so they don't wait for each other.
        let backs_up_first = risk == Risk::Possible || (self.in_order && risk > Risk::None);
        let early_backup = OptionFuture::from(backs_up_first.then(|| self.back_up(delivery))).await;
        OptionFuture::from(previous_rescue).await;
        if incoming.assignment.closing.is_cancelled() {
            return;
        }
        if risk == Risk::None {
            return self.intake.push(incoming);
        }
        if matches!(early_backup, Some(Ok(()))) && self.is_left_to_worker(&incoming, risk) {
            self.report(returned, Some(IN_STORE), &[]);
            let delivery = near_delivery_limit(delivery.clone());
            return self.intake.push(Incoming { delivery, ..incoming });
        }
        // If the backup failed and republishing has no drawback, republish now instead of waiting for a higher risk.
        let republish_is_free =
            !self.in_order && self.requeuer.may_republish() && !self.requeuer.uses_broker_delays();
        let risk = if republish_is_free && matches!(early_backup, Some(Err(_))) { Risk::High } else { risk };
        let mut failures = Vec::new();
        if risk >= Risk::High {
            match self.republish(delivery).await {
                Ok(()) => {
                    tracing::warn!(
                        queue,
                        returned,
                        "a message was republished to the end of its queue, so that it does not reach the delivery \
                         limit. Raise the queue's delivery limit"
                    );
                    return incoming.ack.settle();
                }
                Err(error) => failures.push(format!("republishing failed: {error}")),
            }
        }
        let backup = match early_backup {
            Some(backup) => backup,
            None => self.back_up(delivery).await,
        };
        failures
            .extend(backup.as_ref().err().map(|error| format!("the backup in the store failed: {error}")));
        if risk == Risk::Imminent || (risk == Risk::High && backup.is_err()) {
            match self.dead_letter(delivery, DEAD_LETTER_DETAIL).await {
                Ok(()) => {
                    let cause = failures.join("; ");
                    tracing::error!(
                        queue,
                        returned,
                        cause,
                        "a message was dead-lettered before its delivery limit; redrive it"
                    );
                    return incoming.ack.settle();
                }
                Err(error) => failures.push(format!("dead-lettering failed: {error}")),
            }
        }
        let mut location = backup.is_ok().then_some(IN_STORE);
        if risk == Risk::Possible && location.is_none() {
            match self.copy_to_dead_letter_queue(delivery).await {
                Ok(()) => location = Some("in the dead-letter queue"),
                Err(error) => failures.push(format!("the backup in the dead-letter queue failed: {error}")),
            }
        }
        self.report(returned, location, &failures);
        self.intake.push(incoming);
    }

    /// Returns whether the worker would save `incoming`, by moving it into the store.
    pub(crate) fn is_left_to_worker(&self, incoming: &Incoming<AmqpAck>, risk: Risk) -> bool {
        let Some(worker) = &self.worker else { return false };
        risk >= Risk::High
            && incoming.ack.can_hand_over()
            && worker.stores_on_arrival(&near_delivery_limit(incoming.delivery.clone()))
    }

    fn report(&self, returned: u64, backup: Option<&str>, failures: &[String]) {
        let consequence = match backup {
            Some(location) => format!("it has a backup {location}"),
            None => "it is lost if the queue drops it".to_owned(),
        };
        let problem = format!(
            "a message of {:?} was returned {returned} times, for example by lost connections, and may reach the queue's delivery \
             limit; {consequence}{}. Raise the limit (x-delivery-limit, or a policy)",
            self.queue,
            failures.iter().flat_map(|failure| ["; ", failure]).collect::<String>()
        );
        if backup.is_none() {
            tracing::error!("{problem}");
        }
        self.health.issue(IssueKind::DeliveryLimit).degrade(problem);
    }

    /// Fails early while the broker blocks publishing, because each message would wait for a confirm that never
    /// comes.
    fn fail_if_blocked(&self) -> Result<(), String> {
        self.publisher
            .blocked()
            .map_or(Ok(()), |reason| Err(format!("the broker has blocked publishing: {reason}")))
    }

    async fn republish(&self, delivery: &Delivery) -> Result<(), String> {
        self.fail_if_blocked()?;
        self.requeuer.republish_to_tail(delivery).await.map_err(|error| error.to_string())
    }

    async fn back_up(&self, delivery: &Delivery) -> Result<(), String> {
        let backups = self.backups.as_ref().ok_or("the consumer has no store")?;
        let id = backup_id(delivery);
        backups.save(id, delivery, BACKUP_DETAIL).await.map_err(|error| error.to_string())?;
        self.remember(id);
        Ok(())
    }

    fn backed_up(&self) -> MutexGuard<'_, HashSet<BackupId>> {
        self.backed_up.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, id: BackupId) {
        let mut backed_up = self.backed_up();
        if backed_up.len() < MAX_REMEMBERED_BACKUPS {
            backed_up.insert(id);
        }
    }

    /// Records that a backed-up message was requeued. While the broker delays it, it is not missing.
    pub(crate) fn record_requeue(&self, id: BackupId) {
        if self.requeuer.uses_broker_delays() {
            self.backed_up().remove(&id);
        }
    }

    /// Logs an error, once, for backed-up messages that did not come back. Call it when the channel has
    /// [caught up](super::dropped), and holds no message that is at risk.
    pub(crate) fn report_missing(&self) {
        let count = std::mem::take(&mut *self.backed_up()).len();
        if count > 0 {
            tracing::error!(
                queue = &*self.queue,
                count,
                "messages that were backed up near the delivery limit were not redelivered to this worker. Unless \
                 another consumer received them, the broker has dropped them: redrive the dead letters with \
                 the reason `{REASON}`"
            );
        }
    }

    async fn copy_to_dead_letter_queue(&self, delivery: &Delivery) -> Result<(), String> {
        let id = backup_id(delivery);
        if self.in_dead_letter_queue().contains(&id) {
            return Ok(());
        }
        self.dead_letter(delivery, COPY_DETAIL).await?;
        tracing::error!(
            queue = &*self.queue,
            "a message near its delivery limit was copied to the dead-letter queue"
        );
        self.remember(id);
        let mut in_dead_letter_queue = self.in_dead_letter_queue();
        if in_dead_letter_queue.len() >= MAX_REMEMBERED_BACKUPS {
            in_dead_letter_queue.clear();
        }
        in_dead_letter_queue.insert(id);
        Ok(())
    }

    fn in_dead_letter_queue(&self) -> MutexGuard<'_, HashSet<BackupId>> {
        self.in_dead_letter_queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Releases the backup of a settled message.
    pub(crate) fn release(&self, id: BackupId) {
        self.in_dead_letter_queue().remove(&id);
        self.backed_up().remove(&id);
        self.backups.iter().for_each(|backups| backups.release(id));
    }

    async fn dead_letter(&self, delivery: &Delivery, detail: &str) -> Result<(), String> {
        let (to, backups) = self
            .dead_letter_queue
            .as_ref()
            .zip(self.backups.as_ref())
            .ok_or("there is no dead-letter queue")?;
        self.fail_if_blocked()?;
        let scope = backups.scope().as_str();
        let headers = [
            ("einmal-reason", REASON),
            ("einmal-detail", detail),
            ("einmal-scope", scope),
            ("einmal-queue", &self.queue),
        ];
        let properties =
            republish_properties(delivery, headers.map(|(name, value)| (name, value.to_owned())));
        let payload = delivery.payload().map(AsRef::as_ref).unwrap_or_default();
        self.publisher.publish(to, properties, payload).await.map_err(|error| error.to_string())?;
        metrics::counter!(einmal::names::DEAD_LETTERED, "scope" => scope.to_owned(), "reason" => REASON)
            .increment(1);
        Ok(())
    }

    /// Removes the backups of settled messages.
    pub(crate) async fn clean_up(&self) {
        if let Some(backups) = &self.backups
            && let Err(error) = backups.clean_up().await
        {
            tracing::debug!(queue = &*self.queue, %error, "backups of settled messages could not be removed");
        }
    }

    /// Calls [`clean_up`](Self::clean_up) periodically, until the future is dropped.
    pub(crate) async fn clean_up_periodically(&self) -> std::convert::Infallible {
        loop {
            sleep(CLEAN_UP_EVERY).await;
            self.clean_up().await;
        }
    }
}
