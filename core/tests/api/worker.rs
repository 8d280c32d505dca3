//! A worker that reads from a channel and uses the in-memory store runs each ID once, in every lane mode.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    clippy::panic,
    reason = "tests report failures by panicking"
)]

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Worker, WorkerConfig};
use einmal::{
    Context, Delivery, Failure, IdSource, Idempotent, Identify, MemoryStore, Position, Scope, Settings,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

struct CountingAck(Arc<AtomicUsize>);

impl Ack for CountingAck {
    fn settle(self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn delivery(partition: i32, offset: i64, id: u64) -> Delivery {
    Delivery::new(Position::in_log("t", partition, offset), Some(Bytes::from(format!("payload of {id}"))))
        .with_key(Some(Bytes::from(format!("key {}", id % 7))))
        .with_headers(vec![("message-id".into(), Some(Bytes::from(id.to_string())))])
}

/// Returns the ID of the message at `index`. About three in ten messages reuse an earlier ID.
const fn message_id(index: u64) -> u64 {
    if index % 10 < 3 { index / 2 } else { index }
}

async fn every_id_runs_once(lanes: Lanes) {
    const COUNT: u64 = 6000;
    let runs: Arc<Mutex<HashMap<String, usize>>> = Arc::default();
    let seen = Arc::clone(&runs);
    let handler = move |context: Context| {
        let seen = Arc::clone(&seen);
        async move {
            tokio::task::yield_now().await;
            *seen.lock().unwrap().entry(context.key().id().as_str().to_owned()).or_default() += 1;
            Ok::<_, Failure>(())
        }
    };
    let settings =
        Settings::new(Scope::new("test").unwrap()).identify(Identify::new([IdSource::header("message-id")]));
    let idempotent = Idempotent::new(MemoryStore::default(), handler, settings).unwrap();
    let worker = Worker::new(&idempotent, WorkerConfig { lanes, ..WorkerConfig::default() }).unwrap();
    let (send, receive) = mpsc::channel(64);
    let settled = Arc::new(AtomicUsize::new(0));
    let acks = Arc::clone(&settled);
    let producer = tokio::spawn(async move {
        for index in 0..COUNT {
            let delivery = delivery((index % 5) as i32, (index / 5) as i64, message_id(index));
            let ack = CountingAck(Arc::clone(&acks));
            send.send(Incoming { delivery, assignment: Assignment::default(), ack }).await.unwrap();
        }
    });
    let summary = worker.run(receive, CancellationToken::new()).await.unwrap();
    producer.await.unwrap();
    let distinct = (0..COUNT).map(message_id).collect::<HashSet<_>>().len() as u64;
    let runs = runs.lock().unwrap();
    assert_eq!(runs.len() as u64, distinct);
    assert!(runs.values().all(|count| *count == 1));
    assert_eq!(settled.load(Ordering::Relaxed) as u64, COUNT);
    assert_eq!((summary.received, summary.in_flight), (COUNT, 0));
    assert_eq!((summary.ran_ok, summary.duplicate), (distinct, COUNT - distinct));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_id_runs_once_with_partition_lanes() {
    every_id_runs_once(Lanes::Partition).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_id_runs_once_with_key_lanes() {
    every_id_runs_once(Lanes::Key).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_id_runs_once_without_lanes() {
    every_id_runs_once(Lanes::None).await;
}
