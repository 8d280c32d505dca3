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
/// After so many returns a message is published anew where no limit is known, and that costs neither order nor a delay:
/// a policy can have set one, and no client is told.
const CAUTIOUS: u64 = 3;

/// What is known of a queue's limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// Its own argument.
    Told(u64),
    /// Its broker's default, if that has one.
    Assumed(Option<u64>),
}

/// After how many returns a message has few deliveries left, and none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeliveryLimit {
    few: u64,
    none: u64,
}

/// What to do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Left {
    /// Deliver it like all others.
    Many,
    /// Deliver it, and warn.
    Few,
    /// Publish it anew, and acknowledge this one when that is confirmed.
    None,
}

impl DeliveryLimit {
    /// For a queue without a limit, as those that Einmal makes.
    pub(crate) const NONE: Self = Self { few: u64::MAX, none: u64::MAX };

    /// Published anew, a message goes to the end of its queue, and the broker's own delays for it begin anew: where
    /// that `costs` something, only as a last resort.
    pub(crate) const fn new(limit: Limit, costs: bool) -> Self {
        match (limit, costs) {
            (Limit::Assumed(_), false) => Self { few: CAUTIOUS, none: CAUTIOUS },
            (Limit::Assumed(None), true) => Self::NONE,
            (Limit::Told(limit), false) => Self { few: limit / 2, none: limit / 2 },
            (Limit::Told(limit) | Limit::Assumed(Some(limit)), true) => {
                Self { few: limit / 2, none: limit - limit.div_ceil(4) }
            }
        }
    }

    pub(crate) fn left(self, delivery: &Delivery) -> Left {
        match delivery.attempt_hint().map_or(0, |attempt| u64::from(attempt.saturating_sub(1))) {
            0 => Left::Many,
            returned if returned >= self.none => Left::None,
            returned if returned >= self.few => Left::Few,
            _ => Left::Many,
        }
    }
}

#[cfg(test)]
mod tests {
    use einmal::Position;

    use super::*;

    #[test]
    fn a_message_is_published_anew_well_before_its_limit_and_where_order_is_kept_later() {
        let left = |delivery_limit: DeliveryLimit, returned: u32| {
            let delivery = Delivery::new(Position::in_queue("q"), None);
            delivery_limit.left(&delivery.with_attempt_hint(Some(returned + 1)))
        };
        let any = DeliveryLimit::new(Limit::Told(20), false);
        assert_eq!(
            [0, 9, 10, 20].map(|count| left(any, count)),
            [Left::Many, Left::Many, Left::None, Left::None]
        );
        let ordered = DeliveryLimit::new(Limit::Told(20), true);
        assert_eq!(
            [9, 10, 14, 15].map(|count| left(ordered, count)),
            [Left::Many, Left::Few, Left::Few, Left::None]
        );
        // The smallest limits too are no reason to publish what was never returned.
        assert_eq!(
            [0, 1].map(|count| left(DeliveryLimit::new(Limit::Told(0), false), count)),
            [Left::Many, Left::None]
        );
        assert_eq!(left(DeliveryLimit::new(Limit::Assumed(Some(20)), false), 3), Left::None);
        assert_eq!(left(DeliveryLimit::new(Limit::Assumed(None), true), 1_000), Left::Many);
        assert_eq!(left(DeliveryLimit::NONE, 1_000), Left::Many);
    }
}
