//! An actix-web application that credits Stripe payments with SeaORM, exactly once.
//!
//! Set `DATABASE_URL`, `STRIPE_WEBHOOK_SECRET` and `LISTEN`.
//!
//! ```toml
//! [dependencies]
//! actix-web = "4"
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", default-features = false, features = ["actix-web", "postgres-tls", "sea-orm-1", "webhook"] }
//! sea-orm = { version = "1", features = ["runtime-tokio-rustls", "sqlx-postgres"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = "0.3"
//! ```

use std::env::var;

use actix_web::error::ErrorInternalServerError;
use actix_web::{App, HttpServer, web};
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{Json, Service, actix_route, handler, store};
use sea_orm::{ConnectionTrait, Database, DatabaseTransaction, DbBackend, DbConn, DbErr, Statement};
use serde_json::Value;

async fn credit(db: &impl ConnectionTrait, event: &Value) -> Result<(), DbErr> {
    if event["type"] == "payment_intent.succeeded"
        && let Some(payment) = event.pointer("/data/object")
    {
        let id = payment["id"].as_str();
        let customer = payment["customer"].as_str();
        let values = [id.into(), customer.into(), payment["amount"].as_i64().into()];
        let sql = "INSERT INTO credits VALUES ($1, $2, $3)";
        db.execute(Statement::from_sql_and_values(DbBackend::Postgres, sql, values)).await?;
    }
    Ok(())
}

// Write through `tx`, not the pool: only `tx` is committed together with the message's ID.
// Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
async fn on_event(Json(event): Json<Value>, tx: &mut DatabaseTransaction) -> anyhow::Result<()> {
    Ok(credit(tx, &event).await?)
}

async fn balance(customer: web::Path<String>, db: web::Data<DbConn>) -> actix_web::Result<String> {
    let sql = "SELECT sum(cents)::bigint FROM credits WHERE customer = $1";
    let query = Statement::from_sql_and_values(DbBackend::Postgres, sql, [customer.as_str().into()]);
    let row = db.query_one(query).await.map_err(ErrorInternalServerError)?;
    Ok(row.and_then(|row| row.try_get_by_index::<i64>(0).ok()).unwrap_or(0).to_string())
}

// Under `#[actix_web::main]`, all of Einmal's handlers would share one thread.
#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let db = Database::connect(var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS public.credits (payment text, customer text, cents bigint)";
    db.execute_unprepared(schema).await?;
    let stripe = WebhookReceiver::builder(Provider::stripe([var("STRIPE_WEBHOOK_SECRET")?])?, "credits");
    let service = Service::builder(store::inbox(db.clone()).await?);
    let (einmal, running) = service.webhook("/stripe", stripe, handler(on_event)).start().await?;
    let server = HttpServer::new(move || {
        App::new()
            .app_data(web::Data::new(db.clone()))
            .route("/balances/{customer}", web::get().to(balance))
            .route("/stripe", actix_route(einmal.routes()))
    });
    running.run_until(server.bind(var("LISTEN")?)?.run()).await??;
    Ok(())
}
