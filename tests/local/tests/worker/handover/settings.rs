//! Which workers hand their messages over.

use std::time::Duration;

use async_trait::async_trait;
use einmal::outbox::Bound;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Context, Failure, FjallConfig, FjallStore, FjallTx, Policy, Reply, TxHandler};

use super::fixture::{Scene, push, record};
use crate::common::controlled::{Rig, assert_degraded};
use crate::common::*;

fn with_defaults(scene: &Scene) -> WorkerBuilder<Rig> {
    WorkerBuilder::new(scene.rig.clone(), config(Lanes::Partition))
}

#[async_trait]
impl TxHandler<FjallStore> for Scene {
    async fn handle(&self, context: Context, _: &mut FjallTx) -> Result<Reply, Failure> {
        self.call(&context)
    }
}

#[tokio::test]
async fn store_on_disk_takes_messages_over_by_default_also_from_a_shared_transaction() {
    let (scene, directory) = (Scene::failing("a1"), tempfile::tempdir().unwrap());
    let store = FjallStore::open(FjallConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let policy = Policy::builder().batch(5, Duration::ZERO).shared_tx(5).build().unwrap();
    let mut running = run(with_defaults(&scene).policy(policy).build_in_tx(store, scene.clone()).unwrap());
    push(&mut running, "b1 a1 b2 a2 b3").await;
    with_timeout(running.source.wait_all()).await;
    let summary = running.worker.summary();
    assert_eq!((summary.ran_ok, summary.not_yet, scene.rig.calls.count("a2")), (3, 2, 0));
}

#[tokio::test]
async fn store_that_can_lose_messages_leaves_them_in_the_broker_until_their_deadline() {
    let scene = Scene::failing("a1");
    let mut running = scene.start(with_defaults(&scene));
    push(&mut running, "a1").await;
    scene.rig.wait(600 * SECOND).await;
    assert!(scene.rig.calls.count("a1") > 5);
    assert_eq!((scene.stored().await, running.source.settled().len()), (0, 0));
    assert_degraded(&running, &["waits in place", "the store is not durable"]);
    scene.heal().await;
    drive(&scene.rig.clock, running.source.wait_all()).await;
    assert_eq!(scene.done(), "a1");
}

#[tokio::test]
async fn strict_partition_order_waits_in_place() {
    let scene = Scene::failing("a1");
    let mut running = scene.start(scene.builder(Lanes::Partition).strict_partition_order());
    push(&mut running, "a1 b1").await;
    scene.rig.wait(40 * SECOND).await;
    assert_eq!((scene.stored().await, running.source.settled().len()), (0, 0));
    scene.heal().await;
    drive(&scene.rig.clock, running.source.wait_all()).await;
    assert_eq!(scene.done(), "a1 b1");
}

#[tokio::test]
async fn stored_messages_finish_first_after_a_deploy_that_stops_storing() {
    type Change = fn(WorkerBuilder<Rig>) -> WorkerBuilder<Rig>;
    let changes: [(Change, &str); 3] = [
        (|builder| builder.strict_partition_order(), "b1 a1 a2 a3 b2"),
        (|builder| builder.durable_retries(None), "b1 a1 a2 a3 b2"),
        (|builder| builder.durable_retries(None).order_by_key(), "b1 b2 a1 a2 a3"),
    ];
    for (change, expected) in changes {
        let scene = Scene::failing("a1");
        let mut old = scene.start(scene.builder(Lanes::Partition));
        let mut new = scene.start(change(with_defaults(&scene)));
        // The new replica has loaded the held keys before the old one stores a message.
        push(&mut new, "b1").await;
        new.source.lose();
        push(&mut old, "a1 a2").await;
        old.kill().await;
        new.source.reassign();
        push(&mut new, "a2 a3 b2").await;
        scene.rig.wait(40 * SECOND).await;
        assert_eq!(scene.stored().await, 2);
        assert_degraded(&new, &["earlier messages of its key are still in the store"]);

        scene.heal().await;
        scene.rig.wait(20 * SECOND).await;
        assert_eq!(scene.done(), expected);
    }
}

#[tokio::test]
async fn message_that_is_overdue_after_downtime_gets_its_tries_unless_it_cannot_be_stored() {
    for can_be_stored in [true, false] {
        let scene = Scene { failure: || Failure::unavailable("down"), ..Scene::failing("a1") };
        let policy = Policy::builder().max_age(60 * SECOND).build().unwrap();
        let builder = || scene.builder(Lanes::Partition).policy(policy);
        let mut old = scene.start(builder().strict_partition_order());
        push(&mut old, "a1").await;
        old.kill().await;
        scene.rig.clock.advance(120 * SECOND);

        let mut new = scene.start(builder());
        let padding = if can_be_stored { Vec::new() } else { vec![b' '; 17 << 20] };
        let headers = [record("a1").headers(), &[("padding".into(), Some(padding.into()))]].concat();
        new.source.push(record("a1").with_headers(headers));
        scene.rig.wait(300 * SECOND).await;
        assert_eq!(scene.rig.dead_ids(), ["a1"]);
        let tries = scene.rig.calls.count("a1");
        assert!(if can_be_stored { tries >= 5 } else { tries == 3 }, "{tries} tries");
    }
}

#[tokio::test]
async fn limit_of_zero_is_refused() {
    let scene = Scene::failing("");
    let retries = DurableRetries::default().limit(Bound { messages: 0, bytes: 1 });
    let error = with_defaults(&scene)
        .durable_retries(retries)
        .build(scene.store.clone(), scene.handler())
        .unwrap_err();
    assert!(error.to_string().contains("durable_retries.limit.messages"), "{error}");
}

#[tokio::test]
async fn naming_the_default_order_leaves_durable_retries_on() {
    let (scene, directory) = (Scene::failing("a1"), tempfile::tempdir().unwrap());
    let store = FjallStore::open(FjallConfig::new(directory.path().join("store")).unwrap()).await.unwrap();
    let mut running =
        run(with_defaults(&scene).lanes(Lanes::Partition).build(store, scene.handler()).unwrap());
    push(&mut running, "a1 b1").await;
    with_timeout(running.source.wait_all()).await;
    assert_eq!(scene.done(), "b1");
}
