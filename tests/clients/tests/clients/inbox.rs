//! What the tests of the PostgreSQL inbox's clients share.

pub(crate) mod bad_data;
pub(crate) mod deadpool;
mod outage_test;
mod pool_options;
mod requests;
mod silence;
mod switching;
pub(crate) mod tx_pool;

use axum::Router;
use axum::routing::MethodRouter;
use einmal_app::api::Api;
use einmal_app::postgres::{Inbox, TxPool};
use einmal_app::{IntoHandler, Job, Message, Service};
use einmal_services::{address_or_skip, wait};
use einmal_test_support::service::{Collect, Running, TIMEOUT, jobs_with, listener, response, send, until};
use sqlx::{Connection, Executor, PgConnection, PgPool};

pub(crate) const DEADLOCK: &str = "DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$";
pub(crate) const DISCONNECT: &str = "SELECT pg_terminate_backend(pg_backend_pid())";
pub(crate) const BAD_VALUE: &str = "SELECT 'ada@example.com'::text::integer";

/// A database of its own with the table `ledger`, so that a test can use the default schema.
pub(crate) struct Database {
    pub(crate) url: String,
    /// Connections that the client under test does not share.
    pub(crate) observer: PgPool,
    name: String,
    server: PgConnection,
}

impl Database {
    pub(crate) async fn create() -> Option<Self> {
        let test = std::thread::current().name().unwrap_or("inbox").to_owned();
        let address = address_or_skip(einmal_services::Service::Postgres, &test)?;
        let name = format!("clients_{:x}", rand::random::<u64>());
        let mut server = PgConnection::connect(&address).await.unwrap();
        server.execute(&*format!("CREATE DATABASE {name}")).await.unwrap();
        let url = format!("{}/{name}", address.rsplit_once('/').unwrap().0);
        let observer = PgPool::connect(&url).await.unwrap();
        observer.execute("CREATE TABLE ledger (entry text)").await.unwrap();
        Some(Self { url, observer, name, server })
    }

    /// Returns the committed entries, and empties the ledger.
    pub(crate) async fn take_entries(&self) -> Vec<String> {
        let take = "WITH taken AS (DELETE FROM ledger RETURNING entry) SELECT entry FROM taken ORDER BY 1";
        sqlx::query_scalar(take).fetch_all(&self.observer).await.unwrap()
    }

    pub(crate) async fn until(&self, condition: &str) {
        let sql = format!("SELECT {condition}");
        let holds = async || sqlx::query_scalar(&sql).fetch_one(&self.observer).await.unwrap();
        wait::until_async(condition, TIMEOUT, holds).await;
    }

    pub(crate) async fn remove(mut self) {
        self.server.execute(&*format!("DROP DATABASE {} WITH (FORCE)", self.name)).await.unwrap();
    }
}

/// Runs a service in which `job` books its message ID, and `route` books "route". `pool` is the inbox's pool.
pub(crate) async fn assert_service_writes_once<P: TxPool>(
    database: &Database,
    inbox: Inbox<P>,
    pool: P,
    job: impl IntoHandler<Inbox<P>>,
    route: MethodRouter,
) {
    let (jobs, sent, (server, address)) = (jobs_with(&inbox, &[]).await, Collect::default(), listener());
    let service = Service::builder(inbox)
        .consume(jobs.clone(), job)
        .api_in_tx(Api::new(Router::new().route("/pay", route)).unscoped())
        .destination("out", sent.clone())
        .serve(server, Router::new());
    let (publisher, running) = (service.publisher(), Running::start(service));
    for _ in 0..2 {
        let (status, text) = response(send(address, "POST /pay", "Idempotency-Key: a\r\n").await).await;
        assert_eq!(status, 200, "{text}");
    }
    for name in ["dropped", "committed"] {
        let mut tx = pool.begin().await.unwrap();
        publisher.send_in(&mut tx, Message::to("out").json(name).unwrap()).await.unwrap();
        publisher.enqueue_in(&mut tx, &jobs, Job::new(name, "1")).await.unwrap();
        if name == "committed" {
            P::commit(tx).await.unwrap();
        }
    }
    database.until("EXISTS (SELECT FROM ledger WHERE entry = 'committed')").await;
    until("the message", || !sent.messages().is_empty()).await;
    running.stop().await.unwrap();
    assert_eq!(database.take_entries().await, ["committed", "route"]);
    let payloads = Vec::from_iter(sent.messages().iter().map(|message| message.payload().unwrap().to_vec()));
    assert_eq!(payloads, [b"\"committed\""]);
}
