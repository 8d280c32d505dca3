//! The inbox on SeaORM.

use std::sync::{Arc, Mutex};

use axum::routing::post;
use einmal_app::api::{self, Tx};
use einmal_app::postgres::{Inbox, TxPool, reject_bad_data};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    CancellationToken, Disposition, Idempotent, InboxMode, Json, Message, MessageId, Scope, Sender, Settings,
    State, handler, store,
};
use einmal_services::wait;
use einmal_test_support::handlers::delivery;
use einmal_test_support::logs::Logs;
use einmal_test_support::service::TIMEOUT;
use einmal_testkit::MemoryDeadLetters;
use sqlx::Executor as _;

use super::orm::{
    self, ConnAcquireErr, ConnectOptions, ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbErr,
    TransactionTrait,
};
use crate::inbox::bad_data::{CONSTRAINTS, Case, FORMS, assert_rejects_only_bad_data, wrap};
use crate::inbox::{BAD_VALUE, DEADLOCK, DISCONNECT, Database, assert_service_writes_once};

const MODES: [InboxMode; 2] = [InboxMode::SingleWrite, InboxMode::ClaimFirst];

/// Takes its connection in the same way as the methods of an entity.
async fn insert(db: &impl ConnectionTrait, entry: &str) -> Result<(), DbErr> {
    db.execute_unprepared(&format!("INSERT INTO ledger VALUES ('{entry}')")).await.map(drop)
}

/// With one connection, each handler gets the connection that the previous one has left behind.
async fn inbox_with_one_connection(database: &Database) -> Inbox<DatabaseConnection> {
    let mut options = ConnectOptions::new(&database.url);
    options.max_connections(1);
    store::inbox(orm::Database::connect(options).await.unwrap()).await.unwrap()
}

#[tokio::test]
async fn jobs_routes_and_the_publisher_write_once() {
    async fn book(id: MessageId, tx: &mut DatabaseTransaction) -> Result<(), DbErr> {
        insert(tx, id.as_str()).await
    }
    async fn pay(tx: Tx<DatabaseTransaction>) -> api::Result {
        Ok(insert(&*tx, "route").await?)
    }
    let Some(database) = Database::create().await else { return };
    let db = orm::Database::connect(&database.url).await.unwrap();
    assert_eq!(db.max_connections(), Some(10));
    let inbox = store::inbox(db.clone()).await.unwrap();
    assert_service_writes_once(&database, inbox, db, handler(book), post(pay)).await;
    database.remove().await;
}

#[tokio::test]
async fn errors_are_classified_by_sqlstate_and_redacted() {
    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent(DbErr);

    async fn run(
        Json((form, sql)): Json<(String, String)>,
        tx: &mut DatabaseTransaction,
    ) -> anyhow::Result<()> {
        insert(tx, "failed").await?;
        match form.as_str() {
            "plain" => tx.execute_unprepared(&sql).await?,
            "transparent" => tx.execute_unprepared(&sql).await.map_err(Transparent)?,
            "nested" => {
                tx.transaction(|tx| Box::pin(async move { tx.execute_unprepared(&sql).await })).await?
            }
            "pool" => Err(DbErr::ConnectionAcquire(ConnAcquireErr::Timeout))?,
            _ => Err(DbErr::RecordNotUpdated)?,
        };
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let test = Harness::with_store(inbox_with_one_connection(&database).await, handler(run));
    let deliver = async |form, sql| test.deliver(&rand::random::<u64>().to_string(), &(form, sql)).await;
    for form in ["plain", "transparent", "nested"] {
        for sql in [DEADLOCK, DISCONNECT] {
            let outcome = deliver(form, sql).await;
            assert!(matches!(outcome, Outcome::Unsettled(_)), "{form}, {sql}: {outcome:?}");
        }
        let outcome = deliver(form, BAD_VALUE).await;
        assert!(matches!(outcome, Outcome::Retry), "{form}: {outcome:?}");
        let error = test.last_error().unwrap();
        assert!(error.contains("22P02") && !error.contains("ada@"), "{form}: {error}");
    }
    let outcome = deliver("pool", "").await;
    assert!(
        matches!(&outcome, Outcome::Unsettled(error) if error.contains("also uses the pool")),
        "{outcome:?}"
    );
    assert!(matches!(deliver("no row", "").await, Outcome::Retry));
    assert_eq!(database.take_entries().await, [""; 0]);
    database.remove().await;
}

#[tokio::test]
async fn only_bad_data_is_rejected() {
    async fn run(Json((form, sql)): Case, tx: &mut DatabaseTransaction) -> anyhow::Result<()> {
        if form == "nested" {
            tx.transaction(|tx| Box::pin(async move { tx.execute_unprepared(&sql).await })).await?;
            return Ok(());
        }
        tx.execute_unprepared(&sql).await.map(drop).map_err(|error| wrap(&form, error))
    }
    let Some(database) = Database::create().await else { return };
    let run = handler(run).classify(reject_bad_data(CONSTRAINTS));
    let test = Harness::with_store(inbox_with_one_connection(&database).await, run);
    assert_rejects_only_bad_data(&database, &test, &FORMS).await;
    assert_rejects_only_bad_data(&database, &test, &["nested"]).await;
    database.remove().await;
}

/// SeaORM panics if a transaction is dropped before the future of its running statement.
#[tokio::test]
async fn handler_that_is_cancelled_in_a_statement_is_rolled_back() {
    const LOCK: &str = "SELECT pg_advisory_xact_lock(7)";
    const SESSIONS: &str = "SELECT FROM pg_stat_activity WHERE datname = current_database()";
    async fn book(Json(is_nested): Json<bool>, tx: &mut DatabaseTransaction) -> anyhow::Result<()> {
        insert(tx, "booked").await?;
        if is_nested {
            tx.transaction(|tx| tx.execute_unprepared(LOCK)).await?;
        } else {
            tx.execute_unprepared(LOCK).await?;
        }
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let inbox = inbox_with_one_connection(&database).await;
    let is_blocked = format!("EXISTS ({SESSIONS} AND wait_event = 'advisory')");
    for (mode, is_nested) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let settings = Settings::new(Scope::new("test").unwrap()).dead_letters(MemoryDeadLetters::new());
        let consumer = Idempotent::in_tx(inbox.clone(), handler(book), settings.inbox_mode(mode)).unwrap();
        let id = format!("{mode:?}-{is_nested}");
        let (message, cancel) = (delivery(&id, &is_nested.to_string(), &[]), CancellationToken::new());
        let mut blocker = database.observer.begin().await.unwrap();
        blocker.execute(LOCK).await.unwrap();
        let (cancelled, ()) = tokio::join!(consumer.process(&message, &cancel), async {
            database.until(&is_blocked).await;
            cancel.cancel();
        });
        assert!(matches!(cancelled, Disposition::Unsettled(_)), "{id}: {cancelled:?}");
        blocker.rollback().await.unwrap();
        // The rollback must not wait for the connection's next use, because the transaction holds locks.
        database.until(&format!("NOT EXISTS ({SESSIONS} AND backend_xid IS NOT NULL)")).await;
        assert_eq!(database.take_entries().await, [""; 0], "{id}");
        for _ in 0..2 {
            let redelivered = consumer.process(&message, &CancellationToken::new()).await;
            assert!(matches!(redelivered, Disposition::Settle(_)), "{id}: {redelivered:?}");
        }
        assert_eq!(database.take_entries().await, ["booked"], "{id}");
    }
    database.remove().await;
}

#[tokio::test]
async fn transaction_that_cannot_commit_stores_no_outcome() {
    async fn book(Json(fault): Json<String>, tx: &mut DatabaseTransaction) -> Result<(), DbErr> {
        insert(tx, "lost").await?;
        if fault == "deferred" {
            return insert(tx, "lost").await;
        }
        tx.execute_unprepared(BAD_VALUE).await.unwrap_err();
        if fault == "ended" {
            tx.begin().await.unwrap_err();
        }
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    database.observer.execute("ALTER TABLE ledger ADD UNIQUE (entry) INITIALLY DEFERRED").await.unwrap();
    let inbox = inbox_with_one_connection(&database).await;
    for mode in MODES {
        let test =
            Harness::with_store(inbox.clone(), handler(book)).settings(|settings| settings.inbox_mode(mode));
        for (fault, cause) in
            [("deferred", "23505"), ("aborted", "25P02"), ("ended", super::AFTER_FAILED_BEGIN)]
        {
            let outcome = test.deliver(&format!("{mode:?}-{fault}"), fault).await;
            let error = test.last_error().unwrap_or_default();
            assert!(
                outcome == Outcome::Retry && error.contains(cause),
                "{mode:?}, {fault}: {outcome:?}, {error}"
            );
        }
    }
    assert_eq!(database.take_entries().await, [""; 0]);
    database.remove().await;
}

#[tokio::test]
async fn nested_transaction_that_outlives_its_handler_does_not_prevent_the_commit() {
    type Leaked = Arc<Mutex<Option<DatabaseTransaction>>>;
    async fn book(State(leaked): State<Leaked>, tx: &mut DatabaseTransaction) -> Result<(), DbErr> {
        insert(tx, "booked").await?;
        let nested = tx.begin().await?;
        *leaked.lock().unwrap() = Some(nested);
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let (inbox, leaked) = (inbox_with_one_connection(&database).await, Leaked::default());
    let test = Harness::with_store(inbox, handler(book).with_state(leaked.clone()));
    for id in ["a", "b"] {
        assert_eq!(test.deliver(id, &1).await, Outcome::Handled);
        assert_eq!(database.take_entries().await, ["booked"]);
        drop(leaked.lock().unwrap().take());
    }
    database.remove().await;
}

#[tokio::test]
async fn connection_that_lost_its_prepared_statements_is_replaced() {
    async fn run(Json(sql): Json<String>, tx: &mut DatabaseTransaction) -> Result<(), DbErr> {
        tx.execute_unprepared(&sql).await.map(drop)
    }
    let Some(database) = Database::create().await else { return };
    let test = Harness::with_store(inbox_with_one_connection(&database).await, handler(run));
    assert_eq!(test.deliver("a", "DEALLOCATE ALL").await, Outcome::Handled);
    let outcome = test.deliver("b", "SELECT").await;
    assert!(matches!(&outcome, Outcome::Unsettled(error) if error.contains("26000")), "{outcome:?}");
    let is_handled = async || test.deliver("b", "SELECT").await == Outcome::Handled;
    wait::until_async("a new connection", TIMEOUT, is_handled).await;
    database.remove().await;
}

#[tokio::test]
async fn trace_log_shows_the_statements_of_the_handler_but_no_outgoing_message() {
    async fn book(out: Sender, tx: &mut DatabaseTransaction) -> anyhow::Result<()> {
        out.send(Message::to("out").json("secret")?)?;
        Ok(insert(tx, "own statement").await?)
    }
    let Some(database) = Database::create().await else { return };
    let test =
        Harness::with_store(inbox_with_one_connection(&database).await, handler(book)).destination("out");
    let logs = Logs::default();
    // While there is only one subscriber, another test's thread can disable a callsite for it.
    let _second = logs.verbose_subscriber();
    let _capture = tracing::dispatcher::set_default(&logs.verbose_subscriber());
    assert_eq!(test.deliver("a", &1).await, Outcome::Handled);
    let (text, secret_in_hex) = (logs.text(), "736563726574");
    assert!(text.contains("own statement") && !text.contains(secret_in_hex), "{text}");
    database.remove().await;
}

#[tokio::test]
async fn connection_that_is_not_to_postgresql_is_refused() {
    let error = store::inbox(DatabaseConnection::default()).await.unwrap_err().to_string();
    assert!(error.contains("does not connect to PostgreSQL"), "{error}");
    let error = TxPool::begin(&DatabaseConnection::default()).await.unwrap_err().to_string();
    assert!(error.contains("needs a connection to PostgreSQL"), "{error}");
}
