//! Tests for a planned switchover, in which the standby is promoted while the old primary keeps its sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use einmal::claim::Claim;
use einmal::worker::Lanes;
use einmal::{
    Context, DedupStore, Failure, Idempotent, Reply, StoreErrorKind, TransactionalStore, TxHandler,
};
use einmal_services::postgres::Cluster;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio_postgres::Client;

use crate::common::database::Database;
use crate::common::drivers::{Driver, POOL_SIZE, test_every_driver};
use crate::common::ledger::{Sql, run_worker, settings};
use crate::common::proxy::MovableAddress;
use crate::common::{claim, connect, dedicated, request, until_row};

test_every_driver!(
    work_moves_to_the_new_primary_and_nothing_commits_on_the_old_one,
    handler_does_not_start_in_a_read_only_session,
    claim_that_only_the_transaction_misses_is_not_a_conflict,
);

#[derive(Clone, Default)]
struct Book {
    runs: Arc<AtomicUsize>,
}

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Book {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        assert!(self.runs.fetch_add(1, Ordering::SeqCst) < 100, "the handler runs again and again");
        tx.run(format!("INSERT INTO public.ledger VALUES ('{}')", context.key().id().as_str())).await?;
        Ok(Reply::none())
    }
}

async fn ledger(client: &Client) -> Vec<String> {
    let rows = client.query("SELECT id FROM public.ledger ORDER BY id", &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

async fn open_all_connections<S: TransactionalStore>(store: &S, claim: &Claim) {
    let transactions = join_all((0..POOL_SIZE).map(|_| store.begin(claim))).await;
    assert!(transactions.iter().all(Result::is_ok));
}

/// Promotes a copy of `primary`, and moves the address there.
fn promote_standby(primary: &Cluster, address: &MovableAddress) -> (TempDir, Cluster) {
    let dir = einmal_services::server_folder().unwrap();
    let standby = primary.standby(dir.path()).unwrap();
    standby.start(&["default_transaction_read_only=off"]).unwrap();
    standby.promote().unwrap();
    address.move_to(&standby);
    (dir, standby)
}

async fn work_moves_to_the_new_primary_and_nothing_commits_on_the_old_one<D: Driver>() {
    let Some((_dir, primary)) = dedicated::cluster("switchover") else { return };
    primary.start(&[]).unwrap();
    let (old, address) = (connect(&primary.address()).await, MovableAddress::new(&primary).await);
    old.batch_execute("CREATE TABLE public.ledger (id text)").await.unwrap();
    let store = D::open(&address.address).await;
    let in_flight = claim(&store, "in flight").await;
    open_all_connections(&store, &in_flight).await;
    let mut tx = store.begin(&in_flight).await.unwrap();
    tx.run("INSERT INTO public.ledger VALUES ('in flight')".to_owned()).await.unwrap();

    old.batch_execute("ALTER SYSTEM SET default_transaction_read_only = on").await.unwrap();
    old.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    until_row(&old, "SELECT WHERE current_setting('transaction_read_only') = 'on'").await;
    let (_dir, standby) = promote_standby(&primary, &address);

    let book = Book::default();
    run_worker(
        &Idempotent::in_tx(store.clone(), book.clone(), settings(1)).unwrap(),
        Lanes::Partition,
        "a b c d e f",
    )
    .await;
    assert_eq!(ledger(&connect(&standby.address()).await).await, ["a", "b", "c", "d", "e", "f"]);
    assert_eq!(book.runs.load(Ordering::SeqCst), 6);
    assert_eq!(store.get(&request("a").key).await.unwrap().unwrap().counters.failures, 0);

    // This transaction began while the old primary still took writes. Its commit would be acknowledged and lost.
    assert_eq!(store.commit(tx, &in_flight, None).await.unwrap_err().kind(), StoreErrorKind::Unavailable);
    assert_eq!(ledger(&old).await, [""; 0]);
}

async fn handler_does_not_start_in_a_read_only_session<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    database.run("CREATE TABLE public.ledger (id text)").await;
    let store = D::open(&database.address).await;
    let held = claim(&store, "setup").await;
    for tx in join_all((0..POOL_SIZE).map(|_| store.begin(&held))).await {
        let mut tx = tx.unwrap();
        tx.run("SET default_transaction_read_only = on".to_owned()).await.unwrap();
        assert!(store.commit_alone(tx).await.unwrap());
    }
    let mut tx = match store.begin(&held).await {
        Ok(tx) => tx,
        Err(error) => {
            assert!(error.is_retryable() && error.to_string().contains("read-only"), "{error}");
            store.begin(&held).await.unwrap()
        }
    };
    let sql = "INSERT INTO public.ledger VALUES (current_setting('default_transaction_read_only'))";
    tx.run(sql.to_owned()).await.unwrap();
    store.commit(tx, &held, None).await.unwrap();
    assert_eq!(ledger(&database.client().await).await, ["off"]);
}

/// The transaction sees what it would see on a server that never received the claim.
async fn claim_that_only_the_transaction_misses_is_not_a_conflict<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    let store = D::open(&database.address).await;
    let held = claim(&store, "m").await;
    let mut tx = store.begin(&held).await.unwrap();
    tx.run("DELETE FROM einmal.records".to_owned()).await.unwrap();
    let error = store.commit(tx, &held, None).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("primary"), "{error}");
}

/// `ALTER DATABASE … SET` only affects new sessions, so the old ones can still write.
#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn pool_follows_the_store_away_from_an_old_primary_that_still_takes_writes() {
    let Some((_dir, primary)) = dedicated::cluster("switchover") else { return };
    primary.start(&[]).unwrap();
    let (old, address) = (connect(&primary.address()).await, MovableAddress::new(&primary).await);
    old.batch_execute("CREATE TABLE public.ledger (id text)").await.unwrap();
    let store = crate::common::drivers::Sqlx08::open(&address.address).await;
    open_all_connections(&store, &claim(&store, "setup").await).await;
    let (_dir, standby) = promote_standby(&primary, &address);
    let end_store_sessions =
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'einmal'";
    old.batch_execute(end_store_sessions).await.unwrap();

    let book = Book::default();
    run_worker(&Idempotent::in_tx(store, book.clone(), settings(1)).unwrap(), Lanes::Partition, "a b").await;
    assert_eq!(ledger(&connect(&standby.address()).await).await, ["a", "b"]);
    assert_eq!(book.runs.load(Ordering::SeqCst), 2);
}
