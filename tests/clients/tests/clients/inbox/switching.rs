//! Tests what "Before you switch" in `docs/guides/existing-application.md` says about errors.

use einmal_app::postgres::reject_bad_data;
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, State, Steps, handler, store};
use serde_json::json;
use sqlx::{Executor, PgPool, PgTransaction};

use super::{BAD_VALUE, Database};

/// These are the handlers for which the manual's test must fail.
#[tokio::test]
async fn discarded_error_completes_the_message() {
    async fn plain(State(pool): State<PgPool>) {
        pool.execute("SELECT").await.unwrap_err();
    }
    async fn in_step(State(pool): State<PgPool>, steps: Steps) {
        steps.run("book", async |_| pool.execute("SELECT").await.map(drop)).await.unwrap_err();
    }
    let pool = PgPool::connect_lazy("postgres://localhost").unwrap();
    pool.close().await;
    let plain = Harness::new(handler(plain).with_state(pool.clone()));
    let in_step = Harness::new(handler(in_step).with_state(pool));
    for outcome in [Outcome::Handled, Outcome::Duplicate] {
        assert_eq!(plain.deliver("p1", &100).await, outcome);
        assert_eq!(in_step.deliver("p1", &100).await, outcome);
    }
}

#[tokio::test]
async fn inbox_notices_a_discarded_error_of_the_server() {
    async fn run(Json(sql): Json<String>, tx: &mut PgTransaction<'static>) {
        sqlx::query(&sql).execute(&mut **tx).await.unwrap_err();
    }
    let Some(database) = Database::create().await else { return };
    let test = Harness::with_store(store::inbox(database.observer.clone()).await.unwrap(), handler(run));
    assert_eq!(test.deliver("p1", BAD_VALUE).await, Outcome::Retry);
    database.remove().await;
}

#[tokio::test]
async fn bad_data_is_dead_lettered_by_its_first_attempt_and_an_old_row_is_accepted() {
    #[derive(serde::Deserialize)]
    struct User {
        id: i64,
        email: Option<String>,
    }
    async fn insert(Json(user): Json<User>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        // The old consumer may have written this row before the switch.
        let sql = "INSERT INTO users (id, email) VALUES ($1, $2) ON CONFLICT (id) DO NOTHING";
        sqlx::query(sql).bind(user.id).bind(user.email).execute(&mut **tx).await?;
        Ok(())
    }
    let Some(database) = Database::create().await else { return };
    let pool = &database.observer;
    let registrations = handler(insert).classify(reject_bad_data(&["users_email_key", "users_email_check"]));
    let test = Harness::with_store(store::inbox(pool.clone()).await.unwrap(), registrations);
    let register =
        async |id: i64, email: &str| test.deliver(&id.to_string(), &json!({"id": id, "email": email})).await;
    // A missing table is not the message's fault.
    assert_eq!(register(2, "bob@example.com").await, Outcome::Retry);
    let before_the_switch = "CREATE TABLE public.users \
        (id bigint PRIMARY KEY, email text NOT NULL UNIQUE CHECK (email LIKE '%@%')); \
        INSERT INTO users VALUES (1, 'ada@example.com')";
    pool.execute(before_the_switch).await.unwrap();

    assert_eq!(register(1, "ada@example.com").await, Outcome::Handled);
    assert_eq!(register(2, "bob@example.com").await, Outcome::Handled);
    assert_eq!(register(3, "eve\0@example.com").await, Outcome::DeadLettered);
    assert_eq!(register(4, "ada@example.com").await, Outcome::DeadLettered);
    assert_eq!(register(5, "eve").await, Outcome::DeadLettered);
    assert_eq!(test.deliver("6", &json!({"id": 6})).await, Outcome::DeadLettered);
    let errors = Vec::from_iter(test.dead_letters().into_iter().map(|letter| letter.last_error.unwrap()));
    assert!(errors[0].contains("22021") && errors[1].contains("23505"), "{errors:?}");
    assert!(errors[2].contains("23514") && errors[3].contains("23502"), "{errors:?}");

    // The row that a foreign key refers to may still arrive.
    let foreign_key = "CREATE TABLE public.invited (id bigint PRIMARY KEY); \
        ALTER TABLE users ADD FOREIGN KEY (id) REFERENCES invited NOT VALID";
    pool.execute(foreign_key).await.unwrap();
    assert_eq!(register(7, "joe@example.com").await, Outcome::Retry);
    let ids: Vec<i64> = sqlx::query_scalar("SELECT id FROM users ORDER BY id").fetch_all(pool).await.unwrap();
    assert_eq!(ids, [1, 2]);
    database.remove().await;
}
