//! Finds out how the consumed queue and its dead-letter queue are configured, and adapts the consumer to that.
//!
//! An *inspection* runs before each subscription, because either queue may have been replaced since the previous one.
//! If Einmal declares the consumed queue, its properties are known. Otherwise the [`arguments`] module reads the
//! arguments of both queues from the broker, and those that can lose messages cause a warning.
//!
//! The result determines the delivery limit, the consumer timeout, whether messages may be republished, and whether
//! the consumer may cancel its subscription.

use std::sync::{MutexGuard, PoisonError};

use einmal::__private::IssueKind;
use einmal::check::{Finding, Severity};
use lapin::Connection;
use tokio::time::Instant;

use crate::client::arguments::{self, QueueProperties};
use crate::client::channel::ConsumerState;
use crate::client::channel_error::ChannelError;
use crate::client::delivery_limit::{DeliveryLimit, Limit};
use crate::client::loss_checks::{LossChecks, missing_dead_letter_queue};
use crate::client::subscription::SubscriptionRule;

/// The result of the last inspection.
#[derive(Debug, Default)]
pub(crate) struct Inspection {
    /// The properties of the consumed queue, or `None` before the first inspection.
    properties: Option<QueueProperties>,
    /// The warnings of the last inspection. The next inspection logs only those that are new.
    warnings: Vec<Finding>,
    /// Whether the broker deletes messages from the dead-letter queue, because of a TTL, a length limit or an expiry.
    loses_dead_letters: bool,
    /// Whether the broker has refused a passive declaration on the current connection.
    pub(crate) are_stats_refused: bool,
    /// How many passive declarations in a row have failed in another way, and when the next may be sent.
    pub(crate) failed_polls: Option<(u32, Instant)>,
    /// Whether the broker has closed the connection in response to the last passive declaration.
    pub(crate) has_poll_disconnected: bool,
    /// Whether the queue's other consumers have outlasted a takeover, so that the next need not wait for them.
    pub(crate) has_lasting_consumers: bool,
    /// Whether the warnings about the exchanges' options have been logged.
    pub(crate) are_exchanges_checked: bool,
    /// Whether the warnings about ignored binding keys have been logged.
    pub(crate) are_keys_checked: bool,
}

impl ConsumerState {
    pub(crate) fn inspection(&self) -> MutexGuard<'_, Inspection> {
        self.inspection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the queue has a single active consumer, if that is known.
    pub(crate) fn single_active(&self) -> Option<bool> {
        self.inspection().properties?.single_active
    }

    /// Returns whether the queue may be left without a consumer. Before the first inspection, cancelling is not
    /// allowed.
    pub(crate) fn subscription_rule(&self) -> SubscriptionRule {
        self.inspection()
            .properties
            .map_or(SubscriptionRule::MustNotCancel, |properties| properties.subscription_rule)
    }

    /// Returns the length at which the queue deletes unread messages, if that is known.
    pub(crate) fn deleting_length(&self) -> Option<u64> {
        self.inspection().properties?.deleting_length
    }

    pub(crate) fn outlasts_consumers(&self) -> bool {
        self.inspection().properties.is_some_and(|properties| properties.outlasts_consumers)
    }

    pub(crate) fn is_quorum_queue(&self) -> bool {
        self.inspection().properties.is_some_and(|properties| properties.is_quorum)
    }

    pub(crate) fn is_priority_queue(&self) -> bool {
        self.inspection().properties.is_some_and(|properties| properties.has_priorities)
    }

    pub(crate) fn loses_dead_letters(&self) -> bool {
        self.inspection().loses_dead_letters
    }

    /// Returns whether Einmal declares the consumed queue itself.
    pub(crate) fn declares_queue(&self) -> bool {
        self.config.queues.as_ref().is_some_and(|queues| queues.declares_main_queue())
    }

    /// Returns the numbers of returns at which a message of this queue must be rescued.
    pub(crate) fn delivery_limit(&self) -> DeliveryLimit {
        let properties = self.inspection().properties;
        match properties.filter(|_| !self.declares_queue()) {
            // Someone else declared the queue.
            Some(properties) => {
                // A republished message loses its position and the broker's retry delay, and can push another message
                // out of a full queue.
                let republish_has_cost = self.in_order
                    || properties.drops_oldest
                    || self.ack_context.requeuer.uses_broker_delays();
                DeliveryLimit::new(properties.delivery_limit, republish_has_cost)
            }
            // Einmal declared the queue, so the broker moves the messages that it drops to the dead-letter queue.
            None if self.dead_letters.is_some() => DeliveryLimit::NONE,
            // Einmal declared the queue without a dead-letter queue. A RabbitMQ policy can lower its delivery limit,
            // and the broker would then delete the messages that it drops.
            None => DeliveryLimit::new(Limit::Assumed(None), /* republish_has_cost */ true),
        }
    }

    /// Inspects the queues, applies the result to the consumer, and warns of arguments that can lose messages.
    pub(crate) async fn inspect(&self, consuming: &Connection) -> Result<(), ChannelError> {
        let previous = self.inspection().properties;
        let mut warnings = Vec::new();
        let properties = match self.config.queues.as_ref().filter(|queues| queues.declares_main_queue()) {
            Some(declared) => QueueProperties {
                delivery_limit: Limit::Assumed(None),
                consumer_timeout: None,
                drops_oldest: false,
                deleting_length: None,
                is_quorum: declared.quorum,
                has_priorities: false,
                outlasts_consumers: true,
                single_active: Some(declared.single_active_consumer),
                subscription_rule: SubscriptionRule::MayCancel,
            },
            None => {
                // Fail early if the queue does not exist, because there would be no arguments to read.
                self.queue_stats(consuming, &mut None).await?;
                // Arguments are read by declaring the queue repeatedly until the declaration matches. The broker
                // rejects each mismatch by closing its channel, so do this on a separate connection.
                let connection = match self.broker.connect("looking at queues").await {
                    Ok(connection) => connection,
                    // The broker may limit the number of connections. That must not stop a worker that has been
                    // consuming, so keep the previous result.
                    Err(error) if previous.is_some() => {
                        let queue = self.config.queue();
                        tracing::warn!(queue, %error, "the queue's arguments could not be read again");
                        return Ok(());
                    }
                    Err(error) => return Err(error.into()),
                };
                let broker = &self.broker;
                let config = &self.config;
                let checks = LossChecks { broker, connection: &connection, config };
                if let Some(dead_letters) =
                    self.dead_letters.as_ref().map(|dead_letters| dead_letters.for_source(config.queue()))
                {
                    let findings = Box::pin(checks.dead_letter_queue(&dead_letters)).await;
                    warnings.extend(findings.is_none().then(|| missing_dead_letter_queue(&dead_letters)));
                    let loss =
                        findings.into_iter().flatten().find(|finding| finding.severity >= Severity::Warning);
                    self.inspection().loses_dead_letters = loss.is_some();
                    self.health
                        .issue(IssueKind::AmqpDeadLetterQueue)
                        .set_degraded(loss.map(|loss| loss.to_string()));
                }
                let arguments = arguments::probe(broker, &connection, config, config.queue()).await.ok();
                if let Some((arguments, expectations)) = arguments.as_ref().zip(self.expectations) {
                    warnings.extend(Box::pin(checks.consumed_queue(arguments, expectations)).await);
                }
                warnings.extend(Box::pin(checks.delay_queues(arguments.as_ref())).await);
                warnings.retain(|finding| finding.severity >= Severity::Warning);
                let properties = arguments::properties(broker, config.queue(), arguments, previous).await;
                broker.close(connection).await;
                properties
            }
        };
        // When a consumer timeout expires, the broker's error reveals its real value, and the prefetch window adopts
        // it. Overwrite that value only if the queue's `x-consumer-timeout` has changed.
        if properties.consumer_timeout != previous.and_then(|previous| previous.consumer_timeout) {
            self.ack_context
                .window
                .set_timeout(properties.consumer_timeout.unwrap_or(self.config.limits.consumer_timeout));
        }
        self.ack_context.requeuer.allow_republishing(!properties.drops_oldest);
        let ordered_expectations = self.expectations.filter(|_| self.in_order);
        warnings.extend(
            ordered_expectations.and_then(|expectations| {
                expectations.check_ordered_backoff(self.ack_context.window.timeout())
            }),
        );
        let mut inspection = self.inspection();
        for warning in warnings.iter().filter(|warning| !inspection.warnings.contains(warning)) {
            einmal::log_finding!(warning, queue = self.config.queue());
        }
        (inspection.properties, inspection.warnings) = (Some(properties), warnings);
        tracing::debug!(queue = self.config.queue(), known = ?properties, "inspected the queue");
        Ok(())
    }
}
