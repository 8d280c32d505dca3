//! Tests a worker while RabbitMQ freezes, stops, is killed, requeues messages or has a memory alarm, while its queue
//! is deleted or missing, and while the network fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_amqp::{Delays, Queues};
use einmal_services::proxy::{Direction, Flow};
use einmal_services::rabbitmq::Release;
use einmal_services::wait::until_async;
use einmal_tests::amqp::{KINDS, Queue, header, properties};
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::log_broker::id_of;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT, until};
use lapin::options::{BasicPublishOptions, QueueBindOptions, QueueDeleteOptions};
use lapin::types::FieldTable;
use rustix::process::Signal;
use tokio::sync::watch;

use crate::support::slow_until;

/// Starts a dedicated broker with these settings. Returns `None` if the test is skipped.
async fn broker(test: &str, release: Release, settings: &str) -> Option<DedicatedBroker> {
    DedicatedBroker::for_test(test, release, settings).await.unwrap()
}

/// Declares a queue whose worker connects through the broker's proxy, with a heartbeat of one second.
async fn queue_on(broker: &DedicatedBroker, test: &str, kind: Queues) -> Queue {
    let mut queue = Queue::on(broker.direct(), test, kind).await.unwrap();
    queue.address = format!("{}?heartbeat=1", broker.address());
    queue
}

/// One worker runs through all faults, which are applied to one broker in turn.
async fn fails_under_load(test: &str, release: Release, kind: Queues) {
    const MESSAGES: usize = 10_000;
    let Some(mut broker) = broker(test, release, "").await else { return };
    let mut queue = queue_on(&broker, test, kind).await;
    queue.publish(0..MESSAGES).await.unwrap();
    let (runs, faults_ended) = (Runs::default(), Arc::new(AtomicBool::new(false)));
    let handler = slow_until(&faults_ended, Duration::from_millis(400), &runs);
    let config = queue.config().connect_timeout(Duration::from_secs(2));
    let running =
        Running::start(queue.worker(config).unwrap().build(MemoryStore::default(), handler).unwrap());
    let health = running.worker().health();
    let mut ids_after_last_fault = 0;
    for fault in ["cut", "stop", "stall", "swallow acks", "half-close", "term", "kill"] {
        // Wait until the worker has recovered from the previous fault.
        running
            .until("work", || Ok(runs.ids() > ids_after_last_fault + 50 && health.read().ready))
            .await
            .unwrap();
        let until_unavailable =
            || running.until("the worker to notice the outage", || Ok(!health.read().ready));
        match fault {
            "cut" => broker.proxy.cut(),
            "stop" => {
                broker.signal(Signal::STOP).unwrap();
                until_unavailable().await.unwrap();
                broker.signal(Signal::CONT).unwrap();
            }
            "stall" => {
                broker.proxy.stall();
                until_unavailable().await.unwrap();
                broker.proxy.resume();
            }
            // First the acks are lost, and then the connection.
            "swallow acks" => {
                broker.proxy.set(Direction::ToBroker, Flow::Swallow);
                let ran = runs.ids();
                running.until("lost acknowledgements", || Ok(runs.ids() > ran + 50)).await.unwrap();
                broker.proxy.cut();
                broker.proxy.resume();
            }
            "half-close" => {
                broker.proxy.half_close(Direction::ToClient);
                until_unavailable().await.unwrap();
            }
            signal => {
                broker.signal(if signal == "term" { Signal::TERM } else { Signal::KILL }).unwrap();
                broker.wait().unwrap();
                until_unavailable().await.unwrap();
                broker.run().await.unwrap();
            }
        }
        println!("{fault}: {} IDs ran", runs.ids());
        ids_after_last_fault = runs.ids();
    }
    faults_ended.store(true, Ordering::SeqCst);
    queue.reconnect(&broker.direct()).await.unwrap();
    let all = ids_of(0..MESSAGES).len();
    running.until("all runs", || Ok(runs.ids() == all)).await.unwrap();
    running
        .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
        .await
        .unwrap();
    queue.until_empty().await.unwrap();
    let summary = running.stop().await.unwrap();
    println!("{summary:?}");
    queue.until_empty().await.unwrap();
    for number in 0..MESSAGES {
        assert_eq!(runs.count(&id_of(number)), 1, "message {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_queue_runs_each_id_once_when_the_broker_fails_under_load() {
    let test = "quorum_queue_runs_each_id_once_when_the_broker_fails_under_load";
    fails_under_load(test, Release::Four, Queues::quorum()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classic_queue_runs_each_id_once_when_the_broker_fails_under_load() {
    let test = "classic_queue_runs_each_id_once_when_the_broker_fails_under_load";
    fails_under_load(test, Release::System, Queues::classic()).await;
}

/// Returns a handler that records its start in `runs`, and a sender that lets it finish.
fn gated_handler(runs: &Runs) -> (impl einmal::Handler + use<>, watch::Sender<bool>) {
    let (open, opened) = watch::channel(false);
    let runs = runs.clone();
    let handler = move |context: Context| {
        let (runs, mut opened) = (runs.clone(), opened.clone());
        async move {
            runs.note(context.key().id().as_str());
            let _ = opened.wait_for(|open| *open).await;
            Ok::<(), Failure>(())
        }
    };
    (handler, open)
}

/// The redelivery on the new connection must wait for the handler that is still running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_lost_during_a_handler_causes_no_second_run() {
    let test = "connection_lost_during_a_handler_causes_no_second_run";
    let Some(broker) = broker(test, Release::System, "").await else { return };
    for kind in KINDS {
        let queue = queue_on(&broker, test, kind()).await;
        for id in ["a", "b", "c"] {
            queue.send(b"x".to_vec(), properties(id)).await.unwrap();
        }
        let runs = Runs::default();
        let (handler, open) = gated_handler(&runs);
        let running = Running::start(
            queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler).unwrap(),
        );
        running.until("all to run", || Ok(runs.ids() == 3)).await.unwrap();
        broker.proxy.cut();
        running.until("the redeliveries", || Ok(running.worker().summary().received == 6)).await.unwrap();
        open.send_replace(true);
        running
            .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
            .await
            .unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap(), ["a", "b", "c"]);
        assert_eq!((summary.ran_ok, summary.duplicate), (3, 3), "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// The broker closes the channel and requeues the message while its handler runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_longer_than_the_consumer_timeout_runs_once() {
    let test = "handler_longer_than_the_consumer_timeout_runs_once";
    let Some(broker) = broker(test, Release::System, "consumer_timeout = 2000").await else { return };
    // By default the broker checks the timeout once a minute, and the configuration file has no setting for that.
    let shorten_tick = "application:set_env(rabbit, channel_tick_interval, 500).";
    broker.control(&["eval", shorten_tick]).await.unwrap();
    for kind in KINDS {
        let queue = queue_on(&broker, test, kind()).await;
        queue.send(b"x".to_vec(), properties("long")).await.unwrap();
        let runs = Runs::default();
        let (handler, open) = gated_handler(&runs);
        // The build would reject this policy if the worker were configured with the broker's consumer timeout.
        let policy = Policy::builder().time_limit(Duration::from_secs(600)).build().unwrap();
        let worker = queue.worker(queue.config()).unwrap().policy(policy);
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        running.until("three deliveries", || Ok(running.worker().summary().received >= 3)).await.unwrap();
        open.send_replace(true);
        running
            .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
            .await
            .unwrap();
        running.until("good health", || Ok(running.worker().health().read().ready)).await.unwrap();
        running.until("a duplicate", || Ok(running.worker().summary().duplicate > 0)).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap(), ["long"]);
        queue.until_empty().await.unwrap();
    }
}

/// The broker blocks publishers during the alarm. Dead letters must wait without being lost, and all other work must
/// continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_alarm_blocks_dead_letters_but_not_acks() {
    const MESSAGES: usize = 500;
    let test = "memory_alarm_blocks_dead_letters_but_not_acks";
    let Some(broker) = broker(test, Release::System, "").await else { return };
    for kind in KINDS {
        let queue = queue_on(&broker, test, kind()).await;
        queue.publish(0..MESSAGES).await.unwrap();
        for id in ["bad-0", "bad-1", "bad-2"] {
            queue.send(b"x".to_vec(), properties(id)).await.unwrap();
        }
        let (runs, (set_alarm, alarm)) = (Runs::default(), watch::channel(false));
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let (runs, mut alarm) = (runs.clone(), alarm.clone());
                async move {
                    let id = context.key().id().as_str();
                    runs.note(id);
                    if !id.starts_with("bad") {
                        return Ok(());
                    }
                    if id != "bad-0" {
                        alarm.wait_for(|alarm| *alarm).await.unwrap();
                    }
                    Err(Failure::reject("bad"))
                }
            }
        };
        let running = Running::start(
            queue.worker(queue.config()).unwrap().build(MemoryStore::default(), handler).unwrap(),
        );
        // The first dead letter opens the publishing connection, which the alarm then blocks.
        queue.until_filled(&queue.dead_letters()).await.unwrap();
        broker.control(&["set_vm_memory_high_watermark", "absolute", "1MB"]).await.unwrap();
        set_alarm.send(true).unwrap();
        let all_but_the_dead_letters = || {
            let summary = running.worker().summary();
            Ok(summary.received == MESSAGES as u64 + 3 && summary.in_flight == 2)
        };
        running.until("all but the dead letters to finish", all_but_the_dead_letters).await.unwrap();
        let health = running.worker().health();
        running.until("the alarm", || Ok(health.has_issue("publishing"))).await.unwrap();
        assert!(
            !health.readiness_issues().contains(&"publishing".to_owned()),
            "the alarm must not fail readiness"
        );
        broker.control(&["set_vm_memory_high_watermark", "0.9"]).await.unwrap();
        running
            .until("all deliveries to finish", || Ok(running.worker().summary().in_flight == 0))
            .await
            .unwrap();
        running.until_no_issue().await.unwrap();
        let summary = running.stop().await.unwrap();
        // A dead letter whose confirm timed out is published again on redelivery, without another run.
        assert_eq!(summary.ran_failed + summary.dead_lettered_without_run, 3, "{summary:?}");
        assert_eq!(runs.once().unwrap().len(), ids_of(0..MESSAGES).len() + 3);
        queue.until_empty().await.unwrap();
        // The broker may also accept the first publish after its timeout, so duplicates are possible.
        let dead_letters = queue.take(&queue.dead_letters()).await.unwrap();
        let ids: BTreeSet<_> =
            dead_letters.iter().map(|dead_letter| header(dead_letter, "einmal-letter-id")).collect();
        assert!(dead_letters.len() >= 3 && ids.len() == 3 && !ids.contains(&None), "{ids:?}");
    }
}

/// Without its dead-letter queue, bad messages fill the prefetch and stall the worker.
#[tokio::test]
async fn deleted_dead_letter_and_delay_queues_are_declared_again() {
    let second = Duration::from_secs(1);
    for (kind, declared) in
        [(Queues::quorum(), Queues::quorum()), (Queues::classic(), Queues::classic().only_beside())]
    {
        let Some(queue) = Queue::for_test("auxiliary", kind).await.unwrap() else { return };
        let config = queue.config().declare(declared).delays(Delays::new([second]));
        let (running, runs) =
            crate::bindings::start(&queue, config.prefetch(4).connect_timeout(second)).await;
        let names = [queue.dead_letters(), format!("{}.delay-1000", queue.name)];
        for name in &names {
            queue.channel().queue_delete(name.as_str().into(), QueueDeleteOptions::default()).await.unwrap();
        }
        for _ in 0..10 {
            queue.send(b"no ID".to_vec(), lapin::BasicProperties::default()).await.unwrap();
        }
        queue.publish(0..1).await.unwrap();
        for name in &names {
            until_async(name, WAIT_TIMEOUT, async || queue.count(name).await.is_ok()).await;
        }
        running.until("the good message", || Ok(runs.ids() == 1)).await.unwrap();
        queue.until_count(&names[0], 10).await.unwrap();
        running.stop().await.unwrap();
    }
}

/// The worker declares the queue, so it must recreate the queue after a deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_queue_is_declared_again_and_consumed() {
    let test = "deleted_queue_is_declared_again_and_consumed";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let runs = Runs::default();
        let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), runs.counter());
        let running = Running::start(worker.unwrap());
        queue.publish(0..100).await.unwrap();
        running.until_processed(100).await.unwrap();
        queue.delete().await.unwrap();
        queue.until_has_consumer().await.unwrap();
        running.until_degraded_by("was deleted").await.unwrap();
        queue.publish(100..200).await.unwrap();
        running.until_processed(200).await.unwrap();
        running.until_no_issue().await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap(), ids_of(0..200));
        queue.until_empty().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_queue_is_reported_until_it_is_bound_again() {
    let test = "deleted_queue_is_reported_until_it_is_bound_again";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let connection = queue.config().build().unwrap().connect().await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let bind_and_publish = async |id: &str| {
        let (name, options) = (|| queue.name.as_str().into(), QueueBindOptions::default());
        channel
            .queue_bind(name(), "amq.direct".into(), name(), options, FieldTable::default())
            .await
            .unwrap();
        let sent = channel.basic_publish(
            "amq.direct".into(),
            name(),
            BasicPublishOptions::default(),
            b"paid",
            properties(id),
        );
        sent.await.unwrap().await.unwrap();
    };
    // Creating the queue at startup is not reported.
    queue.delete().await.unwrap();
    let worker =
        queue.worker(queue.config()).unwrap().build(MemoryStore::default(), Runs::default().counter());
    let running = Running::start(worker.unwrap());
    let is_reported = || running.worker().health().has_issue("queue deleted");
    queue.until_has_consumer().await.unwrap();
    assert!(!is_reported());
    bind_and_publish("before").await;
    running.until_processed(1).await.unwrap();

    queue.delete().await.unwrap();
    queue.until_has_consumer().await.unwrap();
    queue.publish(0..1).await.unwrap();
    running.until_processed(2).await.unwrap();
    assert!(is_reported(), "a message from the default exchange says nothing about bindings");
    bind_and_publish("after").await;
    running.until_no_issue().await.unwrap();
    running.stop().await.unwrap();
}

/// The worker does not declare this queue, so it must wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_queue_is_reported_until_it_is_created() {
    let test = "missing_queue_is_reported_until_it_is_created";
    let Some(other) = Queue::for_test(test, Queues::classic()).await.unwrap() else { return };
    let name = format!("{}-late", other.name);
    let config = einmal_amqp::AmqpConfig::builder(&other.address, &name).build().unwrap();
    let runs = Runs::default();
    let worker = einmal_amqp::AmqpWorker::builder(config).build(MemoryStore::default(), runs.counter());
    let running = Running::start(worker.unwrap());
    let message = running.until_not_ready("NOT_FOUND").await.unwrap();
    assert!(message.contains(&name), "{message}");
    let late = Queue::with_name(other.address.clone(), name, Queues::classic()).await.unwrap();
    late.publish(0..10).await.unwrap();
    running.until_processed(10).await.unwrap();
    until("good health", || Ok(running.worker().health().read().ready)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(runs.once().unwrap(), ids_of(0..10));
}
