//! The guide's program for an existing application, on Kafka and a PostgreSQL server that refuses every optional call.

use einmal::outbox::Message;
use einmal::{Context, Failure, MemoryStore};
use einmal_app::kafka::rdkafka::ClientConfig;
use einmal_app::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use einmal_app::{Json, Kafka, Plain, Service, handler, store};
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip, hosted};
use sqlx::postgres::PgConnectOptions;
use sqlx::{PgPool, PgTransaction};

use crate::common::{Running, TIMEOUT, jobs_with};

#[derive(serde::Deserialize)]
struct Payment {
    account: i64,
    cents: i64,
}

async fn record(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    sqlx::query("INSERT INTO ledger (account, cents) VALUES ($1, $2)")
        .bind(payment.account)
        .bind(payment.cents)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

/// Publishes a payment, its duplicate, and another payment.
async fn publish(kafka: &Kafka, topic: &str) -> Running {
    let produce = async |context: Context| {
        for (id, cents) in [("a", 1), ("a", 1), ("b", 10)] {
            let payload = format!(r#"{{"id":"{id}","account":7,"cents":{cents}}}"#);
            context.send(Message::to("payments").key("7").payload(payload))?;
        }
        Ok::<_, Failure>(())
    };
    let store = MemoryStore::default();
    let service =
        Service::builder(store.clone()).consume(jobs_with(&store, &["produce"]).await, Plain(produce));
    Running::start(service.destination("payments", kafka.destination(topic).unwrap()))
}

async fn books_once_and_purges(url: &str, brokers: &str, state: &str) {
    let (server, name) = (PgPool::connect(url).await.unwrap(), format!("app_{:08x}", rand::random::<u32>()));
    let run = async |pool: &PgPool, sql: &str| sqlx::raw_sql(sql).execute(pool).await.map(drop).unwrap();
    run(&server, &format!("CREATE DATABASE {name}")).await;
    let options = url.parse::<PgConnectOptions>().unwrap().database(&name);
    let observer = PgPool::connect_with(options.clone()).await.unwrap();
    run(&observer, "CREATE TABLE ledger (account bigint, cents bigint)").await;
    run(&observer, &hosted::install(&name)).await;
    run(&observer, &hosted::refuse(hosted::optional_calls(), state)).await;
    let select = async |sql| sqlx::query_scalar::<_, String>(sql).fetch_one(&observer).await.unwrap();
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", brokers).create().unwrap();
    let topic = NewTopic::new(&name, 1, TopicReplication::Fixed(1));
    admin.create_topics([&topic], &AdminOptions::new()).await.unwrap()[0].as_ref().unwrap();
    let kafka = Kafka::from_vars([("KAFKA_BROKERS", brokers)]).unwrap();
    let publisher = publish(&kafka, &name).await;

    let pool = PgPool::connect_with(options).await.unwrap();
    let inbox = tokio::time::timeout(TIMEOUT, store::inbox(pool)).await.unwrap().unwrap();
    let payments = kafka.subscribe(&name, &name).id_at("/id").order_by_key();
    let (_, running) = Service::builder(inbox).consume(payments, handler(record)).start().await.unwrap();
    let work = async {
        let booked = "SELECT coalesce(string_agg(cents::text, ' ' ORDER BY cents), '') FROM ledger";
        until_async("the last payment", TIMEOUT, async || select(booked).await.ends_with("10")).await;
        assert_eq!(select(booked).await, "1 10", "{state}");
        let expire = "UPDATE einmal.records SET expires_at = einmal.now(), look_at = einmal.now()";
        run(&observer, expire).await;
        let records = "SELECT count(*)::text FROM einmal.records";
        until_async("the purge", TIMEOUT, async || select(records).await == "0").await;
    };
    running.run_until(work).await.unwrap();
    assert_ne!(select(hosted::REFUSALS).await, "0");
    publisher.stop().await.unwrap();
    admin.delete_topics(&[&name], &AdminOptions::new()).await.unwrap();
    run(&server, &format!("DROP DATABASE {name} WITH (FORCE)")).await;
}

#[tokio::test]
async fn service_works_whichever_optional_call_is_refused_or_hangs() {
    let Some(url) = address_or_skip(Server::Postgres, "service_works_whichever") else { return };
    let Some(brokers) = address_or_skip(Server::Kafka, "service_works_whichever") else { return };
    let cases = ["55000", hosted::HANG].map(|state| Box::pin(books_once_and_purges(&url, &brokers, state)));
    futures_util::future::join_all(cases).await;
}
