//! Tests worker processes that share one store and are killed at random.

use std::env;
use std::error::Error;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, Stage, Standing};
use einmal::{DedupStoreExt, TransactionalStore, TxAnswer};
use einmal_postgres::{PostgresConfig, PostgresStore};

use crate::common::{Schema, request};

const IDS: usize = 400;
const KILLS: usize = 20;
/// The environment variable that passes the schema and address to a child process.
const CHILD_ENV: &str = "EINMAL_KILLED_WORKER";

/// The body of a child process, which books every ID through the inbox.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn worker() {
    let Ok(target) = env::var(CHILD_ENV) else { return };
    let (schema, address) = target.split_once(' ').unwrap();
    let config = PostgresConfig::builder(address).schema(schema).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let insert = format!("INSERT INTO {schema}.ledger VALUES ($1)");
    let mut errors = 0;
    loop {
        let mut unfinished = 0;
        for n in 0..IDS {
            let id = n.to_string();
            let mut request = request(&id);
            // A killed worker holds its key until this lease expires.
            request.rules.lease = Duration::from_millis(300);
            request.rules.max_crashes = u32::MAX;
            let claim = match store.claim(ClaimRequest { started: true, ..request }).await.unwrap() {
                ClaimAnswer::Acquired(claim) => claim,
                ClaimAnswer::Completed(_) => continue,
                _ => {
                    unfinished += 1;
                    continue;
                }
            };
            assert_eq!(claim.stage, Stage::Run);
            let booked = async {
                let tx = store.begin(&claim).await?;
                tx.execute(&insert, &[&id]).await?;
                Ok::<_, Box<dyn Error>>(store.commit(tx, &claim, None).await?)
            };
            match booked.await {
                Ok(TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed))) => {}
                // This worker was too slow, and the worker that took over the key books it.
                Ok(_) => unfinished += 1,
                // This worker was so slow that the server ended its transaction.
                Err(error) => {
                    (unfinished, errors) = (unfinished + 1, errors + 1);
                    assert!(errors < IDS, "{error}");
                }
            }
        }
        if unfinished == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn start(schema: &Schema) -> Child {
    let target = format!("{} {}", schema.sql("@"), schema.address());
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "kill::worker"]).env(CHILD_ENV, target);
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

/// Three processes share the store, and are killed repeatedly with work in flight.
#[tokio::test(flavor = "multi_thread")]
async fn random_worker_kills_neither_lose_nor_duplicate_inbox_writes() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("CREATE TABLE @.ledger (id text)").await;
    let client = schema.client().await;
    let mut workers: Vec<Child> = (0..3).map(|_| start(&schema)).collect();
    for kill in 0..KILLS {
        tokio::time::sleep(Duration::from_millis(rand::random_range(20..150))).await;
        let worker = &mut workers[kill % 3];
        worker.kill().unwrap();
        worker.wait().unwrap();
        *worker = start(&schema);
    }
    for mut worker in workers {
        let ended = tokio::task::spawn_blocking(move || worker.wait().unwrap()).await.unwrap();
        assert!(ended.success(), "{ended}");
    }
    let count = schema.sql("SELECT count(*), count(DISTINCT id) FROM @.ledger");
    let row = client.query_one(&count, &[]).await.unwrap();
    assert_eq!((row.get::<_, i64>(0), row.get::<_, i64>(1)), (IDS as i64, IDS as i64));
    let interrupted = schema.sql("SELECT count(*) FROM @.records WHERE interruptions > 0");
    let interrupted: i64 = client.query_one(&interrupted, &[]).await.unwrap().get(0);
    eprintln!("{interrupted} IDs were in flight at a kill");
}
