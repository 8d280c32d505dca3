//! Tests of messages from Kafka and RabbitMQ that have the same ID and payload, and differ in their type or address.

use einmal::__private::with_route;
use einmal::format::{self, CloudEvents, Event};
use einmal::operator::{Actor, Collected, Filter, Operator, Reading, RedriveOptions};
use einmal::worker::Lanes;
use einmal::{
    Delivery, Disposition, Failure, Fingerprint, FingerprintPolicy, IdSource, Idempotent, Identify,
    MemoryStore, Position, Scope, Settings, Settled,
};
use einmal_test_support::logs::TraceCapture;
use tokio_util::sync::CancellationToken;

use crate::common::controlled::{ALL_LANES, MINUTE, Rig, unavailable};
use crate::common::*;

const ORDER: &str = r#"{"id":"7"}"#;
const WIDE: &str = r#"{"id":"7","account":1234567890123456789}"#;
const CANONICAL: FingerprintPolicy = FingerprintPolicy::CanonicalJson { leave_out: Vec::new() };

fn record(payload: &str, topic: &str, key: &str) -> Delivery {
    let position = Position::in_log(topic, 0, 0);
    Delivery::new(position, Some(payload.to_owned().into())).with_key(Some(key.to_owned().into()))
}

/// An empty `route` stands for the default exchange.
fn routed(payload: &str, route: &str) -> Delivery {
    let delivery = Delivery::new(Position::in_queue("q"), Some(payload.to_owned().into()));
    with_route(delivery, route.to_owned().into())
}

fn with(delivery: Delivery, name: &str, value: &str) -> Delivery {
    let headers = delivery.headers().iter().cloned().chain([header(name, value)]).collect();
    delivery.with_headers(headers)
}

fn in_payload() -> Identify {
    Identify::new([IdSource::json_pointer("/id")])
}

/// Returns what a consumer of `store` does with `delivery`.
async fn process(
    store: &MemoryStore,
    configure: impl FnOnce(Settings) -> Settings,
    delivery: &Delivery,
) -> &'static str {
    let rig = Rig::default();
    let settings = configure(settings(&rig.clock, &rig.dead_letters).identify(in_payload()));
    let idempotent = Idempotent::new(store.clone(), rig.handler(Failure::ignore), settings).unwrap();
    match idempotent.process(delivery, &CancellationToken::new()).await {
        Disposition::Settle(Settled::Ran { .. }) => "ran",
        Disposition::Settle(Settled::Duplicate(_)) => "duplicate",
        Disposition::Settle(Settled::DeadLettered { reason, .. }) => reason.code(),
        other => panic!("{other:?}"),
    }
}

/// Returns what happens to `second` after `first` and a duplicate of `first`.
async fn second_of(
    configure: impl Fn(Settings) -> Settings,
    first: &Delivery,
    second: &Delivery,
) -> &'static str {
    let store = MemoryStore::default();
    assert_eq!(process(&store, &configure, first).await, "ran");
    assert_eq!(process(&store, &configure, first).await, "duplicate");
    process(&store, &configure, second).await
}

/// Each policy that compares types and addresses, with and without a format, and with and without a wide number.
fn variants() -> impl Iterator<Item = (&'static str, impl Fn(Settings) -> Settings)> {
    let all = [FingerprintPolicy::Message, CANONICAL].into_iter().flat_map(|policy| {
        [(ORDER, false), (ORDER, true), (WIDE, false), (WIDE, true)].map(|variant| (policy.clone(), variant))
    });
    all.map(|(policy, (payload, has_format))| {
        let configure = move |settings: Settings| {
            let settings = settings.fingerprint(policy.clone());
            let unchanged = format::from_fn(|payload| Ok(Event::new(payload.clone())));
            if has_format { settings.format(unchanged) } else { settings }
        };
        (payload, configure)
    })
}

#[tokio::test]
async fn another_type_or_address_is_a_conflict() {
    for (payload, configure) in variants() {
        let kafka = || record(payload, "orders", "a");
        let typed = |delivery, name| with(delivery, "event_type", name);
        let named = |delivery| with(delivery, "message-id", "7");
        for (case, first, second) in [
            ("topic", kafka(), record(payload, "refunds", "a")),
            ("topic, ID in a header", named(kafka()), named(record(payload, "refunds", "a"))),
            ("record key", kafka(), record(payload, "orders", "b")),
            ("Kafka type", typed(kafka(), "placed"), typed(kafka(), "cancelled")),
            ("routing key", routed(payload, "placed"), routed(payload, "cancelled")),
            ("routing key, one type", typed(routed(payload, "a"), "t"), typed(routed(payload, "b"), "t")),
            ("type, one routing key", typed(routed(payload, "a"), "t"), typed(routed(payload, "a"), "u")),
            ("type, no routing key", typed(routed(payload, ""), "t"), typed(routed(payload, ""), "u")),
            ("payload", kafka(), record(&payload.replace('}', r#","n":1}"#), "orders", "a")),
        ] {
            assert_eq!(second_of(&configure, &first, &second).await, "conflict", "{case}: {payload}");
        }
    }
}

#[tokio::test]
async fn duplicate_may_lack_a_type_or_an_address() {
    for (payload, configure) in variants() {
        let typed = |delivery| with(delivery, "type", "placed");
        let named = |delivery| with(delivery, "message-id", "7");
        let kafka = || record(payload, "orders", "a");
        for (case, one, other) in [
            ("default exchange", routed(payload, "placed"), routed(payload, "")),
            ("default exchange, type", typed(routed(payload, "placed")), typed(routed(payload, ""))),
            ("new type header", kafka(), typed(kafka())),
            ("two routing keys", named(routed(payload, "eu")), named(routed(payload, "all"))),
            ("two record keys", named(kafka()), named(record(payload, "orders", "b"))),
            ("dead letter", kafka(), with(record(payload, "orders.dlq", "a"), "einmal-topic", "orders")),
        ] {
            assert_eq!(second_of(&configure, &one, &other).await, "duplicate", "{case}: {payload}");
            assert_eq!(second_of(&configure, &other, &one).await, "duplicate", "{case}: {payload}");
        }
    }
}

#[tokio::test]
async fn kafka_record_matches_the_same_event_from_nats() {
    let kafka = with(record(ORDER, "orders", "a"), "type", "placed");
    let nats = Delivery::new(Position::in_queue("orders"), Some(ORDER.into()));
    let nats = with(with(nats, "stream-position", "1"), "type", "placed");
    assert_eq!(second_of(|settings| settings, &kafka, &nats).await, "duplicate");
    assert_eq!(second_of(|settings| settings, &nats, &kafka).await, "duplicate");
}

#[tokio::test]
async fn shared_across_origins_drops_the_address_also_for_earlier_records() {
    let shared = |settings: Settings| settings.identify(in_payload().shared_across_origins());
    let typed = |topic, name| with(record(ORDER, topic, topic), "type", name);
    assert_eq!(second_of(shared, &typed("a", "placed"), &typed("b", "placed")).await, "duplicate");
    assert_eq!(second_of(shared, &typed("a", "placed"), &typed("a", "cancelled")).await, "conflict");

    let store = MemoryStore::default();
    assert_eq!(process(&store, |settings| settings, &typed("a", "placed")).await, "ran");
    assert_eq!(process(&store, shared, &typed("b", "placed")).await, "duplicate");
}

#[tokio::test]
async fn key_counts_unless_a_header_names_the_message() {
    let from_header = |delivery: &Delivery| {
        Some(String::from_utf8_lossy(delivery.header("event-id").next()??).into_owned())
    };
    let from_format = || format::from_fn(|payload| Ok(Event::new(payload.clone()).with_id("7")));
    let [first, second] = ["placed", "cancelled"].map(|route| routed(ORDER, route));
    let by_function =
        |settings: Settings| settings.identify(Identify::new([IdSource::custom(|_| Some("7".into()))]));
    assert_eq!(second_of(by_function, &first, &second).await, "conflict");
    let by_format = |settings: Settings| settings.identify(Identify::default()).format(from_format());
    assert_eq!(second_of(by_format, &first, &second).await, "conflict");

    let [first, second] =
        [first, second].map(|delivery| with(with(delivery, "event-id", "7"), "message-id", "7"));
    for identify in
        [Identify::default(), Identify::new([IdSource::custom(from_header)]), in_payload().per_topic()]
    {
        let configure = |settings: Settings| settings.identify(identify.clone());
        assert_eq!(second_of(configure, &first, &second).await, "duplicate", "{identify:?}");
    }
}

#[tokio::test]
async fn cloud_event_may_change_its_mode() {
    let attributes = [("ce_specversion", "1.0"), ("ce_id", "1"), ("ce_source", "s"), ("ce_type", "placed")];
    let binary =
        attributes.into_iter().fold(record("{}", "t", "a"), |all, (name, value)| with(all, name, value));
    let json = r#"{"specversion":"1.0","id":"1","source":"s","type":"placed","data":{}}"#;
    let structured = with(record(json, "t", "b"), "content-type", "application/cloudevents+json");
    let [binary, structured] = [binary, structured].map(|event| with(event, "type", "order"));
    let configure = |settings: Settings| settings.identify(Identify::default()).format(CloudEvents);
    assert_eq!(second_of(configure, &binary, &structured).await, "duplicate");
}

/// Earlier releases computed the fingerprint of a message from a queue that has no route.
#[tokio::test]
async fn replicas_with_and_without_addresses_match_each_other() {
    for (payload, configure) in variants() {
        let new = |payload: &str| with(routed(payload, "placed"), "type", "placed");
        let old = Delivery::new(Position::in_queue("q"), Some(payload.into()));
        assert_eq!(second_of(&configure, &old, &new(payload)).await, "duplicate", "{payload}");
        assert_eq!(second_of(&configure, &new(payload), &old).await, "duplicate", "{payload}");
        let changed = new(&payload.replace("789", "788").replace(r#""7"}"#, r#""7","n":1}"#));
        assert_eq!(second_of(&configure, &old, &changed).await, "conflict", "{payload}");
        assert_eq!(second_of(&configure, &new(payload), &changed).await, "conflict", "{payload}");
    }
}

/// The first releases rounded wide numbers, under the version that a wide number with an address has today.
#[tokio::test]
async fn record_with_rounded_numbers_matches_its_duplicate() {
    let rounded = r#"{"id":"7","account":1.2345678901234568e18}"#;
    assert_eq!(Fingerprint::canonical_json(Some(rounded.as_bytes()), &[]).version(), 2);
    let old = Delivery::new(Position::in_queue("q"), Some(rounded.into()));
    let configure = |settings: Settings| settings.fingerprint(CANONICAL);
    assert_eq!(second_of(configure, &old, &record(WIDE, "orders", "a")).await, "duplicate");
}

#[tokio::test]
async fn conflict_names_the_fingerprint_setting() {
    let capture = TraceCapture::start();
    let [first, reordered] = [r#"{"id":"7","n":1}"#, r#"{"n":1,"id":"7"}"#].map(|json| routed(json, "a"));
    assert_eq!(second_of(|settings| settings, &first, &reordered).await, "conflict");
    let logged = capture.messages("different content");
    assert!(logged.len() == 1 && logged[0].contains("`fingerprint` setting"), "{logged:?}");
}

#[tokio::test]
async fn duplicate_without_an_address_takes_over_a_failed_attempt_in_order() {
    for lanes in ALL_LANES {
        let rig = Rig::default();
        let store = rig.store();
        let message = |id: &str, route| {
            with(routed(&format!(r#"{{"id":"{id}"}}"#), route), "type", "t").with_key(Some("k".into()))
        };
        rig.set_down(true);
        let failing = rig.handler(|| Failure::retry_after(MINUTE));
        let settings = settings(&rig.clock, &rig.dead_letters).identify(in_payload());
        let builder = rig.builder(lanes).identify(in_payload());
        let first_attempt = Idempotent::new(store.clone(), failing, settings).unwrap();
        let disposition = first_attempt.process(&message("a", "placed"), &CancellationToken::new()).await;
        assert!(matches!(disposition, Disposition::Later { .. }), "{disposition:?}");
        rig.set_down(false);

        let mut running = run(builder.build(store, rig.handler(unavailable)).unwrap());
        let handles = ["a", "a", "b"].map(|id| running.source.push(message(id, "")));
        rig.settle(&running, &handles).await;
        let expected = if lanes == Lanes::None { ["a", "b", "a"] } else { ["a", "a", "b"] };
        assert_eq!(rig.calls.lines(), expected, "{lanes:?}");
        assert_eq!(rig.dead_ids(), [""; 0], "{lanes:?}");
    }
}

/// Returns the dead letter of `original` as its worker publishes it to Kafka.
fn in_dead_letter_topic(original: &Delivery, offset: i64, headers: Vec<(&str, String)>) -> Delivery {
    let copy = Delivery::new(Position::in_log("orders.dlq", 0, offset), original.payload().cloned());
    let copy = copy.with_key(original.key().cloned()).with_headers(original.headers().to_vec());
    headers.into_iter().fold(copy, |copy, (name, value)| with(copy, name, &value))
}

#[tokio::test]
async fn imported_and_redriven_dead_letters_keep_their_topic() {
    let rig = Rig::default();
    let store = rig.store();
    let operator = Operator::new(store.clone()).with_clock(rig.clock.shared());
    let redrive = async || {
        let all = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
        rig.wait(2 * MINUTE).await;
        assert_eq!(operator.select(&Filter::default()).await.unwrap().len(), 0);
    };
    let builder = rig.builder(Lanes::Key).identify(in_payload()).store_dead_letters();
    let mut running = run(builder.build(store, rig.handler(|| Failure::reject("a bug"))).unwrap());
    let placed = with(record(ORDER, "orders", "a"), "type", "placed");
    rig.set_down(true);
    let handle = running.source.push(placed.clone());
    rig.settle(&running, &[handle]).await;
    rig.set_down(false);
    redrive().await;

    let dead_letter = rig.dead_letters.published().remove(0);
    let scope: &Scope = dead_letter.key.as_ref().unwrap().scope();
    let collect = async |copy| operator.collect_unless_completed(&[copy], Some(scope), Reading::Moves).await;
    let own = in_dead_letter_topic(&placed, 0, dead_letter.headers());
    assert_eq!(collect(own.clone()).await.unwrap(), [Collected::Known]);
    // Other programs don't record the topic.
    for (offset, payload) in [(1, ORDER), (2, r#"{"id":"8"}"#)] {
        let foreign =
            in_dead_letter_topic(&with(record(payload, "orders", "a"), "type", "placed"), offset, Vec::new());
        assert_eq!(collect(foreign).await.unwrap(), [Collected::Stored]);
    }
    redrive().await;
    let handles = [placed, with(record(r#"{"id":"8"}"#, "orders", "a"), "type", "placed")];
    let handles = handles.map(|duplicate| running.source.push(duplicate));
    rig.settle(&running, &handles).await;
    assert_eq!(rig.calls.lines(), ["7", "7", "8"]);
    assert_eq!(rig.dead_ids(), ["7"]);

    assert_eq!(collect(own.with_key(Some("b".into()))).await.unwrap(), [Collected::Stored]);
}
