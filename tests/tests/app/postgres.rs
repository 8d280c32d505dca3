//! The inbox that is made from a sqlx pool, and the default inbox mode.

mod code_before_tx;
mod own_schema;

use einmal::{Context, DedupStore, Failure};
use einmal_app::postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{InboxMode, Message, Plain, RabbitMq, Service, State, amqp, handler, store};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service as Server, address_or_skip};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;

use crate::common::{Collect, Running, forward, jobs_with, until};

#[tokio::test]
async fn inbox_migrates_if_the_role_may_and_otherwise_needs_an_existing_schema() {
    let Some(url) = address_or_skip(Server::Postgres, "inbox_migrates_if_the_role_may") else { return };
    let (server, name) = (PgPool::connect(&url).await.unwrap(), format!("app_{:08x}", rand::random::<u32>()));
    let run = async |pool: &PgPool, sql: String| sqlx::raw_sql(&sql).execute(pool).await.map(drop).unwrap();
    run(&server, format!("CREATE DATABASE {name}")).await;
    // The role's name and password need escaping in every form of address.
    let role = format!("{name} o'k@/");
    run(&server, format!("CREATE ROLE \"{role}\" LOGIN PASSWORD 'a''b\\ %/'")).await;
    let options = url.parse::<PgConnectOptions>().unwrap().database(&name);
    let owner = PgPool::connect_with(options.clone()).await.unwrap();
    let limited = PgPool::connect_with(options.username(&role).password("a'b\\ %/")).await.unwrap();

    let error = store::inbox(limited.clone()).await.unwrap_err().to_string();
    assert!(error.contains("has no tables of Einmal") && error.contains("migrating failed"), "{error}");
    store::inbox(owner.clone()).await.unwrap();
    for objects in ["SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA"] {
        let privileges = if objects == "SCHEMA" { "USAGE" } else { "ALL" };
        run(&owner, format!("GRANT {privileges} ON {objects} einmal TO \"{role}\"")).await;
    }
    let (inbox, sent) = (store::inbox(limited).await.unwrap(), Collect::default());
    let service = Service::builder(inbox.clone()).consume(jobs_with(&inbox, &["a"]).await, Plain(forward));
    let running = Running::start(service.destination("out", sent.clone()));
    until("the message", || sent.messages().len() == 1).await;
    running.stop().await.unwrap();
    run(&server, format!("DROP DATABASE {name} WITH (FORCE)")).await;
    run(&server, format!("DROP ROLE \"{role}\"")).await;
}

#[tokio::test]
async fn service_with_its_own_schema_shares_no_queue_and_no_destination() {
    let Some(url) = address_or_skip(Server::Postgres, "service_with_its_own_schema") else { return };
    let (server, name) = (PgPool::connect(&url).await.unwrap(), format!("app_{:08x}", rand::random::<u32>()));
    sqlx::raw_sql(&format!("CREATE DATABASE {name}")).execute(&server).await.unwrap();
    let pool = PgPool::connect_with(url.parse::<PgConnectOptions>().unwrap().database(&name)).await.unwrap();
    let stores = [store::inbox(pool.clone()).await.unwrap(), own_schema::open(pool).await.unwrap()];
    let mut services = Vec::new();
    for (store, ids) in stores.into_iter().zip([["a", "b"], ["a", "c"]]) {
        services.push((jobs_with(&store, &ids).await, store));
    }
    // In a shared schema, the first service would run all three jobs, and leave nothing for the second.
    for (jobs, store) in services {
        let sent = Collect::default();
        let service = Service::builder(store).consume(jobs, Plain(forward));
        let running = Running::start(service.destination("out", sent.clone()));
        until("the messages", || sent.messages().len() >= 2).await;
        running.stop().await.unwrap();
        assert_eq!(sent.messages().len(), 2);
    }
    sqlx::raw_sql(&format!("DROP DATABASE {name} WITH (FORCE)")).execute(&server).await.unwrap();
}

#[tokio::test]
async fn service_stores_no_claim_for_a_new_message_unless_it_is_set_to_claim_first() {
    async fn produce(context: Context) -> Result<(), Failure> {
        context.send(Message::to("broker").payload("1"))?;
        Ok(())
    }
    async fn report(
        context: Context,
        State(store): State<PostgresStore>,
        _: &mut PostgresTx,
    ) -> anyhow::Result<()> {
        let phase = store.get(context.key()).await?.map_or("absent", |record| record.phase_name());
        context.send(Message::to("out").payload(phase))?;
        Ok(())
    }
    let Some(url) = address_or_skip(Server::Postgres, "service_stores_no_claim") else { return };
    let Some(broker) = address_or_skip(Server::RabbitMq, "service_stores_no_claim") else { return };
    let (pool, rabbitmq) =
        (PgPool::connect(&url).await.unwrap(), RabbitMq::from_vars([("AMQP_URL", &broker)]).unwrap());
    for (mode, phase) in [(None, "absent"), (Some(InboxMode::ClaimFirst), "in_progress")] {
        let (name, sent) = (format!("app_{:08x}", rand::random::<u32>()), Collect::default());
        let config = PostgresConfig::builder(&url).schema(&name).build().unwrap();
        let store = PostgresStore::migrate_and_connect(config).await.unwrap();
        let queue =
            amqp::AmqpConfig::builder(&broker, &name).declare(amqp::Queues::quorum()).build().unwrap();
        queue.declare_queues(Some(&amqp::DeadLetterQueue::default())).await.unwrap();
        let consumer =
            mode.into_iter().fold(rabbitmq.queue(&name), |consumer, mode| consumer.inbox_mode(mode));
        let service = Service::builder(store.clone())
            .consume(jobs_with(&store, &["a"]).await, Plain(produce))
            .destination("broker", rabbitmq.destination(&name).unwrap())
            .consume(consumer, handler(report).with_state(store))
            .destination("out", sent.clone());
        let running = Running::start(service);
        until("the report", || !sent.messages().is_empty()).await;
        running.stop().await.unwrap();
        assert_eq!(&sent.messages()[0].payload().unwrap()[..], phase.as_bytes());
        sqlx::raw_sql(&drop_schema_sql(&name)).execute(&pool).await.unwrap();
    }
}
