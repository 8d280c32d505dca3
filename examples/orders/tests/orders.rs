//! `orders` as a user runs it: several workers of both kinds on one PostgreSQL, killed in the middle.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test says what is wrong by failing"
)]

#[path = "../../tests/common/worker.rs"]
mod worker;

use std::process::{Child, Command, Stdio};

use einmal_services::{Service, address_or_skip};
use rustix::process::{Pid, Signal, kill_process};
use tokio_postgres::NoTls;
use worker::{produced, program, until};

const TEST: &str = "workers_that_are_killed_book_and_ship_each_order_once";

/// A program of `einmal-examples`. Its `orders` starts this package's, and so both are tested.
fn example(name: &str) -> Command {
    let path = std::path::Path::new(env!("CARGO_BIN_EXE_einmal-orders")).with_file_name(name);
    assert!(path.is_file(), "{name} is not built: test with --workspace");
    let mut command = program(path.to_str().unwrap());
    command.env_remove("CARGO");
    command
}

struct Shop {
    brokers: String,
    database: String,
    topic: String,
}

impl Shop {
    fn orders(&self, command: &str) -> Command {
        let mut orders = example("orders");
        orders.args(["--database", &self.database, "--lease", "2s", command]);
        if command == "book" {
            orders.args(["--brokers", &self.brokers, "--topic", &self.topic]);
        }
        orders
    }

    fn start(&self, command: &str) -> Child {
        self.orders(command).stdout(Stdio::null()).spawn().unwrap()
    }

    /// Orders and shipments, as `verify` says them.
    fn verified(&self) -> (u64, u64) {
        let output = self.orders("verify").output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
        let numbers: Vec<u64> = said.split(' ').filter_map(|word| word.parse().ok()).collect();
        (numbers[0], numbers[2])
    }
}

#[tokio::test]
async fn workers_that_are_killed_book_and_ship_each_order_once() {
    let Some(brokers) = address_or_skip(Service::Kafka, TEST) else { return };
    let Some(server) = address_or_skip(Service::Postgres, TEST) else { return };
    let name = format!("orders_{:016x}", rand::random::<u64>());
    let (client, connection) = tokio_postgres::connect(&server, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let (place, _) = server.rsplit_once('/').unwrap();
    let shop = Shop { brokers, database: format!("{place}/{name}"), topic: name.clone() };

    let mut produce = example("kafka_worker");
    produce.args(["produce", "--create", "--brokers", &shop.brokers, "--topic", &shop.topic, "--json"]);
    let bookings =
        produced(produce.args(["--count", "10000", "--repeats", "30"]))["bookings"].as_u64().unwrap();
    assert_eq!(bookings, 7_000);

    let mut workers = ["book", "book", "ship", "ship"].map(|command| (command, shop.start(command)));
    for (turn, enough) in (1..=4).map(|turn| (turn, turn * 1_000)) {
        until("shipments", || shop.verified().1 >= enough);
        let (command, worker) = &mut workers[usize::try_from(turn).unwrap() - 1];
        worker.kill().unwrap();
        worker.wait().unwrap();
        *worker = shop.start(command);
        assert!(shop.verified().1 < bookings, "nothing was left to do");
    }
    until("everything", || shop.verified() == (bookings, bookings));
    for (_, worker) in &mut workers {
        kill_process(Pid::from_child(worker), Signal::TERM).unwrap();
        assert!(worker.wait().unwrap().success());
    }
    assert_eq!(shop.verified(), (bookings, bookings));
    client.batch_execute(&format!("DROP DATABASE {name}")).await.unwrap();
}
