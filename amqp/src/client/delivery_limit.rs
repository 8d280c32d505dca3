//! Estimates how close a message is to the delivery limit of its quorum queue.
//!
//! A quorum queue counts each time a message is returned to it, whether or not a handler ran. A lost connection
//! therefore counts against all prefetched messages. By default, RabbitMQ 4 drops a message after 20 returns.
//! Republishing a message resets its count.
//!
//! With a smaller prefetch, a lost connection would affect fewer messages, but that is not a remedy. A quorum queue
//! puts returned messages behind those that were returned earlier, so each lost connection would change the order.

use einmal::Delivery;

/// The default delivery limit since RabbitMQ 4.0.
pub(crate) const DEFAULT: u64 = 20;
/// After this many returns, a message is at risk in any queue: a RabbitMQ policy can set a lower limit than the
/// queue's own argument, and AMQP does not show policies.
const AT_RISK_RETURNS: u64 = 3;

/// A queue's delivery limit, as far as it is known.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// The queue's `x-delivery-limit` argument.
    Declared(u64),
    /// The broker's default, if it has one.
    Assumed(Option<u64>),
}

/// The number of returns at which a message reaches each [`Risk`].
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
    /// The message is backed up, and processed at its position in the queue.
    Possible,
    /// The message is republished.
    High,
    /// The message is republished, or dead-lettered if that fails.
    Imminent,
}

impl DeliveryLimit {
    /// No limit, for a queue that dead-letters the messages it drops, such as one that Einmal declared.
    pub(crate) const NONE: Self = Self { possible: u64::MAX, high: u64::MAX, imminent: u64::MAX };

    /// Derives the thresholds from a limit. Republishing moves a message to the end of its queue and resets the
    /// broker's retry delay. If that matters (`republish_has_cost`), it is only a last resort.
    pub(crate) fn new(limit: Limit, republish_has_cost: bool) -> Self {
        let (Limit::Declared(max) | Limit::Assumed(Some(max))) = limit else {
            return Self {
                possible: AT_RISK_RETURNS,
                high: if republish_has_cost { u64::MAX } else { AT_RISK_RETURNS },
                ..Self::NONE
            };
        };
        let imminent = max - max.div_ceil(4);
        let high = match limit {
            _ if republish_has_cost => imminent,
            Limit::Declared(_) => max / 2,
            Limit::Assumed(_) => AT_RISK_RETURNS,
        };
        Self { possible: AT_RISK_RETURNS.min(max / 2), high, imminent }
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

/// Returns how often the message has been returned to its queue. Only quorum queues count that.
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
        // Even with the smallest limit, a message that was never returned is not republished.
        assert_eq!(risks(DeliveryLimit::new(Limit::Declared(0), false), [0, 1]), [NoRisk, Imminent]);
        assert_eq!(risks(DeliveryLimit::new(Limit::Assumed(Some(20)), false), [3, 15]), [High, Imminent]);
        assert_eq!(risks(DeliveryLimit::new(Limit::Assumed(None), true), [2, 1_000]), [NoRisk, Possible]);
        assert_eq!(risks(DeliveryLimit::NONE, [1_000]), [NoRisk]);
    }
}
