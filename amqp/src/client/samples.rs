//! Passes the [samples](ReaderSamples) of the job queues that follow this consumer. It asks the broker nothing unless a
//! sample is waiting.
//!
//! The broker does not show what other consumers hold, so a channel passes a sample only as the queue's only consumer.
//! By then the broker has requeued the messages of any previous reader, and counts them as ready. The [`Ends`] belong
//! to one channel, so the next channel counts again.

use std::convert::Infallible;
use std::time::Duration;

use einmal::__private::{Reader, ReaderLease, ReaderSamples};
use lapin::options::BasicQosOptions;
use lapin::{Channel, Connection};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::client::channel::ConsumerState;
use crate::client::connection::BrokerError;
use crate::client::subscription::Subscription;
use crate::config::AmqpConfig;
use crate::ends::{Count, Ends, Progress};

/// The pause between two counts for the same sample.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// In a cluster, the leader of a quorum queue counts its messages, but the replica on the consumer's node delivers
/// them. That replica gets this long to catch up.
const REPLICA_GRACE: Duration = Duration::from_millis(100);

// These complete "can't be followed, because".
const HAS_PRIORITIES: &str = "its queue is a priority queue, in which later messages overtake earlier ones";
const HAS_SINGLE_ACTIVE_CONSUMER: &str = "its queue has a single active consumer, and the broker does not \
                                          tell a consumer whether it is the active one";
const HAS_UNKNOWN_ARGUMENTS: &str = "the arguments of its queue can't be read: give the user configure \
                                     permission on the queue, shorten its name, or let the consumer declare it";
const IS_AUTO_DELETE: &str = "its queue is auto-delete, so its replicas can't agree on one reader";
const HAS_NO_LEASE: &str = "its mode is not `Enforce`, or it lacks privileges in the store, so its \
                            replicas can't agree on one reader";

/// Returns why no job queue can follow a consumer with these settings, if they show that.
pub(crate) fn declared_obstacle(config: &AmqpConfig) -> Option<&'static str> {
    let has_argument = |name| config.custom_queue.as_ref().is_some_and(|queue| queue.has_argument(name));
    if has_argument("x-max-priority") {
        return Some(HAS_PRIORITIES);
    }
    let is_single_active = config.queues.as_ref().is_some_and(|queues| queues.single_active_consumer)
        || has_argument("x-single-active-consumer");
    is_single_active.then_some(HAS_SINGLE_ACTIVE_CONSUMER)
}

/// The parts of a consuming channel that its samples need.
pub(crate) struct ChannelSampler<'a> {
    pub(crate) state: &'a ConsumerState,
    pub(crate) connection: &'a Connection,
    pub(crate) channel: &'a Channel,
    pub(crate) subscription: &'a Subscription,
    pub(crate) lease: Option<&'a ReaderLease>,
    /// The channel responds to each request when it has dispatched all deliveries that the client has received.
    pub(crate) progress_requests: mpsc::UnboundedSender<oneshot::Sender<Progress>>,
}

impl ChannelSampler<'_> {
    /// Passes samples until the future is dropped. An error only delays the jobs, and never ends the channel.
    pub(crate) async fn run(&self) -> Infallible {
        let Some(samples) = &self.state.samples else { std::future::pending::<!>().await };
        let mut ends = Ends::default();
        let mut counting_channel = None;
        loop {
            samples.wait_for_ticket(0).await;
            let ticket = samples.newest_ticket();
            let result = Box::pin(self.check(samples, ticket, &mut ends, &mut counting_channel)).await;
            if result.is_err() {
                ends.clear();
            }
            samples.set_problem(result.err());
            let _ = timeout(COUNT_INTERVAL, samples.wait_for_ticket(ticket)).await;
        }
    }

    /// Counts the queue for `ticket`, and passes the tickets whose messages are settled.
    async fn check(
        &self,
        samples: &ReaderSamples,
        ticket: u64,
        ends: &mut Ends,
        counting_channel: &mut Option<Channel>,
    ) -> Result<(), String> {
        if let Some(obstacle) = self.obstacle(samples) {
            return Err(format!("the consumer can't be followed, because {obstacle}"));
        }
        let tag = self.subscription.tag();
        if tag.is_none() || self.lease.is_some_and(|lease| lease.reader() != Some(Reader::This)) {
            ends.clear();
            return Ok(());
        }
        let queue = self.state.config.queue();
        let describe = |error: BrokerError| format!("the messages of {queue:?} can't be counted: {error}");
        let republished = self.state.ack_context.requeuer.republished();
        // A refused count closes its channel, so it does not use the consuming one.
        let stats = self.state.queue_stats(self.connection, counting_channel).await.map_err(describe)?;
        let stats = stats.ok_or_else(|| format!("the broker does not count the messages of {queue:?}"))?;
        match stats.consumer_count() {
            // A quorum queue with a slow leader reports no consumers and no messages.
            0 => return Ok(()),
            1 => {}
            _ => {
                return Err(format!(
                    "the queue {queue:?} has another consumer, which may hold earlier messages"
                ));
            }
        }
        let progress = self.progress().await.map_err(describe)?;
        let Some(progress) = progress.filter(|_| self.subscription.tag() == tag) else {
            ends.clear();
            return Ok(());
        };
        let count = Count { ticket, republished, ready: stats.message_count() };
        if let Some(passed) = ends.observe(count, progress) {
            samples.pass(passed);
        }
        Ok(())
    }

    /// Returns why the channel can't tell which messages have yet to be handled, according to the last inspection.
    fn obstacle(&self, samples: &ReaderSamples) -> Option<&'static str> {
        match (self.state.single_active(), self.lease) {
            (None, _) => Some(HAS_UNKNOWN_ARGUMENTS),
            (Some(true), _) => Some(HAS_SINGLE_ACTIVE_CONSUMER),
            _ if self.state.is_priority_queue() => Some(HAS_PRIORITIES),
            // Without a lease, a replica can still hold messages after it has cancelled its consumer.
            (_, None) if samples.may_have_replicas() => Some(IS_AUTO_DELETE),
            (_, Some(lease)) if lease.reader() == Some(Reader::Any) => Some(HAS_NO_LEASE),
            _ => None,
        }
    }

    /// Returns the channel's progress, including every delivery that had left the queue before this call. Returns
    /// `None` if the channel is ending.
    async fn progress(&self) -> Result<Option<Progress>, BrokerError> {
        if self.state.is_quorum_queue() {
            sleep(REPLICA_GRACE).await;
        }
        // This request changes nothing. Its response follows the deliveries that are still on their way.
        let round_trip = self.channel.basic_qos(self.subscription.prefetch(), BasicQosOptions::default());
        self.state.broker.with_timeout(round_trip).await?;
        let (request, response) = oneshot::channel();
        let _ = self.progress_requests.send(request);
        Ok(response.await.ok())
    }
}
