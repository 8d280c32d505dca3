//! Detects a consumer whose position is past the end of its stream.
//!
//! A power loss can take the stream's last messages and leave the consumer's state. New messages then reuse the lost
//! sequence numbers, and the consumer skips them. NATS 2.14 repairs such a consumer if it has one replica.
//!
//! Invariant: A busy stream or a lagging replica is not reported as a consumer that skips messages.
//! Tested by `only_a_gap_that_lasts_for_two_polls_is_reported`.

use einmal::check::Finding;

use crate::client::api::Consumer;
use crate::client::stream::Stream;

#[derive(Default)]
pub(crate) struct PositionWatch {
    /// The position at the last poll, if it was past the end.
    past_end: Option<u64>,
    finding: Option<Finding>,
}

impl PositionWatch {
    /// `stream` must have been read after `consumer`, or else a busy consumer could have overtaken it.
    pub(crate) fn observe(&mut self, queue: &str, consumer: &Consumer, stream: &Stream) {
        if stream.cluster.is_leaderless() {
            return;
        }
        let position = consumer.delivered.stream_seq;
        let end = stream.state.last_seq;
        // A consumer may be created to start at a sequence number that the stream has yet to reach.
        let is_past_end = position > end && position >= consumer.config.opt_start_seq;
        // A replica that lags behind a busy stream has at least reached the previous position.
        let is_lasting = is_past_end && self.past_end.is_some_and(|previous| previous > end);
        self.past_end = is_past_end.then_some(position);
        self.finding = is_lasting.then(|| {
            let found = format!(
                "the consumer {queue:?} skips new messages, because its position {position} is past the stream's end \
                 at {end}, as after a power loss"
            );
            Finding::failed("position", found, remedy(stream))
        });
    }

    /// Returns whether the last poll found a gap, which may still need a second poll to confirm it.
    pub(crate) const fn has_gap(&self) -> bool {
        self.past_end.is_some()
    }

    pub(crate) const fn finding(&self) -> Option<&Finding> {
        self.finding.as_ref()
    }
}

fn remedy(stream: &Stream) -> String {
    let recreate = "stop the workers, and recreate the consumer";
    let start = "with a start time before the power loss and before any unacknowledged message";
    match &*stream.config.retention {
        // A work queue refuses a start time, and holds no acknowledged messages.
        "workqueue" => recreate.to_owned(),
        // A skipped message counts as acknowledged, so the stream may have removed it.
        "interest" => format!("{recreate} {start}, then have the producers resend what they have sent since"),
        _ => format!("{recreate} {start}"),
    }
}
