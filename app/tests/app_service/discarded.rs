//! A setting that decides IDs, the scope, the order or retries either takes effect or is refused.

use einmal::outbox::Bound;
use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Delivery, IdSource, Identify, InvalidSetting, MemoryStore, Position};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::types::{CustomSource, Source};
use einmal_app::{Consumer, DurableRetries, Jobs, Service, handler};
use einmal_testkit::manual_source;

type Change<K> = fn(Consumer<K>) -> Consumer<K>;

async fn nothing() {}

fn retries() -> DurableRetries {
    DurableRetries::default()
}

fn ledger() -> Consumer<CustomSource> {
    Consumer::from_loop("ledger").0
}

/// Starts and stops a service, and returns the setting that it refuses.
async fn refused<K: Source>(store: MemoryStore, consumer: Consumer<K>) -> Option<InvalidSetting> {
    let result = Service::builder(store).consume(consumer, handler(nothing)).run_until(async {}).await;
    result.err().map(|error| error.downcast().unwrap())
}

async fn refused_on_a_broker(change: Change<CustomSource>) -> Option<InvalidSetting> {
    let (_broker, source) = manual_source();
    refused(MemoryStore::default(), change(Consumer::from_source(source, "ledger"))).await
}

async fn refused_on_jobs(change: Change<Jobs>) -> Option<InvalidSetting> {
    let store = MemoryStore::default();
    let jobs = Jobs::builder(store.clone(), "mail").build().unwrap();
    refused(store, change(Consumer::jobs(&jobs))).await
}

#[tokio::test]
async fn settings_that_all_take_effect_are_accepted() {
    let on_a_broker: [Change<CustomSource>; 12] = [
        |consumer| consumer.order_by_field("/a").order_by_field("/a").order_by_key(),
        |consumer| consumer.id_at("/id").per_topic().normalized().shared_across_origins(),
        |consumer| consumer.per_topic(),
        |consumer| consumer.id_at("/id").id_header("id").id_from_content(),
        |consumer| consumer.identify(Identify::default().per_topic()),
        |consumer| consumer.scope("old").scope("old"),
        |consumer| consumer.order_by_key().order_by_key(),
        |consumer| consumer.configure(|builder| builder.lanes(Lanes::Key)).order_by_key(),
        |consumer| consumer.unordered().configure(|builder| builder.worker(WorkerConfig::default())),
        |consumer| consumer.durable_retries(retries()).durable_retries(None),
        |consumer| consumer.durable_retries(None).durable_retries(retries().overtake(true)),
        |consumer| {
            consumer.durable_retries(retries().overtake(true)).durable_retries(retries().overtake(false))
        },
    ];
    for (row, change) in on_a_broker.into_iter().enumerate() {
        assert_eq!(refused_on_a_broker(change).await, None, "row {row}");
    }
    let on_jobs: [Change<Jobs>; 3] = [
        |jobs| jobs.order_by_key(),
        |jobs| jobs.configure(|builder| builder.worker(WorkerConfig::default())),
        |jobs| jobs.durable_retries(retries().dead_letter_holds_key(true)),
    ];
    for (row, change) in on_jobs.into_iter().enumerate() {
        assert_eq!(refused_on_jobs(change).await, None, "row {row}");
    }
}

#[tokio::test]
async fn setting_that_another_call_would_discard_is_refused() {
    let table: [(Change<CustomSource>, &str); 18] = [
        (|consumer| consumer.order_by_field("/a").order_by_field("/b"), "order_by_field"),
        (|consumer| consumer.order_by_field("order.id"), "order_by_field"),
        (|consumer| consumer.order_by_field("/a").unordered(), "order"),
        (|consumer| consumer.scope("new").scope("old"), "scope"),
        (
            |consumer| consumer.unordered().durable_retries(retries().dead_letter_holds_key(true)),
            "dead_letter_holds_key",
        ),
        (
            |consumer| consumer.identify(Identify::default()).identify(Identify::default().per_topic()),
            "identify",
        ),
        (|consumer| consumer.order_by_key().configure(|builder| builder.lanes(Lanes::Key)), "order"),
        (|consumer| consumer.id_at("/id").identify(Identify::default().per_topic()), "identify"),
        (|consumer| consumer.identify(Identify::default()).id_header("id"), "identify"),
        (
            |consumer| consumer.id_at("/id").configure(|builder| builder.identify(Identify::default())),
            "identify",
        ),
        (|consumer| consumer.identify(Identify::new([IdSource::header("id")])).per_topic(), "identify"),
        (|consumer| consumer.id_from_content().at_least_once(), "id_from_content"),
        (|consumer| consumer.order_by_key().unordered(), "order"),
        (|consumer| consumer.strict_partition_order().order_by_key(), "order"),
        (|consumer| consumer.strict_partition_order().durable_retries(retries().overtake(true)), "overtake"),
        (
            |consumer| consumer.durable_retries(retries().overtake(true)).durable_retries(retries()),
            "durable_retries",
        ),
        (
            |consumer| consumer.durable_retries(retries().limit(Bound::default())).durable_retries(retries()),
            "durable_retries",
        ),
        (
            |consumer| consumer.durable_retries(retries().dead_letter_holds_key(true)).durable_retries(None),
            "durable_retries",
        ),
    ];
    for (row, (change, field)) in table.into_iter().enumerate() {
        assert_eq!(refused_on_a_broker(change).await.map(|error| error.field()), Some(field), "row {row}");
    }
    let error =
        refused_on_a_broker(|consumer| consumer.id_at("/id").identify(Identify::default())).await.unwrap();
    assert!(
        error.to_string().contains("delete `id_at` or that other call, which keeps the stored IDs"),
        "{error}"
    );
}

#[tokio::test]
async fn setting_that_jobs_would_ignore_is_refused() {
    let table: [(Change<Jobs>, &str); 8] = [
        (|jobs| jobs.order_by_field("/a"), "order_by_field"),
        (|jobs| jobs.configure(|builder| builder.lanes(Lanes::Key)), "order"),
        (|jobs| jobs.strict_partition_order(), "order"),
        (|jobs| jobs.unordered(), "order"),
        (|jobs| jobs.scope("other"), "scope"),
        (|jobs| jobs.id_at("/id"), "identify"),
        (|jobs| jobs.identify(Identify::default()), "identify"),
        (|jobs| jobs.durable_retries(retries().overtake(true)), "overtake"),
    ];
    for (row, (change, field)) in table.into_iter().enumerate() {
        assert_eq!(refused_on_jobs(change).await.map(|error| error.field()), Some(field), "row {row}");
    }
}

#[tokio::test]
async fn options_apply_to_the_id_from_the_payload() {
    const GUID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";
    let message = |topic, id: &str| {
        Delivery::new(Position::in_log(topic, 0, 0), Some(format!(r#"{{"id":"{id}"}}"#).into()))
    };
    let test = Harness::new(handler(nothing)).consumer(ledger().id_at("/id").per_topic());
    for (topic, expected) in
        [("orders", Outcome::Handled), ("refunds", Outcome::Handled), ("orders", Outcome::Duplicate)]
    {
        assert_eq!(test.process(&message(topic, "1")).await, expected, "{topic}");
    }

    let consumer = ledger().normalized().id_at("/id").fingerprint(einmal::FingerprintPolicy::Unchecked);
    let test = Harness::new(handler(nothing)).consumer(consumer);
    assert_eq!(test.process(&message("orders", GUID)).await, Outcome::Handled);
    assert_eq!(test.process(&message("orders", &GUID.to_uppercase())).await, Outcome::Duplicate);
}
