//! Handlers of different keys that read and update one row. Each message has a single attempt, so a conflict that
//! counted as an attempt would lose an update.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use einmal::{DedupStore, SledTx};
use einmal_app::postgres::{Isolation, PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{Bytes, Consumer, Delivery, IntoHandler, Policy, Position, Service, State, handler, store};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service as Server, address_or_skip};
use einmal_testkit::Settlement;
use einmal_tests::inbox_worker::connect;

use super::until_count;
use crate::common::Running;

const MESSAGES: u8 = 200;

async fn run<S: DedupStore + Clone>(store: &S, handler: impl IntoHandler<S>, total: impl AsyncFn() -> u8) {
    let (mut broker, source) = einmal_testkit::manual_source();
    let handles = Vec::from_iter((0..MESSAGES).map(|id| {
        let delivery =
            Delivery::new(Position::in_log("payments", 0, id.into()), Some(format!("[{id}]").into()));
        broker.push(delivery.with_key(Some((id % 100).to_string().into())))
    }));
    let policy = Policy::builder().max_attempts(1).build().unwrap();
    let consumer = Consumer::from_source(source, "totals").id_at("/0").order_by_key().policy(policy);
    let running = Running::start(Service::builder(store.clone()).consume(consumer, handler));
    let pending = async || handles.iter().filter(|handle| handle.fate() == Settlement::Pending).count();
    until_count("unsettled messages", 0, pending).await;
    assert_eq!(total().await, MESSAGES);
    running.stop().await.unwrap();
}

#[tokio::test]
async fn different_keys_lose_no_update_of_one_value_on_sled_and_fjall() {
    fn number(value: Option<Bytes>) -> u8 {
        value.map_or(0, |value| value[0])
    }
    async fn add(State(runs): State<Arc<AtomicUsize>>, tx: &mut SledTx) -> anyhow::Result<()> {
        runs.fetch_add(1, Relaxed);
        let total = number(tx.get("totals", b"all")?);
        tokio::task::yield_now().await;
        Ok(tx.put("totals", b"all", [total + 1])?)
    }
    let (folder, runs) = (tempfile::tempdir().unwrap(), Arc::<AtomicUsize>::default());
    let assert_conflicts = || {
        let runs = runs.swap(0, Relaxed);
        println!("{runs} runs for {MESSAGES} messages");
        assert!(runs > usize::from(MESSAGES));
    };
    let sled = store::sled(folder.path().join("sled")).await.unwrap();
    let total = async || number(sled.view("totals").unwrap().get(b"all").unwrap());
    run(&sled, handler(add).with_state(runs.clone()), total).await;
    assert_conflicts();

    let fjall = store::fjall(folder.path().join("fjall")).await.unwrap();
    let total = async || number(fjall.view("totals").unwrap().get(b"all").unwrap());
    run(&fjall, handler(add).with_state(runs.clone()), total).await;
    assert_conflicts();
}

#[tokio::test]
async fn different_keys_lose_no_update_of_one_row_on_postgres() {
    async fn add(
        State((schema, lock)): State<(String, &'static str)>,
        tx: &mut PostgresTx,
    ) -> anyhow::Result<()> {
        let total: i32 = tx.query(&format!("SELECT n FROM {schema}.total {lock}"), &[]).await?[0].get(0);
        tx.execute(&format!("UPDATE {schema}.total SET n = $1"), &[&(total + 1)]).await?;
        Ok(())
    }
    let Some(url) = address_or_skip(Server::Postgres, "different_keys_lose_no_update") else { return };
    for (isolation, lock) in [(Isolation::ReadCommitted, "FOR UPDATE"), (Isolation::Serializable, "")] {
        let schema = format!("app_{:08x}", rand::random::<u32>());
        let config = PostgresConfig::builder(&url).schema(&schema).isolation(isolation).build().unwrap();
        let store = PostgresStore::migrate_and_connect(config).await.unwrap();
        let client = connect(&url, &schema).await.unwrap();
        client.batch_execute("CREATE TABLE total AS SELECT 0 AS n").await.unwrap();
        let total = async || {
            u8::try_from(client.query_one("TABLE total", &[]).await.unwrap().get::<_, i32>(0)).unwrap()
        };
        run(&store, handler(add).with_state((schema.clone(), lock)), total).await;
        client.batch_execute(&drop_schema_sql(&schema)).await.unwrap();
    }
}
