//! A dedicated database on the shared server, for tests of settings and publications that affect a whole database.

use einmal_postgres::{PostgresConfig, PostgresConfigBuilder};
use einmal_services::{Service, address_or_skip};
use tokio_postgres::Client;

use super::connect;

/// Dropping it drops the database, and the role with the same name if the test created one.
pub(crate) struct Database {
    server: String,
    pub(crate) name: String,
    pub(crate) address: String,
}

impl Database {
    /// Returns `None` after the test was recorded as skipped.
    pub(crate) async fn create() -> Option<Self> {
        let test = std::thread::current().name().unwrap_or("postgres").to_owned();
        let (server, name) =
            (address_or_skip(Service::Postgres, &test)?, format!("d{:08x}", rand::random::<u32>()));
        connect(&server).await.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
        let address = format!("{}/{name}", server.rsplit_once('/').unwrap().0);
        Some(Self { server, name, address })
    }

    pub(crate) fn config(&self) -> PostgresConfigBuilder {
        PostgresConfig::builder(&self.address)
    }

    pub(crate) async fn client(&self) -> Client {
        connect(&self.address).await
    }

    /// Runs `sql`, with `@` replaced by the name of the database.
    pub(crate) async fn run(&self, sql: &str) {
        self.client().await.batch_execute(&sql.replace('@', &self.name)).await.unwrap();
    }

    /// Creates a role with the documented privileges and no others, and returns its configuration.
    pub(crate) async fn worker_role(&self) -> PostgresConfig {
        self.run(
            "CREATE ROLE @ LOGIN; GRANT USAGE ON SCHEMA einmal TO @;
             GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA einmal TO @;
             GRANT SELECT, USAGE, UPDATE ON ALL SEQUENCES IN SCHEMA einmal TO @",
        )
        .await;
        self.config().user(&self.name).build().unwrap()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let (server, name) = (self.server.clone(), self.name.clone());
        // Use a new thread, because the drop may happen inside the test's runtime.
        let dropped = std::thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let client = connect(&server).await;
                client.batch_execute(&format!("DROP DATABASE {name} WITH (FORCE)")).await.unwrap();
                client.batch_execute(&format!("DROP ROLE IF EXISTS {name}")).await.unwrap();
            });
        });
        let _ = dropped.join();
    }
}
