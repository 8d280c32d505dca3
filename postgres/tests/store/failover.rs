//! Tests for an unplanned failover, in which the primary dies and its standby is promoted.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::{
    Context, DedupStore, Delivery, Disposition, Failure, Idempotent, Policy, Position, Reply, Scope,
    Settings, TxHandler,
};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx, migrate};
use einmal_services::wait::until;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::common::{connect, dedicated, request};

const TASKS: usize = 4;
/// The number of messages that are processed before the failover, and again after it.
const MESSAGES_PER_PHASE: usize = 100;

struct Book;

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        tx.execute("INSERT INTO ledger VALUES ($1)", &[&context.key().id().as_str()]).await?;
        Ok(Reply::none())
    }
}

async fn until_done(done: &Mutex<HashSet<String>>, count: usize) {
    until("more completed messages", Duration::from_secs(60), || done.lock().unwrap().len() >= count).await;
}

/// The standby is synchronous, so it has every confirmed outcome. The store finds it through an address that lists
/// both servers.
#[tokio::test(flavor = "multi_thread")]
async fn failover_to_a_synchronous_standby_loses_no_confirmed_outcome() {
    let test = "failover_to_a_synchronous_standby_loses_no_confirmed_outcome";
    let Some((_dir, primary)) = dedicated::cluster(test) else { return };
    primary.start(&[]).unwrap();
    let client = connect(&primary.address()).await;
    client.batch_execute("CREATE TABLE ledger (id text)").await.unwrap();
    let dir = einmal_services::server_folder().unwrap();
    let standby = primary.standby(dir.path()).unwrap();
    standby.start(&[]).unwrap();
    client.batch_execute("ALTER SYSTEM SET synchronous_standby_names = '*'").await.unwrap();
    client.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let sync_standby_exists = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'";
    while client.query(sync_standby_exists, &[]).await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let (one, other) = (primary.port(), standby.port());
    let both = format!(
        "postgres://einmal@127.0.0.1:{one},127.0.0.1:{other}/postgres?target_session_attrs=read-write"
    );
    let config = PostgresConfig::new(both).unwrap();
    migrate(&config).await.unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let policy = Policy::builder().lease(Duration::from_secs(1)).build().unwrap();
    let settings = Settings::new(Scope::new("scope").unwrap()).policy(policy);
    let idempotent = Idempotent::in_tx(store.clone(), Book, settings).unwrap();

    let (done, stop) = (Arc::new(Mutex::new(HashSet::new())), CancellationToken::new());
    let tasks = (0..TASKS).map(|task| {
        let (idempotent, done, stop) = (idempotent.clone(), Arc::clone(&done), stop.clone());
        tokio::spawn(async move {
            let mut number = 0;
            // Stop only after a message is settled, so that every started message finishes.
            loop {
                let id = format!("{task} {number}");
                let headers = vec![("message-id".into(), Some(Bytes::from(id.clone())))];
                let delivery = Delivery::new(Position::in_log("t", 0, number), None).with_headers(headers);
                match idempotent.process(&delivery, &CancellationToken::new()).await {
                    Disposition::Settle(_) => {
                        done.lock().unwrap().insert(id);
                        number += 1;
                        if stop.is_cancelled() {
                            return;
                        }
                    }
                    Disposition::Later { retry_after, .. } => tokio::time::sleep(retry_after).await,
                    Disposition::Unsettled(problem) => {
                        assert!(!problem.is_fatal(), "{problem}");
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
            }
        })
    });
    let tasks: Vec<_> = tasks.collect();
    until_done(&done, MESSAGES_PER_PHASE).await;
    primary.kill().unwrap();
    standby.promote().unwrap();
    let before = done.lock().unwrap().len();
    until_done(&done, before + MESSAGES_PER_PHASE).await;
    stop.cancel();
    join_all(tasks).await.into_iter().for_each(Result::unwrap);

    let rows = connect(&standby.address()).await.query("SELECT id FROM ledger", &[]).await.unwrap();
    let booked: HashSet<String> = rows.iter().map(|row| row.get(0)).collect();
    assert_eq!(rows.len(), booked.len(), "an effect was applied twice");
    assert_eq!(booked, *done.lock().unwrap());
    for id in &booked {
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("completed", 0), "{id}");
    }
}
