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

use std::time::Duration;

use einmal::__private::{Reader, ReaderLease};
use einmal::worker::Worker;
use lapin::Connection;
use tokio::time::Instant;

use crate::client::channel::ConsumerState;
use crate::client::channel_error::ChannelError;
use crate::client::connection::BrokerError;
use crate::client::subscription::{Subscription, SubscriptionRule};
use crate::config::AmqpConfig;

/// The broker checks once in each heartbeat, and closes a connection that was silent during two whole ones.
const HEARTBEATS_UNTIL_CLOSE: u32 = 3;

/// The wait of one channel for the queue's previous consumer.
#[derive(Default)]
pub(crate) struct Takeover {
    began: Option<Instant>,
}

impl Takeover {
    /// Returns whether the channel may subscribe now.
    pub(crate) async fn is_complete(
        &mut self,
        state: &ConsumerState,
        connection: &Connection,
        reader: &Reader,
    ) -> Result<bool, BrokerError> {
        let must_consume = state.subscription_rule() == SubscriptionRule::AlwaysConsume;
        match reader {
            Reader::Any => return Ok(true),
            Reader::This => {}
            Reader::Unknown(_) if must_consume => {}
            Reader::Other | Reader::Unknown(_) => {
                self.began = None;
                return Ok(false);
            }
        }
        let stats = state.queue_stats(connection, &mut None).await?;
        let has_others = stats.is_some_and(|stats| stats.consumer_count() > 0);
        if *reader != Reader::This {
            return Ok(!has_others);
        }
        let heartbeat = state.config.address.first.query.heartbeat.unwrap_or_default();
        let limit = HEARTBEATS_UNTIL_CLOSE * Duration::from_secs(heartbeat.into());
        let queue = state.config.queue();
        let mut inspection = state.inspection();
        inspection.has_lasting_consumers &= has_others;
        if has_others && !inspection.has_lasting_consumers {
            let began = self.began.get_or_insert_with(|| {
                tracing::info!(queue, ?limit, "waiting until the queue's previous consumer has gone");
                Instant::now()
            });
            if began.elapsed() >= limit {
                tracing::warn!(
                    queue,
                    "the queue still has another consumer, so its messages can run out of order: stop it"
                );
                inspection.has_lasting_consumers = true;
            }
        }
        Ok(!has_others || inspection.has_lasting_consumers)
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
