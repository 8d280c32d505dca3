//! What the acceptance tests of the recipes share: a database, a provider's server, Stripe's webhooks,
//! and a check of the log.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "tests report failures by panicking")]

use std::net::SocketAddr;

use einmal_services::proxy::Proxy;
use einmal_services::{Service, Url, address_or_skip};
use einmal_test_support::example::Worker;
use einmal_test_support::http::{Reply, post, send};
use hmac::{Hmac, KeyInit, Mac};
use sqlx::{AssertSqlSafe, Executor, PgPool};
use tokio::task::JoinHandle;

/// A database of its own on the shared PostgreSQL server.
#[derive(Debug)]
pub struct Database {
    /// The address for the program, which leads through `proxy`.
    pub url: String,
    /// Makes the database fail or hang for the program.
    pub proxy: Proxy,
    /// The test's own connections, which bypass `proxy`.
    pub pool: PgPool,
    name: String,
    server: PgPool,
}

impl Database {
    /// Creates the database. Returns `None`, which skips `test`, if there is no server.
    pub async fn create(test: &str) -> Option<Self> {
        let address = address_or_skip(Service::Postgres, test)?;
        let name = format!("recipe_{:016x}", rand::random::<u64>());
        let server = PgPool::connect(&address).await.unwrap();
        server.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.unwrap();
        let direct = format!("{}/{name}", address.rsplit_once('/').unwrap().0);
        let pool = PgPool::connect(&direct).await.unwrap();
        let Url { host, port, .. } = Url::parse(&direct).unwrap();
        let upstream = format!("{host}:{}", port.unwrap());
        let proxy = Proxy::start(&upstream).await.unwrap();
        let url = direct.replace(&upstream, &proxy.address().to_string());
        Some(Self { url, proxy, pool, name, server })
    }

    /// Returns the result of a query for one `bigint`.
    pub async fn number(&self, sql: &str) -> i64 {
        sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(&self.pool).await.unwrap()
    }

    /// Drops the database.
    pub async fn remove(self) {
        let sql = format!("DROP DATABASE {} WITH (FORCE)", self.name);
        self.server.execute(AssertSqlSafe(sql)).await.unwrap();
    }
}

/// Serves `routes` on a free loopback port until the test's runtime ends.
pub async fn serve(routes: axum::Router) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
    address
}

/// Signs `event` as Stripe does, and posts it to `/stripe`.
#[must_use]
pub fn send_stripe_event(address: SocketAddr, event: String, secret: &str) -> JoinHandle<Reply> {
    let time = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    mac.update(format!("{time}.{event}").as_bytes());
    let signature: String = mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    let mut request = post("/stripe", "unused", event);
    request.headers_mut().insert("stripe-signature", format!("t={time},v1={signature}").parse().unwrap());
    send(address, request)
}

/// Asserts that `program` has logged something, but no warning and no error.
#[track_caller]
pub fn assert_no_warnings(program: &Worker) {
    let log = program.log.lock().unwrap().clone();
    assert!(log.contains("INFO"), "the program does not log to its standard error");
    let is_warning = |line: &&str| line.contains("WARN") || line.contains("ERROR");
    // sqlx warns of a statement or a connection that is slow, which depends only on the load of the test's host.
    let is_slow = |line: &&str| line.contains("sqlx::") && line.contains("slow");
    let warnings: Vec<_> = log.lines().filter(is_warning).filter(|line| !is_slow(line)).collect();
    assert!(warnings.is_empty(), "{warnings:#?}");
}
