//! Counts the messages that a stream removed before it delivered them to the consumer.
//!
//! NATS does not report them, so they are derived from the counters of the stream and the consumer, which cover all
//! workers. The result is a lower bound: the counters include redeliveries, and don't show which subject a removed
//! message had.
//!
//! Invariant: An unread message that a NATS stream removes is counted once, also across restarts of the worker.
//! Tested by `each_unread_message_is_counted_once_and_no_other`.

use einmal::worker::pull::Discards;
use serde::{Deserialize, Serialize};

use crate::NatsConfig;
use crate::client::api::Consumer;
use crate::client::stream::{Stream, StreamState};
use crate::client::{Result, Session};
use crate::position::PositionWatch;

const MAX_BACKLOGS: usize = 64;

/// The counters at one time. It is also the checkpoint in the store, so new fields need defaults.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Sample {
    /// Samples can be compared only if this is equal.
    consumer: String,
    /// The ID of a single server, which changes when it restarts.
    server: Option<String>,
    /// The consumer's last sequence number in the stream.
    position: u64,
    deliveries: u64,
    unread: u64,
    unacknowledged: u64,
    last_seq: u64,
    removed: u64,
    /// The discarded messages that were counted so far.
    counted: u64,
    /// Those of them that are still ahead of `position`.
    counted_ahead: u64,
}

#[derive(Default)]
pub(crate) struct Watch {
    previous: Option<Sample>,
    /// Samples of a filtered consumer whose unread messages may still be in the stream, oldest first.
    backlogs: Vec<Sample>,
    has_gap: bool,
    /// Shares the requests of each poll.
    pub(crate) position: PositionWatch,
}

impl Watch {
    pub(crate) async fn poll(
        &mut self,
        session: &Session,
        config: &NatsConfig,
        checkpoint: Option<&str>,
    ) -> Result<Discards> {
        let mut discards = Discards::default();
        // The requests are not atomic, so each bound uses the state of the stream that makes the count smaller.
        let (Some(stream), Some(consumer), Some(after)) = (
            session.stream(&config.stream).await?,
            session.consumer(config).await?,
            session.stream(&config.stream).await?,
        ) else {
            return Ok(discards);
        };
        if consumer.cluster.is_leaderless() {
            return Ok(discards);
        }
        self.position.observe(&config.queue, &consumer, &after);
        let after = after.state;
        let is_dense = gets_every_sequence(&stream, &consumer);
        let mut now = Sample {
            consumer: format!("{} {:?} {is_dense}", consumer.created, consumer.config.filters()),
            server: stream.cluster.name.is_empty().then(|| session.client.server_info().server_id),
            position: consumer.delivered.stream_seq,
            deliveries: consumer.delivered.consumer_seq,
            unread: consumer.num_pending,
            unacknowledged: consumer.num_ack_pending,
            last_seq: after.last_seq,
            removed: stream.state.removed(),
            ..Sample::default()
        };
        let previous = self.previous.take().or_else(|| serde_json::from_str(checkpoint?).ok());
        let has_restarted = previous.as_ref().is_some_and(|then| then.server != now.server);
        let previous =
            previous.filter(|then| then.consumer == now.consumer && then.deliveries <= now.deliveries);
        let is_first = previous.is_none();
        let then = previous.unwrap_or_else(|| {
            self.backlogs.clear();
            now.clone()
        });
        // NATS 2.9 steps back when a request expires during a redelivery.
        now.position = now.position.max(then.position);

        let has_changed = if is_dense {
            count_gaps(&then, &mut now, &stream.state, &after);
            if is_first {
                // A gap between stored messages may be older than the consumer.
                now.counted = stream.state.removed_up_to().saturating_sub(now.position);
            }
            now.position.wrapping_sub(now.deliveries) != then.position.wrapping_sub(then.deliveries)
        } else {
            self.count_backlog(&then, &mut now, &stream.state, &after);
            discards.suspected = self.suspect(config, &stream, &then, &now);
            now.unread != then.unread || now.unread > 0 && now.deliveries != then.deliveries
        };
        discards.count = now.counted.saturating_sub(then.counted);
        if has_restarted && discards.count > 0 && stream.config.retention != "limits" {
            let count = std::mem::take(&mut discards.count);
            tracing::warn!(
                queue = config.queue,
                "{count} messages are gone without a recorded delivery; if the server has crashed, it may only have \
                 forgotten that they were acknowledged"
            );
            discards.suspected = if stream.config.max_age > 0 || stream.is_full() { count } else { 0 };
        }
        if is_first || has_restarted || has_changed || discards.count > 0 {
            discards.checkpoint = serde_json::to_string(&now).ok();
        }
        self.previous = Some(now);
        Ok(discards)
    }

    /// For a filtered consumer: a message that was once unread must have been delivered since, or still be stored.
    fn count_backlog(&mut self, then: &Sample, now: &mut Sample, before: &StreamState, after: &StreamState) {
        if self.backlogs.len() >= MAX_BACKLOGS {
            self.backlogs = self.backlogs.drain(..).step_by(2).collect();
        }
        self.backlogs.push(then.clone());
        // In a cluster, a message stops being unread some time before it counts as delivered.
        let is_quiet = now.deliveries == then.deliveries && now.unacknowledged <= then.unacknowledged;
        let undelivered =
            |old: &Sample| old.unread.saturating_sub(now.deliveries.saturating_sub(old.deliveries));
        let stored = |old: &Sample| old.last_seq.saturating_sub(before.removed_up_to());
        let totals = self.backlogs.iter().map(|old| {
            let left = if is_quiet { stored(old).min(now.unread) } else { stored(old) };
            let missing = undelivered(old).saturating_sub(left);
            old.counted.saturating_add(missing.min(after.removed().saturating_sub(old.removed)))
        });
        now.counted = totals.max().unwrap_or(then.counted);
        self.backlogs.retain(|old| undelivered(old) > 0 && stored(old) > 0);
    }

    /// Looks at the messages that came and went ahead of a filtered consumer. They are suspected only if the stream is
    /// full of this consumer's unread messages, because otherwise they may well have been for other consumers.
    fn suspect(&mut self, config: &NatsConfig, stream: &Stream, then: &Sample, now: &Sample) -> u64 {
        let gap = if now.unread > 0 { stream.state.removed_up_to().saturating_sub(now.position) } else { 0 };
        let is_new = !std::mem::replace(&mut self.has_gap, gap > 0) && gap > 0;
        if stream.is_full() && stream.config.discard != "new" && now.unread >= stream.state.messages {
            return if is_new || now.removed > then.removed { gap } else { 0 };
        }
        if is_new && stream.config.retention == "limits" {
            tracing::info!(
                queue = config.queue,
                "the stream has removed {gap} messages ahead of this consumer; NATS does not record whether they \
                 matched its filter"
            );
        }
        0
    }
}

/// For an unfiltered consumer: a sequence number is lost if it was passed without a delivery, or removed beforehand.
fn count_gaps(then: &Sample, now: &mut Sample, before: &StreamState, after: &StreamState) {
    let max_gaps_after = |position: u64| after.removed().saturating_sub(position.min(after.removed_up_to()));
    let passed = now.position.saturating_sub(then.position);
    let skipped = passed.saturating_sub(now.deliveries - then.deliveries).min(max_gaps_after(then.position));
    let known_ahead = then.counted_ahead.saturating_sub(skipped).min(max_gaps_after(now.position));
    now.counted_ahead = known_ahead.max(before.removed().saturating_sub(now.position));
    let new = skipped.saturating_sub(then.counted_ahead).saturating_add(now.counted_ahead - known_ahead);
    now.counted = then.counted.saturating_add(new);
}

/// A mirror can omit sequence numbers, and the server removes a schedule when it is due.
fn gets_every_sequence(stream: &Stream, Consumer { config, delivered, .. }: &Consumer) -> bool {
    let has_started = match &*config.deliver_policy {
        "all" => true,
        "last_per_subject" => false,
        _ => delivered.stream_seq > 0,
    };
    has_started
        && stream.is_covered_by(&config.filters())
        && stream.config.mirror.is_none()
        && !stream.config.allow_msg_schedules
}
