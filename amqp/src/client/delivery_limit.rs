//! How often a queue delivers a message once more, before it gives it up by itself.
//!
//! Quorum queues count what comes back, whether it ran or not: a lost connection is charged to all that was handed out.
//! By RabbitMQ 4's default the message is deleted after 20 of them. What is published anew is counted from the beginning.
//!
//! A smaller prefetch would spend fewer deliveries. But a quorum queue puts what comes back behind what came back
//! before, and the order would turn with each lost connection.

use einmal::Delivery;

/// What a queue has that nobody has given a limit, from RabbitMQ 4.0 on.
pub(crate) const DEFAULT: u64 = 20;
/// After this many returns, a message is at risk in any queue: a policy can set a lower limit than the queue's own
/// argument, and AMQP does not show policies.
const CAUTIOUS: u64 = 3;

/// What is known of a queue's limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// Its own argument.
    Declared(u64),
    /// Its broker's default, if that has one.
    Assumed(Option<u64>),
}

/// After how many returns a message reaches each [`Risk`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeliveryLimit {
    possible: u64,
    high: u64,
    imminent: u64,
}

/// How close a message is to being dropped, which decides how it is [rescued](super::rescue).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    None,
    /// It is backed up, and processed in its place.
    Possible,
    /// It is republished.
    High,
    /// It is republished, or else dead-lettered.
    Imminent,
}

impl DeliveryLimit {
    /// For a queue that dead-letters what it drops, as those that Einmal declares.
    pub(crate) const NONE: Self = Self { possible: u64::MAX, high: u64::MAX, imminent: u64::MAX };

    /// Published anew, a message goes to the end of its queue, and the broker's own delays for it begin anew: where
    /// that `republish_has_cost` something, only as a last resort.
    pub(crate) fn new(limit: Limit, republish_has_cost: bool) -> Self {
        let (Limit::Declared(max) | Limit::Assumed(Some(max))) = limit else {
            return Self { possible: CAUTIOUS, high: if republish_has_cost { u64::MAX } else { CAUTIOUS }, ..Self::NONE };
        };
        let imminent = max - max.div_ceil(4);
        let high = match limit {
            _ if republish_has_cost => imminent,
            Limit::Declared(_) => max / 2,
            Limit::Assumed(_) => CAUTIOUS,
        };
        Self { possible: CAUTIOUS.min(max / 2), high, imminent }
    }

    pub(crate) fn risk(self, delivery: &Delivery) -> Risk {
        match return_count(delivery) {
            0 => Risk::None,
            returned if returned >= self.imminent => Risk::Imminent,
            returned if returned >= self.high => Risk::High,
            returned if returned >= self.possible => Risk::Possible,
            _ => Risk::None,
        }
    }
}

/// How often the message has been returned to its queue. Only quorum queues count that.
pub(crate) fn return_count(delivery: &Delivery) -> u64 {
    delivery.attempt_hint().map_or(0, |attempt| attempt.saturating_sub(1).into())
}

#[cfg(test)]
mod tests {
    use einmal::Position;

    use super::Risk::{High, Imminent, None as NoRisk, Possible};
    use super::*;

    fn risks<const N: usize>(limit: DeliveryLimit, returns: [u32; N]) -> [Risk; N] {
        let delivery = Delivery::new(Position::in_queue("q"), None);
        returns.map(|returned| limit.risk(&delivery.clone().with_attempt_hint(Some(returned + 1))))
    }

    #[test]
    fn message_is_backed_up_early_and_republished_later_where_order_matters() {
        let unordered = DeliveryLimit::new(Limit::Declared(20), false);
        assert_eq!(
            risks(unordered, [2, 3, 9, 10, 14, 15]),
            [NoRisk, Possible, Possible, High, High, Imminent]
        );
        let ordered = DeliveryLimit::new(Limit::Declared(20), true);
        assert_eq!(risks(ordered, [2, 3, 14, 15]), [NoRisk, Possible, Possible, Imminent]);
        // The smallest limits too are no reason to publish what was never returned.
        assert_eq!(risks(DeliveryLimit::new(Limit::Declared(0), false), [0, 1]), [NoRisk, Imminent]);
        assert_eq!(risks(DeliveryLimit::new(Limit::Assumed(Some(20)), false), [3, 15]), [High, Imminent]);
        assert_eq!(risks(DeliveryLimit::new(Limit::Assumed(None), true), [2, 1_000]), [NoRisk, Possible]);
        assert_eq!(risks(DeliveryLimit::NONE, [1_000]), [NoRisk]);
    }
}
