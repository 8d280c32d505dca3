//! Tests that the inbox gives the same guarantees with tokio-postgres, sqlx and diesel-async.

use std::time::Duration;

use einmal::claim::{Phase, Refusal, SettleAnswer, SettleRequest, Transition};
use einmal::worker::Lanes;
use einmal::{DedupStoreExt, Idempotent, TransactionalStore, TxAnswer};

use crate::common::claim;
use crate::common::ledger::{Ledger, Sql, run_worker, settings};

pub(crate) async fn assert_inbox_guarantees<S: TransactionalStore<Tx: Sql> + Clone>(
    ledger: &Ledger,
    store: S,
) {
    assert_commits_are_atomic(ledger, &store).await;
    // In a shared transaction, only the writes of the failing message are rolled back. Single writes would set no savepoint.
    let shared = ledger.with_manual_clock(settings(32)).inbox_mode(einmal::InboxMode::ClaimFirst);
    let idempotent = Idempotent::in_tx(store.clone(), ledger.clone(), shared).unwrap();
    run_worker(&idempotent, Lanes::None, "a ignores b").await;
    assert_eq!((ledger.commits().await, ledger.runs("a")), (vec!["held".to_owned(), "a b".to_owned()], 1));
    crate::queue::writes::assert_entries_are_stored_only_on_commit(&ledger.schema, &store).await;
    crate::cancellation::assert_statement_times_out_at_time_limit(&store).await;
    crate::cancellation::assert_lock_wait_ends_with_lock_timeout(&store, &ledger.schema).await;
    crate::cancellation::assert_server_watches_for_a_disconnect(&store).await;
    ledger.assert_each_message_is_booked_once(store, einmal::InboxMode::ClaimFirst).await;
}

async fn assert_commits_are_atomic<S: TransactionalStore<Tx: Sql>>(ledger: &Ledger, store: &S) {
    let (held, lost, gone) =
        (claim(store, "held").await, claim(store, "lost").await, claim(store, "gone").await);
    for claim in [&lost, &gone] {
        store.release(claim, Duration::ZERO).await.unwrap();
    }
    claim(store, "lost").await;
    store.forget(&gone.key).await.unwrap();
    let book = async |claim| {
        let mut tx = store.begin(claim).await.unwrap();
        tx.run(ledger.schema.sql("INSERT INTO @.ledger VALUES ('held')")).await.unwrap();
        tx
    };
    let complete = Transition::Complete { result: None };
    for (stale, refusal) in [(&lost, Refusal::TakenOver), (&gone, Refusal::Superseded)] {
        let response = store.commit(book(stale).await, stale, None).await.unwrap();
        assert_eq!(response, TxAnswer::Settled(SettleAnswer::Refused(refusal)));
        for transition in [&complete, &Transition::Started] {
            let both = [(&held, &complete), (stale, transition)];
            let requests = both.map(|(claim, transition)| SettleRequest {
                claim: claim.clone(),
                verb: transition.clone(),
                group: None,
            });
            assert!(!store.commit_many(book(&held).await, requests.into()).await.unwrap());
        }
    }
    assert!(ledger.commits().await.is_empty() && store.get(&gone.key).await.unwrap().is_none());
    // The second commit finds the outcome already stored, and writes nothing.
    let result = bytes::Bytes::from_iter(0..=255);
    for _ in 0..2 {
        store.commit(book(&held).await, &held, Some(result.clone())).await.unwrap();
    }
    let Phase::Completed(outcome) = store.get(&held.key).await.unwrap().unwrap().phase else { panic!() };
    assert_eq!(outcome.result.bytes(), Some(&result));
}

#[tokio::test]
async fn inbox_guarantees_hold_with_tokio_postgres() {
    let Some(ledger) = Ledger::create().await else { return };
    assert_inbox_guarantees(&ledger, ledger.schema.store().await).await;
}

macro_rules! with_sqlx {
    ($name:ident, $feature:literal, $sqlx:ident, $trusted:path) => {
        #[cfg(feature = $feature)]
        mod $name {
            use einmal_postgres::{Inbox, PostgresStore};

            use super::*;

            #[async_trait::async_trait]
            impl Sql for $sqlx::PgTransaction<'static> {
                async fn run(&mut self, sql: String) -> Result<(), einmal::Failure> {
                    Ok($sqlx::query($trusted(&*sql)).execute(&mut **self).await.map(drop)?)
                }
            }

            #[tokio::test]
            async fn inbox_guarantees_hold() {
                let Some(ledger) = Ledger::create().await else { return };
                let pool = $sqlx::PgPool::connect(ledger.schema.address()).await.unwrap();
                assert_inbox_guarantees(
                    &ledger,
                    Inbox::new(ledger.schema.store().await, pool.clone()).await.unwrap(),
                )
                .await;
                pool.close().await;
            }

            #[tokio::test]
            async fn transaction_rolled_back_by_the_client_stores_no_outcome() {
                let Some(Ledger { schema, .. }) = Ledger::create().await else { return };
                let pool = $sqlx::PgPool::connect(schema.address()).await.unwrap();
                let inbox = Inbox::new(schema.store().await, pool.clone()).await.unwrap();
                let held = claim(&inbox, "m").await;
                let mut tx = inbox.begin(&held).await.unwrap();
                tx.run("SELECT 1 / 0".to_owned()).await.unwrap_err();
                $sqlx::Acquire::begin(&mut tx).await.unwrap_err();
                let committed = inbox.commit(tx, &held, None).await;
                pool.close().await;
                assert!(!committed.unwrap_err().is_retryable());
            }

            #[tokio::test]
            async fn pool_that_turns_read_only_fails_with_a_retryable_error() {
                let Some(Ledger { schema, .. }) = Ledger::create().await else { return };
                let one = $sqlx::postgres::PgPoolOptions::new().max_connections(1);
                let pool = one.connect(schema.address()).await.unwrap();
                let inbox = Inbox::new(schema.store().await, pool.clone()).await.unwrap();
                $sqlx::query("SET default_transaction_read_only = on").execute(&pool).await.unwrap();
                let options = pool.connect_options().as_ref().clone();
                pool.set_connect_options(options.options([("default_transaction_read_only", "on")]));
                let begun = inbox.begin(&claim(&inbox, "m").await).await.map(drop);
                pool.close().await;
                let error = begun.unwrap_err();
                assert!(error.is_retryable() && error.to_string().contains("read-only"), "{error}");
            }

            #[tokio::test]
            async fn unusable_pool_is_refused_at_startup() {
                let Some(Ledger { schema, .. }) = Ledger::create().await else { return };
                let options: $sqlx::postgres::PgConnectOptions = schema.address().parse().unwrap();
                for (options, connections, expected) in [
                    (options.clone().database("template1"), 2, "another database"),
                    (options.clone().options([("role", "pg_monitor")]), 2, "needs USAGE"),
                    (
                        options.clone().options([("default_transaction_isolation", "serializable")]),
                        2,
                        "READ COMMITTED",
                    ),
                    (options.clone().options([("default_transaction_read_only", "on")]), 2, "are read-only"),
                    (options, 1, "store_connections must be at least 2"),
                ] {
                    let config = schema.config().store_connections(connections).build().unwrap();
                    let store = PostgresStore::connect(config).await.unwrap();
                    let pool = $sqlx::PgPool::connect_lazy_with(options);
                    let error = Inbox::new(store, pool.clone()).await.unwrap_err();
                    pool.close().await;
                    assert!(error.to_string().contains(expected), "{error}");
                }
            }
        }
    };
}

with_sqlx!(with_sqlx_0_8, "sqlx-0_8", sqlx, std::convert::identity);
with_sqlx!(with_sqlx_0_9, "sqlx-0_9", sqlx_0_9, sqlx_0_9::AssertSqlSafe);

#[cfg(feature = "diesel-async")]
mod with_diesel {
    use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};
    use diesel_async::{AsyncPgConnection, SimpleAsyncConnection};
    use einmal_postgres::{DieselPool, DieselTx, Inbox};

    use super::*;

    diesel::table! {
        items (name) {
            name -> Text,
        }
    }

    #[async_trait::async_trait]
    impl Sql for DieselTx {
        async fn run(&mut self, sql: String) -> Result<(), einmal::Failure> {
            Ok(self.batch_execute(&sql).await?)
        }

        async fn select_items(&mut self) -> Result<(), einmal::Failure> {
            let select = diesel::QueryDsl::select(items::table, items::name);
            Ok(diesel_async::RunQueryDsl::execute(select, &mut **self).await.map(drop)?)
        }
    }

    #[tokio::test]
    async fn inbox_guarantees_hold() {
        let Some(ledger) = Ledger::create().await else { return };
        let manager = AsyncDieselConnectionManager::<AsyncPgConnection>::new(ledger.schema.address());
        let pool = DieselPool::new(Pool::builder(manager).build().unwrap(), async |pool| pool.get().await);
        assert_inbox_guarantees(&ledger, Inbox::new(ledger.schema.store().await, pool).await.unwrap()).await;
    }

    #[tokio::test]
    async fn entries_in_a_user_transaction_appear_on_commit() {
        use einmal::store::queue::QueueStore;
        use einmal_postgres::TxPool;

        let Some(Ledger { schema, .. }) = Ledger::create().await else { return };
        let manager = AsyncDieselConnectionManager::<AsyncPgConnection>::new(schema.address());
        let (store, pool) = (schema.store().await, Pool::builder(manager).build().unwrap());
        let pool = || DieselPool::new(pool.clone(), async |pool| pool.get().await);
        let (inbox, mut tx) =
            (Inbox::new(store.clone(), pool()).await.unwrap(), pool().begin().await.unwrap());
        inbox.attach(&mut tx, vec![crate::queue::entry(1, "own")].into()).await.unwrap();
        assert_eq!(store.look().await.unwrap(), []);
        DieselPool::commit(tx).await.unwrap();
        assert_eq!(store.look().await.unwrap()[0].waiting, 1);
    }
}
