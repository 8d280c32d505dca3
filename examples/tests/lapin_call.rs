//! The lapin loop around `Idempotent::call`, with kills, duplicates and messages that fail.

use std::time::Duration;

use einmal_app::{Idempotent, store};
use einmal_services::wait::until_async;
use einmal_services::{Service::RabbitMq, address_or_skip};
use einmal_test_support::example::{Worker, program};
use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::types::AMQPValue;
use lapin::{Connection, ConnectionProperties};

const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn loop_survives_kills_skips_duplicates_and_dead_letters_a_failing_payment() {
    let Some(broker) = address_or_skip(RabbitMq, "lapin_call") else { return };
    let queue = &*format!("charges-{:016x}", rand::random::<u64>());
    let dead = &*format!("{queue}.dead");
    let connection = Connection::connect(&broker, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let send = async |body: &str| {
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties).await.unwrap();
    };
    // Returns the numbers of consumers and of ready messages. Asking for a missing queue closes the channel.
    let counts = async || {
        let passive = QueueDeclareOptions { passive: true, ..Default::default() };
        let channel = connection.create_channel().await.unwrap();
        let found = channel.queue_declare(queue.into(), passive, Default::default()).await.ok()?;
        channel.close(200, "done".into()).await.unwrap();
        Some((found.consumer_count(), found.message_count()))
    };
    let (folder, mut command) = (tempfile::tempdir().unwrap(), program(env!("CARGO_BIN_EXE_lapin_call")));
    command.current_dir(&folder).env("AMQP_URL", &broker).env("QUEUE", queue).env("MAX_ATTEMPTS", "2");
    let log = folder.path().join("charges.log");
    let charges = || std::fs::read_to_string(&log).unwrap_or_default();
    let (first, second) = (r#"{"id": "p1", "cents": 100}"#, r#"{"id": "p2", "cents": 200}"#);

    // The example can't decode this result, so the payment's duplicate gets `AlreadyDone`.
    let done = r#"{"id": "p0", "cents": 50}"#;
    let store = store::sled(folder.path().join("charges-store")).await.unwrap();
    let once = Idempotent::scoped(store.clone(), "charges").unwrap();
    once.call("p0", done, || std::future::ready(anyhow::Ok(50_u32))).await.unwrap();
    store.close().await.unwrap();

    // Opening a pipe that nobody reads blocks, so the kill hits the middle of the work.
    assert!(std::process::Command::new("mkfifo").arg(&log).status().unwrap().success());
    let mut worker = Worker::spawn(&mut command);
    until_async("the consumer", TIMEOUT, async || counts().await == Some((1, 0))).await;
    send(first).await;
    worker.until("the work", |worker| worker.has_logged("charging p1"));
    drop(worker);
    until_async("the requeue", TIMEOUT, async || counts().await == Some((0, 1))).await;
    std::fs::remove_file(&log).unwrap();

    // The loop is sequential, so the earlier messages are settled when it logs the one without an ID.
    let (invalid, reused, failing) = ("no JSON", r#"{"id": "p1", "cents": 1}"#, r#"{"id": "p3"}"#);
    let mut dead_letters = Vec::new();
    let mut until_dead_letters = async |count: usize| {
        until_async("the dead letters", TIMEOUT, async || {
            let delivery = channel.basic_get(dead.into(), BasicGetOptions { no_ack: true }).await.unwrap();
            dead_letters
                .extend(delivery.map(|delivery| String::from_utf8_lossy(&delivery.data).into_owned()));
            dead_letters.len() == count
        })
        .await;
    };
    let worker = Worker::spawn(&mut command);
    send(first).await;
    send(done).await;
    send(invalid).await;
    until_dead_letters(1).await;
    assert_eq!(charges(), "p1 100\n");
    drop(worker);
    until_async("the disconnect", TIMEOUT, async || counts().await == Some((0, 0))).await;

    let mut worker = Worker::spawn(&mut command);
    for body in [failing, first, reused, second] {
        send(body).await;
    }
    until_dead_letters(3).await;
    dead_letters.sort();
    assert_eq!(dead_letters, [invalid, reused, failing]);
    worker.until("the second payment", |_| charges().contains("p2"));
    assert_eq!(charges(), "p1 100\np2 200\n");
    worker.until("the log", |worker| worker.has_logged(r#"dead-lettering "p3": the work failed"#));
    assert_eq!(worker.log.lock().unwrap().matches("requeueing").count(), 1);

    drop(worker);
    channel.queue_delete(queue.into(), Default::default()).await.unwrap();
    channel.queue_delete(dead.into(), Default::default()).await.unwrap();
    channel.exchange_delete(dead.into(), Default::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn payment_beyond_the_delivery_limit_of_a_quorum_queue_reaches_the_dead_letter_queue() {
    let Some(broker) = address_or_skip(RabbitMq, "lapin_call") else { return };
    let queue = &*format!("charges-{:016x}", rand::random::<u64>());
    let dead = &*format!("{queue}.dead");
    let connection = Connection::connect(&broker, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let send = async |body: &str| {
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties).await.unwrap();
    };
    let folder = tempfile::tempdir().unwrap();
    let mut command = program(env!("CARGO_BIN_EXE_lapin_call"));
    command.current_dir(&folder).env("AMQP_URL", &broker).env("QUEUE", queue).env("DELIVERY_LIMIT", "1");
    let failing = r#"{"id": "p1"}"#;

    let mut worker = Worker::spawn(&mut command);
    until_async("the consumer", TIMEOUT, async || {
        // Asking for a missing queue closes the channel.
        let channel = connection.create_channel().await.unwrap();
        let passive = QueueDeclareOptions { passive: true, ..Default::default() };
        let found = channel.queue_declare(queue.into(), passive, Default::default()).await;
        let _ = channel.close(200, "done".into()).await;
        found.is_ok_and(|found| found.consumer_count() == 1)
    })
    .await;
    send(failing).await;
    worker.until("the first failure", |worker| worker.has_logged("requeueing"));
    // The kill uses up the only redelivery, so the next requeue exceeds the limit.
    drop(worker);

    let mut worker = Worker::spawn(&mut command);
    let mut dead_letter = None;
    until_async("the dead letter", TIMEOUT, async || {
        dead_letter = channel.basic_get(dead.into(), BasicGetOptions { no_ack: true }).await.unwrap();
        dead_letter.is_some()
    })
    .await;
    let dead_letter = dead_letter.unwrap();
    assert_eq!(dead_letter.data, failing.as_bytes());
    let headers = dead_letter.properties.headers().as_ref().unwrap().inner();
    assert_eq!(headers.get("x-first-death-reason"), Some(&AMQPValue::LongString("delivery_limit".into())));

    send(r#"{"id": "p2", "cents": 200}"#).await;
    let log = folder.path().join("charges.log");
    worker.until("the next payment", |_| std::fs::read_to_string(&log).is_ok_and(|log| log == "p2 200\n"));

    drop(worker);
    channel.queue_delete(queue.into(), Default::default()).await.unwrap();
    channel.queue_delete(dead.into(), Default::default()).await.unwrap();
    channel.exchange_delete(dead.into(), Default::default()).await.unwrap();
}
