//! Tests that errors caused by a handler's own statements count as attempts of its message.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Backoff, Context, DedupStore, Delivery, Failure, Idempotent, Policy, Position, Reply, Scope, Settings,
    TxHandler,
};
use einmal_postgres::{PostgresStore, PostgresTx};
use einmal_testkit::{Handle, MemoryDeadLetters, Settlement, manual_source};
use tokio_util::sync::CancellationToken;

use crate::common::{Schema, request};

/// A handler that runs its message's payload as a statement.
struct RunPayload {
    schema: Schema,
    errors: Errors,
}

/// The last error of each message.
type Errors = Arc<Mutex<BTreeMap<String, String>>>;

#[async_trait]
impl TxHandler<PostgresStore> for RunPayload {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        let sql = self.schema.sql(std::str::from_utf8(context.payload()).unwrap());
        let ran = match id {
            "a value of another type" => tx.query(&sql, &[&"text"]).await,
            "through the client" => {
                tx.client().query(&sql, &[]).await.map_err(|error| einmal_postgres::store_error(&error))
            }
            "swallowed" => {
                let _ = tx.query(&sql, &[]).await;
                Ok(Vec::new())
            }
            "idle" | "too long" => {
                tx.execute(&sql, &[]).await?;
                while !tx.client().is_closed() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                tx.query("SELECT", &[]).await
            }
            _ => tx.query(&sql, &[]).await,
        };
        if let Err(error) = ran {
            self.errors.lock().unwrap().insert(id.to_owned(), error.to_string());
            return Err(error.into());
        }
        Ok(Reply::none())
    }
}

fn delivery(partition: i32, id: &str, sql: &str) -> Delivery {
    let headers = vec![("message-id".into(), Some(Bytes::from(id.to_owned())))];
    Delivery::new(Position::in_log("t", partition, 7), Some(Bytes::from(sql.to_owned())))
        .with_headers(headers)
}

async fn assert_settled(handle: Handle, description: &str) {
    let result = tokio::time::timeout(Duration::from_secs(60), handle.wait()).await;
    assert_eq!(
        result.unwrap_or_else(|_| panic!("the message was never settled: {description}")),
        Settlement::Settled,
        "{description}"
    );
}

/// An invalid statement fails on every attempt, whichever SQLSTATE class the server reports. Its message must
/// therefore be dead-lettered, and must not block other messages.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_handler_statement_counts_as_an_attempt_and_is_dead_lettered() {
    let Some(schema) = Schema::create().await else { return };
    schema
        .run(
            "CREATE TABLE @.t (x integer);
             CREATE TABLE @.late (x integer);
             CREATE SEQUENCE @.unasked;
             CREATE FUNCTION @.fail(code text) RETURNS void LANGUAGE plpgsql AS
                 $$ BEGIN RAISE EXCEPTION 'it can''t be done' USING ERRCODE = code; END $$;
             CREATE FUNCTION @.refuse() RETURNS trigger LANGUAGE plpgsql AS
                 $$ BEGIN PERFORM @.fail('XX000'); RETURN new; END $$;
             CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON @.late DEFERRABLE INITIALLY DEFERRED
                 FOR EACH ROW EXECUTE FUNCTION @.refuse()",
        )
        .await;
    let (errors, dead_letters) = (Errors::default(), MemoryDeadLetters::new());
    let handler = RunPayload { schema: schema.clone(), errors: Arc::clone(&errors) };
    let backoff =
        Backoff { initial: Duration::from_millis(1), max: Duration::from_millis(5), ..Backoff::default() };
    let settings = Settings::new(Scope::new("scope").unwrap())
        .policy(Policy::builder().backoff(backoff).build().unwrap())
        .dead_letters(dead_letters.clone());
    let store = schema.store().await;
    let idempotent = Idempotent::in_tx(store.clone(), handler, settings).unwrap();
    let worker =
        Worker::new(&idempotent, WorkerConfig { lanes: Lanes::None, ..WorkerConfig::default() }).unwrap();
    let (mut controller, source) = manual_source();
    let shutdown = CancellationToken::new();
    let running = tokio::spawn({
        let shutdown = shutdown.clone();
        async move { worker.run(source, shutdown).await }
    });

    // Each case is a message ID, its statement, and a part of the expected error.
    let mut cases = vec![
        ("not supported", "SELECT sum(x) FROM @.t FOR UPDATE", "FOR UPDATE"),
        ("raised as too long", "SELECT @.fail('25P04')", "transaction_timeout"),
        ("internal", "SELECT @.fail('XX000')", "it can't be done"),
        ("a damaged page", "SELECT @.fail('XX001')", "it can't be done"),
        ("no file", "SELECT @.fail('58P01')", "it can't be done"),
        ("no memory", "SELECT @.fail('53200')", "it can't be done"),
        ("another server", "SELECT @.fail('08001')", "it can't be done"),
        ("not in this state", "SELECT currval('@.unasked')", "unasked"),
        ("no such plan", "EXECUTE nothing", "nothing"),
        ("a value of another type", "SELECT $1::integer", "parameter 0"),
        ("through the client", "SELECT sum(x) FROM @.t FOR UPDATE", "FOR UPDATE"),
        ("idle", "SET LOCAL idle_in_transaction_session_timeout = 10", "25P03"),
        ("swallowed", "SELECT sum(x) FROM @.t FOR UPDATE", ""),
        ("at the commit", "INSERT INTO @.late VALUES (1)", ""),
    ];
    // This setting exists since PostgreSQL 17.
    let known = "SELECT FROM pg_settings WHERE name = 'transaction_timeout'";
    if schema.client().await.query_opt(known, &[]).await.unwrap().is_some() {
        cases.push(("too long", "SET LOCAL transaction_timeout = 500", "25P04"));
    }
    for (number, (id, sql, expected)) in cases.iter().copied().enumerate() {
        let number = i32::try_from(number).unwrap();
        let (bad, good) = (controller.push(delivery(number, id, sql)), format!("beside {id}"));
        let good = controller.push(delivery(number, &good, "SELECT"));
        assert_settled(good, "the valid message next to an invalid one").await;
        assert_settled(bad, id).await;
        let record = store.get(&request(id).key).await.unwrap().unwrap();
        assert_eq!((record.phase_name(), record.counters.failures), ("failed", 5), "{id}");
        let error = errors.lock().unwrap().get(id).cloned().unwrap_or_default();
        assert!(error.contains(expected), "{id}: {error}");
    }
    assert_eq!(dead_letters.published().len(), cases.len());
    shutdown.cancel();
    running.await.unwrap().unwrap();
}
