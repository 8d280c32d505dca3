//! Tests that the worker's logs and spans identify each message and never show its content.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test reports a fault by failing"
)]

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use common::recording_store::WriteFault;
use common::*;
use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::worker::{Assignment, Incoming, Lanes, WorkerBuilder};
use einmal::{
    Backoff, Context, DeadLetter, DeadLetterError, DeadLetterReason, DeadLetters, DedupStoreExt, Delivery,
    Disposition, FailReason, Failure, IdSource, Idempotent, Identify, MissingIdPolicy, Outcome, Position,
    Reply, Settled, StoredResult, Timestamp,
};
use einmal_test_support::logs::{Fields, TraceCapture, take_lines};
use einmal_test_support::worker as common;
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use tokio_util::sync::CancellationToken;
use tracing::Level;

/// Texts in the test messages that must never be logged. The last one is the payload of a conflicting message.
const SECRETS: [&str; 4] = ["PAYLOAD-SECRET", "KEY-SECRET", "HEADER-SECRET", "%50AYLOAD"];
/// A valid ID with a right-to-left override character, which logs must escape.
const BIDI_ID: &str = "ok\u{202e}";

fn secret(offset: i64, id: &str) -> Delivery {
    Delivery::new(Position::in_log("topic", 0, offset), Some(Bytes::from("PAYLOAD-SECRET")))
        .with_key(Some(Bytes::from("KEY-SECRET")))
        .with_headers(vec![
            header("message-id", id),
            header("authorization", "HEADER-SECRET"),
            header("traceparent", "HEADER-SECRET"),
        ])
}

/// Prefixes of the events that concern the whole worker, and therefore identify no message.
const WORKER_EVENTS: [&str; 4] = [
    "the worker stops",
    "the drain period has ended",
    "expired records could not be purged",
    "a handler blocks its thread",
];

/// Prefixes of the events about a delivery that has no attempt number, because it has no claim.
const EVENTS_WITHOUT_ATTEMPT: [&str; 8] = [
    "the key's record can't be read",
    "the message stays unsettled",
    "the message has no usable ID",
    "the message ID was already used for a message with different content",
    "the ID is still claimed after `max_wait`",
    "the store failed; the message waits for it",
    "the message was not settled, and will be processed again",
    "the user's code panicked",
];

fn assert_identifies_message(event: &Fields) {
    let message = &event["message"];
    assert!(event.contains_key("position"), "no position: {event:?}");
    let has_key = event.contains_key("key") || (event.contains_key("scope") && event.contains_key("id"));
    let may_lack_key = message.contains("no usable ID")
        || message.contains("the user's code panicked")
        || message.contains("the message stays unsettled")
        || event.get("reason").is_some_and(|reason| reason == "bad_id");
    assert!(has_key || may_lack_key, "no key: {event:?}");
    let attempt =
        ["attempt", "attempts", "answered_by_attempt"].iter().any(|field| event.contains_key(*field));
    assert!(
        attempt || EVENTS_WITHOUT_ATTEMPT.iter().any(|text| message.starts_with(text)),
        "no attempt: {event:?}"
    );
}

#[tokio::test]
async fn logs_identify_the_message_and_never_show_its_content() {
    let levels = [Level::TRACE, Level::WARN];
    for (lanes, level) in
        [Lanes::Partition, Lanes::None].into_iter().flat_map(|lanes| levels.map(|level| (lanes, level)))
    {
        let capture = TraceCapture::start_at_level(level);
        let (clock, gates, dead_letters) =
            (ManualClock::new(), Gates::default(), MemoryDeadLetters::default());
        let store = store(&clock);
        dead_letters.fail_next(1);
        let slow = Backoff { initial: SECOND, factor: 2.0, max: 10 * SECOND };
        let policy = policy().time_limit(60 * SECOND).backoff(slow).build().unwrap();
        let settings = settings(&clock, &dead_letters).policy(policy);
        let mut running = start(store.clone(), scripted_handler(&gates), settings, config(lanes));
        let ids =
            [BIDI_ID, "retry", "fails", "reject", "park", "ignore", "panic", "slow", "long", BIDI_ID, "ok"];
        for (offset, id) in (0..).zip(ids) {
            running.source.push(secret(offset, id));
        }
        running.source.push(secret(20, "bad\u{7}id"));
        let conflicting = Delivery::new(Position::in_log("topic", 0, 21), Some(Bytes::from("%50AYLOAD")));
        running.source.push(conflicting.with_headers(vec![header("message-id", "ok")]));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 13]);

        // Now inject store faults and lose a lease.
        for (nth, fault) in (1..).zip([Fault::ErrorBefore, Fault::ErrorAfter, Fault::ReplyLost]) {
            store.faults().at(Method::ClaimMany, nth, fault);
            store.faults().at(Method::SettleMany, nth, fault);
        }
        store.inner().fail_next_write("ok2", WriteFault::Unknown);
        let handle = running.source.push(secret(22, "ok2"));
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        gates.close("lost");
        let lost = running.source.push(secret(23, "lost"));
        let duplicate = running.source.push(secret(24, "lost"));
        advance_time(&clock, 8 * SECOND).await;
        store.faults().down(true);
        advance_time(&clock, 60 * SECOND).await;
        gates.open("lost");
        store.faults().down(false);
        assert_eq!(drive(&clock, lost.wait()).await, Settlement::Settled);
        assert_eq!(drive(&clock, duplicate.wait()).await, Settlement::Settled);
        // A process that has crashed leaves its claim behind.
        let rules = common::policy().build().unwrap().rules();
        let (token, fingerprint) = (Token::random(), None);
        let request =
            ClaimRequest { key: key("crashed"), token, fingerprint, rules, started: true, group: None };
        assert!(matches!(store.claim(request).await.unwrap(), ClaimAnswer::Acquired(_)));
        let redelivery = running.source.push(secret(25, "crashed"));
        assert_eq!(drive(&clock, redelivery.wait()).await, Settlement::Settled);
        running.shutdown.cancel();
        drive(&clock, running.ended()).await.unwrap();

        let events = capture.events.lock().unwrap().clone();
        let was_logged = |text: &str| events.iter().any(|event| event["message"].contains(text));
        for text in [
            "the handler failed",
            "rejected the message",
            "parked the message",
            "panicked",
            "exceeded its time limit (`Policy::time_limit`)",
            "result is too large",
            "different content",
            "no usable ID",
            "dead letter published",
            "dead letter not confirmed",
            "the store failed; the message waits",
            "the lease was lost",
            "waits until that claim is released or its lease ends",
            "the message was not settled, and will be processed again",
            "could not be released",
            "the stored outcome is replayed",
            "retrying the write",
        ] {
            let expected = level == Level::TRACE || text != "the stored outcome is replayed";
            assert_eq!(was_logged(text), expected, "a line with \"{text}\": {lanes:?}, {level}");
        }
        for event in &events {
            let message = &event["message"];
            if WORKER_EVENTS.iter().any(|text| message.starts_with(text)) {
                continue;
            }
            assert_identifies_message(event);
        }
        let all = format!("{events:?} {:?}", capture.spans.lock().unwrap());
        for secret in SECRETS {
            assert!(!all.contains(secret), "{secret} is shown");
        }
        for raw in ["\u{202e}", "\u{7}"] {
            let shown = events.iter().flat_map(BTreeMap::values).any(|value| value.contains(raw));
            assert!(!shown, "not escaped: {raw:?}");
        }
    }
}

/// An error that panics when it is displayed and when it is dropped.
#[derive(Debug)]
struct PanickingError;

impl fmt::Display for PanickingError {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        panic!("the error can't be shown")
    }
}

impl std::error::Error for PanickingError {}

impl Drop for PanickingError {
    fn drop(&mut self) {
        panic!("the error can't be dropped")
    }
}

#[derive(Debug)]
struct PanicsOnce(AtomicBool);

#[async_trait]
impl DeadLetters for PanicsOnce {
    async fn publish(&self, _: DeadLetter) -> Result<(), DeadLetterError> {
        assert!(self.0.swap(true, Ordering::SeqCst), "the destination panics once");
        Ok(())
    }
}

#[tokio::test]
async fn batch_that_exceeds_its_time_limit_is_logged_with_the_setting() {
    let capture = TraceCapture::start_at_level(Level::WARN);
    let rig = controlled::Rig::default();
    let handler = async |batch: Vec<Context>| {
        if batch.len() > 1 {
            std::future::pending::<()>().await;
        }
        Ok::<einmal::Answers, Failure>(vec![Ok(Reply::none())])
    };
    let policy = policy().batch(2, SECOND).time_limit(5 * SECOND).build().unwrap();
    let builder = WorkerBuilder::new(rig.clone(), config(Lanes::Partition)).policy(policy);
    let mut running = run(builder.build_batch(rig.store(), handler).unwrap());
    let handles = [running.source.push(delivery(0, "a")), running.source.push(delivery(1, "b"))];
    rig.settle(&running, &handles).await;

    let events = capture.events.lock().unwrap();
    let event = events.iter().find(|event| event["message"].starts_with("a batch failed")).unwrap();
    assert!(event["cause"].contains("exceeded its time limit (`Policy::time_limit`) of 5s"), "{event:?}");
}

#[tokio::test]
async fn panic_outside_the_handler_is_logged_with_its_message() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let capture = TraceCapture::start();
        let clock = ManualClock::new();
        let id = IdSource::custom(|delivery| {
            assert!(delivery.position().offset() != Some(0), "no id can be found");
            None
        });
        let settings = settings(&clock, &MemoryDeadLetters::default())
            .identify(Identify::new([id, IdSource::header("message-id")]))
            .dead_letters(PanicsOnce(AtomicBool::new(false)))
            .on_span(|span, _| {
                assert!(span.metadata().unwrap().name() != "einmal.duplicate", "no span for these")
            });
        let handler = |context: Context| async move {
            match context.key().id().as_str() {
                "reject" => Err(Failure::reject("a reason").because(PanickingError)),
                _ => Ok(()),
            }
        };
        let mut running = start(store(&clock), handler, settings, config(lanes));
        for (offset, id) in (0..).zip(["none", "reject", "ok", "ok"]) {
            let handle = running.source.push(secret(offset, id));
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled, "{id}");
        }
        let events = capture.events.lock().unwrap().clone();
        let panics: Vec<_> =
            events.iter().filter_map(|event| Some((&*event["position"], &**event.get("panic")?))).collect();
        let expected = [
            ("topic[0]@0", "no id can be found"),
            ("topic[0]@1", "the error can't be shown"),
            ("topic[0]@1", "the error can't be dropped"),
            ("topic[0]@3", "no span for these"),
        ];
        for panic in expected {
            assert!(panics.contains(&panic), "{panic:?} of {panics:?}");
        }
        assert!(events.iter().any(|event| event["message"].contains("not confirmed")));
        events.iter().for_each(assert_identifies_message);
    }
}

#[tokio::test]
async fn fatal_error_is_logged_with_the_message_that_caused_it() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let capture = TraceCapture::start();
        let clock = ManualClock::new();
        let store = store(&clock);
        store.inner().make_unreadable("unreadable");
        let identify = Identify::new([IdSource::header("message-id")]).or(MissingIdPolicy::Fail);
        let settings = settings(&clock, &MemoryDeadLetters::default()).identify(identify);
        let mut running = start(store, scripted_handler(&Gates::default()), settings, config(lanes));
        let unreadable = running.source.push(secret(0, "unreadable"));
        assert_eq!(drive(&clock, unreadable.wait()).await, Settlement::Settled);
        let fatal = running.source.push(secret(1, ""));
        let error = drive(&clock, running.ended()).await.unwrap_err();
        assert_eq!(fatal.fate(), Settlement::Dropped);

        let events = capture.events.lock().unwrap().clone();
        for (text, position) in [
            ("the key's record can't be read", "topic[0]@0"),
            ("dead letter published", "topic[0]@0"),
            ("no usable ID", "topic[0]@1"),
            ("the message stays unsettled", "topic[0]@1"),
        ] {
            let is_at_position =
                |event: &Fields| event.get("position").is_some_and(|actual| actual == position);
            assert!(
                events.iter().any(|event| event["message"].contains(text) && is_at_position(event)),
                "{text}"
            );
        }
        let is_worker_event =
            |event: &&Fields| WORKER_EVENTS.iter().any(|text| event["message"].starts_with(text));
        events.iter().filter(|event| !is_worker_event(event)).for_each(assert_identifies_message);
        let all = format!("{events:?} {:?} {error} {error:?}", capture.spans.lock().unwrap());
        assert!(!SECRETS.iter().any(|secret| all.contains(secret)), "{all}");
    }
}

#[tokio::test]
async fn each_dead_letter_is_logged_as_exactly_one_error() {
    let (_capture, clock) = (TraceCapture::start(), ManualClock::new());
    let store = store(&clock);
    store.inner().make_unreadable("unreadable");
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(store, scripted_handler(&Gates::default()), settings, config(Lanes::Partition));
    let conflicting = Delivery::new(Position::in_log("topic", 0, 1), Some(Bytes::from("other")));
    for (delivery, dead_letters) in [
        (secret(0, "ok"), 0),
        (conflicting.with_headers(vec![header("message-id", "ok")]), 1),
        (secret(2, "fails"), 1),
        (secret(3, "reject"), 1),
        (secret(4, "park"), 1),
        (secret(5, "unreadable"), 1),
        (secret(6, "bad\u{7}id"), 1),
    ] {
        assert_eq!(drive(&clock, running.source.push(delivery).wait()).await, Settlement::Settled);
        // Each field of an event is a line, and only its message has spaces.
        let lines = take_lines();
        let errors =
            lines.lines().filter_map(|line| line.strip_prefix("ERROR ")).filter(|text| text.contains(' '));
        assert_eq!(Vec::from_iter(errors), vec!["dead letter published"; dead_letters], "{lines}");
    }
}

#[tokio::test]
async fn debug_output_shows_no_message_content() {
    let clock = ManualClock::new();
    let message = || secret(0, "id");
    let contexts: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = Arc::clone(&contexts);
    let handler = move |context: Context| {
        let recorded = Arc::clone(&recorded);
        async move {
            recorded.lock().unwrap().push(format!("{context:?} {:?}", Reply::bytes("PAYLOAD-SECRET")));
            Ok::<_, Failure>(Reply::bytes("PAYLOAD-SECRET"))
        }
    };
    let idempotent =
        Idempotent::new(store(&clock), handler, settings(&clock, &MemoryDeadLetters::default())).unwrap();
    let cancel = CancellationToken::new();
    let ran = idempotent.process(&message(), &cancel).await;
    assert!(matches!(ran, Disposition::Settle(Settled::Ran { result: Some(_) })));
    let duplicate = idempotent.process(&message(), &cancel).await;
    let outcome =
        Outcome { result: StoredResult::Kept(Bytes::from("PAYLOAD-SECRET")), at: Timestamp::MIN, attempt: 1 };
    let dead_letter = DeadLetter::from_message(message(), DeadLetterReason::Conflict, Timestamp::MIN);
    let failed = DeadLetterReason::Failed(FailReason::Attempts);
    let incoming = Incoming { delivery: message(), assignment: Assignment::default(), ack: () };
    let mut shown = format!("{ran:?} {duplicate:?} {outcome:?} {dead_letter:?} {failed:?} {incoming:?}");
    shown.extend(contexts.lock().unwrap().drain(..));
    assert!(shown.contains("topic[0]@0"), "{shown}");
    for secret in SECRETS {
        assert!(!shown.contains(secret), "{shown}");
    }
}

#[tokio::test]
async fn each_attempt_has_a_span_and_a_duplicate_span_names_the_original_attempt() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let capture = TraceCapture::start();
        let (clock, gates) = (ManualClock::new(), Gates::default());
        let context = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let traced_delivery = |offset, id: &str, traceparent: &str| {
            let headers = vec![header("message-id", id), header("traceparent", traceparent)];
            delivery(offset, id).with_headers(headers)
        };
        let shown: Arc<Mutex<Vec<String>>> = Arc::default();
        let (dead_letters, hook_calls) = (MemoryDeadLetters::default(), Arc::clone(&shown));
        let settings = settings(&clock, &dead_letters).on_span(move |span, delivery| {
            let name = span.metadata().unwrap().name();
            hook_calls.lock().unwrap().push(format!(
                "{name} {} {}",
                delivery.position(),
                delivery.traceparent().is_some()
            ));
        });
        let mut running = start(store(&clock), scripted_handler(&gates), settings, config(lanes));
        for (offset, id) in [(4, "retry"), (5, "retry")] {
            let handle = running.source.push(traced_delivery(offset, id, context));
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        }
        let handle = running.source.push(traced_delivery(6, "ok", "no trace context"));
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);

        let attempts = capture.spans("einmal.attempt");
        let numbers: Vec<_> =
            attempts.iter().map(|span| (span["id"].as_str(), span["attempt"].as_str())).collect();
        assert_eq!(numbers, [("retry", "1"), ("retry", "2"), ("ok", "1")]);
        let first = &attempts[0];
        assert_eq!((first["scope"].as_str(), first["position"].as_str()), (SCOPE, "topic[0]@4"));
        assert_eq!(first["traceparent"], context);
        assert!(first.contains_key("fence"));
        assert!(!attempts[2].contains_key("traceparent"));
        let duplicates = capture.spans("einmal.duplicate");
        assert_eq!(duplicates.len(), 1, "{lanes:?}");
        assert_eq!(duplicates[0]["answered_by_attempt"], "2");
        assert_eq!(
            (duplicates[0]["id"].as_str(), duplicates[0]["position"].as_str()),
            ("retry", "topic[0]@5")
        );
        assert_eq!(duplicates[0]["traceparent"], context);

        let handle = running.source.push(traced_delivery(7, "reject", context));
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        let dead_letter = capture.spans("einmal.dead_letter").pop().unwrap();
        let fields = ["scope", "id", "position", "attempts", "reason", "traceparent"]
            .map(|field| &*dead_letter[field]);
        assert_eq!(fields, [SCOPE, "reject", "topic[0]@7", "1", "rejected", context]);
        let published = dead_letters.published().pop().unwrap();
        assert_eq!(
            published.delivery.traceparent(),
            Some(context),
            "the dead letter must carry the trace context"
        );

        // The `on_span` hook sees each span once, before any work happens in the span.
        let expected = [
            "einmal.attempt topic[0]@4 true",
            "einmal.attempt topic[0]@4 true",
            "einmal.duplicate topic[0]@5 true",
            "einmal.attempt topic[0]@6 false",
            "einmal.attempt topic[0]@7 true",
            "einmal.dead_letter topic[0]@7 true",
        ];
        assert_eq!(*shown.lock().unwrap(), expected);
    }
}
