//! Tests of the warning about one scope that receives messages from two origins, such as two topics, whose IDs can
//! collide.

use std::time::Duration;

use crate::common::*;
use einmal::check::Severity;
use einmal::jobs::{Job, Jobs};
use einmal::operator::Operator;
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::Lanes;
use einmal::{
    Context, DedupStore, Delivery, Failure, IdSource, Idempotent, Identify, MemoryStore, Mode, Origin,
    Position, Scope, Settings, SledConfig, SledStore,
};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::ManualClock;
use tokio_util::sync::CancellationToken;

async fn succeed(_: Context) -> Result<(), Failure> {
    Ok(())
}

fn delivery_at(position: Position) -> Delivery {
    Delivery::new(position, Some("equal".into())).with_headers(vec![header("id", "1")])
}

fn topic(name: &str) -> Delivery {
    delivery_at(Position::in_log(name, 0, 7))
}

fn on_cluster(delivery: Delivery, locations: &[&str]) -> Delivery {
    delivery.with_origin(Origin::new("Kafka topic", locations.iter().copied()))
}

fn warnings(capture: &TraceCapture) -> Vec<String> {
    capture.messages("different origins")
}

fn settings_with(identify: Identify) -> Settings {
    Settings::new(Scope::new(SCOPE).unwrap()).identify(identify)
}

/// Processes `delivery` with a new `Idempotent`, as a separate worker would.
async fn process(store: impl DedupStore, settings: Settings, delivery: &Delivery) {
    let idempotent = Idempotent::new(store, succeed, settings).unwrap();
    let _ = idempotent.process(delivery, &CancellationToken::new()).await;
}

#[tokio::test]
async fn two_topics_of_one_worker_degrade_it_until_the_keys_of_one_have_expired() {
    let (capture, clock) = (TraceCapture::start(), ManualClock::new());
    let policy = policy().retention(100 * SECOND).build().unwrap();
    let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
    let mut running = start(store(&clock), succeed, settings, config(Lanes::Partition));
    for name in ["orders", "customers", "orders", "customers"] {
        with_timeout(running.source.push(topic(name)).wait()).await;
    }
    advance_time(&clock, 2 * SECOND).await;
    let (health, logged) = (running.worker.health().read(), warnings(&capture));
    assert!(health.is_degraded() && health.reasons == logged, "{health:?} {logged:?}");
    for part in
        ["topic \"orders\"", "topic \"customers\"", "Identify::per_topic", "Identify::shared_across_origins"]
    {
        assert!(logged.len() == 1 && logged[0].contains(part), "{logged:?}");
    }
    for seconds in [49, 49, 49] {
        assert!(running.worker.health().read().is_degraded());
        clock.advance(Duration::from_secs(seconds));
        with_timeout(running.source.push(topic("orders")).wait()).await;
        advance_time(&clock, SECOND).await;
    }
    assert_eq!(running.worker.health().read().reasons, [""; 0]);
}

#[tokio::test]
async fn mixed_origins_clear_a_day_after_a_move() {
    let clock = ManualClock::new();
    let settings = settings(&clock, &MemoryDeadLetters::default()).policy(einmal::Policy::default());
    let mut running = start(store(&clock), succeed, settings, config(Lanes::Partition));
    for (hours, name, is_reported) in [
        (0, "orders", false),
        (1, "mirror", true),
        (22, "mirror", true),
        (2, "mirror", false),
        (9, "orders", true),
    ] {
        clock.advance(Duration::from_hours(hours));
        with_timeout(running.source.push(topic(name)).wait()).await;
        advance_time(&clock, 2 * SECOND).await;
        assert_eq!(running.worker.health().has_issue("mixed_origins"), is_reported, "{hours} h, {name}");
    }
}

#[tokio::test]
async fn two_handlers_on_one_store_warn_exactly_if_their_keys_can_collide() {
    let (plain, per_topic) = (Identify::default, || Identify::default().per_topic());
    let (shared, by_position) = (|| plain().shared_across_origins(), || Identify::new([IdSource::Position]));
    let on = |locations| on_cluster(topic("a"), locations);
    let dead_letter = topic("a.dlq").with_headers(vec![header("id", "1"), header("einmal-letter-id", "x")]);
    let other_kind = topic("a").with_origin(Origin::new("Pulsar topic", ["east"]));
    let cases = [
        ("two topics", plain(), topic("a"), topic("b"), Some("set `Identify::per_topic`")),
        (
            "a topic and a queue",
            plain(),
            topic("a"),
            delivery_at(Position::in_queue("a")),
            Some("the queue \"a\""),
        ),
        (
            "two clusters",
            plain(),
            on(&["east"]),
            on(&["west"]),
            Some("(east) and the Kafka topic \"a\" (west)"),
        ),
        (
            "two clusters, per topic",
            per_topic(),
            on(&["east"]),
            on(&["west"]),
            Some("them, give each its own `scope`"),
        ),
        ("two clusters, by position", by_position(), on(&["east"]), on(&["west"]), Some("(west)")),
        ("two kinds of broker", plain(), on(&["east"]), other_kind, Some("Pulsar")),
        ("two partitions", plain(), topic("a"), delivery_at(Position::in_log("a", 1, 9)), None),
        ("replicas", plain(), on(&["east"]), on(&["east"]), None),
        ("two nodes behind one address", plain(), on(&["one", "lb"]), on(&["two", "lb"]), None),
        ("an unknown cluster", plain(), on(&["east"]), topic("a"), None),
        ("a dead-letter topic", plain(), topic("a"), dead_letter, None),
        ("separated", per_topic(), topic("a"), topic("b"), None),
        ("separated by position", by_position(), topic("a"), topic("b"), None),
        ("joined", shared(), topic("a"), topic("b"), None),
    ];
    for (case, identify, first, second, expected) in cases {
        let (capture, store) = (TraceCapture::start(), MemoryStore::default());
        for delivery in [&first, &second, &first, &second] {
            process(store.clone(), settings_with(identify.clone()), delivery).await;
        }
        let logged = warnings(&capture);
        assert_eq!(logged.len(), usize::from(expected.is_some()), "{case}: {logged:?}");
        assert!(expected.is_none_or(|part| logged[0].contains(part)), "{case}: {logged:?}");
    }
}

#[tokio::test]
async fn handler_that_does_not_share_origins_is_warned_about_one_that_does() {
    let (capture, store) = (TraceCapture::start(), MemoryStore::default());
    process(store.clone(), settings_with(Identify::default().shared_across_origins()), &topic("a")).await;
    process(store.clone(), settings_with(Identify::default()).mode(Mode::Off), &topic("b")).await;
    process(store.clone(), Settings::new(Scope::new("another").unwrap()), &topic("b")).await;
    assert_eq!(warnings(&capture), [""; 0]);
    process(store, settings_with(Identify::default()), &topic("b")).await;
    assert_eq!(warnings(&capture).len(), 1);
}

#[tokio::test]
async fn two_job_queues_in_one_scope_warn_unless_they_share_origins() {
    for is_shared in [false, true] {
        let (capture, store) = (TraceCapture::start(), MemoryStore::default());
        for name in ["mails", "invoices"] {
            let builder = Jobs::builder(store.clone(), name);
            let jobs = if is_shared { builder.shared_across_origins() } else { builder }.build().unwrap();
            let _ = jobs.in_scope(Scope::new(SCOPE).unwrap()).enqueue(Job::new("1", "equal")).await.unwrap();
        }
        let names_both = |text: &String| text.contains("\"jobs:invoices\" and the job queue \"jobs:mails\"");
        assert_eq!(warnings(&capture).into_iter().filter(names_both).count(), usize::from(!is_shared));
    }
}

#[tokio::test]
async fn origin_from_before_a_restart_is_remembered_in_one_row() {
    let (capture, directory) = (TraceCapture::start(), tempfile::tempdir().unwrap());
    let table = QueueName::new("einmal:origins").unwrap();
    let mut last_row = None;
    for (name, rows, warned) in [("a", 1, 0), ("a", 1, 0), ("b", 2, 1)] {
        let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
        let idempotent = Idempotent::new(store.clone(), succeed, settings_with(Identify::default())).unwrap();
        let _ = idempotent.process(&topic(name), &CancellationToken::new()).await;
        with_timeout(async {
            loop {
                let page = store.queue().unwrap().list(&table, ListKind::Dead, None, 10).await.unwrap();
                let last = page.entries.last().map(|row| row.id);
                if page.entries.len() == rows && last != last_row && warnings(&capture).len() == warned {
                    break last_row = last;
                }
                tokio::task::yield_now().await;
            }
        })
        .await;
        store.close().await.unwrap();
    }
    assert!(warnings(&capture)[0].contains("the topic \"a\" and the topic \"b\""));
}

/// Runs one process that handles `delivery` in `scope`, and returns its warnings about a new scope.
async fn run_in_scope(directory: &std::path::Path, scope: &str, delivery: &Delivery) -> Vec<String> {
    let (capture, table) = (TraceCapture::start(), QueueName::new("einmal:origins").unwrap());
    let store = SledStore::open(SledConfig::new(directory).unwrap()).await.unwrap();
    let last_row = async || {
        let page = store.queue().unwrap().list(&table, ListKind::Dead, None, 10).await.unwrap();
        page.entries.last().map(|row| row.id)
    };
    let before = last_row().await;
    let idempotent =
        Idempotent::new(store.clone(), succeed, Settings::new(Scope::new(scope).unwrap())).unwrap();
    let _ = idempotent.process(delivery, &CancellationToken::new()).await;
    einmal_services::wait::until_async("the origin's row", 60 * SECOND, async || last_row().await != before)
        .await;
    store.close().await.unwrap();
    capture.messages("is new, and")
}

fn stream_consumer(name: &str) -> Delivery {
    let origin = Origin::new("NATS consumer", ["east"]).with_source_prefix("orders.");
    delivery_at(Position::in_queue(format!("orders.{name}"))).with_origin(origin)
}

#[tokio::test]
async fn renamed_consumer_is_warned_once_and_told_its_old_scope() {
    let on = |cluster| on_cluster(topic("orders"), &[cluster]);
    for (case, old, new, is_warned) in [
        ("one topic", on("east"), on("east"), true),
        ("one stream", stream_consumer("ledger"), stream_consumer("books"), true),
        ("another cluster", on("east"), on("west"), false),
        ("another topic", topic("orders"), topic("refunds"), false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(run_in_scope(directory.path(), "ledger", &old).await, [""; 0], "{case}");
        let logged = run_in_scope(directory.path(), "books", &new).await.concat();
        assert_eq!(logged.contains(r#"`.scope("ledger")`"#), is_warned, "{case}: {logged}");
        assert_eq!(run_in_scope(directory.path(), "books", &new).await, [""; 0], "{case}");

        let operator =
            Operator::new(SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap());
        assert_eq!(operator.check_shared_origins().await.unwrap().len(), usize::from(is_warned), "{case}");
        let third = operator.check_scope("audit", |source| source.starts_with("orders")).await.unwrap();
        assert_eq!(third.severity, Severity::Warning, "{case}");
    }
}

#[tokio::test]
async fn renamed_consumer_of_a_stream_that_keeps_its_scope_has_one_origin() {
    let (capture, store) = (TraceCapture::start(), MemoryStore::default());
    for name in ["ledger", "books"] {
        process(store.clone(), settings_with(Identify::default()), &stream_consumer(name)).await;
    }
    assert_eq!(warnings(&capture), [""; 0]);
}

#[tokio::test]
async fn renamed_worker_warns_before_it_receives_a_message() {
    let directory = tempfile::tempdir().unwrap();
    run_in_scope(directory.path(), "ledger", &topic("orders")).await;
    let capture = TraceCapture::start();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    let settings = settings_with(Identify::default()).consuming(|source| source == "orders");
    let _running = start(store, succeed, settings, config(Lanes::Partition));
    let is_warned = || !capture.messages(r#"`.scope("ledger")`"#).is_empty();
    einmal_services::wait::until("the warning", 20 * SECOND, is_warned).await;
}

#[tokio::test]
async fn conflict_names_per_topic_only_if_that_can_help() {
    let shared = Identify::default().shared_across_origins();
    for (identify, topics, is_named) in [
        (Identify::default(), &["a", "b"][..], true),
        (Identify::default(), &["a", "a"], false),
        (Identify::default().per_topic(), &["a", "b", "b"], false),
        (shared, &["a", "b"], false),
    ] {
        let (capture, clock, dead) =
            (TraceCapture::start(), ManualClock::new(), MemoryDeadLetters::default());
        let settings = settings(&clock, &dead).identify(identify);
        let mut running = start(store(&clock), succeed, settings, config(Lanes::Partition));
        for (offset, name) in (0..).zip(topics) {
            let delivery = Delivery::new(Position::in_log(*name, 0, offset), Some(offset.to_string().into()));
            with_timeout(running.source.push(delivery.with_headers(vec![header("id", "1")])).wait()).await;
        }
        let logged = capture.messages("different content");
        assert_eq!((logged.len(), logged[0].contains("per_topic")), (1, is_named), "{topics:?}");
    }
}
