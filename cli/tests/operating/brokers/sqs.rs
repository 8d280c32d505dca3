//! `einmal collect sqs` and `einmal doctor sqs`, on ElasticMQ.

use std::time::Duration;

use einmal_app::{Plain, Service, Sqs};
use einmal_services::sqs::{Queue, environment};
use einmal_services::wait::until_async;
use tokio_util::sync::CancellationToken;

use super::fixture::{Fixture, assert_fails};
use crate::doctor::doctor;
use crate::harness::{TIMEOUT, id};

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_of_a_service_and_of_sqs_are_collected_and_redriven_once() {
    let Some(queue) = Queue::for_test("collect", false).await else { return };
    let (dead, fixture, stop) = (queue.dead_letters().await, Fixture::new().await, CancellationToken::new());
    queue.publish([(id(0), String::new(), "{}".to_owned())]).await;
    // A message that a redrive policy moves has none of Einmal's attributes.
    dead.publish([(id(1), String::new(), "{}".to_owned())]).await;
    let consumer =
        Sqs::new(queue.client.clone()).subscribe(&queue.url, "ledger").dead_letter_queue(&dead.name);
    let consumer = consumer.configure_client(|config| config.wait_time(Duration::from_secs(1)));
    let service =
        Service::builder(fixture.store.clone()).consume(consumer, Plain(fixture.handler.as_handler()));
    let service = tokio::spawn(service.run_until(stop.clone().cancelled_owned()));
    until_async("the dead letter", TIMEOUT, async || queue.count().await == 0).await;

    let collect = |arguments: &[&str]| {
        fixture
            .einmal(&["collect", "sqs"])
            .args(arguments)
            .envs(environment(&queue.endpoint))
            .output()
            .unwrap()
    };
    assert_fails(&collect(&[&queue.name, "--yes"]), 2, "--any-queue");
    assert_fails(&collect(&["typo-dead-letter"]), 2, "does not exist");
    assert_fails(&collect(&[&dead.url.replace("//", "//app:hunter2@")]), 2, "a queue's URL");
    assert_fails(&collect(&[&dead.name]), 2, "pass --yes");
    assert_eq!(dead.count().await, 2);
    assert_fails(&collect(&[&dead.url, "--yes"]), 2, "names no scope");
    let output = collect(&[&dead.url, "--scope", "ledger", "--yes"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(dead.count().await, 0);
    fixture.fix_and_redrive(2).await;
    stop.cancel();
    service.await.unwrap().unwrap();
}

#[tokio::test]
async fn doctor_compares_the_queue_with_the_workers_settings_and_takes_no_message() {
    let Some(queue) = Queue::for_test("doctor", false).await else { return };
    let (name, dead) = (&*queue.name, queue.dead_letters().await.name);
    queue.publish([(id(0), String::new(), "{}".to_owned())]).await;
    let run_at = |endpoint: &str, arguments: &[&str], code| {
        let variables = environment(endpoint);
        let variables: Vec<_> = variables.iter().map(|(name, value)| (*name, &**value)).collect();
        doctor(&[&["sqs", "--strict"], arguments].concat(), &variables, code)
    };
    let run = |arguments: &[&str], code| run_at(&queue.endpoint, arguments, code);
    run(&[&queue.url, "--dead-letter-queue", &dead], 0);
    assert!(run(&["typo"], 1).contains("does not exist"));
    assert!(run(&[name, "--dead-letter-queue", "typo"], 1).contains("can't be sent"));
    run(&[name, "--visibility-timeout", "1s"], 1);
    let target = format!("arn:aws:sqs:elasticmq:000000000000:{dead}");
    queue
        .set("RedrivePolicy", &format!(r#"{{"deadLetterTargetArn":"{target}","maxReceiveCount":20}}"#))
        .await;
    run(&[name], 0);
    assert!(run(&[name, "--max-attempts", "30"], 1).contains("maxReceiveCount"));
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    run_at(&format!("http://{}", silent.local_addr().unwrap()), &[name, "--timeout", "500ms"], 4);
    assert_eq!(queue.take().await.len(), 1);
}
