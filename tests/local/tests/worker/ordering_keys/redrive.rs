//! The order of each key in a redrive.

use einmal::StoreError;
use einmal::operator::Reading;
use einmal::store::queue::{AcceptAnswer, AcceptRequest};
use einmal_test_support::hooks::{Hooked, Hooks};

use super::*;
use crate::common::header;

const IDS: &str = "a1 a2 a3 a4 a5 a6";

#[tokio::test]
async fn order_survives_a_halted_redrive_and_the_archive() {
    let world = World::new();
    IDS.split(' ').for_each(|id| world.fail(id, REJECT));
    let _worker = world.job_worker(None);
    for id in IDS.split(' ') {
        world.enqueue(id).await;
        world.done_after(1).await;
    }
    world.redrive().await;
    assert_eq!((world.started.count("a1"), world.started.count("a4")), (2, 1), "the redrive has halted");
    let select = async |archived| {
        world
            .operator
            .select(&Filter { ids: vec!["a4".into()], archived, ..Filter::default() })
            .await
            .unwrap()
    };
    world.operator.archive(&select(false).await, &ada()).await.unwrap();
    world.operator.unarchive(&select(true).await, &ada()).await.unwrap();
    world.fix();
    world.redrive().await;
    assert_eq!(world.done_after(0).await, IDS);
    assert!(world.dead_letters().await.is_empty());
}

#[tokio::test]
async fn imported_dead_letters_run_in_order_if_their_consumer_has_one() {
    for lanes in [Lanes::Key, Lanes::None] {
        let world = World::new();
        let mut running = world.consumer(lanes, DurableRetries::default());
        for (offset, id) in (0..).zip(IDS.split(' ')) {
            world.fail(id, REJECT);
            running.source.push(record(offset, id));
        }
        world.done_after(5).await;
        let with_headers = |dead: einmal::DeadLetter| {
            let headers = dead.headers().into_iter().map(|(name, value)| header(name, &value));
            dead.delivery.with_headers(headers.collect())
        };
        let reversed: Vec<_> = world.broker_dlq.published().into_iter().rev().map(with_headers).collect();
        let world = World::new();
        let _running = world.consumer(lanes, DurableRetries::default());
        world.operator.collect(&reversed, None, Reading::Moves).await.unwrap();
        world.redrive().await;
        let done = world.done_after(0).await;
        assert_eq!((done.len(), done == IDS), (IDS.len(), lanes == Lanes::Key), "{done}");
    }
}

#[tokio::test]
async fn failing_redrive_does_not_delay_live_jobs_of_a_key_that_is_not_held() {
    let world = World::new();
    world.fail("a1", REJECT);
    world.enqueue("a1").await;
    let _worker = world.job_worker(DurableRetries::default().dead_letter_holds_key(false));
    world.done_after(1).await;
    world.fail("a1", || Failure::retry_after(60 * SECOND));
    assert!(world.jobs.redrive(&world.jobs.dead_letters(1).await.unwrap()[0]).await.unwrap());
    world.enqueue("a2").await;
    assert_eq!(world.done_after(2).await, "a2");
}

/// A store whose `accept` waits for a sync, as Redis does with `appendfsync everysec`.
#[derive(Debug)]
struct SlowSyncs(Store, ManualClock);

#[async_trait::async_trait]
impl Hooks for SlowSyncs {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    fn hooks_queue(&self) -> bool {
        true
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>, StoreError> {
        self.1.sleep(3 * SECOND).await;
        self.wrapped_queue().accept(requests).await
    }
}

#[tokio::test]
async fn redrive_keeps_its_rate_on_a_store_with_slow_writes() {
    let world = World::new();
    let ids = Vec::from_iter((0..200).map(|number| format!("a{number}0")));
    let builder = WorkerBuilder::new(world.clone(), WorkerConfig::default()).lanes(Lanes::None);
    let store = Hooked(SlowSyncs(world.store.clone(), world.clock.clone()));
    let mut running = run(builder.store_dead_letters().build(store, world.handler()).unwrap());
    for (offset, id) in (0..).zip(&ids) {
        world.fail(id, REJECT);
        running.source.push(record(offset, id));
    }
    run_until(&world.clock, async || world.dead_letters().await.len() == ids.len()).await;
    world.fix();
    let began = world.clock.monotonic();
    world.redrive().await;
    let took = world.clock.monotonic() - began;
    assert!(world.done.lines().len() == ids.len() && took < 45 * SECOND, "{took:?}");
}
