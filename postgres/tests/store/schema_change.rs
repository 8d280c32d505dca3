//! Tests for changes to the user's tables while the client has cached statements for them.

use async_trait::async_trait;
use einmal::worker::Lanes;
use einmal::{Context, DedupStore, Failure, Idempotent, Reply, TransactionalStore, TxHandler};
use futures_util::future::join_all;

use crate::common::database::Database;
use crate::common::drivers::{Driver, POOL_SIZE, test_every_driver};
use crate::common::ledger::{Sql, run_worker, settings};
use crate::common::{claim, request};

test_every_driver!(
    altered_table_counts_no_attempt,
    altered_table_dead_letters_nothing_if_the_error_is_passed_on_as_text
);

/// A handler that reads `items`, and converts any error with its function.
struct Read(fn(Failure) -> Failure);

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Read {
    async fn handle(&self, _: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        tx.select_items().await.map(|()| Reply::none()).map_err(self.0)
    }
}

/// Alters the table twice. Returns the highest number of failures that a message had.
async fn max_failures_after_alter<D: Driver>(convert: fn(Failure) -> Failure) -> Option<u32> {
    let database = Database::create().await?;
    database.run("CREATE TABLE public.items (name varchar(10))").await;
    let store = D::open(&database.address).await;
    let (setup, mut max_failures) = (claim(&store, "setup").await, 0);
    for (round, lanes, shared_tx) in [(1, Lanes::Partition, 1), (2, Lanes::None, 4)] {
        for tx in join_all((0..POOL_SIZE).map(|_| store.begin(&setup))).await {
            // A connection may still have the statement of the previous round.
            let _ = tx.unwrap().select_items().await;
        }
        // Diesel names its columns, so only the new type affects it.
        database
            .run(&format!("ALTER TABLE public.items ADD c{round} int, ALTER name TYPE varchar(1{round})"))
            .await;
        let ids: Vec<_> = (0..8).map(|id| format!("{round}-{id}")).collect();
        let idempotent = Idempotent::in_tx(store.clone(), Read(convert), settings(shared_tx)).unwrap();
        run_worker(&idempotent, lanes, &ids.join(" ")).await;
        for id in &ids {
            let record = store.get(&request(id).key).await.unwrap().unwrap();
            assert_eq!(record.phase_name(), "completed", "{id}");
            max_failures = max_failures.max(record.counters.failures);
        }
    }
    Some(max_failures)
}

async fn altered_table_counts_no_attempt<D: Driver>() {
    assert_eq!(max_failures_after_alter::<D>(|failure| failure).await.unwrap_or(0), 0);
}

async fn altered_table_dead_letters_nothing_if_the_error_is_passed_on_as_text<D: Driver>() {
    assert!(max_failures_after_alter::<D>(|failure| Failure::retry(format!("{failure:?}"))).await <= Some(1));
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn altered_table_dead_letters_nothing_if_a_sqlx_handler_hides_the_error() {
    let hide = |_| Failure::retry("the items can't be read");
    assert!(max_failures_after_alter::<crate::common::drivers::Sqlx08>(hide).await <= Some(1));
}
