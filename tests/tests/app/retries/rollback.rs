//! A worker of a release joins or replaces a service whose messages wait. `tests/released/rollback.sh` runs these tests.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{DedupKey, DedupStore, MessageId, Scope};
use einmal_app::store;
use einmal_services::postgres::Cluster;
use einmal_services::wait::until_async;
use einmal_tests::kafka::Topic;

use super::inbox::{booked, start_ledger, start_service};
use super::{PARTITIONS, by_key, kafka_consumer, produce, until_committed, until_count, waiting, wake};
use crate::common::TIMEOUT;

async fn run(is_mixed: bool) {
    let topic = Topic::for_test("rollback", PARTITIONS, &[]).await.unwrap().unwrap();
    let folder = einmal_services::server_folder().unwrap();
    let server = Cluster::make(folder.path()).unwrap().unwrap();
    let (client, url) = (start_ledger(&server).await, server.address());
    // A service has the same order and durable retries as ours, whereas an older release's plain worker has neither.
    let program = PathBuf::from(std::env::var_os("EINMAL_RELEASED_WORKER").unwrap());
    let is_service = program.ends_with("released-service");
    let consumer = if is_service { kafka_consumer(&topic).order_by_key() } else { kafka_consumer(&topic) };
    let (current, store) = (start_service(&url, consumer).await, store::postgres(&url).await.unwrap());

    // Three keys have failed as often as the release allows, and three others have only just failed.
    produce(&topic, 0..50);
    let first = DedupKey::new(Scope::new(topic.name.as_str()).unwrap(), MessageId::new("0").unwrap());
    until_async("five failures", TIMEOUT, async || {
        wake(&store).await;
        store.get(&first).await.unwrap().is_some_and(|record| record.counters.failures >= 5)
    })
    .await;
    client.batch_execute("INSERT INTO broken VALUES (53), (54), (55)").await.unwrap();
    produce(&topic, 50..100);
    until_count("waiting messages", 45, async || waiting(&store).await).await;

    let mut current = Some(current);
    if let Some(current) = current.take_if(|_| !is_mixed) {
        current.stop().await.unwrap();
    }
    let mut command = Command::new(program);
    let mut released =
        command.args([&url, &topic.brokers, &topic.name]).stdin(Stdio::piped()).spawn().unwrap();
    let mut end = 100;
    until_async("the released worker to get a partition", TIMEOUT, async || {
        produce(&topic, end..end + 10);
        end += 10;
        let sql = "SELECT FROM ledger WHERE version = 'released' AND number >= 100 AND number % 10 > 5";
        !client.query(sql, &[]).await.unwrap().is_empty()
    })
    .await;
    produce(&topic, 0..end);
    client.batch_execute("DELETE FROM broken").await.unwrap();
    until_committed(&topic, (2 * end).try_into().unwrap()).await;
    until_count("waiting messages", 0, async || waiting(&store).await).await;
    if let Some(current) = current {
        current.stop().await.unwrap();
    }

    let (operator, filter) = (Operator::new(store.clone()), Filter::default());
    let dead_letters = operator.dead_letters(&filter, 100).await.unwrap().len();
    if dead_letters > 0 {
        let all = operator.select(&filter).await.unwrap();
        operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
    }
    until_count("rows", end.try_into().unwrap(), async || booked(&client).await.len()).await;
    assert!(released.wait().unwrap().success());
    let mut booked = booked(&client).await;
    let is_in_order = by_key(booked.clone()) == by_key(0..end);
    eprintln!("mixed: {is_mixed}, messages: {end}, redriven: {dead_letters}, in order: {is_in_order}");
    assert!(!is_service || (is_in_order && dead_letters == 0));
    booked.sort_unstable();
    assert_eq!(booked, Vec::from_iter(0..end));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a worker of a release"]
async fn each_waiting_message_runs_once_in_a_mixed_deployment() {
    run(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a worker of a release"]
async fn each_waiting_message_runs_once_after_a_rollback() {
    run(false).await;
}
