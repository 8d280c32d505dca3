//! Runs `amqp_worker` as a child process, with a dedicated queue on a real RabbitMQ broker.

use std::cell::Cell;
use std::process::Command;

use einmal_services::{Service, address_or_skip};
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::worker::{Worker, produced, until};

pub(crate) const QUEUE_TYPES: [&str; 2] = ["quorum", "classic"];

pub(crate) fn program() -> Command {
    crate::worker::program(env!("CARGO_BIN_EXE_einmal-amqp-worker"))
}

/// A queue, and a directory for its worker's store.
pub(crate) struct Fixture {
    url: String,
    pub(crate) queue: String,
    queue_type: &'static str,
    pub(crate) folder: TempDir,
    /// The number of messages in the queue when the last worker was started.
    expected_messages: Cell<u64>,
    runtime: Runtime,
    connection: Connection,
}

impl Fixture {
    /// Returns `None` and skips the test if there is no broker. `produce` declares the queue.
    pub(crate) fn new(test: &str, queue_type: &'static str) -> Option<Self> {
        let url = address_or_skip(Service::RabbitMq, test)?;
        let queue = format!("amqp-worker-{:016x}", rand::random::<u64>());
        let runtime = Runtime::new().unwrap();
        let connection = runtime.block_on(Connection::connect(&url, ConnectionProperties::default()));
        let (connection, folder) = (connection.unwrap(), tempfile::tempdir().unwrap());
        Some(Self { url, queue, queue_type, folder, expected_messages: Cell::new(0), runtime, connection })
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn command(&self, command: &str) -> Command {
        let mut program = program();
        program.env("EINMAL_AMQP_URL", &self.url).env("EINMAL_DECLARE", self.queue_type);
        program.args([command, "--json", "--queue", &self.queue]);
        program
    }

    pub(crate) fn produce(&self, extra_args: &[&str]) -> Value {
        produced(self.command("produce").args(extra_args))
    }

    /// Starts `consume`. It writes a ledger unless `--inbox` is passed.
    pub(crate) fn start(&self, extra_args: &[&str]) -> Worker {
        self.until_no_consumer();
        self.expected_messages.set(self.queue_counts(&self.queue).0.into());
        let mut command = self.command("consume");
        command.args(["--metrics", "127.0.0.1:0", "--report-every", "1s", "--store", &self.path("store")]);
        if !extra_args.contains(&"--inbox") {
            command.args(["--ledger", &self.path("ledger")]);
        }
        Worker::spawn(command.args(extra_args))
    }

    /// Waits until the queue is empty and the worker has nothing in flight. Neither shows a message that is on its
    /// way from the broker, so the worker must also have finished as many messages as the queue initially had.
    pub(crate) fn until_queue_is_consumed(&self, worker: &mut Worker) {
        worker.until("the queue to be consumed", |worker| {
            let page = worker.metrics();
            page.finished_deliveries() >= self.expected_messages.get()
                && self.queue_counts(&self.queue).0 == 0
                && page.sum("einmal_in_flight", "") == 0
                && page.received() == page.finished_deliveries()
        });
    }

    /// Waits until the broker has noticed that a killed worker is gone, and has requeued its messages.
    fn until_no_consumer(&self) {
        until("the broker to drop the previous consumer", || self.queue_counts(&self.queue).1 == 0);
    }

    /// Returns a queue's numbers of ready messages and of consumers.
    pub(crate) fn queue_counts(&self, queue: &str) -> (u32, u32) {
        let inspect = async {
            let channel = self.connection.create_channel().await?;
            let options = QueueDeclareOptions::default().passive();
            let queue = channel.queue_declare(queue.into(), options, FieldTable::default()).await?;
            channel.close(200, "done".into()).await?;
            lapin::Result::Ok((queue.message_count(), queue.consumer_count()))
        };
        self.runtime.block_on(inspect).unwrap()
    }
}
