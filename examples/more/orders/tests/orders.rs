//! End-to-end test of `orders`, in which one worker of each kind is killed while it has work.

#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::process::{Child, Command, Stdio};

use einmal_services::{Service, address_or_skip};
use einmal_test_support::example as worker;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio_postgres::NoTls;
use worker::{produced, program, until};

const TEST: &str = "workers_that_are_killed_book_ship_and_notify_once_and_in_order";

/// Returns a command for a program of the package `einmal-examples`.
fn example(name: &str) -> Command {
    let path = std::path::Path::new(env!("CARGO_BIN_EXE_einmal-orders")).with_file_name(name);
    assert!(path.is_file(), "{name} is not built: test with --workspace");
    program(path.to_str().unwrap())
}

struct Shop {
    brokers: String,
    database: String,
    topic: String,
    amqp: String,
    folder: TempDir,
}

/// A worker process that is killed on drop, so that it does not outlive a failed test.
struct WorkerProcess(Child);

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Shop {
    fn orders(&self, command: &str) -> Command {
        let mut orders = program(env!("CARGO_BIN_EXE_einmal-orders"));
        orders.args(["--database", &self.database, "--lease", "6s", command]);
        orders.args(["--brokers", &self.brokers, "--amqp", &self.amqp]);
        match command {
            "book" => orders.args(["--topic", &self.topic, "--group", &self.topic]),
            "notify" => orders.arg("--store").arg(self.folder.path().join("store")),
            _ => &mut orders,
        };
        orders
    }

    fn start(&self, command: &str) -> WorkerProcess {
        let notices = || File::options().create(true).append(true).open(self.folder.path().join("notices"));
        let output = if command == "notify" { notices().unwrap().into() } else { Stdio::null() };
        WorkerProcess(self.orders(command).stdout(output).spawn().unwrap())
    }

    /// Returns the number of distinct notices. Checks that each account's notices are numbered from 1, in payment
    /// order.
    fn notices(&self) -> u64 {
        let text = std::fs::read_to_string(self.folder.path().join("notices")).unwrap();
        let (mut ids, mut last) = (HashSet::new(), HashMap::new());
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let Some((id, notice)) = line.split_once(" account ").filter(|(id, _)| ids.insert(*id)) else {
                continue;
            };
            // The numbers in a notice are the account, the parcel number and the offset.
            let numbers: Vec<i64> =
                notice.split([' ', ',', ':', '\n']).filter_map(|word| word.parse().ok()).collect();
            let (parcel, offset) = last.insert(numbers[0], (numbers[1], numbers[2])).unwrap_or((0, -1));
            assert!(
                numbers[1] == parcel + 1 && numbers[2] > offset,
                "{id}: {notice} after {parcel} of {offset}"
            );
        }
        ids.len() as u64
    }

    /// Returns the numbers of orders and shipments that `verify` prints.
    fn verified_counts(&self) -> (u64, u64) {
        let output = self.orders("verify").output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
        let numbers: Vec<u64> = stdout.split(' ').filter_map(|word| word.parse().ok()).collect();
        (numbers[0], numbers[2])
    }
}

#[tokio::test]
async fn workers_that_are_killed_book_ship_and_notify_once_and_in_order() {
    let Some(brokers) = address_or_skip(Service::Kafka, TEST) else { return };
    let Some(server) = address_or_skip(Service::Postgres, TEST) else { return };
    let Some(amqp) = address_or_skip(Service::RabbitMq, TEST) else { return };
    let name = format!("orders_{:016x}", rand::random::<u64>());
    let (client, connection) = tokio_postgres::connect(&server, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let (server_url, _) = server.rsplit_once('/').unwrap();
    let (database, folder) = (format!("{server_url}/{name}"), TempDir::new().unwrap());
    let shop = Shop { brokers, database, topic: name.clone(), amqp, folder };

    let mut produce = example("kafka_worker");
    produce.args(["produce", "--create", "--brokers", &shop.brokers, "--topic", &shop.topic, "--json"]);
    let bookings =
        produced(produce.args(["--count", "10000", "--repeats", "30"]))["bookings"].as_u64().unwrap();
    assert_eq!(bookings, 7_000);

    let mut workers =
        ["book", "ship", "notify", "book", "ship"].map(|command| (command, shop.start(command)));
    // Kill one worker of each kind while it has work.
    let processed_count = |command| match command {
        "book" => shop.verified_counts().0,
        "ship" => shop.verified_counts().1,
        _ => shop.notices(),
    };
    for (command, worker) in &mut workers[..3] {
        until(command, || processed_count(*command) >= 500);
        worker.0.kill().unwrap();
        worker.0.wait().unwrap();
        assert!(processed_count(*command) < bookings, "`{command}` finished before it was killed");
        *worker = shop.start(command);
    }
    until("all notices", || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        shop.notices() >= bookings
    });
    workers.iter().for_each(|(_, worker)| kill_process(Pid::from_child(&worker.0), Signal::TERM).unwrap());
    for (_, worker) in &mut workers {
        assert!(worker.0.wait().unwrap().success());
    }
    assert_eq!((shop.verified_counts(), shop.notices()), ((bookings, bookings), bookings));
    client.batch_execute(&format!("DROP DATABASE {name}")).await.unwrap();
}
