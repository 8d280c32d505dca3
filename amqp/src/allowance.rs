//! How often a queue delivers a message once more, before it gives it up by itself.
//!
//! Quorum queues count what comes back, whether it ran or not: a lost connection is charged to all that was handed out.
//! By RabbitMQ 4's default the message is deleted after 20 of them. What is published anew is counted from the beginning.

use einmal::Delivery;

/// What a queue has that nobody has given a limit, from RabbitMQ 4.0 on.
pub(crate) const DEFAULT: u64 = 20;
/// Taken for the limit where it is not known and caution costs nothing: a policy can have set one.
const CAUTIOUS: u64 = 10;

/// The limit of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    limit: Option<u64>,
    in_order: bool,
}

/// What to do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Left {
    /// Deliver it like all others.
    Many,
    /// Deliver it, and let no other connection be lost over it in vain.
    Few,
    /// Publish it anew, and acknowledge this one when that is confirmed.
    None,
}

impl Allowance {
    /// For a queue without a limit, as those that Einmal makes.
    pub(crate) const NONE: Self = Self { limit: None, in_order: false };

    /// `limit` is what the queue says, or its broker's default. Published anew, a message goes to the end of its queue:
    /// where order is kept, only as a last resort.
    pub(crate) fn new(limit: Option<u64>, in_order: bool) -> Self {
        let limit = limit.or_else(|| (!in_order).then_some(CAUTIOUS));
        Self { limit, in_order }
    }

    pub(crate) fn left(self, delivery: &Delivery) -> Left {
        let returned = delivery.attempt_hint().map_or(0, |attempt| u64::from(attempt.saturating_sub(1)));
        let Some(limit) = self.limit.filter(|_| returned > 0) else { return Left::Many };
        match returned {
            _ if returned < limit.div_ceil(2) => Left::Many,
            _ if self.in_order && returned < limit => Left::Few,
            _ => Left::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use einmal::Position;

    use super::*;

    #[test]
    fn a_message_is_published_anew_well_before_its_limit_and_where_order_is_kept_at_it() {
        let left = |allowance: Allowance, returned: u32| {
            let delivery = Delivery::new(Position::in_queue("q"), None);
            allowance.left(&delivery.with_attempt_hint(Some(returned + 1)))
        };
        let any = Allowance::new(Some(20), false);
        assert_eq!(
            [0, 9, 10, 20].map(|count| left(any, count)),
            [Left::Many, Left::Many, Left::None, Left::None]
        );
        let ordered = Allowance::new(Some(20), true);
        assert_eq!(
            [9, 10, 19, 20].map(|count| left(ordered, count)),
            [Left::Many, Left::Few, Left::Few, Left::None]
        );
        // The smallest limits too are no reason to publish what was never returned.
        assert_eq!([0, 1].map(|count| left(Allowance::new(Some(0), false), count)), [Left::Many, Left::None]);
        assert_eq!(left(Allowance::new(None, false), 5), Left::None);
        assert_eq!(left(Allowance::new(None, true), 1_000), Left::Many);
        assert_eq!(left(Allowance::NONE, 1_000), Left::Many);
    }
}
