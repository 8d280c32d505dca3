//! Saves a message that its quorum queue may soon drop for having been returned too often.
//!
//! In order of preference, it is republished to the end of its queue, backed up in the store while it is processed as
//! usual, or moved to the dead-letter queue. Near a known limit, the dead-letter queue comes before the backup.

use std::sync::Arc;
use std::time::Duration;

use einmal::Delivery;
use einmal::worker::{Ack, BackupId, Backups, HealthCell, Incoming};
use futures_util::future::OptionFuture;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::client::delivery_limit::{Risk, returns_of};
use crate::client::publisher::Publisher;
use crate::client::returns::Returns;
use crate::client::watch::SPENT;
use crate::message::{again, is_the_brokers};
use crate::source::{AmqpAck, Intake};

/// The reason with which a redrive identifies a dead letter as its first delivery would have.
const REASON: &str = "foreign";
const DEAD_LETTER_DETAIL: &str =
    "the message was about to reach its queue's delivery limit, and could not be republished";
const BACKUP_DETAIL: &str = "backup of a message that its queue may drop at the delivery limit; it is removed when the \
                             message is settled, so redrive it if it stays";
const CLEAN_UP_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Rescue {
    pub(crate) queue: Arc<str>,
    pub(crate) in_order: bool,
    pub(crate) returns: Returns,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) dead_letter_queue: Option<String>,
    /// `None` for a consumer without a worker.
    pub(crate) backups: Option<Backups>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) health: HealthCell,
}

/// The ID of the backup of `delivery`, which is the same on each redelivery.
pub(crate) fn backup_id(delivery: &Delivery) -> BackupId {
    let headers = delivery.headers().iter().filter(|(name, _)| !is_the_brokers(name));
    BackupId::new(&delivery.clone().with_headers(headers.cloned().collect()))
}

impl Rescue {
    /// Settles `incoming` if it is safe elsewhere, and otherwise passes it to the worker. `before` is the rescue of the
    /// previous message, where order matters.
    pub(crate) async fn run(
        self: Arc<Self>,
        incoming: Incoming<AmqpAck>,
        risk: Risk,
        before: Option<JoinHandle<()>>,
    ) {
        let (queue, delivery) = (&*self.queue, &incoming.delivery);
        let returned = returns_of(delivery);
        // Backups need no order, so they don't wait for each other.
        let early_backup =
            OptionFuture::from((self.in_order && risk > Risk::None).then(|| self.back_up(delivery))).await;
        OptionFuture::from(before).await;
        if incoming.assignment.closing.is_cancelled() {
            return;
        }
        if risk == Risk::None {
            return self.intake.push(incoming);
        }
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
            match self.dead_letter(delivery).await {
                Ok(()) => {
                    let cause = failures.join("; ");
                    tracing::warn!(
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
        self.report(returned, backup.is_ok(), &failures);
        self.intake.push(incoming);
    }

    fn report(&self, returned: u64, has_backup: bool, failures: &[String]) {
        let consequence = match has_backup {
            true => "it has a backup among the store's dead letters",
            false => "it is lost if the queue drops it",
        };
        let problem = format!(
            "a message of {:?} was returned {returned} times, as by lost connections, and may reach the queue's delivery \
             limit; {consequence}{}. Raise the limit (x-delivery-limit, or a policy)",
            self.queue,
            failures.iter().flat_map(|failure| ["; ", failure]).collect::<String>()
        );
        if !has_backup {
            tracing::error!("{problem}");
        }
        self.health.degrade(SPENT, problem);
    }

    /// A blocked broker would make each message wait for a confirmation that does not come.
    fn unless_blocked(&self) -> Result<(), String> {
        self.publisher
            .blocked()
            .map_or(Ok(()), |reason| Err(format!("the broker takes no messages: {reason}")))
    }

    async fn republish(&self, delivery: &Delivery) -> Result<(), String> {
        self.unless_blocked()?;
        self.returns.behind(delivery).await.map_err(|error| error.to_string())
    }

    async fn back_up(&self, delivery: &Delivery) -> Result<(), String> {
        let backups = self.backups.as_ref().ok_or("the consumer has no store")?;
        backups.save(backup_id(delivery), delivery, BACKUP_DETAIL).await.map_err(|error| error.to_string())
    }

    async fn dead_letter(&self, delivery: &Delivery) -> Result<(), String> {
        let (to, backups) = self
            .dead_letter_queue
            .as_ref()
            .zip(self.backups.as_ref())
            .ok_or("there is no dead-letter queue")?;
        self.unless_blocked()?;
        let scope = backups.scope().as_str();
        let headers = [
            ("einmal-reason", REASON),
            ("einmal-detail", DEAD_LETTER_DETAIL),
            ("einmal-scope", scope),
            ("einmal-queue", &self.queue),
        ];
        let properties = again(delivery, headers.map(|(name, value)| (name, value.to_owned())));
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

    /// Does so periodically, until it is dropped.
    pub(crate) async fn keep_clean(&self) -> std::convert::Infallible {
        loop {
            sleep(CLEAN_UP_EVERY).await;
            self.clean_up().await;
        }
    }
}
