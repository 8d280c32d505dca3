//! Shared test helpers: a store in its own schema with a controllable clock, and the conformance harness.

pub(crate) mod database;
pub(crate) mod dedicated;
pub(crate) mod drivers;
pub(crate) mod imitations;
pub(crate) mod ledger;
pub(crate) mod pooler;
pub(crate) mod proxy;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Token};
use einmal::{DedupKey, DedupStore, DedupStoreExt, MessageId, Policy, Scope, StoreErrorKind};
use einmal_postgres::{PostgresConfig, PostgresConfigBuilder, PostgresStore, migrate};
use einmal_services::wait::until_async;
use einmal_services::{Service, address_or_skip};
use einmal_testkit::conformance::{Bounds, Harness};
use tokio_postgres::{Client, NoTls};

/// The deadline for conditions that tests wait for.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A schema with Einmal's tables and a clock that the test can advance. It is dropped with its last handle.
#[derive(Clone)]
pub(crate) struct Schema(Arc<SchemaGuard>);

struct SchemaGuard {
    address: String,
    schema: String,
}

impl Schema {
    /// Creates a schema on the shared test server. Returns `None` after the test was recorded as skipped.
    pub(crate) async fn create() -> Option<Self> {
        let test = std::thread::current().name().unwrap_or("postgres").to_owned();
        Some(Self::at(address_or_skip(Service::Postgres, &test)?).await)
    }

    /// Creates a schema on the server at `address`.
    pub(crate) async fn at(address: String) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        let schema =
            Self(Arc::new(SchemaGuard { address, schema: format!("t{}_{next}", std::process::id()) }));
        migrate(&schema.config().build().unwrap()).await.unwrap();
        schema
            .run(
                "CREATE TABLE @.ahead AS SELECT 0::bigint AS micros;
                 CREATE OR REPLACE FUNCTION @.now() RETURNS bigint LANGUAGE sql VOLATILE AS $$
                     SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint + (SELECT micros FROM @.ahead)
                 $$",
            )
            .await;
        schema
    }

    pub(crate) fn config(&self) -> PostgresConfigBuilder {
        let sign = if self.0.address.contains('?') { '&' } else { '?' };
        let address = format!("{}{sign}application_name={}", self.0.address, self.0.schema);
        PostgresConfig::builder(address).schema(&self.0.schema)
    }

    pub(crate) fn address(&self) -> &str {
        &self.0.address
    }

    /// Returns the configuration of a user whose own idle timeout is shorter than a handler's time limit.
    pub(crate) fn config_with_idle_timeout(&self, timeout: &str) -> PostgresConfigBuilder {
        let sign = if self.0.address.contains('?') { '&' } else { '?' };
        let options = format!("options=-c%20idle_in_transaction_session_timeout%3D{timeout}");
        self.config_at(&format!("{}{sign}application_name={}&{options}", self.0.address, self.0.schema))
    }

    /// Returns the configuration for this schema at another address.
    pub(crate) fn config_at(&self, address: &str) -> PostgresConfigBuilder {
        PostgresConfig::builder(address).schema(&self.0.schema)
    }

    /// Returns the configuration for this schema as another user.
    pub(crate) fn config_as(&self, user: &str) -> PostgresConfigBuilder {
        let Some((scheme, rest)) = self.0.address.split_once("://") else {
            panic!("the address is not a URL")
        };
        let location = rest.split_once('@').map_or(rest, |(_, location)| location);
        self.config_at(&format!("{scheme}://{user}@{location}"))
    }

    pub(crate) async fn store(&self) -> PostgresStore {
        PostgresStore::connect(self.config().build().unwrap()).await.unwrap()
    }

    pub(crate) async fn client(&self) -> Client {
        connect(&self.0.address).await
    }

    /// Returns `sql` with `@` replaced by the schema's name.
    pub(crate) fn sql(&self, sql: &str) -> String {
        sql.replace('@', &self.0.schema)
    }

    pub(crate) async fn run(&self, sql: &str) {
        self.run_as_is(&self.sql(sql)).await;
    }

    /// Returns the one text value that `sql` selects.
    pub(crate) async fn select_text(&self, sql: &str) -> String {
        self.client().await.query_one(&self.sql(sql), &[]).await.unwrap().get(0)
    }

    pub(crate) async fn run_as_is(&self, sql: &str) {
        self.client().await.batch_execute(sql).await.unwrap();
    }

    /// Terminates the connections of this schema's stores.
    pub(crate) async fn end_connections(&self) {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = '@'";
        self.run(sql).await;
    }

    pub(crate) async fn advance(&self, by: Duration) {
        self.run(&format!("UPDATE @.ahead SET micros = micros + {}", by.as_micros())).await;
    }
}

/// Returns a claim request for `id` under the default policy.
pub(crate) fn request(id: &str) -> ClaimRequest {
    ClaimRequest {
        key: DedupKey::new(Scope::new("scope").unwrap(), MessageId::new(id).unwrap()),
        token: Token::random(),
        fingerprint: None,
        rules: Policy::default().rules(),
        started: true,
        group: None,
    }
}

pub(crate) async fn claim(store: &impl DedupStore, id: &str) -> Claim {
    match store.claim(request(id)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

/// Returns the error message of a store that refuses to connect with `config`.
pub(crate) async fn connect_error(config: PostgresConfig) -> String {
    let error = PostgresStore::connect(config).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Misuse, "{error}");
    error.to_string()
}

/// Polls until `sql` returns a row.
pub(crate) async fn until_row(client: &Client, sql: &str) {
    until_async(sql, WAIT_TIMEOUT, async || !client.query(sql, &[]).await.unwrap().is_empty()).await;
}

pub(crate) async fn connect(address: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(address, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

impl Drop for SchemaGuard {
    fn drop(&mut self) {
        // Terminate open transactions first. A failing test cannot roll them back while its runtime is blocked here.
        let sql = "SELECT pg_terminate_backend(a.pid) FROM pg_stat_activity a WHERE a.state = 'idle in transaction' AND a.pid IN (
            SELECT l.pid FROM pg_locks l JOIN pg_class c ON c.oid = l.relation WHERE c.relnamespace = to_regnamespace('@')
        ) AND a.datname = current_database();
        DROP SCHEMA IF EXISTS @ CASCADE";
        let (address, sql) = (self.address.clone(), sql.replace('@', &self.schema));
        // Use a new thread, because the drop may happen inside the test's runtime.
        let gone = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { connect(&address).await.batch_execute(&sql).await.unwrap() });
        });
        let _ = gone.join();
    }
}

/// The harness for the conformance suites.
#[derive(Default)]
pub(crate) struct PostgresHarness {
    last: Mutex<Option<(Schema, Bounds)>>,
    opened: Mutex<Vec<PostgresStore>>,
    pooler: Option<pooler::Pooler>,
}

impl PostgresHarness {
    pub(crate) fn behind(pooler: pooler::Pooler) -> Self {
        Self { pooler: Some(pooler), ..Self::default() }
    }

    fn last(&self) -> (Schema, Bounds) {
        self.last.lock().unwrap().clone().unwrap()
    }

    async fn open_again(&self) -> PostgresStore {
        let (schema, bounds) = self.last();
        let config = match &self.pooler {
            Some(pooler) => schema.config_at(&pooler.address).pooler(true),
            None => schema.config(),
        };
        let config =
            config.max_keys(bounds.max_keys as u64).max_keys_per_scope(bounds.max_keys_per_scope as u64);
        let config = config.build().unwrap();
        migrate(&config).await.unwrap();
        let store = PostgresStore::connect(config).await.unwrap();
        self.opened.lock().unwrap().push(store.clone());
        store
    }
}

#[async_trait]
impl Harness for PostgresHarness {
    type Store = PostgresStore;

    async fn open(&self, bounds: Bounds) -> PostgresStore {
        let schema = Schema::create().await.unwrap();
        *self.last.lock().unwrap() = Some((schema, bounds));
        self.open_again().await
    }

    async fn advance(&self, by: Duration) {
        // Wait for calls whose futures were dropped, so that none of them runs after the clock has moved.
        let opened = self.opened.lock().unwrap().clone();
        for store in opened {
            store.rest().await;
        }
        self.last().0.advance(by).await;
    }

    fn lists(&self) -> bool {
        true
    }

    async fn reopen(&self, store: PostgresStore) -> Option<PostgresStore> {
        // The server finishes a call even if its process is gone. The suite reads several keys one after another, and
        // must not see a half-finished call.
        store.rest().await;
        Some(self.open_again().await)
    }

    async fn another(&self, _: &PostgresStore) -> Option<PostgresStore> {
        Some(self.open_again().await)
    }

    async fn damage(&self, _: &PostgresStore, key: &DedupKey) -> bool {
        let hex: String = key.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        self.last().0.run(&format!("UPDATE @.records SET state = 99 WHERE key = '\\x{hex}'")).await;
        true
    }
}
