//! A message that can't move into the store, and so blocks its lane.

use std::time::Duration;

use einmal::store::queue::QueueStore;
use einmal::worker::{DurableRetries, Lanes, WorkerBuilder};
use einmal::{Backoff, Capabilities, Clock, DedupStore, Failure, MemoryStore, Policy};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_test_support::logs::Logs;
use tracing::Level;

use super::fixture::{Scene, push};
use crate::common::controlled::{MINUTE, Rig, assert_degraded};
use crate::common::outbox::run_until;
use crate::common::*;

type Change = fn(WorkerBuilder<Rig>) -> WorkerBuilder<Rig>;

const CAP: Duration = Duration::from_secs(30);

/// A server that is not durable.
#[derive(Debug)]
struct SharedStore {
    inner: MemoryStore,
    has_queue: bool,
}

impl Hooks for SharedStore {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.inner
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities().shared(true)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.inner.queue().filter(|_| self.has_queue)
    }
}

fn with_defaults(scene: &Scene) -> WorkerBuilder<Rig> {
    WorkerBuilder::new(scene.rig.clone(), config(Lanes::Partition))
}

/// Returns the longest of the delays of "a1" that begin before the time `until`.
async fn longest_delay(scene: &Scene, until: Duration) -> Duration {
    let clock = &scene.rig.clock;
    let mut longest = Duration::ZERO;
    while clock.monotonic() < until {
        let (began, tries) = (clock.monotonic(), scene.rig.calls.count("a1"));
        run_until(clock, async || {
            run_until_idle().await;
            scene.rig.calls.count("a1") > tries
        })
        .await;
        longest = longest.max(clock.monotonic() - began);
    }
    longest
}

#[tokio::test]
async fn message_that_blocks_a_partition_is_retried_every_30_seconds_for_15_minutes() {
    let changes: [Change; 2] = [
        |builder| builder,
        |builder| builder.durable_retries(DurableRetries::default()).strict_partition_order(),
    ];
    for change in changes {
        let scene = Scene::failing("a1");
        let began = scene.rig.clock.monotonic();
        let mut running = scene.start(change(with_defaults(&scene)));
        push(&mut running, "a1 b1").await;
        let early = longest_delay(&scene, began + 15 * MINUTE).await;
        assert!(early <= CAP, "{early:?}");
        let late = longest_delay(&scene, began + 16 * MINUTE).await;
        assert!(late >= 5 * MINUTE, "{late:?}");
    }
}

#[tokio::test]
async fn chosen_delays_and_those_that_block_only_one_key_are_not_capped() {
    let bug = || Failure::retry("bug");
    let cases: [(Change, fn() -> Failure); 4] = [
        (|builder| builder, || Failure::retry_after(2 * MINUTE)),
        (|builder| builder.policy(Policy::builder().max_attempts(20).build().unwrap()), bug),
        (
            |builder| {
                let backoff = Backoff::doubling(2 * MINUTE, 2 * MINUTE);
                builder.policy(Policy::builder().backoff(backoff).build().unwrap())
            },
            bug,
        ),
        (|builder| builder.order_by_key(), bug),
    ];
    for (row, (change, failure)) in cases.into_iter().enumerate() {
        let scene = Scene { failure, ..Scene::failing("a1") };
        let began = scene.rig.clock.monotonic();
        let mut running = scene.start(change(with_defaults(&scene)));
        push(&mut running, "a1").await;
        assert!(longest_delay(&scene, began + 2 * MINUTE).await > CAP, "row {row}");
    }
}

#[tokio::test]
async fn health_names_the_command_and_what_avoids_the_wait() {
    let command = format!("`einmal fail {SCOPE} a1`");
    let cases: [(Change, bool, &str); 3] = [
        (|builder| builder, true, "PostgreSQL"),
        (|builder| builder.strict_partition_order(), true, "`order_by_key()`"),
        (|builder| builder, false, "`Placement::OneNode`"),
    ];
    for (change, has_queue, remedy) in cases {
        let scene = Scene::failing("a1");
        let store = Hooked(SharedStore { inner: scene.rig.store(), has_queue });
        let mut running = run(change(with_defaults(&scene)).build(store, scene.handler()).unwrap());
        push(&mut running, "a1").await;
        scene.rig.wait(MINUTE).await;
        assert_degraded(&running, &["waits in place", &command, remedy]);
    }
}

#[tokio::test]
async fn turning_holds_off_moves_no_message_into_a_volatile_store() {
    let scene = Scene::failing("a1");
    let retries = DurableRetries::default().dead_letter_holds_key(false);
    let mut running = scene.start(with_defaults(&scene).order_by_key().durable_retries(retries));
    push(&mut running, "a1 a2 b1").await;
    scene.rig.wait(MINUTE).await;
    assert_eq!((scene.stored().await, running.source.settled()), (0, vec![2]));
}

#[tokio::test]
async fn only_overtake_warns_that_it_stores_messages_in_a_volatile_store() {
    let bare = DurableRetries::default();
    for (retries, syncs, warnings) in
        [(bare.overtake(true), false, 1), (bare.overtake(true), true, 0), (bare, false, 0)]
    {
        let (scene, logs) = (Scene::failing("a1"), Logs::default());
        if syncs {
            scene.store.local_state().unwrap().record_late_syncs();
        }
        let builder = with_defaults(&scene).order_by_key().durable_retries(retries);
        let mut running =
            tracing::dispatcher::with_default(&logs.subscriber(Level::WARN), || scene.start(builder));
        push(&mut running, "a1").await;
        assert_eq!((scene.stored().await, logs.count(&["`overtake`", "not durable"])), (1, warnings));
    }
}

#[tokio::test]
async fn ordered_consumer_warns_once_if_its_store_holds_no_keys() {
    let cases: [(Change, bool, usize, &str); 5] = [
        (|builder| builder.order_by_key(), true, 1, "the store is not durable"),
        (|builder| builder.order_by_key(), false, 1, "the store has no queue"),
        (|builder| builder, true, 0, ""),
        (|builder| builder.order_by_key().durable_retries(None), true, 0, ""),
        (
            |builder| {
                builder.order_by_key().durable_retries(DurableRetries::default().dead_letter_holds_key(false))
            },
            true,
            0,
            "",
        ),
    ];
    for (row, (change, has_queue, warnings, reason)) in cases.into_iter().enumerate() {
        let (scene, logs) = (Scene::failing(""), Logs::default());
        let store = Hooked(SharedStore { inner: scene.rig.store(), has_queue });
        let build = || change(with_defaults(&scene)).build(store, scene.handler()).unwrap();
        tracing::dispatcher::with_default(&logs.subscriber(Level::WARN), build);
        assert_eq!(logs.count(&["will overtake its dead letter", reason]), warnings, "row {row}");
    }
}
