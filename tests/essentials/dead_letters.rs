//! Tests that dead-lettering loses no message and never runs the handler again, and of what becomes a dead letter:
//! rejections, conflicts and missing IDs do, while an oversized result does not.

use std::collections::HashSet;

use crate::common::*;
use bytes::Bytes;
use einmal::claim::Phase;
use einmal::worker::{Lanes, WorkerError};
use einmal::{
    Context, DeadLetterReason, DedupStore, Delivery, FailReason, Failure, IdSource, Identify,
    MissingIdPolicy, Position, Reply, StoredResult, Unsettled,
};
use einmal_testkit::{Fault, FaultyStore, ManualClock, Method, Settlement};
use futures_util::future::BoxFuture;

/// Returns a handler that rejects every message whose ID starts with "bad".
fn rejecting_handler(
    journal: &Journal,
) -> impl Fn(Context) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync + 'static {
    let journal = journal.clone();
    move |context: Context| {
        let journal = journal.clone();
        Box::pin(async move {
            let id = context.key().id().as_str().to_owned();
            journal.append(&id);
            if id.starts_with("bad") { Err(Failure::reject("not like this")) } else { Ok(()) }
        })
    }
}

#[tokio::test]
async fn crash_during_dead_lettering_keeps_the_dead_letter_id_and_does_not_rerun_the_handler() {
    // The first worker dies before the dead letter is published, after it is published, before the publication is
    // recorded, or after the publication has failed.
    for (lanes, crash_point) in [Lanes::Partition, Lanes::None].into_iter().flat_map(|lanes| {
        ["before", "after", "unrecorded", "not confirmed"].map(|crash_point| (lanes, crash_point))
    }) {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        match crash_point {
            "before" => dead_letters.hang_before_publish(true),
            "after" => dead_letters.hang_after_publish(true),
            // The first write records the failure, and the second write records that the dead letter is published.
            "unrecorded" => store.faults().at(Method::SettleMany, 2, Fault::HangBefore),
            _ => dead_letters.fail_next(1),
        }
        let connection = FaultyStore::new(store.clone());
        let mut first = start(
            connection.clone(),
            rejecting_handler(&journal),
            settings(&clock, &dead_letters),
            config(lanes),
        );
        let handle = first.source.push(delivery(7, "bad"));
        yield_until(|| dead_letters.attempts() > 0).await;
        run_until_idle().await;
        assert_eq!(
            handle.fate(),
            Settlement::Pending,
            "settled before the dead letter is recorded: {crash_point}"
        );
        // A dead process stores nothing in the background.
        connection.faults().down(true);
        first.kill().await;
        dead_letters.hang_before_publish(false);
        dead_letters.hang_after_publish(false);
        store.faults().clear();

        let mut second =
            start(store.clone(), rejecting_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        let again = second.source.push(delivery(7, "bad"));
        let next = second.source.push(delivery(8, "good"));
        assert_eq!(drive(&clock, again.wait()).await, Settlement::Settled, "{crash_point}");
        assert_eq!(drive(&clock, next.wait()).await, Settlement::Settled);
        assert_eq!(journal.count("bad"), 1, "the handler ran again: {crash_point}");
        let published = dead_letters.published();
        let ids: HashSet<_> = published.iter().map(|dead_letter| dead_letter.id.as_str()).collect();
        assert_eq!(ids.len(), 1, "all dead letters must have the same ID: {crash_point}");
        for dead_letter in &published {
            assert_eq!(dead_letter.attempts, 1, "a later publication must not add an attempt: {crash_point}");
        }
        let record = store.inner().get(&key("bad")).await.unwrap().unwrap();
        assert!(matches!(record.phase, Phase::Failed(failed) if failed.attempts == 1));
        let summary = second.worker.summary();
        assert_counters_add_up(summary);
        assert_eq!((summary.dead_lettered_without_run, summary.ran_failed), (1, 0), "{crash_point}");
    }
}

#[tokio::test]
async fn message_is_not_settled_until_its_dead_letter_is_confirmed() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        dead_letters.fail_next(6);
        let mut running =
            start(store.clone(), rejecting_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        let handle = running.source.push(delivery(0, "bad"));
        let no_id = running.source.push(Delivery::new(Position::in_log("topic", 1, 0), None));
        let tried = async {
            yield_until(|| dead_letters.attempts() >= 4).await;
        };
        drive(&clock, tried).await;
        assert_eq!((handle.fate(), no_id.fate()), (Settlement::Pending, Settlement::Pending));
        assert!(running.worker.health().read().is_degraded());
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        assert_eq!(drive(&clock, no_id.wait()).await, Settlement::Settled);
        assert_eq!((journal.count("bad"), dead_letters.published().len()), (1, 2), "{lanes:?}");
        assert!(running.worker.health().read().reasons.is_empty(), "{lanes:?}");
    }
}

#[tokio::test]
async fn unparsable_payload_is_dead_lettered_and_consumption_continues() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, dead_letters) = (ManualClock::new(), MemoryDeadLetters::default());
        let handler = |context: Context| async move {
            let _: serde::de::IgnoredAny = context.json()?;
            Ok::<_, Failure>(())
        };
        let mut running = start(store(&clock), handler, settings(&clock, &dead_letters), config(lanes));
        let payload = |offset, id: &str, payload: &'static str| {
            Delivery::new(delivery(offset, "").position().clone(), Some(Bytes::from(payload)))
                .with_headers(vec![header("message-id", id)])
        };
        running.source.push(payload(0, "broken", "{\"card\": \"4111"));
        running.source.push(payload(1, "fine", "{}"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
        let published = dead_letters.published();
        assert_eq!(published.len(), 1);
        assert_eq!(published[0].delivery.payload().unwrap().as_ref(), b"{\"card\": \"4111");
        assert_eq!(published[0].reason.code(), "rejected");
        let detail = published[0].reason.detail().unwrap();
        assert!(detail.contains("line 1") && !detail.contains("4111"), "{detail}");
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.ran_failed), (1, 1));
    }
}

#[tokio::test]
async fn dead_letter_contains_the_original_message_and_its_failure_details() {
    let (clock, journal, dead_letters) =
        (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
    let policy = policy().max_attempts(3).build().unwrap();
    let handler = {
        let journal = journal.clone();
        move |_: Context| {
            journal.append("run");
            async { Err::<(), _>(Failure::retry_after(10 * SECOND)) }
        }
    };
    let settings = settings(&clock, &dead_letters).policy(policy);
    let mut running = start(store(&clock), handler, settings, config(Lanes::Partition));
    let headers =
        vec![header("message-id", "dead"), header("x", "1"), header("x", "2"), ("none".into(), None)];
    let message = Delivery::new(Position::in_log("topic", 3, 41), None)
        .with_key(Some(Bytes::from("the key")))
        .with_headers(headers.clone());
    let handle = running.source.push(message);
    let began = einmal::Clock::wall(&clock);
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    let dead_letter = dead_letters.published().pop().unwrap();
    assert_eq!(dead_letter.delivery.payload(), None, "a null payload stays null");
    assert_eq!(dead_letter.delivery.key().unwrap().as_ref(), b"the key");
    assert_eq!(dead_letter.delivery.headers(), headers);
    assert_eq!(dead_letter.delivery.position(), &Position::in_log("topic", 3, 41));
    assert_eq!(dead_letter.key, Some(key("dead")));
    assert_eq!(dead_letter.attempts, 3);
    assert_eq!(dead_letter.reason, DeadLetterReason::Failed(FailReason::Attempts));
    assert_eq!(dead_letter.first_at, Some(began));
    assert!(dead_letter.last_at.since(began) >= 20 * SECOND);
}

#[tokio::test]
async fn oversized_result_is_not_stored_and_its_duplicate_does_not_run() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let store = store(&clock);
        let handler = {
            let journal = journal.clone();
            move |_: Context| {
                journal.append("run");
                async { Ok::<_, Failure>(Reply::bytes(vec![b'x'; 8 * 1024 + 1])) }
            }
        };
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        running.source.push(delivery(0, "a"));
        running.source.push(delivery(1, "a"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 2]);
        assert_eq!(journal.count("run"), 1, "{lanes:?}");
        let record = store.inner().get(&key("a")).await.unwrap().unwrap();
        let not_kept = StoredResult::NotKept { len: 8 * 1024 + 1 };
        assert!(matches!(record.phase, Phase::Completed(outcome) if outcome.result == not_kept));
    }
}

#[tokio::test]
async fn same_id_with_different_content_is_dead_lettered_as_a_conflict() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let mut running =
            start(store(&clock), rejecting_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        let with_payload = |offset, payload: &'static str| {
            Delivery::new(delivery(offset, "").position().clone(), Some(Bytes::from(payload)))
                .with_headers(vec![header("message-id", "good")])
        };
        for (offset, payload) in [(0, "pay 1"), (1, "pay 1000"), (2, "pay 1")] {
            let handle = running.source.push(with_payload(offset, payload));
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        }
        assert_eq!(journal.count("good"), 1);
        let published = dead_letters.published();
        assert_eq!(published.len(), 1);
        let dead_letter_id = published[0].key.as_ref().map(|key| key.id().as_str());
        assert_eq!((published[0].reason.code(), dead_letter_id), ("conflict", Some("good")));
        assert_eq!(published[0].delivery.payload().unwrap().as_ref(), b"pay 1000");
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.conflict, summary.duplicate), (1, 1, 1), "{lanes:?}");
    }
}

#[tokio::test]
async fn message_without_an_id_is_dead_lettered_and_creates_no_record() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, dead_letters) =
            (ManualClock::new(), Journal::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        let mut running =
            start(store.clone(), rejecting_handler(&journal), settings(&clock, &dead_letters), config(lanes));
        let bare = || Delivery::new(Position::in_log("topic", 0, 5), Some(Bytes::from("x")));
        running.source.push(bare());
        running.source.push(bare().with_headers(vec![header("message-id", "")]));
        running.source.push(bare().with_headers(vec![header("message-id", "line\nfeed")]));
        running.source.push(delivery(6, "good"));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 4]);
        let published = dead_letters.published();
        assert_eq!(published.len(), 3);
        assert!(
            published
                .iter()
                .all(|dead_letter| dead_letter.reason.code() == "bad_id" && dead_letter.key.is_none())
        );
        assert_eq!(published[0].id, published[1].id, "the dead letter's ID is derived from the position");
        assert_eq!(store.inner().stats().await.unwrap().keys, 1, "{lanes:?}");
        assert_eq!(running.worker.summary().rejected_before_claim, 3);
    }
}

#[tokio::test]
async fn missing_id_stops_the_worker_under_the_fail_policy() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let identify = Identify::new([IdSource::header("message-id")]).or(MissingIdPolicy::Fail);
        let settings = settings(&clock, &MemoryDeadLetters::default()).identify(identify);
        let mut running = start(store(&clock), rejecting_handler(&journal), settings, config(lanes));
        let handle = running.source.push(Delivery::new(Position::in_log("topic", 0, 5), None));
        let error = drive(&clock, running.ended()).await.unwrap_err();
        assert!(matches!(error, WorkerError::Fatal(Unsettled::NoId(_))), "{error:?}");
        assert_eq!(handle.fate(), Settlement::Dropped);
    }
}

#[tokio::test]
async fn worker_stays_degraded_while_a_failed_dead_letter_is_retried() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let mut fixture = crate::common::fixture::Fixture::new(lanes, einmal::Mode::Enforce);
        fixture.dead_letters.fail_next(1);
        fixture.push("rejects");
        run_until_idle().await;
        fixture.dead_letters.hang_before_publish(true);
        advance_time(&fixture.clock, 2 * SECOND).await;
        assert_eq!(
            (fixture.dead_letters.attempts(), fixture.running.worker.health().read().is_degraded()),
            (2, true),
            "{lanes:?}"
        );
    }
}
