//! Tells equal messages apart, for [`MissingIdPolicy::AtLeastOnce`](crate::MissingIdPolicy::AtLeastOnce).
//!
//! Invariant: A message that is identified by its delivery keeps that ID through its retries.
//! Tested by `delivery_id_is_stable_through_retries_the_store_and_a_redrive`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::delivery::Delivery;

/// Carries the number in hexadecimal, while a message is republished for a retry.
const HEADER: &str = "einmal-delivery-id";

/// A number that a delivery shares only with its clones, and perhaps with its redeliveries.
#[derive(Clone, Copy)]
pub(super) struct DeliveryId {
    number: [u8; 16],
    survives_requeue: bool,
}

impl DeliveryId {
    /// Every delivery needs one, so this is a counter with a random start.
    pub(super) fn new() -> Self {
        static START: LazyLock<u128> = LazyLock::new(rand::random);
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = START.wrapping_add(COUNT.fetch_add(1, Ordering::Relaxed).into());
        Self { number: number.to_be_bytes(), survives_requeue: false }
    }
}

impl Delivery {
    /// Derives the delivery's ID from `name`, which no other message of its source ever has.
    pub(crate) fn known_as(self, name: &str) -> Self {
        let number = xxh3_128_with_seed(name.as_bytes(), xxh3_64(self.position().source().as_bytes()));
        self.with_delivery_id(DeliveryId { number: number.to_be_bytes(), survives_requeue: true })
    }

    /// Returns whether the message comes back from a requeue with the same delivery ID.
    pub(crate) fn survives_requeue(&self) -> bool {
        self.delivery_id().survives_requeue || self.position().offset().is_some()
    }
}

/// Returns the delivery's ID as text.
pub(super) fn text(delivery: &Delivery) -> String {
    let position = delivery.position();
    if position.offset().is_none() {
        return hex::encode(delivery.delivery_id().number);
    }
    // A recreated topic reuses its offsets, but with other timestamps.
    let sent_at = delivery.sent_at().unwrap_or_default().as_micros();
    hex::encode(Sha256::digest(format!("{position} {sent_at}")).get(..16).unwrap_or_default())
}

/// Restores the ID of a republished message. The adapter must add [`delivery_id_header`] whenever it requeues the result.
#[must_use]
pub fn keep_delivery_id(mut delivery: Delivery) -> Delivery {
    let value = delivery.header(HEADER).flatten().last();
    let kept = value.and_then(|value| u128::from_str_radix(str::from_utf8(value).ok()?, 16).ok());
    if kept.is_some() {
        // A handler that forwards its headers must not pass the ID on to other messages.
        let mut headers = delivery.headers().to_vec();
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(HEADER));
        delivery = delivery.with_headers(headers);
    }
    let number = kept.map_or(delivery.delivery_id().number, u128::to_be_bytes);
    delivery.with_delivery_id(DeliveryId { number, survives_requeue: true })
}

/// Returns the header with which a result of [`keep_delivery_id`] is requeued.
#[must_use]
pub fn delivery_id_header(delivery: &Delivery) -> Option<(&'static str, String)> {
    delivery.delivery_id().survives_requeue.then(|| (HEADER, text(delivery)))
}
