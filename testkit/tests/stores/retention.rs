//! Tests that every way in remembers an ID for eight days, without a service.

use std::time::Duration;

use einmal::jobs::{Enqueued, Job, Jobs, Status};
use einmal::outbox::{Message, Produced, Producer};
use einmal::{
    Clock, Context, Delivery, Disposition, Failure, Idempotent, MemoryConfig, MemoryStore, OnLate, Policy,
    Position, Scope, Settings, Settled,
};
use einmal_testkit::{ManualClock, MemoryDeadLetters};
use tokio_util::sync::CancellationToken;

const DAY: Duration = Duration::from_secs(86_400);

fn store(clock: &ManualClock) -> MemoryStore {
    MemoryStore::new(MemoryConfig::default(), clock.shared())
}

#[tokio::test]
async fn wrapper_and_producer_remember_an_id_for_eight_days() {
    let clock = ManualClock::new();
    let once = Idempotent::scoped(store(&clock), "charges").unwrap();
    let producer = Producer::new(store(&clock), ["mails"]).unwrap();
    for (days, charged_on, produced) in
        [(0, 0, Produced::New), (7, 0, Produced::Duplicate), (2, 2, Produced::New)]
    {
        clock.advance(days * DAY);
        let charge = || async move { Ok::<_, std::io::Error>(days) };
        assert_eq!(once.call("a", "100", charge).await.unwrap(), charged_on);
        assert_eq!(producer.send("a", Message::to("mails").payload("Hello")).await.unwrap(), produced);
    }
}

#[tokio::test]
async fn cancelled_job_stays_cancelled_when_its_duplicate_arrives_days_later() {
    for has_worker in [false, true] {
        let clock = ManualClock::new();
        let jobs = Jobs::builder(store(&clock), "mails").clock(clock.shared()).build().unwrap();
        let _worker =
            has_worker.then(|| jobs.worker().handle(|_: Context| async { Ok::<(), Failure>(()) }).unwrap());
        let _ = jobs.enqueue(Job::new("a", "")).await.unwrap();
        assert!(matches!(jobs.cancel("a").await.unwrap(), Some(Status::Cancelled)));
        clock.advance(7 * DAY);
        assert!(!matches!(jobs.enqueue(Job::new("a", "")).await.unwrap(), Enqueued::New));
        assert!(matches!(jobs.status("a").await.unwrap(), Some(Status::Cancelled)));
    }
}

/// A store doesn't record the retention of its expired IDs. So a program that had one day, and relies on `on_late`, has
/// to set that retention, as the manual's upgrade step says.
#[tokio::test]
async fn replay_of_an_id_that_was_retained_for_a_day_is_late_while_that_retention_is_set() {
    let clock = ManualClock::new();
    let policy = Policy::builder().retention(DAY).on_late(OnLate::DeadLetter).build().unwrap();
    let settings = Settings::new(Scope::new("ledger").unwrap()).clock(clock.shared()).policy(policy);
    let settings = settings.dead_letters(MemoryDeadLetters::default());
    let once =
        Idempotent::new(store(&clock), |_: Context| async { Ok::<(), Failure>(()) }, settings).unwrap();
    let delivery = Delivery::new(Position::in_queue("payments"), None)
        .with_headers(vec![("message-id".into(), Some("a".into()))])
        .with_sent_at(Some(clock.wall()));
    let first = once.process(&delivery, &CancellationToken::new()).await;
    assert!(matches!(first, Disposition::Settle(Settled::Ran { .. })), "{first:?}");
    clock.advance(3 * DAY);
    let replay = once.process(&delivery, &CancellationToken::new()).await;
    assert!(matches!(replay, Disposition::Settle(Settled::DeadLettered { .. })), "{replay:?}");
}
