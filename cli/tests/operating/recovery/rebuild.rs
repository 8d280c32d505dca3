//! The ways in which `docs/guides/rebuilding.md` rebuilds a projection that a transactional step writes.

use std::time::Duration;

use einmal_app::{Context, Message, ResultExt, Sender, Service, State, Steps, handler, store};
use einmal_services::server_folder;
use einmal_services::wait::until_async;
use einmal_test_support::service::{Collect, Running, TIMEOUT, until};
use serde_json::Value;
use sqlx::{MySqlConnection, MySqlPool};

use super::{Topic, einmal, sorted, start_mysql};

/// A deployed version of the handler.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    Original,
    /// It has the guide's branch for a rebuild.
    Adapted,
    WithoutSends,
}

async fn book(tx: &mut MySqlConnection, table: &str, id: &str) -> sqlx::Result<()> {
    sqlx::query(&format!("INSERT INTO {table} VALUES (?)")).bind(id).execute(tx).await.map(drop)
}

async fn record(
    State((pool, table, version)): State<(MySqlPool, &'static str, Version)>,
    context: Context,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let id = context.key().id().as_str();
    if version == Version::Adapted && context.is_rebuilding() {
        let mut tx = pool.begin().await.unavailable()?;
        let insert = sqlx::query("INSERT IGNORE INTO ledger_2_ids VALUES (?)");
        if insert.bind(id).execute(&mut *tx).await?.rows_affected() == 1 {
            book(&mut tx, table, id).await?;
            tx.commit().await?;
            anyhow::bail!("the reply to the commit was lost");
        }
        return Ok(tx.commit().await?);
    }
    steps.transaction(&pool, "book", |tx| Box::pin(book(tx, table, id))).await?;
    if version != Version::WithoutSends {
        out.send(Message::to("receipts").payload(id.to_owned()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn projection_of_a_transactional_step_is_rebuilt_as_the_error_and_the_guide_say() {
    let Some(topic) = Topic::new().await else { return };
    let Some((_server, pool)) = start_mysql().await else { return };
    let schema = "CREATE TABLE ledger (id VARCHAR(40)); CREATE TABLE ledger_2 LIKE ledger; \
                  CREATE TABLE ledger_3 LIKE ledger; CREATE TABLE ledger_2_ids (id VARBINARY(255) PRIMARY KEY)";
    sqlx::raw_sql(schema).execute(&pool).await.unwrap();
    let (folder, sent) = (server_folder().unwrap(), Collect::default());
    let address = folder.path().join("store").display().to_string();
    // The consumer has the name of its table.
    #[allow(clippy::async_yields_async, reason = "awaiting the result stops the deployment")]
    let deploy = async |table: &'static str, previous: Option<&str>, version: Version| {
        let mut consumer =
            topic.broker().subscribe(&topic.name, &topic.group(table)).id_at("/id").order_by_key();
        if let Some(previous) = previous {
            consumer = consumer.rebuilds(topic.group(previous));
        } else if table == "ledger_3" {
            let value = einmal_test_support::confirmation::confirmation("new-scope", &topic.group(table));
            consumer = consumer.configure(|builder| builder.accept(value));
        }
        let store = store::sled(&address).await.unwrap();
        let handler = handler(record).with_state((pool.clone(), table, version));
        let service = Service::builder(store.clone()).consume(consumer, handler);
        let running = Running::start(service.destination("receipts", sent.clone()));
        async move {
            running.stop().await.unwrap();
            store.close().await.unwrap();
        }
    };
    let rows = async |table: &str| {
        let query = format!("SELECT id FROM {table}");
        sorted(sqlx::query_scalar::<_, String>(&query).fetch_all(&pool).await.unwrap())
    };
    let list = |state: &str| {
        let listed = einmal(&address, &format!("list {state} --scope {} --json", topic.group("ledger_2")));
        serde_json::from_str::<Vec<Value>>(&listed).unwrap()
    };

    topic.publish(Duration::ZERO, &["a", "A", "b"]).await;
    let stop = deploy("ledger", None, Version::Original).await;
    until("the first receipts", || sent.messages().len() == 3).await;
    stop.await;

    let stop = deploy("ledger_2", Some("ledger"), Version::Original).await;
    until("the parked messages", || list("failed").len() == 3).await;
    let error = list("failed")[0]["detail"].to_string();
    stop.await;

    let stop = deploy("ledger_2", Some("ledger"), Version::Adapted).await;
    topic.publish(Duration::ZERO, &["c"]).await;
    until("the new receipt", || sent.messages().len() >= 4).await;
    einmal(&address, &format!("redrive --scope {} --yes", topic.group("ledger_2")));
    until("the rebuild", || list("completed").len() == 4).await;
    stop.await;
    let all = ["A", "a", "b", "c"];
    assert_eq!(rows("ledger_2").await, all);

    let stop = deploy("ledger_3", None, Version::WithoutSends).await;
    until_async("the second rebuild", TIMEOUT, async || rows("ledger_3").await.len() >= 4).await;
    stop.await;
    assert_eq!(rows("ledger_3").await, all);
    let receipts = sent.messages();
    assert_eq!(sorted(receipts.iter().map(|sent| str::from_utf8(sent.payload().unwrap()).unwrap())), all);
    for advice in ["writes the projection", "transaction of your own", "Rebuilding a projection", "redrive"] {
        assert!(error.contains(advice), "{advice}: {error}");
    }
}
