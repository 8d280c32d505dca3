//! Transactional handlers with sqlx and tokio-postgres, on a real server.

use std::time::Duration;

use anyhow::Context as _;
use einmal::Run;
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::postgres::{Inbox, PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    Attempt, Failure, HandlerError, IntoHandler, Json, Kafka, Message, Policy, Prepared, ResultExt, Router,
    Sender, State, Steps, Unknown, handler,
};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, address_or_skip};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgPool, PgTransaction};

use crate::common::{Collect, Running, jobs_with, until};
use crate::handler_common::dead_letter;

const DEADLOCK: &str = "DO $$ BEGIN RAISE EXCEPTION 'deadlock detected' USING ERRCODE = '40P01'; END $$";

/// A schema of its own with a store, and a pool of one connection.
struct Database {
    schema: String,
    config: PostgresConfig,
    store: PostgresStore,
    pool: PgPool,
}

impl Database {
    async fn new(test: &str) -> Option<Self> {
        let address = address_or_skip(Service::Postgres, test)?;
        let schema = format!("handlers_{:x}", rand::random::<u64>());
        let pool = PgPoolOptions::new().max_connections(1).connect(&address).await.unwrap();
        let tables = format!(
            "CREATE SCHEMA {schema}; SET search_path = {schema}; CREATE TABLE accounts (id int8 PRIMARY KEY);
             INSERT INTO accounts VALUES (1); CREATE TABLE ledger (account int8 REFERENCES accounts)"
        );
        pool.execute(tables.as_str()).await.unwrap();
        let config = PostgresConfig::builder(address).schema(&schema).build().unwrap();
        Some(Self {
            schema,
            store: PostgresStore::migrate_and_connect(config.clone()).await.unwrap(),
            config,
            pool,
        })
    }

    async fn inbox(&self) -> Inbox<PgPool> {
        Inbox::new(self.store.clone(), self.pool.clone()).await.unwrap()
    }

    async fn remove(self) {
        self.pool.execute(drop_schema_sql(&self.schema).as_str()).await.unwrap();
    }
}

#[tokio::test]
async fn wrapped_sqlx_deadlock_counts_no_attempt() {
    async fn deadlock(
        Json(wrapping): Json<String>,
        Attempt(attempt): Attempt,
        tx: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        assert_eq!(attempt, 1);
        let result = sqlx::query(DEADLOCK).execute(&mut **tx).await.map(drop);
        match wrapping.as_str() {
            "none" => Ok(result?),
            "context" => result.context("booking"),
            "boxed" => result.map_err(|error| anyhow::Error::from_boxed(error.into())).context("booking"),
            _ => Ok(result.map_err(anyhow::Error::from).permanent()?),
        }
    }
    let Some(database) = Database::new("wrapped_sqlx_deadlock_counts_no_attempt").await else { return };
    let test = Harness::with_store(database.inbox().await, handler(deadlock));
    for wrapping in ["none", "context", "boxed", "marked"] {
        let outcome = test.deliver(wrapping, wrapping).await;
        assert!(
            matches!(&outcome, Outcome::Unsettled(error) if error.contains("deadlock")),
            "{wrapping}: {outcome:?}"
        );
    }
    database.remove().await;
}

#[tokio::test]
async fn classified_foreign_key_violation_is_not_retried() {
    async fn record(
        Json(account): Json<i64>,
        out: Sender,
        tx: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        sqlx::query("INSERT INTO ledger VALUES ($1)").bind(account).execute(&mut **tx).await?;
        out.send(Message::to("receipts").json(&account)?)?;
        Ok(())
    }
    let Some(database) = Database::new("classified_foreign_key_violation_is_not_retried").await else {
        return;
    };
    let record = handler(record).classify(|error| {
        let error = error.downcast_ref::<sqlx::Error>()?.as_database_error()?;
        error.is_foreign_key_violation().then(|| Failure::reject("no account"))
    });
    let test = Harness::with_store(database.inbox().await, record).destination("receipts");
    assert_eq!(test.deliver("a", &1).await, Outcome::Handled);
    assert_eq!(test.deliver("a", &1).await, Outcome::Duplicate);
    assert_eq!(test.deliver("b", &4711).await, Outcome::DeadLettered);
    let (reason, error) = dead_letter(&test);
    assert!(reason == "no account" && error.contains("foreign key") && !error.contains("4711"), "{error}");
    assert_eq!(test.sent::<i64>("receipts").await, [1]);
    database.remove().await;
}

#[tokio::test]
async fn crash_test_rolls_back_a_stored_or_provisional_claim() {
    async fn record(State(insert): State<String>, tx: &mut PgTransaction<'static>) -> sqlx::Result<()> {
        sqlx::query(&insert).execute(&mut **tx).await?;
        // The query does not suspend if the server has responded before this thread reads.
        tokio::task::yield_now().await;
        Ok(())
    }
    let Some(database) = Database::new("crash_test_rolls_back_a_stored_or_provisional_claim").await else {
        return;
    };
    let insert = format!("INSERT INTO {}.ledger VALUES (1)", database.schema);
    let delete = format!("DELETE FROM {}.ledger", database.schema);
    for mode in [einmal::InboxMode::SingleWrite, einmal::InboxMode::ClaimFirst] {
        let test = Harness::crash_test(
            async || {
                let store = PostgresStore::connect(database.config.clone()).await.unwrap();
                Inbox::new(store, database.pool.clone()).await.unwrap()
            },
            |inbox| {
                Harness::with_store(inbox.clone(), handler(record).with_state(insert.clone()))
                    .settings(|settings| settings.inbox_mode(mode))
            },
            async |_, _| database.pool.execute(delete.as_str()).await.unwrap().rows_affected(),
        );
        let report = test.check("a", &1).await.unwrap();
        assert!(report.effects == 1 && report.points.len() > 1, "{mode:?}: {report:?}");
    }
    database.remove().await;
}

#[tokio::test]
async fn step_holds_no_connection() {
    // The pool has one connection, so this query would wait for an open transaction.
    async fn step(State(pool): State<PgPool>) -> sqlx::Result<i64> {
        sqlx::query_scalar("SELECT id FROM accounts").fetch_one(&pool).await
    }
    async fn record(Prepared(account): Prepared<i64>, tx: &mut PgTransaction<'static>) -> sqlx::Result<()> {
        sqlx::query("INSERT INTO ledger VALUES ($1)").bind(account).execute(&mut **tx).await.map(drop)
    }
    let Some(database) = Database::new("step_holds_no_connection").await else { return };
    let record = handler(record).with_state(database.pool.clone()).prepare(step);
    assert_eq!(Harness::with_store(database.inbox().await, record).deliver("a", &1).await, Outcome::Handled);
    database.remove().await;
}

#[tokio::test]
async fn steps_in_prepare_survive_a_rollback_next_to_a_single_write_route() {
    async fn charge(steps: Steps, Attempt(attempt): Attempt) -> anyhow::Result<u32> {
        Ok(steps.run("charge", async |_| anyhow::Ok(attempt)).await?)
    }
    async fn record(
        Prepared(charged_in): Prepared<u32>,
        attempt: Attempt,
        _: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        anyhow::ensure!((charged_in, attempt.0) == (1, 2), "charged in attempt {charged_in}");
        Ok(())
    }
    async fn write(_: &mut PgTransaction<'static>) {}
    async fn pass(request: Request<'_>) -> Result<Response, HandlerError> {
        request.run().await
    }
    let Some(database) = Database::new("steps_in_prepare_survive_a_rollback").await else { return };
    let record = handler(record).prepare(charge).with_state(()).layer(from_fn(pass));
    let router = Router::by_topic().route("test", record).fallback(handler(write));
    let test = Harness::with_store(database.inbox().await, router);
    for expected in [Outcome::Retry, Outcome::Handled, Outcome::Duplicate] {
        assert_eq!(test.deliver("a", &1).await, expected);
    }
    database.remove().await;
}

#[tokio::test]
async fn wrapped_tokio_postgres_deadlock_counts_no_attempt() {
    async fn run(Json(sql): Json<String>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute(&sql, &[]).await.map(drop).context("booking")
    }
    let Some(database) = Database::new("wrapped_tokio_postgres_deadlock_counts_no_attempt").await else {
        return;
    };
    let test = Harness::with_store(database.store.clone(), handler(run));
    assert!(matches!(test.deliver("a", DEADLOCK).await, Outcome::Unsettled(_)));
    assert_eq!(test.deliver("b", "SELECT 1 / 0").await, Outcome::Retry);
    assert_eq!(test.deliver("c", "SELECT 1").await, Outcome::Handled);
    database.remove().await;
}

#[tokio::test]
async fn single_writes_need_a_transaction_on_every_route_and_none_is_begun_ahead_of_middleware() {
    async fn write(_: &mut PostgresTx) {}
    async fn call() {}
    async fn step() -> anyhow::Result<i64> {
        Ok(1)
    }
    async fn prepared(_: Prepared<i64>, _: &mut PostgresTx) {}
    async fn pass(request: Request<'_>) -> Result<Response, HandlerError> {
        request.run().await
    }
    /// Returns whether messages get provisional claims, and whether the previous commit may begin a transaction.
    fn abilities(store: &PostgresStore, handler: impl IntoHandler<PostgresStore>) -> (bool, bool) {
        let run = handler.into_run(store);
        (run.lookup_store().is_some(), run.begins_immediately())
    }
    let Some(database) = Database::new("single_writes_need_a_transaction").await else { return };
    let (store, router) = (&database.store, || Router::by_topic().route("a", handler(write)));
    let layered = || handler(write).with_state(()).layer(from_fn(pass));
    assert_eq!(abilities(store, router().unknown(Unknown::Skip)), (true, true));
    assert_eq!(abilities(store, router().fallback(handler(write))), (true, true));
    assert_eq!(abilities(store, layered()), (true, false));
    assert_eq!(abilities(store, router().fallback(layered())), (true, false));
    assert_eq!(abilities(store, router().route("b", handler(call)).unknown(Unknown::Skip)), (false, false));
    assert_eq!(abilities(store, router().fallback(handler(call))), (false, false));
    assert_eq!(abilities(store, handler(prepared).prepare(step)), (false, false));
    assert!(handler(prepared).prepare(step).into_run(store).commits_on_server());
    database.remove().await;
}

#[tokio::test]
async fn harness_uses_single_writes_as_a_service_does() {
    async fn check(context: einmal::Context, State(store): State<PostgresStore>, _: &mut PostgresTx) {
        let record = einmal::DedupStore::get(&store, context.key()).await.unwrap();
        assert!(record.is_none(), "a claim was committed first");
    }
    let Some(database) = Database::new("harness_uses_single_writes").await else { return };
    let test = Harness::with_store(database.store.clone(), handler(check).with_state(database.store.clone()));
    assert_eq!(test.deliver("a", &1).await, Outcome::Handled);
    assert_eq!(test.deliver("a", &1).await, Outcome::Duplicate);
    database.remove().await;
}

#[tokio::test]
async fn harness_passes_twice_on_one_database() {
    async fn send(out: Sender, _: &mut PostgresTx) -> anyhow::Result<()> {
        out.send(Message::to("receipts").json(&1)?)?;
        Ok(())
    }
    let Some(database) = Database::new("harness_passes_twice").await else { return };
    for _ in 0..2 {
        let store = PostgresStore::migrate_and_connect(database.config.clone()).await.unwrap();
        for expected in [Outcome::Handled, Outcome::Duplicate] {
            let test = Harness::with_store(store.clone(), handler(send)).destination("receipts");
            assert_eq!(test.deliver("a", &1).await, expected);
            assert_eq!(test.sent::<i64>("receipts").await, [1]);
        }
    }
    database.remove().await;
}

#[tokio::test]
async fn handlers_of_a_service_can_also_query_their_pool_and_a_pool_of_one_works() {
    async fn query(
        State(pool): State<PgPool>,
        sender: Sender,
        _: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        if pool.options().get_max_connections() > 1 {
            pool.execute("SELECT 1").await?;
        }
        sender.send(Message::to("out"))?;
        Ok(())
    }
    for size in [1, 2, 10] {
        let Some(database) = Database::new("handlers_of_a_service_can_also_query").await else { return };
        let options = PgPoolOptions::new().max_connections(size).acquire_timeout(2 * crate::common::TIMEOUT);
        let pool = options.connect_lazy_with((*database.pool.connect_options()).clone());
        let inbox = Inbox::new(database.store.clone(), pool.clone()).await.unwrap();
        let (ids, sent) = (Vec::from_iter((0..70).map(|id| id.to_string())), Collect::default());
        let jobs = jobs_with(&inbox, &Vec::from_iter(ids.iter().map(String::as_str))).await;
        let service = einmal_app::Service::builder(inbox).consume(jobs, handler(query).with_state(pool));
        let running = Running::start(service.destination("out", sent.clone()));
        until("all jobs", || sent.messages().len() == ids.len()).await;
        running.stop().await.unwrap();
        database.remove().await;
    }
}

#[tokio::test]
async fn transaction_may_outlast_its_lease_within_the_time_limit() {
    async fn slow(tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        tokio::time::sleep(Duration::from_millis(1200)).await;
        sqlx::query("SELECT pg_sleep(1.2)").execute(&mut **tx).await?;
        Ok(())
    }
    let Some(database) = Database::new("transaction_may_outlast_its_lease_within_the_time_limit").await
    else {
        return;
    };
    let policy = Policy::builder().lease(Duration::from_secs(1)).build().unwrap();
    let consumer = Kafka::new("unused").topic("payments").id_header("event-id").policy(policy);
    let test = Harness::with_store(database.inbox().await, handler(slow)).consumer(consumer);
    assert_eq!(test.deliver("a", &1).await, Outcome::Handled);
    assert_eq!(test.deliver("a", &1).await, Outcome::Duplicate);
    database.remove().await;
}
