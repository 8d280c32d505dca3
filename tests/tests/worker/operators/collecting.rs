//! Letters that come from a broker.

use einmal::operator::{Collected, Reading};
use einmal::{Identify, MessageId, Position, Scope};

use super::*;

/// As it is read there.
fn from_the_broker(night: &Night, at: usize) -> Delivery {
    let letter = &night.broker.arrived()[at];
    let mut headers = letter.delivery.headers().to_vec();
    headers.extend(letter.headers().into_iter().map(|(name, value)| header(name, &value)));
    Delivery::new(Position::in_queue("dead-letter"), letter.delivery.payload().cloned()).with_headers(headers)
}

#[tokio::test]
async fn collected_dead_letter_is_not_imported_again_after_its_key_is_forgotten() {
    let mut night = Night::new();
    night.deliver(["a"]).await;
    let read = from_the_broker(&night, 0);
    let (letters, operator) = ([read, delivery(1, "of nobody")], night.operator.clone());
    let collect = async || operator.collect(&letters, None, Reading::Copies).await.unwrap();
    assert_eq!(collect().await, [Collected::Stored, Collected::NoScope]);
    assert_eq!(night.letters().await.len(), 1, "the worker's own copy is the same letter");

    night.fix(true);
    assert_eq!(counts(&night.redrive_all().await), [1, 0, 0, 0, 0, 0, 0]);
    night.store.forget(&key("a")).await.unwrap();
    assert_eq!(collect().await[0], Collected::Known);
    assert!(night.letters().await.is_empty());
}

#[tokio::test]
async fn dead_letter_redriven_under_one_id_is_refused_under_another() {
    let mut night = Night::new();
    night.fix(true);
    for _ in 0..2 {
        night.push(Delivery::new(Position::in_queue("queue"), Some("no id".into()))).await;
        pass(&night.clock, SECOND).await;
    }
    let (letters, scope) = ([from_the_broker(&night, 0)], Scope::new(SCOPE).unwrap());
    let collect = async || night.operator.collect(&letters, Some(&scope), Reading::Moves).await.unwrap();
    collect().await;
    assert_eq!(night.operator.remove_copies().await.unwrap(), 1);
    let [first, second] = &night.letters().await[..] else { panic!("the same bytes came twice") };

    let redrive = async |letter: &Letter, id| {
        let filter = Filter { letter: Some(letter.id.clone()), ..Filter::default() };
        let options =
            RedriveOptions { as_id: Some(MessageId::new(id).unwrap()), ..RedriveOptions::default() };
        counts(
            &night.ended(&night.begin(&night.operator.select(&filter).await.unwrap(), options).await).await,
        )
    };
    assert_eq!(redrive(first, "a").await, [1, 0, 0, 0, 0, 0, 0]);
    collect().await;
    assert_eq!(redrive(first, "b").await, [0, 0, 0, 1, 0, 0, 0]);
    assert_eq!(redrive(second, "c").await, [1, 0, 0, 0, 0, 0, 0]);
    night.assert_once(&["a", "c"].map(String::from));
}

async fn collect_foreign(night: &Night, letters: &[Delivery]) {
    night.operator.collect(letters, Some(&Scope::new(SCOPE).unwrap()), Reading::Moves).await.unwrap();
}

#[tokio::test]
async fn worker_identifies_messages_that_the_broker_dead_lettered() {
    let mut night = Night::new();
    night.fix(true);
    night.deliver(["done", "other", "tried"]).await;
    night.store.force(&key("tried"), 3600 * SECOND).await.unwrap();
    let nameless = Delivery::new(Position::in_queue("queue"), Some("no id".into()));
    let conflict = nameless.clone().with_headers(vec![header("message-id", "other")]);
    collect_foreign(
        &night,
        &[delivery(1, "new"), delivery(2, "done"), delivery(3, "tried"), nameless, conflict],
    )
    .await;

    assert_eq!(
        night.operator.preview(&night.all().await, &RedriveOptions::default()).await.unwrap().foreign,
        5
    );
    assert_eq!(counts(&night.redrive_all().await), [2, 1, 0, 2, 0, 0, 0]);
    night.deliver(["new"]).await;
    night.assert_once(&["done", "other", "tried", "tried", "new"].map(String::from));
}

#[tokio::test]
async fn foreign_dead_letter_is_refused_if_its_id_depends_on_its_position() {
    let mut night = Night::with(|settings| settings.identify(Identify::default().per_topic()));
    night.fix(true);
    night.deliver(["a"]).await;
    let letter = Delivery::new(Position::in_queue("dead-letter"), Some("a".into()));
    collect_foreign(&night, &[letter.with_headers(vec![header("message-id", "a")])]).await;
    assert_eq!(counts(&night.redrive_all().await), [0, 0, 0, 1, 0, 0, 0]);
}

/// By this a letter of the first release is known to be the one that its key stands failed by.
#[test]
fn dead_letter_id_is_the_same_as_in_version_0_1_0() {
    let (generation, at) = (einmal::claim::Fence::new(7), einmal::Timestamp::MIN);
    let letter = einmal::DeadLetter::of_operation(
        delivery(0, "a"),
        key("a"),
        generation,
        einmal::FailReason::Attempts,
        at,
    );
    assert_eq!(letter.id, "d0e5d83f49ac06b61360bd9d2daddc7af92b72447fd642e9f67581c655a3d47b");
}
