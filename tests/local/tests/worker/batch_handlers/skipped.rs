//! Tests that a message which the format or the tombstone policy skips passes through a batch or a shared transaction.

use einmal::format::Debezium;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Answers, Context, Delivery, Failure, Position, Reply, Tombstones};
use einmal_testkit::{Handle, Settlement};
use serde_json::json;

use super::ScriptedBatchHandler;
use crate::common::controlled::Rig;
use crate::common::inbox::{MemoryInbox, RowWriter};
use crate::common::*;

const BATCH_LEN: usize = 50;

#[derive(Clone, Copy, Debug)]
enum Order {
    ByKey,
    ByPartition,
}

/// Both orders, each with and without a transaction.
const VARIANTS: [(Order, bool); 4] =
    [(Order::ByKey, false), (Order::ByKey, true), (Order::ByPartition, false), (Order::ByPartition, true)];

struct Scene {
    rig: Rig,
    store: MemoryInbox,
    handler: ScriptedBatchHandler,
}

impl Scene {
    fn new() -> Self {
        let rig = Rig::default();
        Self { store: MemoryInbox::new(&rig.clock), rig, handler: ScriptedBatchHandler::default() }
    }

    fn builder(&self, order: Order) -> WorkerBuilder<Rig> {
        let policy = policy().batch(BATCH_LEN, SECOND).shared_tx(8).build().unwrap();
        let builder = WorkerBuilder::new(self.rig.clone(), config(Lanes::Partition));
        let builder = builder.policy(policy).tombstones(Tombstones::PassOver);
        match order {
            Order::ByKey => builder.order_by_key(),
            Order::ByPartition => builder,
        }
    }

    fn start(&self, builder: WorkerBuilder<Rig>, in_tx: bool) -> RunningWorker {
        let store = self.store.clone();
        let handler = self.handler.clone();
        let worker = if in_tx {
            builder.build_batch_in_tx(store, handler)
        } else {
            builder.build_batch(store, AllOrNothing(handler))
        };
        run(worker.unwrap())
    }

    async fn calls(&self, running: &RunningWorker, handles: &[Handle]) -> Vec<String> {
        self.rig.settle(running, handles).await;
        self.handler.journal.lines()
    }
}

fn record(offset: i64, key: &str, payload: Option<String>) -> Delivery {
    let delivery = Delivery::new(Position::in_log("topic", 0, offset), payload.map(Into::into));
    delivery.with_key(Some(key.to_owned().into()))
}

/// Delivers one record of `key` for each word: "-" is a tombstone, "?" has no ID, and any other word is an ID.
fn push(running: &mut RunningWorker, key: &str, words: &str) -> Vec<Handle> {
    let push_word = |(offset, word): (i64, &str)| {
        running.source.push(match word {
            "-" => record(offset, key, None),
            "?" => record(offset, key, Some("text".to_owned())),
            id => delivery(offset, id).with_key(Some(key.to_owned().into())),
        })
    };
    (0..).zip(words.split(' ')).map(push_word).collect()
}

#[tokio::test]
async fn debezium_deletions_fill_their_batches() {
    const DELETIONS: usize = 150;
    let mut counts = Vec::new();
    for (order, in_tx) in VARIANTS {
        let scene = Scene::new();
        let mut running = scene.start(scene.builder(order).format(Debezium), in_tx);
        let mut handles = Vec::new();
        for row in (0..).take(DELETIONS) {
            let key = json!({ "id": row }).to_string();
            let source = json!({
                "connector": "postgresql", "name": "shop", "db": "shop", "schema": "public", "table": "items", "lsn": row,
            });
            let change = json!({ "op": "d", "before": { "id": row }, "source": source });
            handles.push(running.source.push(record(2 * row, &key, Some(change.to_string()))));
            handles.push(running.source.push(record(2 * row + 1, &key, None)));
        }
        counts.push(scene.calls(&running, &handles).await.len());
        let summary = running.worker.summary();
        assert_eq!([summary.ran_ok, summary.passed], [DELETIONS as u64; 2], "{order:?}");
        assert_eq!(scene.store.rows().len(), if in_tx { DELETIONS } else { 0 });
    }
    // A tombstone takes up a slot of its batch, and the first message may run before the others have arrived.
    assert!(counts.iter().all(|calls| *calls <= 2 * DELETIONS / BATCH_LEN + 1), "{counts:?}");
}

#[tokio::test]
async fn skipped_tombstone_does_not_end_a_batch_but_a_missing_id_does() {
    for (order, in_tx) in VARIANTS {
        let scene = Scene::new();
        let mut running = scene.start(scene.builder(order), in_tx);
        let handles = push(&mut running, "k", "- a - - b ? c - d");
        assert_eq!(scene.calls(&running, &handles).await, ["a b", "c d"], "{order:?}, {in_tx}");
        assert_eq!(scene.rig.dead_letters.published().len(), 1);
    }
}

#[tokio::test]
async fn tombstone_that_is_dead_lettered_ends_its_batch() {
    let scene = Scene::new();
    let mut running =
        scene.start(scene.builder(Order::ByPartition).tombstones(Tombstones::DeadLetter), false);
    let handles = push(&mut running, "k", "a b - c d");
    assert_eq!(scene.calls(&running, &handles).await, ["a b", "c d"]);
    assert_eq!(scene.rig.dead_letters.published().len(), 1);
}

#[tokio::test]
async fn skipped_tombstone_does_not_end_a_shared_transaction() {
    for order in [Order::ByKey, Order::ByPartition] {
        let scene = Scene::new();
        let ScriptedBatchHandler { journal, gates } = &scene.handler;
        let handler = RowWriter { journal: journal.clone(), gates: gates.clone() };
        gates.close("c");
        let mut running = run(scene.builder(order).build_in_tx(scene.store.clone(), handler).unwrap());
        let handles = push(&mut running, "k", "a - b - c");
        drive(&scene.rig.clock, journal.wait_count("run c", 1)).await;
        assert_eq!((scene.store.rows().len(), running.source.settled().len()), (0, 0), "{order:?}");
        gates.open("c");
        scene.calls(&running, &handles).await;
        assert_eq!(scene.store.rows().into_values().collect::<Vec<_>>(), [1; 3]);
    }
}

#[tokio::test]
async fn skipped_tombstone_is_not_settled_before_a_failed_message_ahead_of_it() {
    for (order, in_tx) in VARIANTS {
        let scene = Scene::new();
        // A message that has failed runs by itself.
        scene.handler.gates.close("stops");
        let mut running = scene.start(scene.builder(order).durable_retries(None), in_tx);
        let handles = push(&mut running, "k", "a - stops - b");
        drive(&scene.rig.clock, scene.handler.journal.wait_count("stops", 1)).await;
        run_until_idle().await;
        assert_eq!(scene.handler.journal.lines()[0], "a stops b", "{order:?}, {in_tx}");
        let fates: Vec<_> = handles.iter().map(Handle::fate).collect();
        assert_eq!(fates[..2], [Settlement::Settled; 2], "{order:?}, {in_tx}");
        assert_eq!(fates[2..], [Settlement::Pending; 3], "{order:?}, {in_tx}");
        scene.handler.gates.open("stops");
        scene.calls(&running, &handles).await;
        let summary = running.worker.summary();
        assert_eq!((summary.ran_ok, summary.passed), (3, 2));
        assert!(scene.store.rows().into_values().all(|writes| writes == 1));
    }
}

#[tokio::test]
async fn unordered_tombstone_does_not_wait_for_the_handler_of_its_batch() {
    let scene = Scene::new();
    scene.handler.gates.close("a b");
    let mut running = scene.start(scene.builder(Order::ByPartition).lanes(Lanes::None), false);
    let _handles = push(&mut running, "k", "a - b");
    drive(&scene.rig.clock, scene.handler.journal.wait_count("a b", 1)).await;
    run_until_idle().await;
    assert_eq!(running.source.settled(), [1]);
}

/// Starts a worker with durable retries. Its handler snoozes for a minute if a batch has an ID that begins with "s".
fn start_snoozing(scene: &Scene) -> RunningWorker {
    let journal = scene.handler.journal.clone();
    let handler = move |batch: Vec<Context>| {
        let ids: Vec<_> = batch.iter().map(super::id).collect();
        journal.append(ids.join(" "));
        let result: Result<Answers, Failure> = if ids.iter().any(|id| id.starts_with('s')) {
            Err(Failure::snooze(60 * SECOND))
        } else {
            Ok(ids.iter().map(|_| Ok(Reply::none())).collect())
        };
        std::future::ready(result)
    };
    let builder = scene.builder(Order::ByPartition).durable_retries(DurableRetries::default());
    run(builder.build_batch(scene.rig.store(), handler).unwrap())
}

#[tokio::test]
async fn snoozed_batch_moves_into_the_store_together_across_its_tombstones() {
    let scene = Scene::new();
    let mut running = start_snoozing(&scene);
    let handles: Vec<_> =
        ["s1", "s2", "s3"].iter().flat_map(|id| push(&mut running, id, &format!("{id} -"))).collect();
    assert_eq!(scene.calls(&running, &handles).await, ["s1 s2 s3"]);
    assert_eq!(running.source.settled()[..3], [0, 2, 4], "the tombstones follow the one handover");
}

#[tokio::test]
async fn tombstone_of_a_held_key_does_not_end_the_batch_of_other_keys() {
    let scene = Scene::new();
    let mut running = start_snoozing(&scene);
    let handles = push(&mut running, "held", "s1");
    scene.calls(&running, &handles).await;
    let records = [("a", "a"), ("held", "- follower"), ("b", "b")];
    let handles: Vec<_> = records.iter().flat_map(|(key, words)| push(&mut running, key, words)).collect();
    assert_eq!(scene.calls(&running, &handles).await, ["s1", "a b"]);
}
