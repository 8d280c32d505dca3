//! A transaction that middleware, `prepare` or a request precedes sees what that code has done, although the commits of
//! a busy consumer pass their connections on.

use std::time::SystemTime;

use axum::body::Body;
use axum::routing::post;
use einmal::{Context, IdSource, Identify};
use einmal_app::api::{self, Api, Tx};
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::postgres::{Inbox, PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{Consumer, HandlerError, Kafka, KafkaTopics, Prepared, Service, handler};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip};
use einmal_tests::kafka::Topic;
use futures_util::StreamExt;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgConnection, PgPool, PgTransaction};
use tower::ServiceExt;

use crate::common::TIMEOUT;

const MESSAGES: usize = 200;
const TABLE: &str = "CREATE TABLE seen (is_right boolean)";
const CHECK_TENANT: &str = "INSERT INTO seen VALUES (current_setting('app.tenant', true) = $1)";
const CHECK_TIME: &str = "INSERT INTO seen VALUES (now() >= to_timestamp($1))";

tokio::task_local!(static TENANT: String);

struct Rig {
    schema: String,
    store: PostgresStore,
    pool: PgPool,
    topic: Topic,
}

impl Rig {
    async fn new() -> Option<Self> {
        let url = address_or_skip(Server::Postgres, "code_before_tx")?;
        let topic = Topic::for_test("code_before_tx", 2, &[]).await.unwrap()?;
        topic.produce(0..MESSAGES).unwrap();
        let schema = format!("before_tx_{:08x}", rand::random::<u32>());
        let url =
            format!("{url}{}options=-c%20search_path%3D{schema}", if url.contains('?') { '&' } else { '?' });
        let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
        let store = PostgresStore::migrate_and_connect(config).await.unwrap();
        let pool = PgPoolOptions::new()
            .max_connections(4)
            .after_connect(|connection, _| Box::pin(set_tenant(connection)))
            .before_acquire(|connection, _| Box::pin(async { set_tenant(connection).await.map(|()| true) }));
        let pool = pool.connect(&url).await.unwrap();
        pool.execute(TABLE).await.unwrap();
        Some(Self { schema, store, pool, topic })
    }

    fn consumer(&self, name: &str) -> Consumer<KafkaTopics> {
        let group = format!("{}-{name}", self.topic.name);
        let consumer = Kafka::new(&self.topic.brokers).subscribe(&self.topic.name, &group);
        consumer.identify(Identify::new([IdSource::Position]))
    }

    async fn service(&self) -> Service<Inbox<PgPool>> {
        Service::builder(Inbox::new(self.store.clone(), self.pool.clone()).await.unwrap())
    }

    /// Waits for `count` checks, and returns how many of them have failed.
    async fn wrong_of(&self, count: usize) -> i64 {
        let select = async |sql| sqlx::query_scalar::<_, i64>(sql).fetch_one(&self.pool).await.unwrap();
        let is_done = async || usize::try_from(select("SELECT count(*) FROM seen").await) == Ok(count);
        until_async("the checks", TIMEOUT, is_done).await;
        select("SELECT count(*) FROM seen WHERE is_right IS NOT TRUE").await
    }

    async fn remove(self) {
        self.pool.execute(drop_schema_sql(&self.schema).as_str()).await.unwrap();
    }
}

/// This hook runs no SQL for the inbox's probe, which has no tenant.
async fn set_tenant(connection: &mut PgConnection) -> sqlx::Result<()> {
    let Ok(tenant) = TENANT.try_with(String::clone) else { return Ok(()) };
    sqlx::query("SELECT set_config('app.tenant', $1, false)").bind(tenant).execute(connection).await.map(drop)
}

async fn check_tenant(tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    sqlx::query(CHECK_TENANT).bind(TENANT.get()).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::test]
async fn pool_hook_sees_the_tenant_of_middleware_and_of_requests() {
    async fn with_tenant(request: Request<'_>) -> Result<Response, HandlerError> {
        TENANT.scope(request.contexts()[0].key().to_string(), request.run()).await
    }
    async fn plain(tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        sqlx::query("INSERT INTO seen VALUES (true)").execute(&mut **tx).await?;
        Ok(())
    }
    async fn route(mut tx: Tx<PgTransaction<'static>>) -> api::Result {
        Ok(check_tenant(&mut tx).await?)
    }
    async fn authenticate(
        request: axum::extract::Request,
        next: axum::middleware::Next,
    ) -> axum::response::Response {
        let tenant = request.headers()["idempotency-key"].to_str().unwrap().to_owned();
        TENANT.scope(tenant, next.run(request)).await
    }
    let Some(rig) = Rig::new().await else { return };
    let routes = axum::Router::new().route("/", post(route)).layer(axum::middleware::from_fn(authenticate));
    let service = (rig.service().await)
        .consume(rig.consumer("plain"), handler(plain))
        .consume(rig.consumer("tenants"), handler(check_tenant).layer(from_fn(with_tenant)))
        .api_in_tx(Api::new(routes).unscoped());
    let (service, running) = service.start().await.unwrap();
    let routes: axum::Router = service.routes();
    let call = async |number: usize| {
        let request = http::Request::post("/").header("idempotency-key", number).body(Body::empty()).unwrap();
        assert!(routes.clone().oneshot(request).await.unwrap().status().is_success());
    };
    futures_util::stream::iter(0..MESSAGES).for_each_concurrent(8, call).await;
    assert_eq!(rig.wrong_of(3 * MESSAGES).await, 0);
    running.run_until(async {}).await.unwrap();
    rig.remove().await;
}

async fn read_time(_: Context) -> anyhow::Result<f64> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64())
}

#[tokio::test]
async fn now_is_not_from_before_prepare_with_sqlx() {
    async fn check(Prepared(time): Prepared<f64>, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
        sqlx::query(CHECK_TIME).bind(time).execute(&mut **tx).await?;
        Ok(())
    }
    let Some(rig) = Rig::new().await else { return };
    let service = rig.service().await.consume(rig.consumer("prepared"), handler(check).prepare(read_time));
    let (_service, running) = service.start().await.unwrap();
    assert_eq!(running.run_until(rig.wrong_of(MESSAGES)).await.unwrap(), 0);
    rig.remove().await;
}

#[tokio::test]
async fn now_is_not_from_before_prepare_with_the_built_in_client() {
    async fn check(Prepared(time): Prepared<f64>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute(CHECK_TIME, &[&time]).await?;
        Ok(())
    }
    let Some(rig) = Rig::new().await else { return };
    let service = Service::builder(rig.store.clone());
    let service = service.consume(rig.consumer("prepared"), handler(check).prepare(read_time));
    let (_service, running) = service.start().await.unwrap();
    assert_eq!(running.run_until(rig.wrong_of(MESSAGES)).await.unwrap(), 0);
    rig.remove().await;
}
