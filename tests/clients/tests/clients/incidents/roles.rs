//! Tests the error of an inbox handler that returns in a tenant's role, for each statement that can then be refused.

use einmal::{DedupStore, InboxMode, Run};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, Message, Sender, handler, store};
use einmal_postgres::PostgresTx;
use sqlx::{PgPool, PgTransaction};

use crate::inbox::Database;

const SWITCH: &str = "SET LOCAL ROLE pg_monitor";

fn send_if(sends: bool, out: &Sender) -> anyhow::Result<()> {
    if sends {
        out.send(Message::to("out").json(&1)?)?;
    }
    Ok(())
}

async fn assert_explained<S: DedupStore + Clone>(client: &str, test: Harness<S, impl Run>) {
    for sends in [false, true] {
        let id = format!("{client}-{sends}");
        let (outcome, error) = (test.deliver(&id, &sends).await, test.last_error().unwrap_or_default());
        assert!(
            outcome == Outcome::Retry && error.contains("`SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE`"),
            "{id}: {outcome:?}, {error}"
        );
        // A grant on the queue's tables would show this role the payloads of all tenants.
        assert!(!error.contains("GRANT"), "{id}: {error}");
    }
}

#[tokio::test]
async fn role_without_access_to_the_store_is_explained() {
    async fn built_in(Json(sends): Json<bool>, out: Sender, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute(SWITCH, &[]).await?;
        send_if(sends, &out)
    }
    async fn own_pool(
        Json(sends): Json<bool>,
        out: Sender,
        tx: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        sqlx::query(SWITCH).execute(&mut **tx).await?;
        send_if(sends, &out)
    }
    let Some(database) = Database::create().await else { return };
    let inbox = store::inbox(PgPool::connect(&database.url).await.unwrap()).await.unwrap();
    for mode in [InboxMode::SingleWrite, InboxMode::ClaimFirst] {
        let test = Harness::with_store(inbox.store().clone(), handler(built_in)).destination("out");
        assert_explained(&format!("built-in-{mode:?}"), test.settings(|all| all.inbox_mode(mode))).await;
        let test = Harness::with_store(inbox.clone(), handler(own_pool)).destination("out");
        assert_explained(&format!("sqlx-{mode:?}"), test.settings(|all| all.inbox_mode(mode))).await;
    }
    database.remove().await;
}

#[tokio::test]
async fn advised_ending_runs_a_deferred_trigger_in_the_tenants_role() {
    const SETUP: &str = "CREATE TABLE imports (ending text, trigger_role text); GRANT ALL ON imports TO pg_monitor;
        CREATE FUNCTION note_role() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            UPDATE imports SET trigger_role = current_user WHERE ending = NEW.ending; RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON imports INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_role()";
    async fn import(Json(ending): Json<String>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute(SWITCH, &[]).await?;
        tx.execute("INSERT INTO imports VALUES ($1)", &[&ending]).await?;
        Ok(tx.client().batch_execute(&ending).await?)
    }
    let Some(database) = Database::create().await else { return };
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::raw_sql(SETUP).execute(&pool).await.unwrap();
    let inbox = store::inbox(pool.clone()).await.unwrap();
    let test = Harness::with_store(inbox.store().clone(), handler(import));
    assert_eq!(test.deliver("a", &"SET CONSTRAINTS ALL IMMEDIATE; RESET ROLE").await, Outcome::Handled);
    let role: String = sqlx::query_scalar("SELECT trigger_role FROM imports").fetch_one(&pool).await.unwrap();
    assert_eq!(role, "pg_monitor");
    database.remove().await;
}
