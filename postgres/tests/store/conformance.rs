//! Runs the store conformance suite against a real PostgreSQL server.

use einmal_services::{Service, address_or_skip};

einmal_testkit::conformance!({
    let test = std::thread::current().name().unwrap_or("conformance").to_owned();
    if address_or_skip(Service::Postgres, &test).is_none() {
        return;
    }
    crate::common::PostgresHarness::default()
});
