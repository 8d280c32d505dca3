//! What an adapter tells the worker about a delivery's place at its broker. Only [`settled_before`] is stored.

use super::delivery::Delivery;
use crate::clock::Timestamp;

/// Carries that mark while a message or a job waits in the store. A job has `jobs_until` as the value, in microseconds.
pub(crate) const SETTLED_HEADER: &str = "einmal-settled-before";

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Marks {
    /// See [`sharing_missing_key`].
    pub(crate) shares_missing_key: bool,
    /// See [`near_delivery_limit`].
    pub(crate) is_near_limit: bool,
    /// See [`tombstone_after_gap`].
    pub(crate) is_tombstone_after_gap: bool,
    /// See [`settled_before`].
    pub(crate) settled_before: Option<SettledBefore>,
}

impl Marks {
    pub(crate) const fn was_settled(self) -> bool {
        self.settled_before.is_some()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SettledBefore {
    /// Set for a job: the time until which the jobs that it makes inherit the mark.
    pub(crate) jobs_until: Option<Timestamp>,
}

/// For adapters: marks a delivery whose source is a single sequence, such as a queue. In an ordered worker, the messages
/// of that source that have no key share one key while they run or retry.
#[must_use]
pub fn sharing_missing_key(mut delivery: Delivery) -> Delivery {
    delivery.marks_mut().shares_missing_key = true;
    delivery
}

/// For adapters: marks a delivery that has too few redeliveries left to wait at its broker.
#[must_use]
pub fn near_delivery_limit(mut delivery: Delivery) -> Delivery {
    delivery.marks_mut().is_near_limit = true;
    delivery
}

/// For adapters: marks a tombstone that follows a gap in the offsets, where compaction may have removed a record.
#[must_use]
pub fn tombstone_after_gap(mut delivery: Delivery) -> Delivery {
    delivery.marks_mut().is_tombstone_after_gap = true;
    delivery
}

/// For adapters: marks a delivery that was settled before a failover. If it is no duplicate, its writes were lost.
#[must_use]
pub fn settled_before(mut delivery: Delivery) -> Delivery {
    delivery.marks_mut().settled_before = Some(SettledBefore::default());
    delivery
}

/// Turns the mark [`settled_before`] into a header, for an entry of the store's queue.
pub(crate) fn store_settled_mark(delivery: Delivery) -> Delivery {
    let headers = [delivery.headers(), &[(SETTLED_HEADER.into(), None)]].concat();
    delivery.with_headers(headers)
}

/// Reverses [`store_settled_mark`], so that neither the handler nor a dead letter gets the header.
pub(crate) fn restore_settled_mark(delivery: Delivery) -> Delivery {
    let value = delivery.header(SETTLED_HEADER).next().map(Option::<&_>::cloned);
    let Some(value) = value else { return delivery };
    let micros = value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok());
    let mut headers = delivery.headers().to_vec();
    headers.retain(|(name, _)| !name.eq_ignore_ascii_case(SETTLED_HEADER));
    let mut delivery = delivery.with_headers(headers);
    delivery.marks_mut().settled_before =
        Some(SettledBefore { jobs_until: micros.map(Timestamp::from_micros) });
    delivery
}
