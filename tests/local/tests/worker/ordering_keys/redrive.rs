//! The order of each key in a redrive.

use einmal::operator::Reading;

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
