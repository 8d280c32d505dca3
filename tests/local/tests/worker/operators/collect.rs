//! Tests of `Operator::collect`, which imports dead letters from a broker's dead-letter queue into the store.
//!
//! The arrays of seven numbers are explained at `counts` in the parent module.

use einmal::operator::{Collected, Reading};
use einmal::{Identify, MessageId, Position, Scope};

use super::*;

/// Returns a published dead letter as a consumer of the broker's dead-letter queue would receive it.
fn read_from_broker(fixture: &Fixture, index: usize) -> Delivery {
    let dead_letter = &fixture.broker_dlq.published()[index];
    let mut headers = dead_letter.delivery.headers().to_vec();
    headers.extend(dead_letter.headers().into_iter().map(|(name, value)| header(name, &value)));
    Delivery::new(Position::in_queue("dead-letter"), dead_letter.delivery.payload().cloned())
        .with_headers(headers)
}

#[tokio::test]
async fn collected_dead_letter_is_not_imported_again_after_its_key_is_forgotten() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    let read = read_from_broker(&fixture, 0);
    let (dead_letters, operator) = ([read, delivery(1, "no scope")], fixture.operator.clone());
    let collect = async || operator.collect(&dead_letters, None, Reading::Copies).await.unwrap();
    assert_eq!(collect().await, [Collected::Stored, Collected::NoScope]);
    assert_eq!(fixture.dead_letters().await.len(), 1, "the worker has already stored the same dead letter");

    fixture.set_fixed(true);
    assert_eq!(counts(&fixture.redrive_all().await), [1, 0, 0, 0, 0, 0, 0]);
    fixture.store.forget(&key("a")).await.unwrap();
    assert_eq!(collect().await[0], Collected::Known);
    assert!(fixture.dead_letters().await.is_empty());
}

#[tokio::test]
async fn imported_dead_letter_is_skipped_only_if_a_hook_has_marked_that_dead_letter() {
    use einmal::operator::Redrivability;

    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    let original = fixture.broker_dlq.published().remove(0);
    for (mark, expected) in [(&*original.id, Redrivability::Hooked), ("forwarded", Redrivability::Ready)] {
        let mut marked = original.clone();
        marked.delivery = marked.delivery.with_headers(vec![header("einmal-hooked", mark)]);
        let headers = marked.headers().into_iter().map(|(name, value)| header(name, &value)).collect();
        let read = Delivery::new(Position::in_queue("dead-letter"), None).with_headers(headers);
        let operator = Operator::new(MemoryStore::default());
        operator.collect(&[read], None, Reading::Moves).await.unwrap();
        let imported = operator.dead_letters(&Filter::default(), 1).await.unwrap();
        assert_eq!(operator.redrivability(&imported[0]).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn copy_of_a_completed_message_is_skipped_only_on_request() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    fixture.set_fixed(true);
    fixture.redrive_all().await;
    let (copy, operator) = ([read_from_broker(&fixture, 0)], &fixture.operator);
    for reading in [Reading::Moves, Reading::Copies] {
        assert_eq!(
            operator.collect_unless_completed(&copy, None, reading).await.unwrap(),
            [Collected::Known]
        );
    }
    assert!(fixture.dead_letters().await.is_empty());
    // Collectors that were written for 0.1.2 acknowledge no other result.
    assert_eq!(operator.collect(&copy, None, Reading::Moves).await.unwrap(), [Collected::Stored]);
}

#[tokio::test]
async fn copy_of_an_archived_dead_letter_is_skipped_even_after_its_redrive_has_failed() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a", "b"]).await;
    fixture.redrive_all().await;
    fixture.deliver(["c"]).await;
    let copies = [0, 1, 2].map(|index| read_from_broker(&fixture, index));
    let operator = fixture.operator.clone();
    operator.archive(&fixture.select_all().await, &ada()).await.unwrap();
    fixture.store.forget(&key("b")).await.unwrap();
    for reading in [Reading::Moves, Reading::Copies] {
        assert_eq!(
            operator.collect_unless_completed(&copies, None, reading).await.unwrap(),
            [Collected::Known; 3]
        );
    }
    assert!(fixture.dead_letters().await.is_empty());

    // A new failure under an archived ID is no copy.
    fixture.deliver(["b"]).await;
    let new = [read_from_broker(&fixture, 3)];
    assert_eq!(
        operator.collect_unless_completed(&new, None, Reading::Moves).await.unwrap(),
        [Collected::Stored]
    );
}

#[tokio::test]
async fn copy_without_a_record_is_left_out_of_the_plan_unless_it_is_included() {
    use einmal::operator::Redrivability;

    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    fixture.set_fixed(true);
    fixture.redrive_all().await;
    fixture.set_fixed(false);
    fixture.deliver(["b"]).await;
    fixture.set_fixed(true);
    for id in ["a", "b"] {
        fixture.store.forget(&key(id)).await.unwrap();
    }
    // The original of `b` is still in the store, which shows that it has not been redriven.
    let copies = [0, 1].map(|index| read_from_broker(&fixture, index));
    let operator = &fixture.operator;
    operator.collect_unless_completed(&copies, None, Reading::Moves).await.unwrap();
    assert_eq!(operator.remove_copies().await.unwrap(), 1);

    let default = RedriveOptions::default();
    let selection = fixture.select_all().await;
    let preview = operator.preview(&selection, &default).await.unwrap();
    assert_eq!((preview.run_as_new, preview.unrecorded), (1, 1));
    let started = operator.redrive(&selection, &default, &ada()).await.unwrap();
    assert_eq!(started.unrecorded, 1);
    assert_eq!(counts(&fixture.wait_for_end(&started.redrives[0]).await), [1, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&["a", "b"].map(String::from));

    operator.archive(&fixture.select_all().await, &ada()).await.unwrap();
    let archived = operator.select(&Filter { archived: true, ..Filter::default() }).await.unwrap();
    operator.unarchive(&archived, &ada()).await.unwrap();
    let copy = fixture.dead_letters().await.remove(0);
    assert_eq!(operator.redrivability(&copy).await.unwrap(), Redrivability::Unrecorded);
    let selection = fixture.select_all().await;
    assert!(operator.redrive(&selection, &default, &ada()).await.unwrap().redrives.is_empty());

    let including = RedriveOptions { include_unrecorded: true, ..default };
    fixture.wait_for_end(&fixture.start_redrive(&selection, including).await).await;
    fixture.assert_effects(&["a", "a", "b"].map(String::from));
}

#[tokio::test]
async fn dead_letter_is_stored_if_a_different_message_has_completed_its_id() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    fixture.store.forget(&key("a")).await.unwrap();
    fixture.set_fixed(true);
    for payload in ["reuses the ID", "conflicts"] {
        let other = Delivery::new(Position::in_queue("queue"), Some(payload.into()));
        fixture.push(other.with_headers(vec![header("message-id", "a")])).await;
    }
    fixture.assert_effects(&["a".to_owned()]);
    let dead_letters = [0, 1].map(|index| read_from_broker(&fixture, index));
    let results = fixture.operator.collect_unless_completed(&dead_letters, None, Reading::Moves).await;
    assert_eq!(results.unwrap(), [Collected::Stored; 2]);
}

#[tokio::test]
async fn dead_letter_redriven_under_one_id_is_refused_under_another() {
    let mut fixture = Fixture::new();
    fixture.set_fixed(true);
    for _ in 0..2 {
        fixture.push(Delivery::new(Position::in_queue("queue"), Some("no id".into()))).await;
        advance_time(&fixture.clock, SECOND).await;
    }
    let (dead_letters, scope) = ([read_from_broker(&fixture, 0)], Scope::new(SCOPE).unwrap());
    let collect =
        async || fixture.operator.collect(&dead_letters, Some(&scope), Reading::Moves).await.unwrap();
    collect().await;
    assert_eq!(fixture.operator.remove_copies().await.unwrap(), 1);
    let [first, second] = &fixture.dead_letters().await[..] else {
        panic!("expected two dead letters with equal content")
    };

    let redrive = async |dead_letter: &DeadLetterInfo, id| {
        let filter = Filter { letter: Some(dead_letter.id.clone()), ..Filter::default() };
        let options =
            RedriveOptions { as_id: Some(MessageId::new(id).unwrap()), ..RedriveOptions::default() };
        counts(
            &fixture
                .wait_for_end(
                    &fixture.start_redrive(&fixture.operator.select(&filter).await.unwrap(), options).await,
                )
                .await,
        )
    };
    assert_eq!(redrive(first, "a").await, [1, 0, 0, 0, 0, 0, 0]);
    collect().await;
    assert_eq!(redrive(first, "b").await, [0, 0, 0, 1, 0, 0, 0]);
    assert_eq!(redrive(second, "c").await, [1, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&["a", "c"].map(String::from));
}

/// Imports foreign dead letters: messages that the broker or another program dead-lettered, without Einmal's headers.
async fn collect_foreign(fixture: &Fixture, dead_letters: &[Delivery]) {
    fixture.operator.collect(dead_letters, Some(&Scope::new(SCOPE).unwrap()), Reading::Moves).await.unwrap();
}

#[tokio::test]
async fn worker_identifies_messages_that_the_broker_dead_lettered() {
    let mut fixture = Fixture::new();
    fixture.set_fixed(true);
    fixture.deliver(["done", "other", "tried"]).await;
    fixture.store.force(&key("tried"), 3600 * SECOND).await.unwrap();
    let without_id = Delivery::new(Position::in_queue("queue"), Some("no id".into()));
    let conflict = without_id.clone().with_headers(vec![header("message-id", "other")]);
    collect_foreign(
        &fixture,
        &[delivery(1, "new"), delivery(2, "done"), delivery(3, "tried"), without_id, conflict],
    )
    .await;

    assert_eq!(
        fixture
            .operator
            .preview(&fixture.select_all().await, &RedriveOptions::default())
            .await
            .unwrap()
            .foreign,
        5
    );
    assert_eq!(counts(&fixture.redrive_all().await), [2, 1, 0, 2, 0, 0, 0]);
    fixture.deliver(["new"]).await;
    fixture.assert_effects(&["done", "other", "tried", "tried", "new"].map(String::from));
}

#[tokio::test]
async fn foreign_dead_letter_is_refused_if_its_id_depends_on_its_position() {
    let mut fixture = Fixture::with_settings(|settings| settings.identify(Identify::default().per_topic()));
    fixture.set_fixed(true);
    fixture.deliver(["a"]).await;
    let dead_letter = Delivery::new(Position::in_queue("dead-letter"), Some("a".into()));
    collect_foreign(&fixture, &[dead_letter.with_headers(vec![header("message-id", "a")])]).await;
    assert_eq!(counts(&fixture.redrive_all().await), [0, 0, 0, 1, 0, 0, 0]);
}

/// A redrive recomputes the ID of a dead letter to check that its key is still marked as failed by the same attempt.
/// That must also work for dead letters that version 0.1.0 wrote.
#[test]
fn dead_letter_id_is_the_same_as_in_version_0_1_0() {
    let (generation, at) = (einmal::claim::Fence::new(7), einmal::Timestamp::MIN);
    let dead_letter = einmal::DeadLetter::from_operation(
        delivery(0, "a"),
        key("a"),
        generation,
        einmal::FailReason::Attempts,
        at,
    );
    assert_eq!(dead_letter.id, "d0e5d83f49ac06b61360bd9d2daddc7af92b72447fd642e9f67581c655a3d47b");
}
