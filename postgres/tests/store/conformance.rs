//! Runs the store conformance suite against a real PostgreSQL server.

use einmal::TransactionalStore;
use einmal_postgres::{Isolation, PostgresStore};
use einmal_services::{Service, address_or_skip};

use crate::common::Schema;
use crate::common::drivers::{Driver, test_every_driver};

test_every_driver!(single_writes_conform_at_every_isolation_level);

async fn single_writes_conform_at_every_isolation_level<D: Driver>() {
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable] {
        let Some(schema) = Schema::create().await else { return };
        let store = PostgresStore::connect(schema.config().isolation(isolation).build().unwrap()).await;
        let store = D::wrap(store.unwrap(), schema.address()).await;
        assert!(store.single_write().is_some());
        einmal_testkit::conformance::single_write::check(&store).await;
    }
}

einmal_testkit::conformance!(
    {
        let test = std::thread::current().name().unwrap_or("conformance").to_owned();
        if address_or_skip(Service::Postgres, &test).is_none() {
            return;
        }
        crate::common::PostgresHarness::default()
    },
    without = [step_wall, hold_sync]
);
