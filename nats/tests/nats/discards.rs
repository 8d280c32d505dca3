//! Messages that a stream removes before the consumer has received them.

use std::time::Duration;

use einmal::worker::PauseSwitch;
use einmal::worker::pull::PullClient;
use einmal::{MemoryStore, Policy};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use serde_json::{Value, json};

use crate::fixture::{Nats, SECOND, builder, fetch_one, start, subscribe};

async fn until_empty(nats: &Nats) {
    let is_empty = async || nats.api("STREAM.INFO.orders", Value::Null).await["state"]["messages"] == 0;
    until_async("an empty stream", WAIT_TIMEOUT, is_empty).await;
}

#[tokio::test]
async fn limit_during_a_pause_is_reported_in_log_health_and_metric() {
    let Some(nats) = Nats::start("").await else { return };
    let (recorder, log) = (DebuggingRecorder::new(), Logs::global(tracing::Level::INFO));
    let _recorder = metrics::set_default_local_recorder(&recorder);
    nats.replace_stream(json!({ "max_msgs": 100 })).await;
    let switch = PauseSwitch::default();
    switch.pause();
    let worker = builder(nats.config().declare()).pause_switch(switch);
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    running.until_degraded("paused").await.unwrap();
    nats.send_numbered(0..500).await;
    running.until_degraded("at least 400 ").await.unwrap();
    let metrics = recorder.snapshotter().snapshot().into_vec();
    let metric = metrics.iter().find(|(key, ..)| key.key().name() == "einmal_pull_discarded_total");
    assert_eq!(metric.unwrap().3, DebugValue::Counter(400));
    assert!(log.text().contains("at least 400 "));
}

#[tokio::test]
async fn purge_while_the_worker_is_down_is_reported_once() {
    let Some(nats) = Nats::start("").await else { return };
    let store = MemoryStore::default();
    let run = async |id| {
        nats.send_numbered(id..id + 1).await;
        let worker = builder(nats.config().declare()).build(store.clone(), Runs::default().counter());
        let running = Running::start(worker.unwrap());
        nats.until_settled().await;
        let reasons = running.worker().health().read().reasons.concat();
        running.stop().await.unwrap();
        reasons
    };
    // These were gone before the consumer existed.
    nats.send_numbered(10..15).await;
    nats.change("STREAM.PURGE.orders", Value::Null).await;
    assert_eq!(run(0).await, "");
    nats.send_numbered(20..27).await;
    nats.change("STREAM.PURGE.orders", Value::Null).await;
    assert!(run(1).await.contains("at least 7 "));
    assert_eq!(run(2).await, "");
}

#[tokio::test]
async fn expiry_before_the_first_worker_is_reported_by_doctor_and_worker() {
    let Some(nats) = Nats::start("").await else { return };
    nats.replace_stream(json!({ "max_age": (SECOND / 5).as_nanos() })).await;
    nats.create_consumer(json!({ "filter_subject": "orders.>" })).await;
    nats.send_numbered(0..9).await;
    until_empty(&nats).await;
    let findings = einmal_nats::check(&nats.config().build().unwrap(), &Policy::default(), None).await;
    assert!(findings.iter().any(|finding| finding.found.contains("at least 9 ")), "{findings:?}");
    start(nats.config(), Runs::default().counter()).until_degraded("at least 9 ").await.unwrap();
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Publishes this many messages to a subject.
    Publish(&'static str, usize),
    /// Another worker takes and acknowledges this many messages.
    Take(usize),
    Requeue,
    Purge(&'static str),
    Delete(u64),
    Restart,
    RecreateConsumer,
    /// Expects these numbers of discarded and of suspected messages.
    Expect(u64, u64),
}
use Step::{Delete, Expect, Publish, Purge, RecreateConsumer, Requeue, Restart, Take};

const A: &str = "orders.a";
const B: &str = "orders.b";
const NOTHING: Step = Expect(0, 0);

async fn take(client: &dyn PullClient, count: usize) {
    for _ in 0..count {
        client.ack(&[fetch_one(client).await.receipt]).await.unwrap();
    }
}

async fn play(nats: &Nats, stream: Value, consumer: &Value, steps: &[Step]) {
    nats.replace_stream(stream.clone()).await;
    nats.create_consumer(consumer.clone()).await;
    let (mut client, mut checkpoint) = (subscribe(nats.config()).await, None::<String>);
    for (n, step) in [NOTHING].iter().chain(steps).chain(&[NOTHING]).enumerate() {
        match *step {
            Publish(subject, count) => {
                for _ in 0..count {
                    nats.send(subject, &[], b"{}").await;
                }
            }
            Take(count) => take(&*subscribe(nats.config()).await, count).await,
            Requeue => {
                drop(client.requeue(&[(fetch_one(&*client).await.receipt, Duration::ZERO)]).await.unwrap())
            }
            Purge(filter) => nats.change("STREAM.PURGE.orders", json!({ "filter": filter })).await,
            Delete(seq) => nats.change("STREAM.MSG.DELETE.orders", json!({ "seq": seq })).await,
            Restart => client = subscribe(nats.config()).await,
            RecreateConsumer => {
                nats.delete_consumer().await;
                nats.create_consumer(consumer.clone()).await;
            }
            Expect(count, suspected) => {
                let found = client.discards(checkpoint.as_deref()).await.unwrap();
                assert_eq!(
                    (found.count, found.suspected),
                    (count, suspected),
                    "{stream}, step {n} of {steps:?}"
                );
                checkpoint = found.checkpoint.or(checkpoint);
            }
        }
    }
    assert_eq!(client.discards(None).await.unwrap().checkpoint, None, "an idle worker writes nothing");
}

#[tokio::test]
async fn each_unread_message_is_counted_once_and_no_other() {
    let Some(nats) = Nats::start("").await else { return };
    let five = || json!({ "max_msgs": 5 });
    for (stream, steps) in [
        (five(), &[Publish(A, 8), Expect(3, 0), Restart, NOTHING, Publish(A, 1), Take(5), Expect(1, 0)][..]),
        (
            five(),
            &[Publish(A, 5), Requeue, Take(5), Publish(A, 5), NOTHING, Restart, Purge(""), Expect(5, 0)],
        ),
        (five(), &[Publish(A, 5), Take(5), Purge("")]),
        (five(), &[Publish(A, 8), RecreateConsumer, NOTHING, Take(5)]),
        (five(), &[Publish(A, 5), Delete(3), RecreateConsumer, NOTHING, Restart, NOTHING, Take(4)]),
        (five(), &[Publish(A, 5), Delete(3), RecreateConsumer, NOTHING, Purge(""), Expect(4, 0)]),
        (five(), &[Publish(A, 5), Take(2), Delete(2), Delete(4), Take(2), Expect(1, 0)]),
        (
            json!({ "max_msgs_per_subject": 1 }),
            &[Publish(A, 1), Publish(B, 4), Expect(3, 0), Take(1), NOTHING, Take(1)],
        ),
        (
            json!({ "retention": "workqueue" }),
            &[Publish(A, 5), NOTHING, Take(3), NOTHING, Purge(""), Expect(2, 0)],
        ),
    ] {
        play(&nats, stream, &json!({}), steps).await;
    }
    let steps = [Publish(A, 3), Publish(B, 4), RecreateConsumer, NOTHING, Take(2)];
    play(
        &nats,
        five(),
        &json!({ "deliver_policy": "last_per_subject", "filter_subject": "orders.>" }),
        &steps,
    )
    .await;
}

#[tokio::test]
async fn filtered_consumer_counts_only_its_own_messages() {
    let Some(nats) = Nats::start("").await else { return };
    let five = || json!({ "max_msgs": 5 });
    for (stream, steps) in [
        (five(), &[Publish(B, 20), NOTHING, Publish(A, 2), Restart, NOTHING, Take(2), Publish(B, 20)][..]),
        (five(), &[Publish(B, 3), Publish(A, 2), NOTHING, Purge(B), NOTHING, Take(2)]),
        (five(), &[Publish(B, 1), Publish(A, 3), NOTHING, Purge(A), Expect(3, 0)]),
        (five(), &[Publish(A, 3), NOTHING, Take(1), Restart, Publish(B, 20), Expect(2, 0), Restart]),
        (five(), &[Publish(A, 2), NOTHING, Publish(B, 3), NOTHING, Publish(A, 2), Expect(2, 0), Take(2)]),
        (five(), &[Publish(A, 9), Restart, Expect(0, 4)]),
        (
            json!({ "retention": "interest" }),
            &[Publish(B, 9), Publish(A, 2), NOTHING, Take(2), Publish(B, 9)],
        ),
    ] {
        play(&nats, stream, &json!({ "filter_subject": A }), steps).await;
    }
}

/// A crash can leave a work queue without its acknowledged messages, and its consumer at an earlier position.
#[tokio::test]
async fn gap_in_a_work_queue_after_a_server_crash_is_not_counted() {
    let Some(mut nats) = Nats::start("").await else { return };
    nats.replace_stream(json!({ "retention": "workqueue", "max_age": 0 })).await;
    let checkpoint = subscribe(nats.config().declare()).await.discards(None).await.unwrap().checkpoint;
    nats.send_numbered(0..3).await;
    nats.restart().await;
    let client = subscribe(nats.config()).await;
    for (seq, expected) in [(1, 0), (2, 1)] {
        nats.change("STREAM.MSG.DELETE.orders", json!({ "seq": seq })).await;
        let found = client.discards(checkpoint.as_deref()).await.unwrap();
        assert_eq!((found.count, found.suspected), (expected, 0));
    }
}
