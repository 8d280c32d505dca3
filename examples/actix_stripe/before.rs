//! An actix-web application that credits Stripe payments with SeaORM, without Einmal. A redelivery credits twice.
//!
//! Set `DATABASE_URL`, `STRIPE_WEBHOOK_SECRET` and `LISTEN`.

use std::env::var;

use actix_web::error::{ErrorInternalServerError, ErrorUnauthorized};
use actix_web::{App, HttpRequest, HttpServer, web};
use hmac::{Hmac, KeyInit, Mac};
use sea_orm::{ConnectionTrait, Database, DbBackend, DbConn, DbErr, Statement};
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

fn verify(request: &HttpRequest, body: &[u8]) -> Option<()> {
    let header = request.headers().get("stripe-signature")?.to_str().ok()?;
    let field = |name| header.split(',').find_map(|field| field.strip_prefix(name));
    let time = field("t=")?;
    let hex = field("v1=")?;
    let secret = var("STRIPE_WEBHOOK_SECRET").ok()?;
    let bytes = (0..64).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes()).ok()?;
    mac.update(&[time.as_bytes(), b".", body].concat());
    mac.verify_slice(&bytes.collect::<Option<Vec<_>>>()?).ok()?;
    (std::time::UNIX_EPOCH.elapsed().ok()?.as_secs().abs_diff(time.parse().ok()?) <= 300).then_some(())
}

async fn on_event(
    request: HttpRequest,
    body: web::Bytes,
    db: web::Data<DbConn>,
) -> actix_web::Result<String> {
    verify(&request, &body).ok_or_else(|| ErrorUnauthorized("invalid signature"))?;
    credit(db.get_ref(), &serde_json::from_slice(&body)?).await.map_err(ErrorInternalServerError)?;
    Ok(String::new())
}

async fn balance(customer: web::Path<String>, db: web::Data<DbConn>) -> actix_web::Result<String> {
    let sql = "SELECT sum(cents)::bigint FROM credits WHERE customer = $1";
    let query = Statement::from_sql_and_values(DbBackend::Postgres, sql, [customer.as_str().into()]);
    let row = db.query_one(query).await.map_err(ErrorInternalServerError)?;
    Ok(row.and_then(|row| row.try_get_by_index::<i64>(0).ok()).unwrap_or(0).to_string())
}

#[actix_web::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let db = Database::connect(var("DATABASE_URL")?).await?;
    let schema = "CREATE TABLE IF NOT EXISTS public.credits (payment text, customer text, cents bigint)";
    db.execute_unprepared(schema).await?;
    let server = HttpServer::new(move || {
        App::new()
            .app_data(web::Data::new(db.clone()))
            .route("/balances/{customer}", web::get().to(balance))
            .route("/stripe", web::post().to(on_event))
    });
    server.bind(var("LISTEN")?)?.run().await?;
    Ok(())
}
