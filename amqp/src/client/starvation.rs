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
    is_quorum: bool,
    /// The last poll that found work for this consumer, and when the consumer began to wait for a delivery.
    waiting: Option<(Poll, Instant)>,
}

impl Starvation {
    /// Creates a detector. `response_timeout` is how long the broker may take to respond to a request.
    pub(crate) fn new(response_timeout: Duration, single_active: Option<bool>, is_quorum: bool) -> Self {
        Self { timeout: (response_timeout * 4).min(MAX_TIMEOUT), single_active, is_quorum, waiting: None }
    }

    /// Returns whether another consumer may be the single active one. A quorum queue does not count its standbys.
    fn may_be_standby(&self, poll: Poll) -> bool {
        match self.single_active {
            Some(true) => self.is_quorum || poll.consumers > 1,
            Some(false) => false,
            // The queue's type is not known either.
            None => true,
        }
    }

    /// Returns the health issue, if there is one.
    pub(crate) fn observe(&mut self, queue: &str, poll: Poll) -> Option<String> {
        let may_be_standby = self.may_be_standby(poll);
        // It is normal for a standby to receive nothing, as long as the active consumer takes messages.
        let is_stalled =
            |last: &Poll| last.delivered == poll.delivered && !(may_be_standby && poll.ready < last.ready);
        let since =
            self.waiting.filter(|(last, _)| is_stalled(last)).map_or_else(Instant::now, |(_, since)| since);
        self.waiting = (poll.ready > 0 && poll.can_receive).then_some((poll, since));
        let waited =
            self.waiting.map(|(_, since)| since.elapsed()).filter(|waited| *waited >= self.timeout)?;
        let cause = match poll.consumers {
            2.. if may_be_standby => {
                "another consumer may be the single active consumer, and is stuck or falling behind"
            }
            2.. => "other consumers may have a higher priority",
            _ if may_be_standby => {
                "if another replica is the single active consumer, it is stuck or falling behind; otherwise check the \
                 broker's log, and that the queue has a leader"
            }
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

    const STUCK: Poll = Poll { ready: 50, consumers: 2, delivered: 0, can_receive: true };

    fn classic(single_active: Option<bool>) -> Starvation {
        Starvation::new(Duration::from_secs(300), single_active, /* is_quorum */ false)
    }

    fn quorum(single_active: Option<bool>) -> Starvation {
        Starvation::new(Duration::from_secs(300), single_active, /* is_quorum */ true)
    }

    /// Returns the health issue after 45 seconds of polls.
    async fn issue(mut starvation: Starvation, poll: fn(u32) -> Poll) -> Option<String> {
        let mut issue = None;
        for round in 0..10 {
            issue = starvation.observe("q", poll(round));
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        issue
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_consumer_that_should_receive_messages_is_reported() {
        let falling = |round| Poll { ready: 50 - round, ..STUCK };
        assert!(issue(classic(Some(true)), |_| STUCK).await.is_some());
        assert!(issue(classic(Some(false)), falling).await.is_some());
        assert!(issue(classic(Some(true)), falling).await.is_none());
        assert!(issue(classic(None), |round| Poll { delivered: round.into(), ..STUCK }).await.is_none());
        assert!(issue(classic(None), |_| Poll { ready: 0, ..STUCK }).await.is_none());
        assert!(issue(classic(None), |_| Poll { can_receive: false, ..STUCK }).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn count_of_one_consumer_rules_out_a_standby_only_on_a_classic_queue() {
        let falling = |round| Poll { ready: 50 - round, consumers: 1, ..STUCK };
        assert!(issue(classic(Some(true)), falling).await.is_some());
        assert!(issue(quorum(Some(false)), falling).await.is_some());
        assert!(issue(quorum(Some(true)), falling).await.is_none());
        assert!(issue(classic(None), falling).await.is_none());

        let stuck = issue(quorum(Some(true)), |_| Poll { consumers: 1, ..STUCK }).await.unwrap();
        assert!(stuck.contains("single active consumer") && stuck.contains("has a leader"), "{stuck}");
    }
}
