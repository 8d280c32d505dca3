//! Tests that a handler's writes and its outcome are committed together or not at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{EndedBy, Refusal, SettleAnswer, Standing};
use einmal::{
    Backoff, Context, Delivery, Disposition, Failure, Idempotent, Policy, Position, Reply, Scope, Settings,
    StoreErrorKind, TransactionalStore, TxAnswer, TxHandler,
};
use einmal::{DedupStore, DedupStoreExt};
use einmal_postgres::{PostgresStore, PostgresTx};
use futures_util::future::join_all;
use tokio::sync::Barrier;
use tokio_util::sync::CancellationToken;

use crate::common::{Schema, claim, request};

async fn schema() -> Option<Schema> {
    let schema = Schema::create().await?;
    schema.run("CREATE TABLE @.ledger (id text, amount integer CHECK (amount > 0))").await;
    Some(schema)
}

async fn book(schema: &Schema, tx: &PostgresTx, id: &str) {
    tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ($1, 1)"), &[&id]).await.unwrap();
}

async fn booked(schema: &Schema) -> i64 {
    let row = schema.client().await.query_one(&schema.sql("SELECT count(*) FROM @.ledger"), &[]).await;
    row.unwrap().get(0)
}

fn delivery(id: &'static str) -> Delivery {
    let headers = vec![("message-id".into(), Some(Bytes::from_static(id.as_bytes())))];
    Delivery::new(Position::in_log("t", 0, 7), None).with_headers(headers)
}

#[tokio::test]
async fn effect_and_outcome_are_one_transaction() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let held = claim(&store, "m").await;
    let tx = store.begin(&held).await.unwrap();
    book(&schema, &tx, "m").await;
    assert_eq!(booked(&schema).await, 0);
    assert_eq!(store.get(&held.key).await.unwrap().unwrap().phase_name(), "in_progress");
    let response = store.commit(tx, &held, Some(Bytes::from_static(b"r"))).await.unwrap();
    assert_eq!(response, TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
    assert_eq!(booked(&schema).await, 1);
    let ended = store.get(&held.key).await.unwrap().unwrap().ended.unwrap();
    assert_eq!(
        (ended.token, ended.by),
        (held.token, EndedBy::Complete),
        "the record must identify a commit whose response was lost"
    );

    // Repeating the commit reports success again, but does not commit the new writes.
    let tx = store.begin(&held).await.unwrap();
    book(&schema, &tx, "again").await;
    let response = store.commit(tx, &held, Some(Bytes::from_static(b"r"))).await.unwrap();
    assert_eq!(response, TxAnswer::Settled(SettleAnswer::Applied(Standing::Completed)));
    assert_eq!(booked(&schema).await, 1);
}

#[tokio::test]
async fn stale_owner_writes_are_rolled_back() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let old = claim(&store, "m").await;
    let tx = store.begin(&old).await.unwrap();
    book(&schema, &tx, "old").await;
    schema.advance(old.rules.lease).await;
    let new = claim(&store, "m").await;
    let refused = TxAnswer::Settled(SettleAnswer::Refused(Refusal::TakenOver));
    assert_eq!(store.commit(tx, &old, None).await.unwrap(), refused);
    assert_eq!(booked(&schema).await, 0);

    let tx = store.begin(&new).await.unwrap();
    book(&schema, &tx, "new").await;
    drop(tx);
    assert_eq!(booked(&schema).await, 0, "dropped without a commit");
    let wrong = store.commit(store.begin(&old).await.unwrap(), &new, None).await.unwrap_err();
    assert_eq!(wrong.kind(), StoreErrorKind::Misuse);
}

/// A transaction that loses to another one reports a conflict, and has written nothing.
#[tokio::test]
async fn serialization_failure_is_a_conflict() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let held = claim(&store, "m").await;
    let tx = store.begin(&held).await.unwrap();
    tx.client().batch_execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    book(&schema, &tx, "m").await;
    // The renewal updates the row that the outcome is stored in.
    store.renew(&held).await.unwrap();
    assert_eq!(store.commit(tx, &held, None).await.unwrap(), TxAnswer::Conflict);
    assert_eq!(booked(&schema).await, 0);
    assert_eq!(store.get(&held.key).await.unwrap().unwrap().phase_name(), "in_progress");
}

/// After a failed statement, the server responds to a COMMIT by rolling back and reporting success.
#[tokio::test]
async fn commit_of_an_aborted_transaction_is_an_error() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    for without_outcome in [false, true] {
        let held = claim(&store, &format!("{without_outcome}")).await;
        let tx = store.begin(&held).await.unwrap();
        book(&schema, &tx, "m").await;
        let error =
            tx.execute(&schema.sql("INSERT INTO @.ledger VALUES ('secret', -1)"), &[]).await.unwrap_err();
        assert!(!error.is_retryable() && !format!("{error:?}").contains("secret"), "{error:?}");
        if without_outcome {
            store.commit_alone(tx).await.unwrap_err();
        } else {
            store.commit(tx, &held, None).await.unwrap_err();
        }
        assert_eq!(booked(&schema).await, 0);
        assert_eq!(store.get(&held.key).await.unwrap().unwrap().phase_name(), "in_progress");
    }
}

#[tokio::test]
async fn commit_without_a_claim_stores_no_outcome() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let held = claim(&store, "m").await;
    let tx = store.begin(&held).await.unwrap();
    book(&schema, &tx, "m").await;
    assert!(store.commit_alone(tx).await.unwrap());
    assert_eq!(booked(&schema).await, 1);
    assert_eq!(store.get(&held.key).await.unwrap().unwrap().phase_name(), "in_progress");
}

/// A handler that books its message, and fails on its first run.
struct Book {
    schema: Schema,
    runs: AtomicUsize,
}

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let sql = self.schema.sql("INSERT INTO @.ledger VALUES ($1, 1)");
        tx.execute(&sql, &[&context.key().id().as_str()]).await?;
        if self.runs.fetch_add(1, Ordering::SeqCst) == 0 {
            return Err(std::io::Error::other("no").into());
        }
        Ok(Reply::none())
    }
}

/// A failed attempt leaves no writes, and its redelivery is not treated as a duplicate.
#[tokio::test]
async fn failed_handler_leaves_only_its_counters() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let handler = Book { schema: schema.clone(), runs: AtomicUsize::new(0) };
    let backoff = Backoff { initial: Duration::from_millis(1), ..Backoff::default() };
    let settings = Settings::new(Scope::new("scope").unwrap())
        .policy(Policy::builder().backoff(backoff).build().unwrap());
    let idempotent = Idempotent::in_tx(store.clone(), handler, settings).unwrap();
    let delivery = delivery("m");
    let stop = CancellationToken::new();
    assert!(matches!(idempotent.process(&delivery, &stop).await, Disposition::Later { .. }));
    assert_eq!(booked(&schema).await, 0);
    let record = store.get(&request("m").key).await.unwrap().unwrap();
    assert_eq!((record.phase_name(), record.counters.failures), ("released", 1));
    loop {
        match idempotent.process(&delivery, &stop).await {
            Disposition::Later { retry_after, .. } => tokio::time::sleep(retry_after).await,
            Disposition::Settle(_) => break,
            other => panic!("{other:?}"),
        }
    }
    assert!(
        matches!(idempotent.process(&delivery, &stop).await, Disposition::Settle(_)),
        "a duplicate is settled"
    );
    assert_eq!(booked(&schema).await, 1);
}

/// An error from the user's own constraints is the message's failure, even if it is deferred to the commit. As a
/// store error it would be retried forever.
#[tokio::test]
async fn constraint_or_trigger_error_counts_as_an_attempt() {
    struct Insert(String);

    #[async_trait]
    impl TxHandler<PostgresStore> for Insert {
        async fn handle(&self, _: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
            tx.execute(&self.0, &[]).await?;
            Ok(Reply::none())
        }
    }

    let Some(schema) = schema().await else { return };
    schema
        .run(
            "CREATE TABLE @.accounts (id integer PRIMARY KEY);
             CREATE TABLE @.entries (account integer REFERENCES @.accounts DEFERRABLE INITIALLY DEFERRED);
             CREATE TABLE @.guarded (id integer);
             CREATE FUNCTION @.refuse() RETURNS trigger LANGUAGE plpgsql AS
                 $$ BEGIN RAISE EXCEPTION 'insufficient funds'; END $$;
             CREATE TRIGGER refuse BEFORE INSERT ON @.guarded EXECUTE FUNCTION @.refuse()",
        )
        .await;
    let store = schema.store().await;
    for (id, table) in [("at the commit", "entries"), ("by a trigger", "guarded")] {
        let insert = Insert(schema.sql(&format!("INSERT INTO @.{table} VALUES (1)")));
        let idempotent =
            Idempotent::in_tx(store.clone(), insert, Settings::new(Scope::new("scope").unwrap())).unwrap();
        let disposition = idempotent.process(&delivery(id), &CancellationToken::new()).await;
        assert!(matches!(disposition, Disposition::Later { .. }), "{id}: {disposition:?}");
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("released", 1), "{id}");
    }
}

/// Two handlers deadlock, and the server aborts one of them.
#[tokio::test(flavor = "multi_thread")]
async fn deadlock_victim_runs_again_without_counting_an_attempt() {
    struct Transfer(Schema, Arc<Barrier>, AtomicUsize);

    #[async_trait]
    impl TxHandler<PostgresStore> for Transfer {
        async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
            let first = i32::from(context.key().id().as_str() == "there");
            let lock = self.0.sql("SELECT FROM @.accounts WHERE id = $1 FOR UPDATE");
            tx.query(&lock, &[&first]).await?;
            if self.2.fetch_add(1, Ordering::SeqCst) < 2 {
                self.1.wait().await;
            }
            tx.query(&lock, &[&(1 - first)]).await?;
            Ok(Reply::none())
        }
    }

    let Some(schema) = schema().await else { return };
    schema.run("CREATE TABLE @.accounts AS SELECT id FROM generate_series(0, 1) id").await;
    let store = schema.store().await;
    let handler = Transfer(schema.clone(), Arc::new(Barrier::new(2)), AtomicUsize::new(0));
    let settings = Settings::new(Scope::new("scope").unwrap());
    let idempotent = Idempotent::in_tx(store.clone(), handler, settings).unwrap();
    let both = ["there", "back"].map(|id| {
        let idempotent = idempotent.clone();
        tokio::spawn(async move {
            loop {
                match idempotent.process(&delivery(id), &CancellationToken::new()).await {
                    Disposition::Settle(_) => break,
                    Disposition::Later { retry_after, .. } => tokio::time::sleep(retry_after).await,
                    Disposition::Unsettled(problem) => assert!(!problem.is_fatal(), "{problem}"),
                }
            }
        })
    });
    join_all(both).await.into_iter().for_each(Result::unwrap);
    for id in ["there", "back"] {
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("completed", 0), "{id}");
    }
}

/// A handler that does slow work in the middle of its transaction does so on every run. If that did not count as an
/// attempt, its external effects would repeat forever.
#[tokio::test]
async fn transaction_that_the_server_ends_as_idle_counts_as_an_attempt() {
    struct Idle(Schema);

    #[async_trait]
    impl TxHandler<PostgresStore> for Idle {
        async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
            book(&self.0, tx, "m").await;
            // Wait until the server has ended the transaction.
            let idle = self
                .0
                .sql("SELECT FROM pg_stat_activity WHERE application_name = '@' AND state LIKE 'idle in%'");
            let client = self.0.client().await;
            while !client.query(&idle, &[]).await.unwrap().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            if context.key().id().as_str() == "at a statement" {
                tx.execute("SELECT", &[]).await?;
            }
            Ok(Reply::none())
        }
    }

    let Some(schema) = schema().await else { return };
    let store = PostgresStore::connect(schema.config_with_idle_timeout("1s").build().unwrap()).await.unwrap();
    let policy = Policy::builder().lease(Duration::from_secs(1)).build().unwrap();
    let settings = Settings::new(Scope::new("scope").unwrap()).policy(policy);
    let idempotent = Idempotent::in_tx(store.clone(), Idle(schema.clone()), settings).unwrap();
    for id in ["at a statement", "at the commit"] {
        // On a busy machine, a lease this short can be lost, which counts no attempt.
        let mut tries = 0;
        while !matches!(
            idempotent.process(&delivery(id), &CancellationToken::new()).await,
            Disposition::Later { .. }
        ) {
            tries += 1;
            assert!(tries < 5, "{id}: no attempt was ever counted");
        }
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("released", 1), "{id}");
    }
    assert_eq!(booked(&schema).await, 0);
}

#[tokio::test]
async fn altered_table_fails_a_prepared_statement_only_once() {
    let Some(schema) = schema().await else { return };
    let store = schema.store().await;
    let mut refused = 0;
    for id in 0..4 {
        let held = claim(&store, &id.to_string()).await;
        let tx = store.begin(&held).await.unwrap();
        match tx.query(&schema.sql("SELECT * FROM @.ledger"), &[]).await {
            Ok(_) => {}
            Err(error) => {
                assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
                refused += 1;
            }
        }
        drop(tx);
        if id == 0 {
            schema.run("ALTER TABLE @.ledger ADD COLUMN note text").await;
        }
    }
    assert_eq!(refused, 1);
    // The last rollback may still be in flight.
    assert_eq!(booked(&schema).await, 0);
}
