//! Tests handlers whose error type hides the client's, as `#[error(transparent)]` does.

use std::error::Error;
use std::fmt;

use async_trait::async_trait;
use einmal::{
    Context, Delivery, Disposition, Failure, Idempotent, Policy, Position, Reply, Scope, Settings,
    TransactionalStore, TxHandler, Unsettled,
};
use einmal_postgres::{PostgresStore, PostgresTx};
use einmal_testkit::MemoryDeadLetters;
use tokio_util::sync::CancellationToken;

use crate::common::database::Database;
use crate::common::drivers::{Driver, TokioPostgres, test_every_driver};
use crate::common::ledger::Sql;

const DEADLOCK: &str = "DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$";
const DISCONNECT: &str = "SELECT pg_terminate_backend(pg_backend_pid())";
const BAD_VALUE: &str = "SELECT 'ada@example.com'::text::integer";

#[derive(Debug)]
struct Transparent(Failure);

impl fmt::Display for Transparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.0.error().unwrap(), f)
    }
}

impl Error for Transparent {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.error().unwrap().source()
    }
}

/// Runs statements, and turns the last error into its failure.
struct Statements(&'static [&'static str], fn(Failure) -> Failure);

fn transparent(failure: Failure) -> Failure {
    Transparent(failure).into()
}

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Statements {
    async fn handle(&self, _: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let mut last = None;
        for sql in self.0 {
            last = tx.run((*sql).to_owned()).await.err().or(last);
        }
        Err(self.1(last.unwrap()))
    }
}

/// Delivers a message that has one attempt. Returns its dead letter's error, or `None` if no attempt was counted.
async fn counted_error<S: TransactionalStore + Clone>(
    store: &S,
    handler: impl TxHandler<S>,
) -> Option<String> {
    let dead_letters = MemoryDeadLetters::new();
    let settings = Settings::new(Scope::new("scope").unwrap())
        .policy(Policy::builder().max_attempts(1).build().unwrap())
        .dead_letters(dead_letters.clone());
    let delivery = Delivery::new(Position::in_queue("q"), Some("{}".into()))
        .with_headers(vec![("message-id".into(), Some(rand::random::<u64>().to_string().into()))]);
    let consumer = Idempotent::in_tx(store.clone(), handler, settings).unwrap();
    match consumer.process(&delivery, &CancellationToken::new()).await {
        Disposition::Unsettled(Unsettled::Store(_)) => None,
        _ => Some(dead_letters.published().pop().unwrap().last_error.unwrap()),
    }
}

test_every_driver!(outage_counts_no_attempt, values_are_redacted, own_decision_of_the_handler_counts);

async fn outage_counts_no_attempt<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    let store = D::open(&database.address).await;
    if D::REVEALS_HIDDEN_SQLSTATE {
        assert_eq!(counted_error(&store, Statements(&[DEADLOCK], transparent)).await, None);
    }
    for wrap in [transparent, |_| Failure::retry("only text")] {
        assert_eq!(counted_error(&store, Statements(&[DISCONNECT], wrap)).await, None);
    }
}

async fn values_are_redacted<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    let store = D::open(&database.address).await;
    for wrap in [transparent, |failure| Failure::retry(Transparent(failure).to_string())] {
        let error = counted_error(&store, Statements(&[BAD_VALUE], wrap)).await.unwrap();
        assert!(error.contains("invalid input syntax") && !error.contains("ada@"), "{error}");
    }
}

async fn own_decision_of_the_handler_counts<D: Driver>() {
    const ERROR: &str = "the service \"rates\" reset the connection";
    let Some(database) = Database::create().await else { return };
    let store = D::open(&database.address).await;
    let recovers = Statements(&["SAVEPOINT s", DEADLOCK, "ROLLBACK TO s"], |_| {
        std::io::Error::new(std::io::ErrorKind::ConnectionReset, ERROR).into()
    });
    assert_eq!(counted_error(&store, recovers).await.unwrap(), ERROR);
    let rejects = Statements(&[DEADLOCK], |_| Failure::reject("locked").because("it can't wait"));
    assert_eq!(counted_error(&store, rejects).await.unwrap(), "it can't wait");
}

#[tokio::test]
async fn error_of_the_underlying_client_is_classified_and_redacted() {
    /// Runs a statement in the transaction, or else on another connection.
    struct OnClient(&'static str, Option<tokio_postgres::Client>);

    #[async_trait]
    impl TxHandler<PostgresStore> for OnClient {
        async fn handle(&self, _: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
            let client = self.1.as_ref().unwrap_or_else(|| tx.client());
            Err(transparent(client.batch_execute(self.0).await.unwrap_err().into()))
        }
    }

    let Some(database) = Database::create().await else { return };
    let store = TokioPostgres::open(&database.address).await;
    assert_eq!(counted_error(&store, OnClient(DEADLOCK, None)).await, None);
    let (other, connection) =
        tokio_postgres::connect(&database.address, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    assert!(counted_error(&store, OnClient(DEADLOCK, Some(other))).await.is_some());
    let duplicate =
        "CREATE TABLE t (email text UNIQUE); INSERT INTO t VALUES ('ada@example.com'), ('ada@example.com')";
    let error = counted_error(&store, OnClient(duplicate, None)).await.unwrap();
    assert!(error.contains("t_email_key") && !error.contains("ada@"), "{error}");
}
