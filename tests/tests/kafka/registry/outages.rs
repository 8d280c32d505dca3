//! Tests a registry that serves only some of its schemas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use einmal::{Context, MemoryStore, Undecoded};
use einmal_app::{Kafka, Service, handler};
use einmal_services::wait;
use einmal_tests::kafka::Topic;
use einmal_tests::running::WAIT_TIMEOUT;
use futures_util::future::join_all;
use rdkafka::producer::{FutureProducer, FutureRecord};
use serde_json::{Value, json};

use super::round_trips::event;
use super::stub::{Fault, Stub, prefixed};

fn schemas() -> [Value; 3] {
    [200, 201, 202].map(|id| json!({"id": id, "schemaType": "JSON", "schema": "{}"}))
}

#[tokio::test]
async fn messages_that_wait_for_a_schema_share_each_request() {
    let (registry, stub) = Stub::start(schemas()).await;
    stub.faults.send_replace([("schemas/ids/200", Fault::Status(403))].into());
    let delivery = prefixed("t", 200, b"{}");
    for round in 1..=3 {
        let results = join_all((0..20).map(|_| event(&registry, &delivery))).await;
        assert!(results.iter().all(|result| matches!(result, Err(Undecoded::NotNow(_)))), "{results:?}");
        // A lookup that is refused with the topic's subject is repeated without it.
        assert_eq!(stub.requests.lock().unwrap().len(), 2 * round);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_hanging_schema_pauses_only_its_partitions() {
    const BLOCKED: i32 = 12;
    const RECORDS: i64 = 200;
    let test = "forbidden_or_hanging_schema_pauses_only_its_partitions";
    let Some(topic) = Topic::for_test(test, 13, &[]).await.unwrap() else { return };
    let (registry, stub) = Stub::start(schemas()).await;
    stub.faults
        .send_replace([("schemas/ids/201", Fault::Status(403)), ("schemas/ids/202", Fault::Hangs)].into());
    let producer: FutureProducer = topic.client().create().unwrap();
    let fill = async |partition: i32, first_schema: u8| {
        let send = |offset: i64| {
            let body = format!(r#"{{"id": "{partition}-{offset}"}}"#);
            let delivery = prefixed("t", if offset == 0 { first_schema } else { 200 }, body.as_bytes());
            let record = FutureRecord::<str, [u8]>::to(&topic.name).partition(partition).key("key");
            producer.send_result(record.payload(&delivery.payload().unwrap()[..])).unwrap()
        };
        for sent in join_all((0..RECORDS).map(send)).await {
            sent.unwrap().unwrap();
        }
    };
    // Together, these partitions have more records than the worker may hold.
    for partition in 0..BLOCKED {
        fill(partition, if partition % 2 == 0 { 201 } else { 202 }).await;
    }

    let ran = Arc::<Mutex<BTreeMap<i32, Vec<i64>>>>::default();
    let recorded = Arc::clone(&ran);
    let record = move |context: Context| {
        let position = context.delivery().position();
        let mut recorded = recorded.lock().unwrap();
        recorded.entry(position.partition().unwrap()).or_default().push(position.offset().unwrap());
        async {}
    };
    let have_run_from = |first: i32| {
        let expected: BTreeMap<i32, Vec<i64>> =
            (first..=BLOCKED).map(|partition| (partition, (0..RECORDS).collect())).collect();
        *ran.lock().unwrap() == expected
    };
    let scenario = async {
        wait::until("a lookup", WAIT_TIMEOUT, || !stub.requests.lock().unwrap().is_empty()).await;
        fill(BLOCKED, 200).await;
        wait::until("the healthy partition", WAIT_TIMEOUT, || have_run_from(BLOCKED)).await;
        stub.faults.send_replace(BTreeMap::new());
        wait::until("all partitions", WAIT_TIMEOUT, || have_run_from(0)).await;
    };
    let consumer =
        Kafka::new(&topic.brokers).subscribe(&topic.name, &topic.name).format(registry).id_at("/id");
    let service = Service::builder(MemoryStore::default()).consume(consumer, handler(record));
    Box::pin(service.run_until(scenario)).await.unwrap();
    assert!(have_run_from(0));
}
