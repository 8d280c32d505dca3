//! Tests `reject_bad_data` with each client. The test for SeaORM is in that client's suite.

use std::error::Error;

use diesel_async::AsyncPgConnection;
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool};
use einmal::{DedupStore, Run};
use einmal_app::postgres::{DieselPool, DieselTx, Inbox, PostgresTx, reject_bad_data};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, handler, store};
use einmal_test_support::handlers::dead_letter;
use sqlx::Executor;

use super::{BAD_VALUE, Database};

/// `stock` is the table's name, which the server's message quotes next to the constraint's.
pub(crate) const CONSTRAINTS: &[&str] = &["known_status", "one_owner", "stock"];
pub(crate) const FORMS: [&str; 3] = ["plain", "context", "transparent"];

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS public.stock (
        sku integer PRIMARY KEY,
        status text NOT NULL CONSTRAINT known_status CHECK (status = 'new'),
        level integer CONSTRAINT in_stock CHECK (level >= 0),
        owner text CONSTRAINT one_owner UNIQUE);
    CREATE TABLE IF NOT EXISTS public.tags (name text PRIMARY KEY);
    CREATE SEQUENCE IF NOT EXISTS public.used_up MAXVALUE 2;
    SELECT setval('public.used_up', 2);
    INSERT INTO public.stock VALUES (1, 'new', 0, 'ada@example.com') ON CONFLICT DO NOTHING";

const REJECTED: [(&str, &str); 5] = [
    ("54000", "INSERT INTO public.tags SELECT string_agg(md5(n::text), '') FROM generate_series(1, 150) n"),
    ("22P02", BAD_VALUE),
    ("23502", "INSERT INTO public.stock VALUES (2, NULL, 0, 'ada@example.org')"),
    ("23514", "UPDATE public.stock SET status = 'ada@example.org'"),
    ("23505", "INSERT INTO public.stock VALUES (2, 'new', 0, 'ada@example.com')"),
];

const RETRIED: [(&str, &str); 5] = [
    ("2200H", "SELECT nextval('public.used_up')"),
    ("54000", "SELECT array_fill(0, ARRAY[1, 1, 1, 1, 1, 1, 1])"),
    ("23514", "UPDATE public.stock SET level = -1"),
    ("23505", "INSERT INTO public.stock VALUES (1, 'new')"),
    ("42P01", "SELECT FROM missing"),
];

/// The form in which the handler returns its error, and the statement that it runs.
pub(crate) type Case = Json<(String, String)>;

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Transparent<E: Error>(E);

pub(crate) fn wrap(form: &str, error: impl Error + Send + Sync + 'static) -> anyhow::Error {
    match form {
        "context" => anyhow::Error::new(error).context("the stock was not saved"),
        "transparent" => Transparent(error).into(),
        _ => error.into(),
    }
}

pub(crate) async fn assert_rejects_only_bad_data<S: DedupStore + Clone, R: Run>(
    database: &Database,
    test: &Harness<S, R>,
    forms: &[&str],
) {
    database.observer.execute(SCHEMA).await.unwrap();
    let assert_text = |error: &str, state: &str| {
        assert_eq!(error.matches(&format!("PostgreSQL error {state}")).count(), 1, "{error}");
        assert!(!error.contains("ada@"), "{error}");
    };
    for form in forms {
        let deliver = async |sql| test.deliver(&rand::random::<u64>().to_string(), &(form, sql)).await;
        for (state, sql) in REJECTED {
            assert_eq!(deliver(sql).await, Outcome::DeadLettered, "{form}: {sql}");
            let (reason, error) = dead_letter(test);
            assert_eq!(reason, "the database refuses this data");
            assert_text(&error, state);
        }
        for (state, sql) in RETRIED {
            assert_eq!(deliver(sql).await, Outcome::Retry, "{form}: {sql}");
            assert_text(&test.last_error().unwrap(), state);
        }
    }
}

#[tokio::test]
async fn postgres_tx_and_its_client_reject_only_bad_data() {
    async fn on_tx(Json((form, sql)): Case, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute(&sql, &[]).await.map(drop).map_err(|error| wrap(&form, error))
    }
    async fn on_client(Json((form, sql)): Case, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.client().batch_execute(&sql).await.map_err(|error| wrap(&form, error))
    }
    let Some(database) = Database::create().await else { return };
    let store = store::postgres(&database.url).await.unwrap();
    let test = Harness::with_store(store.clone(), handler(on_tx).classify(reject_bad_data(CONSTRAINTS)));
    assert_rejects_only_bad_data(&database, &test, &FORMS).await;
    let test = Harness::with_store(store, handler(on_client).classify(reject_bad_data(CONSTRAINTS)));
    assert_rejects_only_bad_data(&database, &test, &FORMS).await;
    database.remove().await;
}

#[tokio::test]
async fn sqlx_0_8_rejects_only_bad_data() {
    async fn run(Json((form, sql)): Case, tx: &mut sqlx::PgTransaction<'static>) -> anyhow::Result<()> {
        sqlx::query(&sql).execute(&mut **tx).await.map(drop).map_err(|error| wrap(&form, error))
    }
    let Some(database) = Database::create().await else { return };
    let inbox = store::inbox(database.observer.clone()).await.unwrap();
    let test = Harness::with_store(inbox, handler(run).classify(reject_bad_data(CONSTRAINTS)));
    assert_rejects_only_bad_data(&database, &test, &FORMS).await;
    database.remove().await;
}

#[cfg(feature = "sqlx-0_9")]
#[tokio::test]
async fn sqlx_0_9_rejects_only_bad_data() {
    use sqlx_0_9::{AssertSqlSafe, PgPool, PgTransaction, query};

    async fn run(Json((form, sql)): Case, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        query(AssertSqlSafe(sql)).execute(&mut **tx).await.map(drop).map_err(|error| wrap(&form, error))
    }
    let Some(database) = Database::create().await else { return };
    let inbox = store::inbox(PgPool::connect(&database.url).await.unwrap()).await.unwrap();
    let test = Harness::with_store(inbox, handler(run).classify(reject_bad_data(CONSTRAINTS)));
    assert_rejects_only_bad_data(&database, &test, &FORMS).await;
    database.remove().await;
}

#[tokio::test]
async fn diesel_rejects_only_bad_data_unless_a_transparent_wrapper_hides_its_error() {
    async fn run(Json((form, sql)): Case, tx: &mut DieselTx) -> anyhow::Result<()> {
        let statement = diesel_async::RunQueryDsl::execute(diesel::sql_query(sql), &mut **tx);
        statement.await.map(drop).map_err(|error| wrap(&form, error))
    }
    let Some(database) = Database::create().await else { return };
    let manager = AsyncDieselConnectionManager::new(&database.url);
    let pool = deadpool::Pool::<AsyncPgConnection>::builder(manager).build().unwrap();
    let pool = DieselPool::new(pool, async |pool| pool.get().await);
    let inbox = Inbox::new(store::postgres(&database.url).await.unwrap(), pool).await.unwrap();
    let test = Harness::with_store(inbox, handler(run).classify(reject_bad_data(CONSTRAINTS)));
    assert_rejects_only_bad_data(&database, &test, &["plain", "context"]).await;
    assert_eq!(test.deliver("hidden", &("transparent", BAD_VALUE)).await, Outcome::Retry);
    database.remove().await;
}
