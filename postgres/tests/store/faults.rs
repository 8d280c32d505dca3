//! Tests for races between processes, killed workers, lost connections, and transactions left open by waiting
//! messages.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, SettleAnswer, SettleRequest, Standing, Transition};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupStore, DedupStoreExt, Delivery, Disposition, Failure, Idempotent, Policy, Position, Reply,
    Scope, Settings, TransactionalStore, TxAnswer, TxHandler,
};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_testkit::{Settlement, manual_source};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::common::{Schema, proxy, request};

const IDS: usize = 1000;
/// The number of keys in one claim call.
const BATCH: usize = 20;
const COMPLETED: TxAnswer = TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed));
/// The environment variable that passes the schema and address to a child process.
const CHILD_ENV: &str = "EINMAL_TEST_CHILD";

async fn acquire(store: &PostgresStore, id: &str) -> Claim {
    match store.claim(request(id)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{id}: {other:?}"),
    }
}

fn delivery(id: &str) -> Delivery {
    let headers = vec![("message-id".into(), Some(Bytes::from(id.to_owned())))];
    Delivery::new(Position::in_log("t", 0, 7), None).with_headers(headers)
}

/// Starts this test binary as a child process that runs only the test `task`.
fn child(schema: &Schema, task: &str) -> Child {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["--ignored", "--exact", &format!("faults::{task}"), "--nocapture"])
        .env(CHILD_ENV, format!("{} {}", schema.sql("@"), schema.address()));
    command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
}

/// In a child process, returns its store and the name of its schema.
async fn child_store() -> Option<(PostgresStore, String)> {
    let target = env::var(CHILD_ENV).ok()?;
    let (schema, address) = target.split_once(' ').unwrap();
    let config = PostgresConfig::builder(address).schema(schema).build().unwrap();
    Some((PostgresStore::connect(config).await.unwrap(), schema.to_owned()))
}

/// The body of a child process. It completes every key that it acquires, and records each run outside the store's
/// transactions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "not a test: other tests start it as a child process"]
async fn claimer() {
    let Some((store, schema)) = child_store().await else { return };
    let (record_runs, address) =
        (format!("INSERT INTO {schema}.runs SELECT unnest($1::text[])"), env::var(CHILD_ENV).unwrap());
    let (client, connection) =
        tokio_postgres::connect(address.split_once(' ').unwrap().1, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let client = Arc::new(client);
    let tasks = (0..8).map(|_| {
        let (store, client, record_runs) = (store.clone(), Arc::clone(&client), record_runs.clone());
        tokio::spawn(async move {
            for first in (0..IDS).step_by(BATCH) {
                let requests = (first..first + BATCH).map(|id| request(&id.to_string())).collect();
                let (mut ran, mut settles) = (Vec::new(), Vec::new());
                for response in store.claim_many(requests).await {
                    if let ClaimAnswer::Acquired(claim) = response.unwrap() {
                        ran.push(claim.key.id().as_str().to_owned());
                        settles.push(SettleRequest {
                            claim,
                            verb: Transition::Complete { result: None },
                            group: None,
                        });
                    }
                }
                client.execute(&record_runs, &[&ran]).await.unwrap();
                for response in store.settle_many(settles).await {
                    response.unwrap();
                }
            }
        })
    });
    join_all(tasks).await.into_iter().for_each(Result::unwrap);
}

#[tokio::test]
async fn sixteen_tasks_in_two_processes_run_each_id_once() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.runs (id text)").await;
    for mut child in [child(&schema, "claimer"), child(&schema, "claimer")] {
        assert!(tokio::task::spawn_blocking(move || child.wait().unwrap()).await.unwrap().success());
    }
    let sql = schema.sql("SELECT count(*), count(DISTINCT id) FROM @.runs");
    let row = schema.client().await.query_one(&sql, &[]).await.unwrap();
    assert_eq!((row.get::<_, i64>(0), row.get::<_, i64>(1)), (IDS as i64, IDS as i64));
}

/// A claim is never part of the handler's transaction, so no claim response can abort that transaction.
#[tokio::test]
async fn duplicate_claim_leaves_the_handler_transaction_usable() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let store = schema.store().await;
    let known = acquire(&store, "known").await;
    store.complete(&known, None).await.unwrap();
    let held = acquire(&store, "m").await;
    let tx = store.begin(&held).await.unwrap();
    tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ('before')"), &[]).await.unwrap();
    assert!(matches!(store.claim(request("known")).await.unwrap(), ClaimAnswer::Completed(_)));
    assert!(matches!(store.claim(request("m")).await.unwrap(), ClaimAnswer::InProgress { .. }));
    tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ('after')"), &[]).await.unwrap();
    assert_eq!(store.commit(tx, &held, None).await.unwrap(), COMPLETED);
    let rows = schema.client().await.query(&schema.sql("SELECT FROM @.ledger"), &[]).await.unwrap();
    assert_eq!(rows.len(), 2);
}

/// The body of a child process. It writes a row, prints that it did, and never commits.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn writer() {
    let Some((store, schema)) = child_store().await else { return };
    let held = acquire(&store, "m").await;
    let tx = store.begin(&held).await.unwrap();
    tx.execute(&format!("INSERT INTO {schema}.ledger VALUES ('m')"), &[]).await.unwrap();
    println!("\nwritten");
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn kill_between_write_and_outcome_leaves_the_effect_once() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let mut child = child(&schema, "writer");
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(output.any(|line| line == "written"));
    child.kill().unwrap();
    child.wait().unwrap();

    let store = schema.store().await;
    schema.advance(Policy::default().rules().lease).await;
    let held = acquire(&store, "m").await;
    assert!(held.interrupted);
    let tx = store.begin(&held).await.unwrap();
    tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ('m')"), &[]).await.unwrap();
    assert_eq!(store.commit(tx, &held, None).await.unwrap(), COMPLETED);
    let rows = schema.client().await.query(&schema.sql("SELECT FROM @.ledger"), &[]).await.unwrap();
    assert_eq!(rows.len(), 1);
}

/// A handler that books its message, and then fails if the ID is `fails`.
struct Book(Schema);

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        tx.execute(&self.0.sql("INSERT INTO @.ledger VALUES ($1)"), &[&id]).await?;
        if id == "fails" { Err(Failure::retry_after(Duration::from_secs(60))) } else { Ok(Reply::none()) }
    }
}

/// Neither a message that waits for its next attempt nor one that waits for a duplicate in progress holds a
/// transaction.
#[tokio::test]
async fn waiting_messages_hold_no_open_transaction() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let store = schema.store().await;
    let held = acquire(&store, "elsewhere").await;
    let settings = Settings::new(Scope::new("scope").unwrap());
    let idempotent = Idempotent::in_tx(store.clone(), Book(schema.clone()), settings).unwrap();
    let worker =
        Worker::new(&idempotent, WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() }).unwrap();
    let (mut controller, source) = manual_source();
    let shutdown = CancellationToken::new();
    let running = tokio::spawn({
        let shutdown = shutdown.clone();
        async move { worker.run(source, shutdown).await }
    });
    controller.push(delivery("fails"));
    let duplicate = controller.push(delivery("elsewhere"));

    let client = schema.client().await;
    let open =
        "SELECT FROM pg_stat_activity WHERE application_name = '@' AND state LIKE 'idle in transaction%'";
    let open = async || !client.query(&schema.sql(open), &[]).await.unwrap().is_empty();
    let failed = request("fails").key;
    let waits = async {
        // The rollback may still be in flight when the claim is released.
        while store.get(&failed).await.unwrap().is_none_or(|record| record.phase_name() != "released")
            || open().await
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waits).await.expect("a transaction stays open");
    for _ in 0..50 {
        assert!(!open().await);
    }
    store.complete(&held, None).await.unwrap();
    assert_eq!(duplicate.wait().await, Settlement::Settled);
    shutdown.cancel();
    running.await.unwrap().unwrap();
}

/// The number of messages for each of the eight tasks.
const MESSAGES_PER_TASK: i64 = 12;

/// Connections are cut before, during and after the server's work on a call.
#[tokio::test(flavor = "multi_thread")]
async fn random_connection_cuts_apply_each_message_exactly_once() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let healed = Arc::new(AtomicBool::new(true));
    let proxy = proxy::cut_at_random(schema.address(), 30, Arc::clone(&healed)).await;
    let store = PostgresStore::connect(schema.config_at(&proxy.address).build().unwrap()).await.unwrap();
    healed.store(false, Ordering::Relaxed);
    let policy = Policy::builder().lease(Duration::from_secs(1)).build().unwrap();
    let settings = Settings::new(Scope::new("scope").unwrap()).policy(policy);
    let idempotent = Idempotent::in_tx(store, Book(schema.clone()), settings).unwrap();
    let tasks = (0..8).map(|task| {
        let idempotent = idempotent.clone();
        tokio::spawn(async move {
            let mut unsettled = 0;
            for number in 0..MESSAGES_PER_TASK {
                let delivery = delivery(&format!("{task} {number}"));
                loop {
                    match idempotent.process(&delivery, &CancellationToken::new()).await {
                        Disposition::Settle(_) => break,
                        Disposition::Later { retry_after, .. } => tokio::time::sleep(retry_after).await,
                        Disposition::Unsettled(problem) => assert!(!problem.is_fatal(), "{problem}"),
                    }
                    unsettled += 1;
                }
            }
            unsettled
        })
    });
    let unsettled: usize = join_all(tasks).await.into_iter().map(Result::unwrap).sum();
    assert!(unsettled > 0, "no call was interrupted");
    let sql = schema.sql("SELECT count(*), count(DISTINCT id) FROM @.ledger");
    let row = schema.client().await.query_one(&sql, &[]).await.unwrap();
    assert_eq!((row.get::<_, i64>(0), row.get::<_, i64>(1)), (8 * MESSAGES_PER_TASK, 8 * MESSAGES_PER_TASK));
    let store = schema.store().await;
    for (task, number) in (0..8).flat_map(|task| (0..MESSAGES_PER_TASK).map(move |number| (task, number))) {
        let record = store.get(&request(&format!("{task} {number}")).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("completed", 0));
    }
}
