//! Reports that a queue which Einmal declares was deleted, and declares it again.
//!
//! Only the bindings from `bind` return with it. Without the others, its exchanges drop messages while the consumer
//! looks idle. AMQP can't list bindings, so only a delivery shows that they are back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use einmal::__private::IssueKind;
use lapin::options::QueueDeclareOptions;
use lapin::{Channel, Connection};

use crate::client::channel::ConsumerState;
use crate::client::connection::{BrokerError, NOT_FOUND};
use crate::client::queues::DeclareError;
use crate::client::{arguments, lag};
use crate::names;

#[derive(Debug, Default)]
pub(crate) struct DeletionWatch {
    /// Whether the queue was declared, and has not been found missing since.
    is_declared: AtomicBool,
    /// Whether a message has ever arrived through an exchange other than the default one.
    needs_binding: AtomicBool,
    is_reported: AtomicBool,
}

/// A queue whose node is down has the same code with another text, and keeps its messages and bindings.
fn is_deleted(error: &BrokerError) -> bool {
    error.reply().is_some_and(|(code, text)| code == NOT_FOUND && text.contains("no queue '"))
}

impl ConsumerState {
    /// Declares the missing queues. The first replica to declare a deleted queue again reports the deletion.
    pub(crate) async fn declare_queues(&self, connection: &Connection) -> Result<(), DeclareError> {
        let is_expected = self.check_for_deletion(connection).await;
        let declare = |must_exist| {
            self.config.declare_missing_queues(
                &self.broker,
                connection,
                self.dead_letters.as_ref(),
                must_exist,
            )
        };
        // A quorum queue cancels its consumers before it disappears, so the check may have come too early.
        match declare(is_expected).await {
            // Either the queue is gone, or it has other arguments, or the broker counts the guard as a difference.
            Err(DeclareError::Mismatch(_)) if is_expected => {
                // A deletion must be reported now or never, even if the last poll has failed.
                self.inspection().failed_polls = None;
                self.check_for_deletion(connection).await;
                declare(false).await?;
            }
            declared => declared?,
        }
        self.deletion.is_declared.store(self.declares_queue() || self.config.custom_queue.is_some(), Relaxed);
        Ok(())
    }

    /// Declares a deleted dead-letter queue or delay queue again. Its deletion causes no reconnection, and the messages
    /// that wait for it would fill the prefetch. `unanswered` has the channel of each queue whose last look-up hangs.
    pub(crate) async fn restore_auxiliary_queues(
        &self,
        connection: &Connection,
        unanswered: &mut BTreeMap<String, Channel>,
    ) {
        let can_look_up = !self.inspection().has_poll_disconnected;
        let Some(queues) = self.config.queues.as_ref().filter(|_| can_look_up) else { return };
        let declarations = queues.declarations(&self.config, self.dead_letters.as_ref());
        for (queue, table) in declarations.into_iter().filter(|(name, _)| name != self.config.queue()) {
            let mut channel = unanswered.remove(&queue);
            let found = lag::count(&self.broker, connection, &mut channel, &queue).await;
            unanswered.extend(channel.filter(|_| found.is_err()).map(|channel| (queue.clone(), channel)));
            if !found.is_err_and(|error| is_deleted(&error)) {
                continue;
            }
            tracing::error!(
                queue,
                "a dead-letter queue or delay queue was deleted, and is declared again without bindings: if it held \
                 messages that you need, have the producers resend them, after `einmal force` for each dead letter"
            );
            let options = QueueDeclareOptions::durable();
            if let Err(error) = arguments::declare(&self.broker, connection, &queue, options, table).await {
                tracing::warn!(queue, %error, "the deleted queue could not be declared; this is tried again");
            }
        }
    }

    /// A queue that is meant to disappear has a warning of its own.
    async fn was_declared_by_earlier_run(&self) -> bool {
        let custom = self.config.custom_queue.as_ref().map(|queue| queue.options);
        custom.map_or(self.declares_queue(), |options| options.durable && !options.auto_delete)
            && !self.deletion.is_reported.load(Relaxed)
            && self.deployment.has_consumed(self.config.queue()).await
    }

    /// Returns whether the queue was declared before, and has not been found missing.
    async fn check_for_deletion(&self, connection: &Connection) -> bool {
        if !self.deletion.is_declared.load(Relaxed) && !self.was_declared_by_earlier_run().await {
            return false;
        }
        let Err(error) = self.queue_stats(connection, &mut None).await else { return true };
        if is_deleted(&error) {
            self.report_deletion();
        }
        // Other brokers have other texts, and might create the missing queue with the guard.
        !error.has_code(NOT_FOUND)
    }

    fn report_deletion(&self) {
        let queue = &self.config.queue;
        self.deletion.is_declared.store(false, Relaxed);
        self.deletion.is_reported.store(true, Relaxed);
        metrics::counter!(names::QUEUE_DELETIONS, "queue" => Arc::clone(queue)).increment(1);
        let bindings = match self.config.bindings.keys.is_empty() {
            true => "without bindings: bind it to its exchanges",
            false => "with the bindings from `bind`: restore any others",
        };
        self.health.issue(IssueKind::AmqpQueueDeleted).degrade(format!(
            "the queue {queue:?} was deleted with its messages, and is declared again {bindings}, and have the \
             producers resend what was lost"
        ));
    }

    /// Clears the issue if a delivery from `exchange` shows that producers reach the queue again.
    pub(crate) fn record_route(&self, exchange: &str) {
        let DeletionWatch { needs_binding, is_reported, .. } = &self.deletion;
        if !exchange.is_empty() {
            needs_binding.store(true, Relaxed);
        } else if needs_binding.load(Relaxed) {
            // The default exchange needs no binding, and delayed messages return through it.
            return;
        }
        if is_reported.swap(false, Relaxed) {
            self.health.issue(IssueKind::AmqpQueueDeleted).clear();
        }
    }
}
