//! A handler's own statement that times out on a lock.

use std::time::Duration;

use einmal::operator::{Filter, Operator};
use einmal::worker::{Lanes, WorkerBuilder};
use einmal::{Clock, Context, Policy, StoreError};

use super::fixture::{Scene, push};
use crate::common::controlled::{MINUTE, Rig};
use crate::common::*;

type Change = fn(WorkerBuilder<Rig>) -> WorkerBuilder<Rig>;

fn locked() -> Scene {
    Scene { failure: || StoreError::lock_timeout("lock timeout").into(), ..Scene::failing("a1") }
}

/// The message "a1" waits for its lock for this `wait`.
fn start(scene: &Scene, change: Change, wait: Duration, takes_batches: bool) -> RunningWorker {
    let state = scene.clone();
    let handler = move |context: Context| {
        let scene = state.clone();
        async move {
            if context.key().id().as_str() == "a1" {
                scene.rig.clock.sleep(wait).await;
            }
            scene.call(&context)
        }
    };
    let builder = change(scene.builder(Lanes::Partition).order_by_key());
    if !takes_batches {
        return run(builder.build(scene.store.clone(), handler).unwrap());
    }
    let for_batch = move |mut batch: Vec<Context>| {
        let first = handler(batch.remove(0));
        async move { Ok(vec![first.await]) }
    };
    run(builder.build_batch(scene.store.clone(), for_batch).unwrap())
}

#[tokio::test]
async fn locked_row_delays_only_its_key_if_the_message_can_wait_in_the_store() {
    let unchanged: Change = |builder| builder;
    let cases: [(Change, Duration, bool, u64); 4] = [
        (unchanged, 27 * SECOND, false, 2),
        // The others remain failures of the store.
        (unchanged, SECOND / 2, false, 0),
        (unchanged, 27 * SECOND, true, 0),
        (|builder| builder.durable_retries(None), 27 * SECOND, false, 0),
    ];
    for (row, (change, wait, takes_batches, stored)) in cases.into_iter().enumerate() {
        let scene = locked();
        let mut running = start(&scene, change, wait, takes_batches);
        push(&mut running, "a1 a2").await;
        scene.rig.wait(MINUTE).await;
        assert_eq!(scene.stored().await, stored, "row {row}");
        if stored > 0 {
            push(&mut running, "b1").await;
            scene.heal().await;
            assert_eq!(scene.done(), "b1 a1 a2");
        }
    }
}

#[tokio::test]
async fn lock_that_is_never_released_ends_at_the_deadline() {
    let scene = locked();
    let change: Change = |builder| builder.policy(Policy::builder().max_age(MINUTE).build().unwrap());
    let mut running = start(&scene, change, 2 * SECOND, false);
    push(&mut running, "a1").await;
    scene.rig.wait(3 * MINUTE).await;
    let dead_letters = Operator::new(scene.store.clone()).dead_letters(&Filter::default(), 9).await.unwrap();
    assert!(matches!(&dead_letters[..], [only] if only.reason == "too_old"), "{dead_letters:?}");
}
