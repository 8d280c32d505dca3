//! A held key continues as soon as its dead letter is resolved, although many held keys make the poll slow.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::*;

/// With this many held keys, each placeholder is polled every 30 s.
const KEYS: usize = 600;

/// Rejects the first message of each key until `is_fixed` is set, and records the others.
fn handler(world: &World, is_fixed: &Arc<AtomicBool>) -> impl Handler + use<> {
    let (done, is_fixed) = (world.done.clone(), Arc::clone(is_fixed));
    move |context: Context| {
        let id = context.key().id().as_str();
        let is_first = id.starts_with("first");
        if !is_first {
            done.append(id);
        }
        std::future::ready(if is_first && !is_fixed.load(Relaxed) { Err(REJECT()) } else { Ok(()) })
    }
}

/// Returns the ID and the key of each message.
fn messages() -> impl Iterator<Item = (String, String)> {
    let of_keys = |name| (0..KEYS).map(move |key| (format!("{name}-{key}"), key.to_string()));
    ["first", "second"].into_iter().flat_map(of_keys)
}

async fn until_held(world: &World) {
    run_until(&world.clock, async || world.dead_letters().await.len() == KEYS).await;
    assert_eq!(world.done_after(40).await, "");
}

async fn assert_followers_soon(world: &World, count: usize) {
    run_for(&world.clock, SECOND * 3 / 2).await;
    assert_eq!(world.done.lines().len(), count);
}

#[tokio::test]
async fn keys_continue_soon_after_their_holders_are_redriven_or_archived() {
    for is_archived in [false, true] {
        let (world, is_fixed) = (World::new(), Arc::default());
        let builder = WorkerBuilder::new(world.clone(), WorkerConfig::default()).order_by_key();
        let builder = builder.durable_retries(DurableRetries::default());
        let mut running = run(builder.build(world.store.clone(), handler(&world, &is_fixed)).unwrap());
        for (offset, (id, key)) in (0..).zip(messages()) {
            running.source.push(delivery(offset, &id).with_key(Some(key.into())));
        }
        until_held(&world).await;
        is_fixed.store(true, Relaxed);
        if is_archived {
            // The checks after the first half leave the second half in the worker's cache.
            for count in [KEYS / 2, KEYS] {
                let half = Filter { limit: Some(KEYS / 2), ..Filter::default() };
                world.operator.archive(&world.operator.select(&half).await.unwrap(), &ada()).await.unwrap();
                assert_followers_soon(&world, count).await;
            }
        } else {
            world.redrive().await;
            assert_followers_soon(&world, KEYS).await;
        }
    }
}

#[tokio::test]
async fn keys_continue_soon_after_the_program_has_redriven_their_jobs() {
    let (world, is_fixed) = (World::new(), Arc::default());
    world.jobs.enqueue_all(messages().map(|(id, key)| Job::new(id, "").ordering_key(key))).await.unwrap();
    let _worker = RunningJobWorker::spawn(world.jobs.worker().handle(handler(&world, &is_fixed)).unwrap());
    until_held(&world).await;
    is_fixed.store(true, Relaxed);
    for dead in world.jobs.dead_letters(KEYS).await.unwrap() {
        assert!(world.jobs.redrive(&dead).await.unwrap());
    }
    assert_followers_soon(&world, KEYS).await;
}
