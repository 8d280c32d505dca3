//! End-to-end tests of the sqlx examples against real Kafka and PostgreSQL servers.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod saas;

use einmal_services::{Service, address_or_skip};
use einmal_test_support::example as worker;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::PgPool;
use worker::{produced, program, until};

const EXAMPLE: &str = env!("CARGO_BIN_EXE_einmal-sqlx-example");

#[test]
fn each_payment_is_added_once() {
    let Some(brokers) = address_or_skip(Service::Kafka, "each_payment_is_added_once") else { return };
    let Some(server) = address_or_skip(Service::Postgres, "each_payment_is_added_once") else { return };
    let (runtime, name) =
        (tokio::runtime::Runtime::new().unwrap(), format!("sqlx_{:08x}", rand::random::<u32>()));
    let query = |address: &str, sql: &str| {
        runtime.block_on(async {
            sqlx::query_scalar::<_, i64>(sql).fetch_optional(&PgPool::connect(address).await?).await
        })
    };
    query(&server, &format!("CREATE DATABASE {name}")).unwrap();
    let database = format!("{}/{name}", server.rsplit_once('/').unwrap().0);
    let mut produce = program(std::path::Path::new(EXAMPLE).with_file_name("kafka_worker").to_str().unwrap());
    produce.args(["produce", "--create", "--brokers", &brokers, "--topic", &name, "--json"]);
    let bookings = produced(produce.args(["--count", "300", "--repeats", "30"]))["bookings"].as_i64();

    let settings = [("EINMAL_KAFKA_BROKERS", &brokers), ("EINMAL_POSTGRES_URL", &database)];
    let mut example = program(EXAMPLE).arg(&name).envs(settings).spawn().unwrap();
    until("all outcomes", || {
        // State 4 means completed.
        query(&database, "SELECT count(*) FROM einmal.records WHERE state = 4").ok() == Some(bookings)
    });
    kill_process(Pid::from_child(&example), Signal::INT).unwrap();
    assert!(example.wait().unwrap().success());
    assert_eq!(query(&database, "SELECT sum(payments)::int8 FROM public.balances").unwrap(), bookings);
    query(&server, &format!("DROP DATABASE {name} WITH (FORCE)")).unwrap();
}
