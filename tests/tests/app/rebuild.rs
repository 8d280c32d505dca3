//! The recipe of `docs/guides/rebuilding.md` on Kafka and NATS.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use einmal::{DedupKey, DedupStore, Scope};
use einmal_app::kafka::rdkafka::ClientConfig;
use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use einmal_app::nats::async_nats::{self, jetstream};
use einmal_app::postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{Consumer, Kafka, Message, MessageId, Nats, Sender, Service, Source, State, handler};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::wait::until_async;
use einmal_services::{address_or_skip, nats};

use crate::brokers::unique_name;
use crate::common::{Collect, Running, TIMEOUT, get, listener, until};

type Projection = Arc<Mutex<Vec<String>>>;

async fn record(
    id: MessageId,
    State(projection): State<Projection>,
    out: Sender,
    _: &mut PostgresTx,
) -> anyhow::Result<()> {
    out.send(Message::to("receipts").payload(id.as_str().to_owned()))?;
    projection.lock().unwrap().push(id.as_str().to_owned());
    Ok(())
}

async fn rewind_and_rebuild<K: Source>(
    subscribe: impl Fn(&str) -> Consumer<K>,
    publish: impl AsyncFn(i32, String),
) {
    let Some(url) = address_or_skip(einmal_services::Service::Postgres, "app::rebuild") else { return };
    let (schema, sent, old) = (unique_name().replace('-', "_"), Collect::default(), unique_name());
    let connect =
        || PostgresStore::migrate_and_connect(PostgresConfig::builder(&url).schema(&schema).build().unwrap());
    let store = connect().await.unwrap();
    let publish = async |ids: Range<i32>| {
        for id in ids {
            publish(id % 2, format!(r#"{{"id":{id}}}"#)).await;
        }
    };
    let start = async |consumer: Consumer<K>| {
        let (projection, (ops, address)) = (Projection::default(), listener());
        let service = Service::builder(connect().await.unwrap())
            .consume(consumer.id_at("/id"), handler(record).with_state(projection.clone()))
            .destination("receipts", sent.clone());
        (Running::start(service.serve_ops(ops)), projection, address)
    };
    let until_health = async |address, text: &str| {
        until_async(text, TIMEOUT, async || get(address, "/ready").await.1.contains(text)).await;
    };
    publish(0..12).await;
    let (running, ..) = start(subscribe(&old)).await;
    until("the first receipts", || sent.messages().len() == 12).await;

    // A new consumer in the old scope reads what a rewound one would.
    let (rewound, _, address) = start(subscribe(&unique_name()).scope(&old)).await;
    until_health(address, "rewound").await;
    rewound.stop().await.unwrap();
    let (mistyped, _, address) = start(subscribe(&unique_name()).rebuilds("unknown")).await;
    until_health(address, "Check its name").await;
    mistyped.stop().await.unwrap();

    let (rebuilding, projection, address) = start(subscribe(&unique_name()).rebuilds(&old)).await;
    until_health(address, "still running").await;
    publish(12..16).await;
    until("the old consumer's last receipts", || sent.messages().len() == 16).await;
    running.stop().await.unwrap();
    // Only the position protects a message whose ID has expired.
    for id in 0..16 {
        let key = DedupKey::new(Scope::new(&old).unwrap(), MessageId::new(id.to_string()).unwrap());
        store.forget(&key).await.unwrap();
    }
    publish(16..20).await;
    until("the rebuild", || projection.lock().unwrap().len() == 20 && sent.messages().len() >= 20).await;
    rebuilding.stop().await.unwrap();
    let mut ids: Vec<i32> = sent
        .messages()
        .iter()
        .map(|sent| str::from_utf8(sent.payload().unwrap()).unwrap().parse().unwrap())
        .collect();
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(0..20));
    let pool = sqlx::PgPool::connect(&url).await.unwrap();
    sqlx::raw_sql(&drop_schema_sql(&schema)).execute(&pool).await.unwrap();
}

#[tokio::test]
async fn rolling_rebuild_on_kafka_sends_each_receipt_once() {
    let Some(brokers) = address_or_skip(einmal_services::Service::Kafka, "app::rebuild") else { return };
    let (name, options, mut client) = (unique_name(), AdminOptions::new(), ClientConfig::new());
    let admin: AdminClient<_> = client.set("bootstrap.servers", &brokers).create().unwrap();
    let topic = NewTopic::new(&name, 2, TopicReplication::Fixed(1));
    admin.create_topics([&topic], &options).await.unwrap()[0].as_ref().unwrap();
    let producer: FutureProducer = client.create().unwrap();
    let publish = async |partition, body: String| {
        let record = FutureRecord::<(), _>::to(&name).partition(partition).payload(&body);
        producer.send(record, TIMEOUT).await.unwrap();
    };
    Box::pin(rewind_and_rebuild(|group| Kafka::new(&brokers).subscribe(&name, group), publish)).await;
    admin.delete_topics(&[&name], &options).await.unwrap();
}

#[tokio::test]
async fn rolling_rebuild_on_nats_sends_each_receipt_once() {
    let Some(program) = nats::program_or_skip() else { return };
    let server = nats::Server::start(&program, "").unwrap();
    let mut context = jetstream::new(async_nats::connect(server.address()).await.unwrap());
    context.set_timeout(TIMEOUT);
    context.create_stream("payments").await.unwrap();
    let publish = async |_, body: String| {
        context.publish("payments", body.into()).await.unwrap().await.unwrap();
    };
    Box::pin(rewind_and_rebuild(|name| Nats::new(server.address()).subscribe("payments", name), publish))
        .await;
}
