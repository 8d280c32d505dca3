//! The messages of an incident, and the checks that its scenarios share. A message's ID and item are its number.

use std::collections::BTreeSet;

use serde_json::json;

use crate::operating::application::ERROR;
use crate::operating::deployment::{Deployment, MINUTE};
use crate::operating::sources::Source;

pub(super) const KEYS: usize = 10;
/// The message that scenarios dead-letter. Unless it holds its key, its redrive is out of order.
pub(super) const DEAD_LETTER: usize = 1;
/// Part of the error of an attempt that hung.
pub(super) const TIME_LIMIT: &str = "time limit";

pub(super) async fn publish(shop: &Deployment, numbers: impl IntoIterator<Item = usize>) {
    let message = |number: usize| json!({"id": number.to_string(), "item": number.to_string(), "key": (number % KEYS).to_string()});
    shop.publish(numbers.into_iter().map(message).collect()).await;
}

/// Returns the rows in the order of their commits.
pub(super) fn rows(shop: &Deployment) -> Vec<usize> {
    shop.database.rows().iter().map(|row| row.parse().unwrap()).collect()
}

pub(super) fn has_started(shop: &Deployment, number: usize) -> bool {
    shop.runs().contains(&number.to_string())
}

/// Checks that exactly these messages have one row and one receipt each, without waiting for a retry.
pub(super) async fn assert_done(shop: &Deployment, numbers: impl IntoIterator<Item = usize>) {
    let expected = Vec::from_iter(numbers);
    let is_done = async || BTreeSet::from_iter(rows(shop)).is_superset(&expected.iter().copied().collect());
    shop.soon("the rows", is_done).await;
    let mut rows = rows(shop);
    rows.sort_unstable();
    assert_eq!(rows, expected);
    // After a kill, the relay waits for the leases of its predecessor.
    shop.within(MINUTE, "the receipts", async || shop.receipts().len() >= rows.len()).await;
    assert_eq!(shop.receipts(), shop.effects());
}

/// Checks that health reports an issue with `text` within `minutes`. The error of an attempt must be only in the log.
pub(super) async fn assert_reported(shop: &Deployment, minutes: u32, text: &str) {
    let description = format!("a health issue with {text:?}");
    let is_reported = async || {
        let health = shop.health().await;
        assert!(!health.contains(ERROR), "{health}");
        match text {
            ERROR | TIME_LIMIT => !health.is_empty() && !shop.logs.lines(&[text]).is_empty(),
            text => health.contains(text),
        }
    };
    shop.within(minutes * MINUTE, &description, is_reported).await;
    assert!(shop.process().health().await.live, "a restart would not help");
}

/// Checks that a program which logs only errors shows its dead letter, once and without the payload.
pub(super) async fn assert_dead_letter_is_the_only_error(shop: &Deployment) {
    let errors = || shop.logs.lines(&[" ERROR ", " einmal"]);
    shop.soon("an error in the log", async || !errors().is_empty()).await;
    let is_dead_letter = |line: &str| line.contains("dead letter published") && !line.contains("item");
    assert!(matches!(&*errors(), [line] if is_dead_letter(line)), "{:?}", errors());
}

/// Checks that an incident which another replica would have too does not fail readiness.
pub(super) async fn assert_ready(shop: &Deployment) {
    shop.soon("readiness", async || shop.process().health().await.ready).await;
}

pub(super) async fn assert_recovered(shop: &mut Deployment, count: usize) {
    // The longest delay between retries is ten minutes.
    shop.within(11 * MINUTE, "all rows", async || rows(shop).len() >= count).await;
    shop.within(2 * MINUTE, "all acknowledgements", async || shop.unsettled().await == 0).await;
    shop.within(2 * MINUTE, "empty queues", async || shop.stored().await == 0).await;
    shop.within(11 * MINUTE, "good health", async || shop.health().await.is_empty()).await;
    assert_done(shop, 0..count).await;
    if shop.source == Source::RabbitMq {
        // RabbitMQ counts the unacknowledged messages only when their consumer has gone.
        shop.pass(5).await;
        shop.stop().await;
        shop.soon("an empty queue", async || shop.unsettled().await == 0).await;
    }
    assert!(shop.dead_letters().await.is_empty());
    let mut rows = rows(shop);
    if !shop.source.asks_for_order() && !shop.operator.redrives().await.unwrap().is_empty() {
        rows.retain(|number| *number != DEAD_LETTER);
    }
    for key in (0..KEYS).filter(|_| shop.source.orders_by_key()) {
        let rows = Vec::from_iter(rows.iter().copied().filter(|number| number % KEYS == key));
        assert!(rows.is_sorted(), "{rows:?}");
    }
}
