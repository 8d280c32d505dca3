//! Follows the index: each example gets the same message twice from its sender, and handles it once.
//!
//! The Kafka examples have a fixed topic and group, so each gets a mock cluster of its own.

use std::net::TcpStream;
use std::process::Command;

use einmal_services::certificates::Certificates;
use einmal_services::postgres::{Cluster, Programs};
use einmal_services::{Service, address_or_skip, free_port};
use einmal_test_support::example::{Worker, program};
use rdkafka::mocking::MockCluster;
use rustix::process::Signal;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};
use tempfile::{TempDir, tempdir};

/// Starts an example, with its standard output in its log.
fn start(path: &str, folder: &TempDir, variables: &[(&str, &str)]) -> Worker {
    let mut command = program("sh");
    command.args(["-c", r#"exec "$0" >&2"#, path]).current_dir(folder).env("RUST_LOG", "info,einmal=debug");
    Worker::spawn(command.envs(variables.iter().copied()))
}

fn send(sender: &mut Command) -> String {
    let (code, output) = Worker::spawn(sender).wait_for_exit();
    assert_eq!(code, Some(0));
    output
}

/// Presses Ctrl-C once the example has logged `line`, and returns the whole log.
fn stop_after(mut example: Worker, line: &str) -> String {
    example.until(line, |example| example.has_logged(line));
    let log = example.log.clone();
    example.signal(Signal::INT);
    assert_eq!(example.wait_for_exit().0, Some(0));
    log.lock().unwrap().clone()
}

fn stop_after_duplicate(example: Worker) -> String {
    let log = stop_after(example, "duplicate; the stored outcome is replayed");
    assert!(log.contains("deliveries=2 succeeded=1 duplicates=1 dead_lettered=0"));
    log
}

#[test]
fn kafka_example_skips_the_duplicate() {
    let (kafka, folder) = (MockCluster::new(1).unwrap(), tempdir().unwrap());
    let variables = [("KAFKA_BROKERS", &*kafka.bootstrap_servers())];
    send(program(env!("CARGO_BIN_EXE_kafka_sender")).envs(variables));
    let log = stop_after_duplicate(start(env!("CARGO_BIN_EXE_kafka_consumer"), &folder, &variables));
    assert_eq!(log.matches("booked p1: 100 cents").count(), 1);
    assert!(log.contains("uses a store that other processes can't share"), "{log}");
}

#[tokio::test]
async fn inbox_example_creates_its_table_and_writes_one_row() {
    let Some(postgres) = address_or_skip(Service::Postgres, "inbox_example") else { return };
    let name = format!("inbox_{:08x}", rand::random::<u32>());
    let url = format!("{}/{name}", postgres.rsplit_once('/').unwrap().0);
    let mut admin = PgConnection::connect(&postgres).await.unwrap();
    admin.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.unwrap();

    let (kafka, folder) = (MockCluster::new(1).unwrap(), tempdir().unwrap());
    let variables = [("KAFKA_BROKERS", &*kafka.bootstrap_servers()), ("DATABASE_URL", &url)];
    send(program(env!("CARGO_BIN_EXE_kafka_sender")).envs(variables));
    stop_after_duplicate(start(env!("CARGO_BIN_EXE_inbox"), &folder, &variables));
    let mut db = PgConnection::connect(&url).await.unwrap();
    let rows: Vec<(i64, i64)> = sqlx::query_as("TABLE ledger").fetch_all(&mut db).await.unwrap();
    assert_eq!(rows, [(7, 100)]);
    admin.execute(AssertSqlSafe(format!("DROP DATABASE {name} WITH (FORCE)"))).await.unwrap();
}

#[tokio::test]
async fn inbox_example_encrypts_every_connection_if_the_server_offers_tls() {
    let Some(_) = address_or_skip(Service::Postgres, "inbox_example_with_tls") else { return };
    let (certificates, data) = (Certificates::new().unwrap(), einmal_services::server_folder().unwrap());
    let [_, certificate, key] = certificates.server_files();
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let server = Cluster::make(data.path()).unwrap().unwrap();
    std::fs::write(data.path().join("data/pg_hba.conf"), "hostssl all all 127.0.0.1/32 trust\n").unwrap();
    server
        .start(&["ssl=on", &format!("ssl_cert_file={certificate}"), &format!("ssl_key_file={key}")])
        .unwrap();

    let (kafka, folder) = (MockCluster::new(1).unwrap(), tempdir().unwrap());
    // The store spares itself TLS for `localhost`, but takes this spelling for another machine.
    let url = server.address().replace("127.0.0.1", "LOCALHOST");
    let variables = [("KAFKA_BROKERS", &*kafka.bootstrap_servers()), ("DATABASE_URL", &url)];
    send(program(env!("CARGO_BIN_EXE_kafka_sender")).envs(variables));
    stop_after_duplicate(start(env!("CARGO_BIN_EXE_inbox"), &folder, &variables));
}

#[tokio::test]
async fn rabbitmq_example_creates_its_queue_and_skips_the_duplicate() {
    let Some(broker) = address_or_skip(Service::RabbitMq, "rabbitmq_example") else { return };
    let (queue, folder) = (format!("payments-{:016x}", rand::random::<u64>()), tempdir().unwrap());
    let variables = [("AMQP_URL", &*broker), ("QUEUE", &queue)];
    let mut sender = program(env!("CARGO_BIN_EXE_rabbitmq_sender"));
    let too_early = sender.envs(variables).output().unwrap();
    assert!(String::from_utf8_lossy(&too_early.stderr).contains("start the example first"), "{too_early:?}");

    let mut example = start(env!("CARGO_BIN_EXE_rabbitmq_consumer"), &folder, &variables);
    example.until("the queue", |_| sender.output().unwrap().status.success());
    assert_eq!(stop_after_duplicate(example).matches("booked p1: 100 cents").count(), 1);

    let connection = lapin::Connection::connect(&broker, Default::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    for suffix in ["", ".dead-letter", ".delay-5000", ".delay-60000"] {
        channel.queue_delete(format!("{queue}{suffix}").into(), Default::default()).await.unwrap();
    }
}

#[test]
fn stripe_example_skips_the_duplicate_and_refuses_another_secret() {
    let (address, folder) = (format!("127.0.0.1:{}", free_port().unwrap()), tempdir().unwrap());
    let variables = [("LISTEN", &*address), ("STRIPE_WEBHOOK_SECRET", "whsec_test")];
    let mut example = start(env!("CARGO_BIN_EXE_stripe_webhook"), &folder, &variables);
    example.until("the server to listen", |_| TcpStream::connect(&address).is_ok());
    let mut sender = program(concat!(env!("CARGO_MANIFEST_DIR"), "/../stripe_webhook/send.sh"));
    assert_eq!(send(sender.envs(variables)), "sent evt_1: 200\n".repeat(2));
    assert_eq!(send(sender.env("STRIPE_WEBHOOK_SECRET", "another")), "sent evt_1: 401\n".repeat(2));
    let handled = "handled evt_1: payment_intent.succeeded";
    let log = stop_after(example, handled);
    assert_eq!(log.matches(handled).count(), 1);
    let summary = log.lines().find(|line| line.contains("/stripe has stopped")).unwrap();
    assert!(summary.contains("succeeded=1") && summary.contains("duplicates=1"), "{summary}");
}
