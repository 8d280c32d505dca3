//! The backend of a build service: an idempotent API on sqlx, two webhook receivers, jobs, and webhooks to customers.
//! Set `DATABASE_URL`, `STRIPE_SECRET` and `GITHUB_SECRET`, and use `cargo run -p einmal-sqlx-example --bin saas`.

use anyhow::{Context as _, Result};
use einmal_app::api::{self, Api, Out, Tx};
use einmal_app::axum::extract::{Extension, Request, State};
use einmal_app::axum::{Router, http::StatusCode, middleware::map_request_with_state, routing::post};
use einmal_app::postgres::Inbox;
use einmal_app::webhook::{self, Endpoint, EndpointsError, Provider, WebhookDestination, WebhookReceiver};
use einmal_app::{Job, Jobs, Json, Message, Publisher, Sender, Service, handler, store};
use serde_json::{Value, json};
use sqlx::{PgPool, PgTransaction, query, query_as, query_scalar};

type Db = PgTransaction<'static>;

#[derive(Clone)]
struct Tenant(String);

#[derive(Clone)]
struct App {
    pool: PgPool,
    builds: Jobs,
    publisher: Publisher<Inbox<PgPool>>,
}

/// An ordinary route, which sends a message in its own transaction.
async fn sign_up(app: State<App>, Json(form): Json<Value>) -> api::Result<String> {
    let field = |name| form.get(name).and_then(Value::as_str).ok_or(StatusCode::BAD_REQUEST);
    let [name, url, secret] = ["name", "url", "secret"].map(|name| field(name).map_err(api::Error::respond));
    let name = name?;
    let mut tx = app.pool.begin().await?;
    app.publisher.send_in(&mut tx, Message::to("customers").address(name).json("welcome")?).await?;
    let sql = "INSERT INTO tenants VALUES ($1, DEFAULT, 0, $2, $3) ON CONFLICT DO NOTHING RETURNING api_key";
    let key = query_scalar(sql).bind(name).bind(url?).bind(secret?).fetch_optional(&mut *tx).await?;
    let key = key.ok_or_else(|| api::Error::respond(StatusCode::CONFLICT))?;
    tx.commit().await?;
    Ok(key)
}

async fn authenticate(app: State<App>, mut request: Request) -> api::Result<Request> {
    let key = request.headers().get("api-key").and_then(|key| key.to_str().ok());
    let find = query_scalar("SELECT name FROM tenants WHERE api_key = $1").bind(key);
    let name = find.fetch_optional(&app.pool).await?;
    request.extensions_mut().insert(Tenant(name.ok_or(api::Error::respond(StatusCode::UNAUTHORIZED))?));
    Ok(request)
}

/// An idempotent route. Its 402 rolls back the build and the job.
async fn order(app: State<App>, me: Extension<Tenant>, out: Out, mut tx: Tx<Db>) -> api::Result<Json<i64>> {
    let Extension(Tenant(tenant)) = &me;
    let insert = query_scalar("INSERT INTO builds (tenant) VALUES ($1) RETURNING id").bind(tenant);
    let id: i64 = insert.fetch_one(&mut **tx).await?;
    out.send(app.builds.message(Job::json(id.to_string(), &id)?)?)?;
    let pay = query("UPDATE tenants SET credits = credits - 1 WHERE name = $1 AND credits > 0").bind(tenant);
    let has_paid = pay.execute(&mut **tx).await?.rows_affected() == 1;
    if has_paid { Ok(Json(id)) } else { Err(api::Error::respond(StatusCode::PAYMENT_REQUIRED)) }
}

async fn build(Json(id): Json<i64>, out: Sender, tx: &mut Db) -> Result<()> {
    let finish = query_scalar("UPDATE builds SET done = true WHERE id = $1 RETURNING tenant").bind(id);
    let tenant: String = finish.fetch_one(&mut **tx).await?;
    out.send(Message::to("customers").address(tenant).json(&json!({ "built": id }))?)?;
    Ok(())
}

async fn paid(Json(checkout): Json<Value>, tx: &mut Db) -> Result<()> {
    let field = |name| checkout.pointer("/data/object")?.get(name)?.as_str();
    let top_up = query("UPDATE tenants SET credits = credits + 10 WHERE name = $1 AND $2 = 'paid'");
    top_up.bind(field("client_reference_id")).bind(field("payment_status")).execute(&mut **tx).await?;
    Ok(())
}

async fn pushed(Json(push): Json<Value>, tx: &mut Db) -> Result<()> {
    let revision = push.get("after").and_then(Value::as_str);
    query("INSERT INTO pushes VALUES ($1)").bind(revision).execute(&mut **tx).await?;
    Ok(())
}

#[async_trait::async_trait]
impl webhook::Endpoints for App {
    async fn find(&self, tenant: &str) -> Result<Option<Endpoint>, EndpointsError> {
        let find =
            query_as("SELECT webhook_url, webhook_secret FROM tenants WHERE name = $1 AND NOT is_gone");
        let row: Option<(String, String)> = find.bind(tenant).fetch_optional(&self.pool).await?;
        Ok(row.map(|(url, secret)| Endpoint::new(url, [secret])).transpose()?)
    }

    async fn gone(&self, tenant: &str) -> Result<(), EndpointsError> {
        query("UPDATE tenants SET is_gone = true WHERE name = $1").bind(tenant).execute(&self.pool).await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let var = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
    let pool = PgPool::connect(&var("DATABASE_URL")?).await?;
    sqlx::raw_sql(include_str!("schema.sql")).execute(&pool).await?;
    let store = store::inbox(pool.clone()).await?;
    let service = Service::builder(store.clone());
    let app = App { pool, builds: Jobs::builder(store, "builds").build()?, publisher: service.publisher() };

    let api = Api::new(Router::new().route("/builds", post(order)).with_state(app.clone()))
        .scope(|request| request.extensions.get().map(|Tenant(name)| name.clone()))
        .layer(map_request_with_state(app.clone(), authenticate));
    let stripe = WebhookReceiver::builder(Provider::stripe([var("STRIPE_SECRET")?])?, "checkouts");
    let github = WebhookReceiver::builder(Provider::github([var("GITHUB_SECRET")?])?, "pushes");
    // Customers' URLs must be public. To try it locally, set `ALLOW_NETWORK=127.0.0.1`.
    let guard = var("ALLOW_NETWORK").iter().try_fold(Default::default(), webhook::AddressGuard::allow)?;
    let address = var("ADDRESS").unwrap_or_else(|_| "127.0.0.1:8080".to_owned());
    service
        .api_in_tx(api)
        .webhook("/hooks/stripe", stripe, handler(paid))
        .accept_webhook("/hooks/github", github, handler(pushed))
        .consume(&app.builds, handler(build))
        .destination("customers", WebhookDestination::to_endpoints(app.clone()).guard(guard).build()?)
        .serve(address, Router::new().route("/sign-up", post(sign_up)).with_state(app))
        .run()
        .await
}
