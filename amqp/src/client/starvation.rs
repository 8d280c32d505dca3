//! Detects a consumer that receives nothing although its queue has ready messages and its prefetch has capacity.

use std::time::Duration;

use tokio::time::Instant;

/// Starvation is reported after at most this long without a delivery. With polling delays, the health issue appears
/// within a minute.
const MAX_TIMEOUT: Duration = Duration::from_secs(40);

/// One poll of the queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll {
    pub(crate) ready: u32,
    pub(crate) consumers: u32,
    /// How many messages the channel has received so far.
    pub(crate) delivered: u64,
    /// Whether there is a consumer, and its prefetch allows another delivery.
    pub(crate) can_receive: bool,
}

#[derive(Debug)]
pub(crate) struct Starvation {
    timeout: Duration,
    /// Whether the queue has a single active consumer, if that is known.
    single_active: Option<bool>,
    /// The last poll that found work for this consumer, and when the consumer began to wait for a delivery.
    waiting: Option<(Poll, Instant)>,
}

impl Starvation {
    /// Creates a detector. `response_timeout` is how long the broker may take to respond to a request.
    pub(crate) fn new(response_timeout: Duration, single_active: Option<bool>) -> Self {
        Self { timeout: (response_timeout * 4).min(MAX_TIMEOUT), single_active, waiting: None }
    }

    /// Returns the health issue, if there is one.
    pub(crate) fn observe(&mut self, queue: &str, poll: Poll) -> Option<String> {
        let may_be_standby = self.single_active != Some(false) && poll.consumers > 1;
        // It is normal for a standby to receive nothing, as long as the active consumer takes messages.
        let is_stalled =
            |last: &Poll| last.delivered == poll.delivered && !(may_be_standby && poll.ready < last.ready);
        let since =
            self.waiting.filter(|(last, _)| is_stalled(last)).map_or_else(Instant::now, |(_, since)| since);
        self.waiting = (poll.ready > 0 && poll.can_receive).then_some((poll, since));
        let waited =
            self.waiting.map(|(_, since)| since.elapsed()).filter(|waited| *waited >= self.timeout)?;
        let cause = match poll.consumers {
            _ if may_be_standby => {
                "another consumer may be the single active consumer, and is stuck or falling behind"
            }
            2.. => "other consumers may have a higher priority",
            _ => "check the broker's log, and that the queue has a leader",
        };
        Some(format!(
            "{queue:?} has {} messages ready, and this consumer has received none for {} s: {cause}",
            poll.ready,
            waited.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_consumer_that_should_receive_messages_is_reported() {
        let is_reported = async |single_active, poll: fn(u32) -> Poll| {
            let (mut starvation, mut issue) =
                (Starvation::new(Duration::from_secs(300), single_active), None);
            for round in 0..10 {
                issue = starvation.observe("q", poll(round));
                tokio::time::advance(Duration::from_secs(5)).await;
            }
            issue.is_some()
        };
        const STUCK: Poll = Poll { ready: 50, consumers: 2, delivered: 0, can_receive: true };
        assert!(is_reported(Some(true), |_| STUCK).await);
        assert!(is_reported(Some(false), |round| Poll { ready: 50 - round, ..STUCK }).await);
        assert!(!is_reported(Some(true), |round| Poll { ready: 50 - round, ..STUCK }).await);
        assert!(!is_reported(None, |round| Poll { delivered: round.into(), ..STUCK }).await);
        assert!(!is_reported(None, |_| Poll { ready: 0, ..STUCK }).await);
        assert!(!is_reported(None, |_| Poll { can_receive: false, ..STUCK }).await);
    }
}
