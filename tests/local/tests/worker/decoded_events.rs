//! Tests of the IDs, fingerprints and limits of events that a format has decoded.

use std::sync::{Arc, Mutex};

use crate::common::*;
use einmal::format::{self, Decoded, Event, Format, MAX_DECODED_SIZE, MAX_EVENTS, Undecoded, async_trait};
use einmal::{
    Context, DeadLetterReason, Delivery, Disposition, Failure, FingerprintPolicy, IdSource, Idempotent,
    Identify, MemoryStore, MissingIdPolicy, Position, Settings, Settled, Tombstones,
};
use einmal_testkit::ManualClock;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

/// Reads `{"uid": …, "kind": …, "payload": …}`, or a list of such envelopes.
struct Envelopes;

#[async_trait]
impl Format for Envelopes {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let event = |envelope: &Value| {
            let event = Event::json(&envelope["payload"]).unwrap();
            let event = envelope["uid"].as_str().into_iter().fold(event, Event::with_id);
            envelope["kind"].as_str().into_iter().fold(event, Event::with_type)
        };
        Ok(match serde_json::from_slice(delivery.payload().unwrap()).unwrap() {
            Value::Array(list) => Decoded::Many(list.iter().map(event).collect()),
            envelope => Decoded::One(event(&envelope)),
        })
    }
}

fn plain() -> Settings {
    settings(&ManualClock::new(), &MemoryDeadLetters::default())
}

fn enveloped() -> Settings {
    plain().format(Envelopes)
}

fn id_at(pointer: &str) -> Identify {
    Identify::new([IdSource::json_pointer(pointer)]).strict_json()
}

fn nr_or(other: IdSource) -> Identify {
    Identify::new([IdSource::json_pointer("/nr"), other]).strict_json()
}

fn bare(payload: &str) -> Delivery {
    Delivery::new(Position::in_log("t", 0, 7), Some(payload.to_owned().into()))
}

fn named(payload: &str) -> Delivery {
    bare(payload).with_headers(vec![header("message-id", "m")])
}

/// Returns the IDs that ran, followed by the way in which the message was settled if it did not simply run.
async fn process(store: &MemoryStore, settings: Settings, delivery: &Delivery) -> String {
    let log = Arc::new(Mutex::new(Vec::new()));
    let ran = Arc::clone(&log);
    let handler = move |context: Context| {
        ran.lock().unwrap().push(context.key().id().as_str().to_owned());
        async { Ok::<_, Failure>(()) }
    };
    let idempotent = Idempotent::new(store.clone(), handler, settings).unwrap();
    let disposition = idempotent.process(delivery, &CancellationToken::new()).await;
    let Disposition::Settle(settled) = disposition else { panic!("{disposition:?}") };
    let mut log = log.lock().unwrap();
    match settled {
        Settled::Ran { .. } => {}
        Settled::Duplicate(_) => log.push("duplicate".into()),
        Settled::Passed { .. } => log.push("passed".into()),
        Settled::DeadLettered { reason: DeadLetterReason::BadId(problem), .. } => log.push(problem),
        Settled::DeadLettered { reason, .. } => log.push(reason.code().into()),
        other => panic!("{other:?}"),
    }
    log.join(" ")
}

async fn process_new(settings: Settings, delivery: &Delivery) -> String {
    process(&MemoryStore::default(), settings, delivery).await
}

const ONE: &str = r#"{"uid":"u","id":"outer","payload":{"id":"inner","nr":1}}"#;
const LIST: &str = r#"[{"uid":"u","payload":{"id":"a"}},{"uid":"v","payload":{"id":"b"}}]"#;

#[tokio::test]
async fn adding_or_removing_a_format_keeps_ids_and_duplicates() {
    for (identify, delivery, id) in [
        (Identify::default(), named(ONE), "m"),
        (Identify::default().or(MissingIdPolicy::Position), bare(ONE), "t[0]@7"),
        (id_at("/id"), named(ONE), "outer"),
        (nr_or(IdSource::header("message-id")), named(ONE), "m"),
        (nr_or(IdSource::json_pointer("/uid")), bare(ONE), "u"),
        (id_at("/payload/id"), named(ONE), "inner"),
    ] {
        for (before, after) in [(plain(), enveloped()), (enveloped(), plain())] {
            let store = MemoryStore::default();
            assert_eq!(process(&store, before.identify(identify.clone()), &delivery).await, id);
            assert_eq!(
                process(&store, after.identify(identify.clone()), &delivery).await,
                "duplicate",
                "{id}"
            );
        }
    }
}

#[tokio::test]
async fn each_event_gets_its_own_id() {
    let from_data = IdSource::custom(|delivery| {
        Some(serde_json::from_slice::<Value>(delivery.data()?).ok()?["id"].as_str()?.to_owned())
    });
    let copied_header = vec![header("einmal-event", "1:0123456789abcdef")];
    let no_id = "no message id was found in [JsonPointer(\"/typo\")]; if these messages have no ID, add \
        `.id_from_content()` to the consumer, which drops equal messages, or `.at_least_once()`, which runs every \
        delivery (see `MissingIdPolicy`)";
    for (identify, delivery, expected) in [
        (Identify::default(), bare(ONE), "u"),
        (Identify::default().per_topic(), bare(ONE), "topic:1:t:u"),
        (id_at("/nr").or(MissingIdPolicy::Position), bare(ONE), "1"),
        (id_at("/typo"), bare(ONE), no_id),
        (Identify::default(), named(LIST), "u v"),
        (Identify::default(), bare(LIST).with_headers(copied_header), "u v"),
        (Identify::default(), named("[{},{},{}]"), "m#0 m#1 m#2"),
        (Identify::default(), named("[{}]"), "m"),
        (nr_or(IdSource::header("message-id")), bare(ONE), "1"),
        (nr_or(IdSource::Position), bare(ONE), "1"),
        (Identify::default(), named("[]"), "passed"),
        (Identify::default().or(MissingIdPolicy::Position), bare("[{},{}]"), "t[0]@7#0 t[0]@7#1"),
        (id_at("/id"), named(LIST), "a b"),
        (id_at("/0/uid"), named(LIST), "u#0 u#1"),
        (Identify::new([from_data]), bare(LIST), "a b"),
        (Identify::new([IdSource::custom(|_| Some("c".into()))]), bare(LIST), "c#0 c#1"),
    ] {
        assert_eq!(process_new(enveloped().identify(identify), &delivery).await, expected);
    }
    let text = process_new(enveloped(), &bare("{}")).await;
    assert!(text.contains(".id_at("), "{text}");
    let text = process_new(enveloped(), &bare(r#"{"uid":""}"#)).await;
    assert!(text.contains("can't be used"), "{text}");
    for id in ["x".repeat(256), "a\nb".to_owned()] {
        assert!(Event::new("").with_id(id).id().unwrap().starts_with("sha256:"));
    }
}

#[tokio::test]
async fn duplicates_share_their_type_and_data() {
    let first = r#"{"payload":{"n":9007199254740992,"in":[{}]}}"#;
    let with_time = r#"{"payload":{"n":9007199254740992,"in":[{}],"at":2}}"#;
    let without = |pointer: &str| FingerprintPolicy::CanonicalJson { leave_out: vec![pointer.into()] };
    let default = FingerprintPolicy::Message;
    for (policy, second, expected) in [
        (&default, r#"{"time":2,"payload":{"in":[{"new":null}],"n":9007199254740992}}"#, "duplicate"),
        (&default, r#"{"payload":{"n":9007199254740993,"in":[{}]}}"#, "conflict"),
        (&default, r#"{"payload":{"n":1,"in":[{}]}}"#, "conflict"),
        (&default, r#"{"kind":"other","payload":{"n":9007199254740992,"in":[{}]}}"#, "conflict"),
        (&default, with_time, "conflict"),
        (&without("/at"), with_time, "duplicate"),
        (&without("/payload/at"), with_time, "duplicate"),
        (&FingerprintPolicy::Unchecked, with_time, "duplicate"),
    ] {
        let (store, settings) = (MemoryStore::default(), enveloped().fingerprint(policy.clone()));
        assert_eq!(process(&store, settings.clone(), &named(first)).await, "m");
        assert_eq!(process(&store, settings, &named(second)).await, expected, "{policy:?} {second}");
    }
}

#[tokio::test]
async fn function_decodes_a_payload_that_is_not_json() {
    let words = format::from_fn(|payload| Ok(Event::json(&str::from_utf8(payload)?.split_once(' '))?));
    let settings = plain().format(words).identify(id_at("/1")).tombstones(Tombstones::PassOver);
    assert_eq!(process_new(settings.clone(), &bare("order 17")).await, "17");
    assert_eq!(process_new(settings, &Delivery::new(Position::in_queue("q"), None)).await, "passed");
}

#[tokio::test]
async fn nothing_runs_if_a_message_exceeds_a_limit_or_the_format_panics() {
    let list = |count, padding| format!("[{}{}]", vec!["{}"; count].join(","), " ".repeat(padding));
    let endless = format::from_fn(|_| Ok(Event::new(format::read_limited(std::io::repeat(0))?)));
    let large = format::from_fn(|_| Ok(Event::new(vec![0; MAX_DECODED_SIZE + 1])));
    for (settings, payload, expected) in [
        (plain().format(endless), String::new(), "16 MiB"),
        (plain().format(large), String::new(), "16 MiB"),
        (enveloped(), list(MAX_EVENTS + 1, 0), "the limit is 1000"),
        (enveloped(), list(MAX_EVENTS, 270_000), "256 MiB"),
        (enveloped(), "not JSON".to_owned(), "format panicked"),
    ] {
        let text = process_new(settings, &named(&payload)).await;
        assert!(text.starts_with("the payload can't be read") && text.contains(expected), "{text}");
    }
}
