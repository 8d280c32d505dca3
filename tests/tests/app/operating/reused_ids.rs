//! Scenarios in which a stored message's ID is used again. Forgetting the ID stands in for its expiry.

use einmal::operator::{Collected, Decided, Decision, Filter, Reading, Redrivability, RedriveOptions};
use einmal::{Delivery, Position};
use serde_json::json;

use super::application::Handling::{self, Postpone, Reject, Succeed};
use super::deployment::{Deployment, SECOND, ada};

/// Dead-letters an apple, and then sends `item` under its ID.
async fn reuse_id(shop: &mut Deployment, handling: Handling, item: &str) {
    shop.send(Reject, "1", "apple").await;
    shop.decide("1", Decision::Forget).await;
    shop.send(handling, "1", item).await;
}

async fn assert_one_stays_until_it_gets_an_id(shop: &Deployment) {
    assert_eq!(shop.redrive(None).await, [0, 0, 1]);
    let preview = shop.operator.preview(&shop.select(false).await, &RedriveOptions::default()).await;
    assert_eq!(preview.unwrap().answered, 0);
    let state = shop.operator.redrivability(&shop.dead_letters().await[0]).await;
    assert_ne!(state.unwrap(), Redrivability::Completed);
    assert_eq!(shop.redrive(Some("2")).await, [1, 0, 0]);
    assert_eq!(shop.effects(), ["apple", "pear"]);
}

pub(super) async fn dead_letter_stays_if_other_content_completed_its_id(shop: &mut Deployment) {
    reuse_id(shop, Succeed, "pear").await;
    assert_one_stays_until_it_gets_an_id(shop).await;
}

pub(super) async fn dead_letter_stays_under_a_custom_fingerprint(shop: &mut Deployment) {
    shop.has_custom_fingerprint = true;
    shop.deploy().await;
    dead_letter_stays_if_other_content_completed_its_id(shop).await;
}

pub(super) async fn dead_letter_of_a_completed_message_is_removed(shop: &mut Deployment) {
    reuse_id(shop, Succeed, "apple").await;
    let preview = shop.operator.preview(&shop.select(false).await, &RedriveOptions::default()).await;
    assert_eq!(preview.unwrap().answered, 1);
    assert_eq!(shop.redrive(None).await, [0, 1, 0]);
}

pub(super) async fn worker_compares_by_its_custom_fingerprint(shop: &mut Deployment) {
    shop.has_custom_fingerprint = true;
    shop.deploy().await;
    reuse_id(shop, Succeed, "APPLE").await;
    assert_eq!(shop.redrive(None).await, [0, 1, 0]);
}

pub(super) async fn event_is_compared_by_its_format(shop: &mut Deployment) {
    shop.splits_arrays = true;
    shop.deploy().await;
    let basket = |item| json!({"id": "1", "item": "basket", "events": [{"item": "apple"}, {"item": item}]});
    shop.set(Reject);
    shop.send_json(basket("pear")).await;
    for dead_letter in shop.dead_letters().await {
        shop.decide(dead_letter.key.unwrap().id().as_str(), Decision::Forget).await;
    }
    shop.set(Succeed);
    shop.send_json(basket("plum")).await;
    assert_eq!(shop.redrive(None).await, [0, 1, 1]);
    assert_eq!(shop.redrive(Some("2")).await, [1, 0, 0]);
    assert_eq!(shop.effects(), ["apple", "pear", "plum"]);
}

pub(super) async fn redrive_of_an_expired_id_stores_its_fingerprint(shop: &mut Deployment) {
    reuse_id(shop, Reject, "pear").await;
    shop.decide("1", Decision::Forget).await;
    assert_eq!(shop.redrive(None).await, [1, 0, 1]);
    shop.send(Succeed, "1", "apple").await;
    assert_one_stays_until_it_gets_an_id(shop).await;
}

pub(super) async fn forced_id_runs_the_dead_letter_that_it_belongs_to(shop: &mut Deployment) {
    reuse_id(shop, Reject, "pear").await;
    shop.decide("1", Decision::Force(3600 * SECOND)).await;
    assert_eq!(shop.redrive(None).await, [1, 0, 1]);
    assert_one_stays_until_it_gets_an_id(shop).await;
}

pub(super) async fn waiting_message_is_a_conflict_if_other_content_completed_its_id(shop: &mut Deployment) {
    shop.send(Postpone, "1", "apple").await;
    shop.remove_record("1").await;
    shop.send(Succeed, "1", "pear").await;
    shop.pass(260).await;
    assert_eq!(shop.dead_letters().await.len(), 1, "only {:?} ran", shop.effects());
    assert_one_stays_until_it_gets_an_id(shop).await;
}

/// Sends a pear under the ID of a waiting apple, and lets it wait too.
async fn assert_second_waiting_message_is_not_lost(shop: &mut Deployment) {
    shop.send(Postpone, "1", "pear").await;
    shop.set(Succeed);
    shop.pass(260).await;
    assert_eq!(shop.dead_letters().await.len(), 1, "only {:?} ran", shop.effects());
    assert_one_stays_until_it_gets_an_id(shop).await;
}

pub(super) async fn forget_loses_neither_of_two_waiting_messages(shop: &mut Deployment) {
    shop.send(Postpone, "1", "apple").await;
    let _ = shop.operator.decide(&shop.key("1"), Decision::Forget, &ada()).await.unwrap();
    assert_second_waiting_message_is_not_lost(shop).await;
}

pub(super) async fn expired_force_loses_neither_of_two_waiting_messages(shop: &mut Deployment) {
    shop.send(Postpone, "1", "apple").await;
    shop.stop().await;
    shop.decide("1", Decision::Force(SECOND)).await;
    shop.pass(2).await;
    shop.deploy().await;
    assert_second_waiting_message_is_not_lost(shop).await;
}

pub(super) async fn waiting_message_is_forgotten_only_after_it_has_failed(shop: &mut Deployment) {
    shop.send(Postpone, "1", "apple").await;
    let decided = shop.operator.decide(&shop.key("1"), Decision::Forget, &ada()).await.unwrap();
    assert!(matches!(decided, Decided::Refused(reason) if reason.contains("use fail")), "{decided:?}");
    shop.decide("1", Decision::Fail).await;
    shop.pass(10).await;
    shop.decide("1", Decision::Forget).await;
    shop.send(Succeed, "1", "pear").await;
    assert_one_stays_until_it_gets_an_id(shop).await;
}

pub(super) async fn job_redrive_keeps_a_job_that_never_ran(shop: &mut Deployment) {
    reuse_id(shop, Succeed, "pear").await;
    let job = shop.jobs().dead_letters(1).await.unwrap().remove(0);
    assert!(!shop.jobs().redrive(&job).await.unwrap());
    assert_eq!(shop.dead_letters().await.len(), 1);
}

pub(super) async fn dead_letters_of_a_recreated_topic_are_no_duplicates(shop: &mut Deployment) {
    let records = ["apple", "pear"].map(|item| {
        Delivery::new(
            Position::in_log("dlq", 0, 7),
            Some(json!({"id": item, "item": item}).to_string().into()),
        )
    });
    let (operator, scope) = (&shop.operator, shop.scope());
    let collect = async |reading| operator.collect(&records, Some(&scope), reading).await.unwrap();
    let copied = [collect(Reading::Copies).await, collect(Reading::Copies).await];
    collect(Reading::Moves).await;
    let (mut export, mut exported) = (operator.export(&Filter::default()).await.unwrap(), 0);
    while export.next().await.unwrap().is_some() {
        exported += 1;
    }
    let archived = operator.archive(&shop.select(false).await, &ada()).await.unwrap();
    assert_eq!((copied, exported, archived), ([vec![Collected::Stored; 2], vec![Collected::Known; 2]], 2, 2));
    operator.unarchive(&shop.select(true).await, &ada()).await.unwrap();
    assert_eq!(shop.redrive(None).await, [2, 0, 0]);
}
