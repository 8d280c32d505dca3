//! Lets one replica of an ordered consumer read a queue that has no single active consumer.
//!
//! Each channel asks for the [lease](ReaderLease), and releases it when it ends. The new reader subscribes when the queue
//! has no consumer left, because only then does the broker have the old reader's messages back. A worker on a local store
//! has no lease, but waits too, because the broker may not have noticed yet that its previous connection is gone.
//!
//! Invariant: Two replicas never hold messages of the queue at the same time, unless one outlasts three heartbeats.
//! Tested by `random_faults_keep_the_order_of_three_replicas`.
//!
//! Invariant: On a local store, a new connection does not overtake the messages that an old one holds.
//! Tested by `new_connection_waits_for_the_messages_of_the_old_one`.
//!
//! Invariant: One false or failed count does not end the wait.
//! Tested by `wait_for_another_consumer_is_reported_and_outlasts_false_and_failed_counts`.

use std::time::Duration;

use einmal::__private::{IssueKind, Reader, ReaderLease};
use einmal::worker::Worker;
use lapin::{Connection, Queue};
use tokio::time::Instant;

use crate::client::channel::ConsumerState;
use crate::client::channel_error::ChannelError;
use crate::client::connection::BrokerError;
use crate::client::subscription::{Subscription, SubscriptionRule};
use crate::config::AmqpConfig;

/// The broker checks once in each heartbeat, and closes a connection that was silent during two whole ones.
const HEARTBEATS_UNTIL_CLOSE: u32 = 3;
/// A quorum queue without a responsive leader reports no consumers and no messages, as an idle queue does. That is
/// believed after this many responses in a row, which are at least [`EMPTY_RESPONSE_SPACING`] apart.
const EMPTY_RESPONSES: u32 = 3;
const EMPTY_RESPONSE_SPACING: Duration = Duration::from_secs(1);
/// A graceful handover takes less than this, and is no health issue.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// What the broker's responses say about the queue's other consumers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    Present,
    Absent,
    /// The queue looks empty and unused, which is not believed yet.
    Unconfirmed,
    /// The broker has not counted them, temporarily or permanently.
    Unknown,
}

/// The wait of one channel for the queue's previous consumer, and for [old handlers](super::old_handlers).
#[derive(Default)]
pub(crate) struct Takeover {
    /// When another consumer was first seen, or a count first failed.
    began: Option<Instant>,
    empty_responses: u32,
    last_empty_response: Option<Instant>,
    awaits_handlers: bool,
}

impl Takeover {
    /// Returns whether the channel may subscribe now, and reports why it may not.
    pub(crate) async fn is_complete(
        &mut self,
        state: &ConsumerState,
        connection: &Connection,
        reader: &Reader,
    ) -> Result<bool, BrokerError> {
        let must_consume = state.subscription_rule() == SubscriptionRule::AlwaysConsume;
        let may_read = match reader {
            Reader::Any | Reader::This => true,
            Reader::Unknown(_) => must_consume,
            Reader::Other => false,
        };
        if may_read && state.awaits_old_handlers().await {
            self.report_handlers(state);
            return Ok(false);
        }
        if std::mem::take(&mut self.awaits_handlers) {
            self.interrupt(state);
        }
        if !may_read || *reader == Reader::Any {
            self.reset(state);
            return Ok(may_read);
        }
        let stats = state.queue_stats(connection, &mut None).await?;
        let others = self.observe(stats.as_ref(), state.is_classic_queue());
        let is_complete = match others {
            Others::Absent => {
                state.inspection().has_lasting_consumers = false;
                true
            }
            // If the broker never counts, each start would wait in vain.
            Others::Unknown if self.began.is_none() && (must_consume || state.refuses_counts()) => true,
            Others::Present | Others::Unknown => {
                *reader == Reader::This && self.has_waited_enough(state, others)
            }
            Others::Unconfirmed => false,
        };
        if is_complete {
            self.reset(state);
        }
        Ok(is_complete)
    }

    /// Records that the channel could not subscribe anyway, for a reason that is reported elsewhere.
    pub(crate) fn interrupt(&mut self, state: &ConsumerState) {
        self.forget_empty_responses();
        state.health.issue(IssueKind::Takeover).clear();
    }

    fn reset(&mut self, state: &ConsumerState) {
        self.began = None;
        self.interrupt(state);
    }

    const fn forget_empty_responses(&mut self) {
        self.empty_responses = 0;
        self.last_empty_response = None;
    }

    fn observe(&mut self, stats: Option<&Queue>, is_classic: bool) -> Others {
        let others = match stats {
            None => Others::Unknown,
            Some(stats) if stats.consumer_count() > 0 => Others::Present,
            Some(stats) if stats.message_count() > 0 || is_classic => Others::Absent,
            Some(_) => return self.count_empty_response(),
        };
        self.forget_empty_responses();
        others
    }

    fn count_empty_response(&mut self) -> Others {
        if self.last_empty_response.is_none_or(|last| last.elapsed() >= EMPTY_RESPONSE_SPACING) {
            self.empty_responses += 1;
            self.last_empty_response = Some(Instant::now());
        }
        if self.empty_responses >= EMPTY_RESPONSES { Others::Absent } else { Others::Unconfirmed }
    }

    /// Returns whether the other consumer has stayed for so long that it can't be a lost connection.
    fn has_waited_enough(&mut self, state: &ConsumerState, others: Others) -> bool {
        if state.inspection().has_lasting_consumers {
            return true;
        }
        let heartbeat = state.config.address.first.query.heartbeat.unwrap_or_default();
        let limit = HEARTBEATS_UNTIL_CLOSE * Duration::from_secs(heartbeat.into());
        let queue = state.config.queue();
        let began = self.began.get_or_insert_with(|| {
            tracing::info!(queue, ?limit, "waiting until the queue's previous consumer has gone");
            Instant::now()
        });
        let waited = began.elapsed();
        if waited >= limit && others == Others::Unknown {
            tracing::warn!(
                queue,
                "the queue's consumers still can't be counted, so its messages can run out of order"
            );
            return true;
        }
        if waited >= limit {
            tracing::warn!(
                queue,
                "the queue still has another consumer, so its messages can run out of order: stop it"
            );
            state.inspection().has_lasting_consumers = true;
            return true;
        }
        // The wait is expected during a deploy, so it logs no warning. The replica stays ready, because a rolling deploy
        // stops the other consumer only then.
        if waited >= REPORT_AFTER {
            let cause = if others == Others::Unknown {
                "its number of consumers is unknown, and another may hold earlier messages. Check the broker and the \
                 queue's leader"
            } else {
                "it has another consumer, which may hold earlier messages. Unless that is a previous reader or a lost \
                 connection, stop it"
            };
            state.health.issue(IssueKind::Takeover).degrade_quietly(format!(
                "not consuming {queue:?} for up to {} s, to keep its order: {cause}",
                limit.as_secs()
            ));
        }
        false
    }

    fn report_handlers(&mut self, state: &ConsumerState) {
        self.awaits_handlers = true;
        state.health.issue(IssueKind::Takeover).degrade(format!(
            "not consuming {:?} until the handlers that have outlasted a lost connection have ended, because the \
             messages behind them are near the queue's delivery limit. Raise the limit, and find out why handlers are \
             slow and connections are lost",
            state.config.queue()
        ));
    }
}

/// Identifies the queue and its broker among the replicas of a scope.
pub(crate) fn queue_identity(config: &AmqpConfig) -> String {
    // A cluster without a configured name has no identity that all of its nodes report.
    let address = &config.address;
    let mut nodes: Vec<_> =
        address.nodes().map(|node| format!("{}:{}", node.authority.host, node.authority.port)).collect();
    nodes.sort();
    format!("{nodes:?} {:?} {:?}", address.first.vhost, config.queue())
}

impl ConsumerState {
    /// Returns whether the broker has denied the last request for the counts, or has closed the connection over it.
    fn refuses_counts(&self) -> bool {
        let inspection = self.inspection();
        inspection.are_stats_refused || inspection.has_poll_disconnected
    }

    /// Returns whether the queue is known to have no leader. The arguments of a queue that someone else has declared
    /// need not show its type.
    fn is_classic_queue(&self) -> bool {
        self.declares_queue() && !self.is_quorum_queue()
    }

    /// Returns the worker, unless the queue is one on which it can't wait for another reader. With a single active consumer
    /// the broker does that, and a queue that may be auto-delete would be deleted between two readers.
    fn worker_that_takes_over(&self) -> Option<&Worker> {
        let can_take_over = self.single_active() != Some(true) && self.outlasts_consumers();
        self.worker.as_deref().filter(|_| can_take_over)
    }

    /// Returns which replica may read, or `None` if the store has yet to say.
    pub(crate) fn reader(&self, lease: Option<&ReaderLease>) -> Option<Reader> {
        match lease {
            Some(lease) => lease.reader(),
            None => Some(self.worker_that_takes_over().map_or(Reader::Any, Reader::without_lease)),
        }
    }

    /// Returns the lease that a channel needs before it subscribes, if any.
    pub(crate) fn reader_lease(&self) -> Option<ReaderLease> {
        let lease = ReaderLease::new(self.worker_that_takes_over()?, &queue_identity(&self.config))?;
        Some(lease.yielding_to_pause(self.subscription_rule() == SubscriptionRule::MayCancel))
    }

    /// Returns when the channel has a consumer that it must give up.
    pub(crate) async fn watch_lease(
        &self,
        lease: Option<&ReaderLease>,
        subscription: &Subscription,
    ) -> ChannelError {
        let Some(lease) = lease else { return std::future::pending().await };
        // No handler runs without the store, so a queue that needs a consumer keeps it until another replica takes over.
        let may_leave = || self.subscription_rule() == SubscriptionRule::MayCancel;
        let is_lost = |reader: &Reader| match reader {
            Reader::This | Reader::Any => false,
            Reader::Other => true,
            Reader::Unknown(_) => may_leave(),
        };
        lease.wait_for(|reader| subscription.tag().is_some() && is_lost(reader)).await;
        ChannelError::NotReader
    }
}
