//! Scenarios for the commands of the manual's page on dead letters.

use std::time::Duration;

use einmal::operator::{Decision, EntryChange, Erasure, Reading, RetryAction};
use einmal::{Delivery, Position};
use einmal_testkit::MemoryDeadLetters;
use serde_json::json;

use super::application::Handling::{Postpone, Reject, Succeed};
use super::deployment::{Deployment, MINUTE, SECOND, ada};

/// Sends a pear twice under the `wrong` ID setting, and redrives it before and after the fix.
async fn fix_id_setting(shop: &mut Deployment, wrong: &'static str, dead_letters: u32) {
    shop.id_at = wrong;
    shop.deploy().await;
    for (id, item) in [("1", "apple"), ("2", "pear"), ("2", "pear")] {
        shop.send(Succeed, id, item).await;
    }
    assert_eq!(shop.redrive(None).await, [0, 0, dead_letters]);
    shop.id_at = "/id";
    shop.deploy().await;
    assert_eq!(shop.redrive(None).await, [dead_letters - 1, 1, 0]);
    shop.send(Succeed, "2", "pear").await;
    assert_eq!(shop.effects(), ["apple", "pear"]);
    assert!(shop.dead_letters().await.is_empty());
}

pub(super) async fn redrive_finds_missing_ids_with_the_fixed_setting(shop: &mut Deployment) {
    fix_id_setting(shop, "/missing", 3).await;
}

pub(super) async fn fixed_id_setting_frees_a_key_with_one_redrive(shop: &mut Deployment) {
    shop.orders_by_field = !shop.source.asks_for_order();
    shop.deploy().await;
    // The producer has renamed the field of the ID.
    let renamed = |id, item| json!({"nr": id, "item": item, "key": "a"});
    shop.send_json(renamed("1", "apple")).await;
    shop.send_json(json!({"id": "2", "nr": "2", "item": "pear", "key": "a"})).await;
    shop.send_json(renamed("3", "plum")).await;
    shop.send_json(json!({"id": "4", "nr": "4", "item": "fig", "key": "b"})).await;
    shop.soon("the other key", async || shop.effects() == ["fig"]).await;
    let reasons = Vec::from_iter(shop.dead_letters().await.into_iter().map(|dead_letter| dead_letter.reason));
    assert_eq!(reasons, ["bad_id"]);

    shop.id_at = "/nr";
    shop.deploy().await;
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
    shop.within(MINUTE, "the held messages", async || shop.stored().await == 0).await;
    shop.send_json(renamed("3", "plum")).await;
    assert_eq!(shop.database.rows(), ["fig", "apple", "pear", "plum"]);
}

pub(super) async fn redrive_resolves_conflicts_with_the_fixed_setting(shop: &mut Deployment) {
    fix_id_setting(shop, "/shop", 2).await;
}

pub(super) async fn redrive_assigns_an_id(shop: &mut Deployment) {
    shop.send_json(json!({"item": "apple"})).await;
    assert_eq!(shop.redrive(Some("1")).await, [1, 0, 0]);
    shop.send(Succeed, "1", "apple").await;
    assert_eq!(shop.effects(), ["apple"]);
}

pub(super) async fn redrive_splits_a_message_with_the_added_format(shop: &mut Deployment) {
    let basket = json!({"id": "1", "item": "basket", "events": [{"item": "apple"}, {"item": "pear"}]});
    shop.set(Reject);
    shop.send_json(basket.clone()).await;
    shop.splits_arrays = true;
    shop.deploy().await;
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
    shop.send_json(basket).await;
    assert_eq!(shop.effects(), ["apple", "pear"]);
    assert!(shop.dead_letters().await.is_empty());
}

pub(super) async fn archived_dead_letter_is_restored_or_deleted(shop: &mut Deployment) {
    shop.send(Reject, "1", "apple").await;
    assert_eq!(shop.operator.archive(&shop.select(false).await, &ada()).await.unwrap(), 1);
    assert_eq!(shop.operator.delete(&shop.select(true).await, &ada()).await.unwrap(), 1);
    shop.send(Reject, "2", "pear").await;
    assert_eq!(shop.operator.archive(&shop.select(false).await, &ada()).await.unwrap(), 1);
    assert_eq!(shop.operator.unarchive(&shop.select(true).await, &ada()).await.unwrap(), 1);
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
    assert_eq!(shop.effects(), ["pear"]);
}

pub(super) async fn collected_dead_letter_reaches_its_worker(shop: &mut Deployment) {
    let dlq = MemoryDeadLetters::default();
    shop.external_dlq = Some(dlq.clone());
    shop.deploy().await;
    shop.send(Reject, "1", "apple").await;
    let published = dlq.published().remove(0);
    let headers = published.headers().into_iter().map(|(name, value)| (name.into(), Some(value.into())));
    let read = Delivery::new(Position::in_queue("dlq"), published.delivery.payload().cloned());
    shop.operator.collect(&[read.with_headers(headers.collect())], None, Reading::Moves).await.unwrap();
    assert!(!shop.dead_letters().await[0].queue.starts_with("consumer:"));
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
}

pub(super) async fn pause_holds_messages_and_is_reported(shop: &mut Deployment) {
    shop.send(Reject, "1", "apple").await;
    shop.operator.pause(&shop.scope(), &ada()).await.unwrap();
    shop.pass(3).await;
    shop.send(Succeed, "2", "pear").await;
    assert!(shop.effects().is_empty());
    assert!(shop.health().await.contains("paused"));
    assert!(shop.operator.pauses().await.unwrap()[0].holds_queue(&shop.dead_letters().await[0].queue));
    shop.operator.resume(&shop.scope(), &ada()).await.unwrap();
    shop.pass(5).await;
    assert_eq!(shop.effects(), ["pear"]);
}

async fn postpone_two(shop: &mut Deployment) {
    shop.send(Postpone, "1", "apple").await;
    shop.send(Postpone, "2", "pear").await;
    shop.set(Succeed);
}

async fn assert_first_is_parked_and_second_ran(shop: &Deployment) {
    shop.pass(10).await;
    assert_eq!(shop.effects(), ["pear"]);
    assert_eq!(shop.dead_letters().await[0].reason, "parked");
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
}

pub(super) async fn waiting_message_is_retried_or_dead_lettered_by_scope(shop: &mut Deployment) {
    postpone_two(shop).await;
    let (operator, queue) = (&shop.operator, shop.queue().await);
    assert_eq!(operator.retries(&queue).await.unwrap().counts.retrying, 2);
    assert_eq!(operator.dead_letter_entry(&queue, "1", &ada()).await.unwrap(), EntryChange::Applied);
    operator.change_retries(&queue, None, RetryAction::RetryNow, &ada()).await.unwrap();
    assert_first_is_parked_and_second_ran(shop).await;
}

pub(super) async fn waiting_message_is_shown_released_and_failed_by_id(shop: &mut Deployment) {
    postpone_two(shop).await;
    assert!(shop.operator.history(&shop.key("1")).await.unwrap().stored.is_some());
    shop.decide("1", Decision::Fail).await;
    shop.decide("2", Decision::Release).await;
    assert_first_is_parked_and_second_ran(shop).await;
}

pub(super) async fn forced_forgotten_or_expired_id_runs_again(shop: &mut Deployment) {
    for decision in [Decision::Force(3600 * SECOND), Decision::Forget] {
        shop.send(Succeed, "1", "apple").await;
        shop.decide("1", decision).await;
    }
    shop.send(Succeed, "1", "apple").await;
    shop.pass(61).await;
    assert_eq!(
        shop.operator.expire(&shop.scope(), Duration::from_secs(60), &ada()).await.unwrap().expired,
        1
    );
    shop.send(Succeed, "1", "apple").await;
    assert_eq!(shop.effects(), ["apple"; 4]);
}

pub(super) async fn erased_message_does_not_return(shop: &mut Deployment) {
    shop.send(Reject, "1", "apple").await;
    shop.send(Reject, "2", "pear").await;
    shop.send(Postpone, "3", "apple").await;
    let erasure = Erasure::default().text("apple").cancel_pending(true);
    let report = shop.operator.erase(&erasure, &ada()).await.unwrap();
    assert_eq!([report.dead_letters, report.cancelled, report.remaining], [1, 1, 0]);
    shop.send(Succeed, "1", "apple").await;
    shop.send(Succeed, "3", "apple").await;
    assert_eq!(shop.redrive(None).await, [1, 0, 0]);
    assert_eq!(shop.effects(), ["pear"]);
}
