//! Detects a consumer whose position is past the end of its stream.
//!
//! A power loss can take the stream's last messages and leave the consumer's state. New messages then reuse the lost
//! sequence numbers, and the consumer skips them. NATS 2.14 repairs such a consumer if it has one replica.
//!
//! Invariant: A busy stream or a lagging replica is not reported as a consumer that skips messages.
//! Tested by `gap_needs_one_poll_without_replicas_and_two_with_them`.

use std::time::Duration;

use einmal::check::Finding;

use crate::client::api::Consumer;
use crate::client::stream::Stream;

/// The time that a lagging replica gets to reach the consumer's position.
pub(crate) const CATCH_UP: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct PositionWatch {
    /// The creation time of the consumer that the other fields describe.
    created: String,
    /// The position at the last poll, if it was past the end.
    past_end: Option<u64>,
    /// This stays when new messages close the gap, because those are the messages that the consumer has skipped.
    finding: Option<Finding>,
}

impl PositionWatch {
    /// `stream` must have been read after `consumer`, or else a busy consumer could have overtaken it.
    pub(crate) fn observe(&mut self, queue: &str, consumer: &Consumer, stream: &Stream) {
        if self.created != consumer.created {
            *self = Self { created: consumer.created.clone(), ..Self::default() };
        }
        if stream.cluster.is_leaderless() || self.finding.is_some() {
            return;
        }
        let position = consumer.delivered.stream_seq;
        let end = stream.state.last_seq;
        let is_past_end = consumer.is_past(end);
        let has_replicas = stream.config.num_replicas > 1 || !stream.cluster.replicas.is_empty();
        // A replica that lags behind a busy stream has at least reached the previous position.
        let is_proven = !has_replicas || self.past_end.is_some_and(|previous| previous > end);
        self.past_end = is_past_end.then_some(position);
        self.finding = (is_past_end && is_proven).then(|| {
            let found = format!(
                "the consumer {queue:?} skips new messages, because its position {position} is past the stream's end \
                 at {end}, as after a power loss"
            );
            Finding::failed("position", found, remedy(stream))
        });
    }

    /// Returns whether the last poll found a gap that needs a second poll to confirm it.
    pub(crate) const fn has_suspicion(&self) -> bool {
        self.past_end.is_some() && self.finding.is_none()
    }

    pub(crate) const fn finding(&self) -> Option<&Finding> {
        self.finding.as_ref()
    }
}

fn remedy(stream: &Stream) -> String {
    let recreate = "stop the workers, and recreate the consumer";
    let start = "with a start time before the power loss and before any unacknowledged message, but after the messages \
                 that were handled without Einmal";
    match &*stream.config.retention {
        // A work queue refuses a start time, and holds no acknowledged messages.
        "workqueue" => recreate.to_owned(),
        // A skipped message counts as acknowledged, so the stream may have removed it.
        "interest" => format!("{recreate} {start}, then have the producers resend what they have sent since"),
        _ => format!("{recreate} {start}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(position: u64) -> Consumer {
        let mut consumer = Consumer::default();
        consumer.delivered.stream_seq = position;
        consumer
    }

    fn end(last: u64, replicas: u64) -> Stream {
        let mut stream = Stream::default();
        stream.state.last_seq = last;
        stream.config.num_replicas = replicas;
        stream
    }

    #[test]
    fn gap_needs_one_poll_without_replicas_and_two_with_them() {
        let follower = || {
            let mut stream = end(5, 3);
            stream.cluster.name = "east".into();
            stream
        };
        let late_start = || {
            let mut consumer = at(9);
            consumer.config.opt_start_seq = 10;
            consumer
        };
        let replaced = Consumer { created: "later".into(), ..at(0) };
        // Each poll has the consumer, the stream as it is read afterwards, and whether the consumer is then reported.
        for (case, polls) in [
            ("a gap that closes", vec![(at(9), end(5, 1), true), (at(12), end(12, 1), true)]),
            ("a replacement", vec![(at(9), end(5, 1), true), (replaced, end(5, 1), false)]),
            ("a gap with replicas", vec![(at(9), end(5, 3), false), (at(9), end(8, 3), true)]),
            ("a busy stream", vec![(at(9), end(9, 1), false), (at(19), end(20, 1), false)]),
            (
                "separate gaps",
                vec![(at(9), end(5, 3), false), (at(9), end(9, 3), false), (at(19), end(9, 3), false)],
            ),
            ("a lagging replica", vec![(at(9), end(5, 3), false), (at(19), end(15, 3), false)]),
            ("an election", vec![(at(9), follower(), false), (at(9), follower(), false)]),
            ("a late start", vec![(late_start(), end(5, 1), false), (late_start(), end(5, 1), false)]),
        ] {
            let mut watch = PositionWatch::default();
            for (number, (consumer, stream, is_reported)) in polls.into_iter().enumerate() {
                watch.observe("orders.billing", &consumer, &stream);
                assert_eq!(watch.finding().is_some(), is_reported, "{case}, poll {number}");
            }
        }
    }
}
