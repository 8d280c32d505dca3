//! Repeats, retries and endings of every kind.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use einmal::worker::{Lanes, WorkerConfig};
use einmal::{Backoff, Context, DedupKey, DedupStore, Failure, MemoryStore, MessageId, Policy, Reply, Scope};
use einmal_tests::amqp::{KINDS, Queue, properties};
use einmal_tests::log_broker::{id_of, is_rejected};
use einmal_tests::running::{Running, Runs};
use einmal_tests::trial::Trial;
use lapin::BasicProperties;

const SECOND: Duration = Duration::from_secs(1);

fn in_lanes(lanes: Lanes) -> WorkerConfig {
    WorkerConfig { lanes, ..WorkerConfig::default() }
}

/// Ten messages behind one that takes longer than the lease of a claim.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_20_time_in_a_local_buffer_uses_up_no_lease() {
    let test = "scenario_20_time_in_a_local_buffer_uses_up_no_lease";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.publish(0..11).await.unwrap();
        let runs = Runs::default();
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let id = context.key().id().as_str().to_owned();
                runs.note(&id);
                async move {
                    assert_eq!((context.attempt(), context.interrupted()), (1, false), "{id}");
                    if id == "m0" {
                        tokio::time::sleep(3 * SECOND).await;
                    }
                    Ok::<(), Failure>(())
                }
            }
        };
        let policy = Policy::builder().lease(SECOND).build().unwrap();
        let worker = queue.worker(queue.config()).unwrap().worker(in_lanes(Lanes::Partition)).policy(policy);
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        running.until_answered(11).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap().len(), Trial::distinct(11));
        assert_eq!((summary.ran_failed, summary.unsettled), (0, 0), "{summary:?}");
        queue.until_empty().await.unwrap();
    }
}

/// Also when the delivery on which it is tried again is one to another consumer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_23_a_message_to_be_retried_later_runs_on_its_next_delivery() {
    let test = "scenario_23_a_message_to_be_retried_later_runs_on_its_next_delivery";
    for (kind, lanes) in KINDS.into_iter().flat_map(|kind| [(kind, Lanes::Partition), (kind, Lanes::None)]) {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.send(b"{}".to_vec(), properties("later")).await.unwrap();
        let (runs, store) = (Runs::default(), Arc::new(MemoryStore::default()));
        let start = || {
            let runs = runs.clone();
            let handler = move |context: Context| {
                runs.note(context.key().id().as_str());
                let nth = runs.of(context.key().id().as_str());
                std::future::ready(match nth {
                    1 => Err(Failure::retry_after(Duration::from_millis(100))),
                    2 => Err(Failure::retry_after(3 * SECOND)),
                    _ => Ok::<(), Failure>(()),
                })
            };
            let worker = queue.worker(queue.config()).unwrap().worker(in_lanes(lanes));
            Running::start(worker.build(store.clone(), handler).unwrap())
        };
        let first = start();
        first.until("two runs", || Ok(runs.of("later") == 2)).await.unwrap();
        let summary = first.stop().await.unwrap();
        assert_eq!((summary.ran_ok, summary.unsettled), (0, 1));
        queue.until_count(&queue.name, 1).await.unwrap();
        let second = start();
        second.until_answered(1).await.unwrap();
        let summary = second.stop().await.unwrap();
        assert_eq!((runs.of("later"), summary.ran_ok, summary.duplicate), (3, 1, 0));
        queue.until_empty().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_39_a_result_over_the_bound_is_not_kept_and_its_message_not_run_again() {
    let test = "scenario_39_a_result_over_the_bound_is_not_kept_and_its_message_not_run_again";
    for kind in KINDS {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        for id in ["large", "small", "large"] {
            queue.send(Vec::new(), properties(id)).await.unwrap();
        }
        let (runs, store) = (Runs::default(), Arc::new(MemoryStore::default()));
        let handler = {
            let runs = runs.clone();
            move |context: Context| {
                let id = context.key().id().as_str();
                runs.note(id);
                let len = if id == "large" { 8 * 1024 + 1 } else { 8 * 1024 };
                std::future::ready(Ok::<_, Failure>(Reply::bytes(vec![7; len])))
            }
        };
        let running =
            Running::start(queue.worker(queue.config()).unwrap().build(Arc::clone(&store), handler).unwrap());
        running.until_answered(3).await.unwrap();
        let summary = running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap(), ["large", "small"]);
        assert_eq!((summary.ran_ok, summary.duplicate), (2, 1));
        let key = DedupKey::new(Scope::new(&queue.name).unwrap(), MessageId::new("large").unwrap());
        let shown = format!("{:?}", store.get(&key).await.unwrap().unwrap().phase);
        assert!(shown.contains("Completed") && shown.contains("NotKept"), "{shown}");
        queue.until_empty().await.unwrap();
    }
}

/// One message that does not end keeps back no other: neither of another key, nor where there is no order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_40_one_slow_key_holds_back_no_other() {
    const MESSAGES: usize = 5_000;
    let test = "scenario_40_one_slow_key_holds_back_no_other";
    for (kind, lanes) in KINDS.into_iter().flat_map(|kind| [(kind, Lanes::Key), (kind, Lanes::None)]) {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        queue.publish(0..MESSAGES).await.unwrap();
        let (runs, open) = (Runs::default(), tokio::sync::watch::Sender::new(false));
        let handler = {
            let (runs, open) = (runs.clone(), open.subscribe());
            move |context: Context| {
                let (runs, mut open) = (runs.clone(), open.clone());
                async move {
                    let id = context.key().id().as_str();
                    if id == "m0" {
                        let _ = open.wait_for(|open| *open).await;
                    }
                    runs.note(id);
                    Ok::<(), Failure>(())
                }
            }
        };
        // The message's number, so that each has a lane of its own.
        let config = queue.config().order_key(einmal_amqp::OrderKey::Header("number".to_owned()));
        let worker = queue.worker(config).unwrap().worker(in_lanes(lanes));
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        let others = Trial::distinct(MESSAGES) - 1;
        running.until("all others", || Ok(runs.ids() == others)).await.unwrap();
        assert_eq!(runs.of("m0"), 0);
        open.send_replace(true);
        running.until_answered(MESSAGES).await.unwrap();
        running.stop().await.unwrap();
        assert_eq!(runs.once().unwrap().len(), Trial::distinct(MESSAGES));
        queue.until_empty().await.unwrap();
    }
}

/// Every ending that a message can have, and each is counted once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenario_41_the_counters_add_up() {
    const EACH: usize = 50;
    let test = "scenario_41_the_counters_add_up";
    for (kind, lanes) in KINDS.into_iter().zip([Lanes::Partition, Lanes::None]) {
        let Some(queue) = Queue::for_test(test, kind()).await.unwrap() else { return };
        let kinds = ["done", "rejected", "parked", "ignored", "failing", "flaky"];
        let ids: Vec<_> = (0..EACH).flat_map(|n| kinds.map(|kind| format!("{kind}-{n}"))).collect();
        // Each, a copy of each, something else under an id that is done, and one without an id.
        for id in ids.iter().chain(&ids) {
            queue.send(b"first".to_vec(), properties(id)).await.unwrap();
        }
        for id in ids.iter().filter(|id| id.starts_with("done")) {
            queue.send(b"second".to_vec(), properties(id)).await.unwrap();
            queue.send(Vec::new(), BasicProperties::default()).await.unwrap();
        }
        let (runs, ran) = (Runs::default(), Arc::new(AtomicUsize::new(0)));
        let handler = {
            let (runs, ran) = (runs.clone(), Arc::clone(&ran));
            move |context: Context| {
                let id = context.key().id().as_str();
                runs.note(id);
                let nth = runs.of(id);
                ran.fetch_add(1, Ordering::SeqCst);
                std::future::ready(match id.split('-').next() {
                    Some("rejected") => Err(Failure::reject("no")),
                    Some("parked") => Err(Failure::park("look at it")),
                    Some("ignored") => Err(Failure::ignore()),
                    Some("failing") => Err(Failure::retry("again")),
                    Some("flaky") if nth == 1 => Err(Failure::retry("once")),
                    _ => Ok::<(), Failure>(()),
                })
            }
        };
        let backoff = Backoff { initial: Duration::from_millis(2), ..Backoff::default() };
        let policy = Policy::builder().max_failures(3).backoff(backoff).build().unwrap();
        let worker = queue.worker(queue.config()).unwrap().worker(in_lanes(lanes)).policy(policy);
        let running = Running::start(worker.build(MemoryStore::default(), handler).unwrap());
        running.until_answered(EACH * 14).await.unwrap();
        let summary = running.stop().await.unwrap();
        let n = EACH as u64;
        assert_eq!((summary.received, summary.in_flight, summary.unsettled), (14 * n, 0, 0), "{summary:?}");
        assert_eq!((summary.ran_ok, summary.ran_failed), (2 * n, 2 * n), "{summary:?}");
        // What is ignored leaves no outcome: its copy is ignored as well.
        assert_eq!((summary.ignored, summary.parked), (2 * n, n), "{summary:?}");
        assert_eq!((summary.duplicate, summary.conflict), (5 * n, n), "{summary:?}");
        assert_eq!(summary.rejected_before_claim, n, "{summary:?}");
        // done, rejected, parked once; ignored and flaky twice; failing three times.
        assert_eq!(ran.load(Ordering::SeqCst), EACH * 10);
        queue.until_empty().await.unwrap();
        // Rejected, parked, failed, in conflict, without an id.
        assert_eq!(queue.take(&queue.dead_letters()).await.unwrap().len(), EACH * 5);
    }
}

/// What a process writes to its log at the finest level, of messages that are handled, repeated and rejected.
#[tokio::test]
async fn scenario_42_the_log_names_messages_and_shows_nothing_of_their_content_nor_a_password() {
    const MESSAGES: usize = 400;
    let test = "scenario_42_the_log_names_messages_and_shows_nothing_of_their_content_nor_a_password";
    let Some(queue) = Queue::for_test(test, einmal_amqp::Queues::quorum()).await.unwrap() else { return };
    queue.publish(0..MESSAGES).await.unwrap();
    let program = env!("CARGO_BIN_EXE_kill-worker");
    let trial = Trial::new(program, queue.source(), MESSAGES, "partition", "strict").unwrap();
    let log = trial.place.0.join("log");
    // sled's own trace shows what it stores, as docs/running.md says.
    let told = ("trace,sled=warn", File::create(&log).unwrap());
    let mut child = trial.spawn_telling(None, Some(told)).unwrap();
    trial.until_settled(&mut child).unwrap();
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("TRACE") && log.contains("lapin"), "the log is there");
    assert!(!log.contains("payload of"), "a payload is in the log");
    let password = queue.address.split(['/', ':', '@']).nth(4).unwrap();
    assert!(!log.contains(&format!("{password}@")) && !log.contains(&format!("\0{password}")), "a password");
    let rejected: Vec<_> = (0..MESSAGES).map(id_of).filter(|id| is_rejected(id)).collect();
    for id in rejected {
        for text in ["the handler rejected the message", "dead letter published"] {
            let of = |line: &&str| line.contains(text) && line.contains(&id);
            let line = log.lines().find(of).unwrap_or_else(|| panic!("{id}: no line \"{text}\""));
            let tells = |what| line.contains(what);
            assert!(["kill", "position=", "attempt"].into_iter().all(tells), "{line}");
        }
    }
}
