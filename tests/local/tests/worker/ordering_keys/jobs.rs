//! Jobs with an ordering key.

use einmal::Scope;
use einmal::claim::Token;
use einmal::jobs::Status;
use einmal::store::queue::QueueName;

use super::*;

#[tokio::test]
async fn failing_job_delays_only_the_later_jobs_of_its_key_and_scope() {
    for retries in [None, Some(DurableRetries::default())] {
        let world = World::new();
        world.fail("a2", || Failure::retry_after(20 * SECOND));
        world.enqueue("a1 a2 a3 b1 b2").await;
        let _workers = [world.job_worker(retries), world.job_worker(retries)];
        assert_eq!(world.done_after(5).await, "a1 b1 b2");
        world.enqueue("a4").await;
        world.jobs.in_scope(Scope::new("tenant").unwrap()).enqueue(job("a0")).await.unwrap();
        assert_eq!(world.done_after(5).await, "a1 a0 b1 b2");
        world.fix();
        assert_eq!(world.done_after(20).await, "a1 a0 a2 a3 a4 b1 b2");
    }
}

#[tokio::test]
async fn job_with_successors_waits_in_the_store_even_without_durable_retries() {
    let world = World::new();
    // The first job is taken by itself, and the others as one run.
    world.fail("a2", || Failure::retry_after(HOUR / 20));
    world.enqueue("a1 a2 a3").await;
    let _worker = world.job_worker(None);
    assert_eq!(world.done_after(5).await, "a1");
    let queue = world.store.queue().unwrap();
    let name = QueueName::new("jobs:q").unwrap();
    let blocked = queue.blocked_keys(&name, None, 9).await.unwrap().orders;
    let first = queue.first_entries(&name, blocked).await.unwrap().remove(0).unwrap();
    assert!(first.delay > 60 * SECOND, "{first:?}");
}

#[tokio::test]
async fn delayed_and_transactional_jobs_join_the_order_of_their_key() {
    let world = World::new();
    world.fail("a1", RETRY);
    world.jobs.enqueue_all([job("a8").after(5 * SECOND), job("a1")]).await.unwrap();
    world.store.queue().unwrap().push(vec![world.jobs.entry(job("a2")).unwrap()]).await.unwrap();
    let message = world.jobs.message(job("a4")).unwrap();
    let send = move |context: Context| {
        std::future::ready(context.send(message.clone()).map(drop).map_err(Failure::from))
    };
    let settings = crate::common::settings(&world.clock, &world.broker_dlq)
        .outbox(einmal::outbox::Outbox::new(["jobs:q"]));
    let sender = einmal::Idempotent::new(world.store.clone(), send, settings).unwrap();
    let _ = sender.process(&delivery(0, "sign-up"), &Default::default()).await;
    let _worker = world.job_worker(DurableRetries::default());
    assert_eq!(world.done_after(10).await, "");
    world.fix();
    assert_eq!(world.done_after(60).await, "a1 a2 a4 a8");
}

#[tokio::test]
async fn cancelling_or_rescheduling_the_first_job_releases_its_key() {
    let world = World::new();
    for id in ["a1", "b1"] {
        world.fail(id, || Failure::retry_after(HOUR / 20));
    }
    world.enqueue("a1 a2 a3 b1 b2").await;
    let _worker = world.job_worker(DurableRetries::default());
    assert_eq!(world.done_after(5).await, "");
    world.fix();
    assert_eq!(world.jobs.cancel("a2").await.unwrap(), Some(Status::Cancelled));
    assert_eq!(world.done_after(5).await, "", "the first job still waits");
    assert_eq!(world.jobs.cancel("a1").await.unwrap(), Some(Status::Cancelled));
    assert!(world.jobs.reschedule("b1", 20 * SECOND).await.unwrap());
    assert_eq!(world.done_after(5).await, "a3 b2");
    assert_eq!(world.done_after(20).await, "a3 b2 b1");
}

#[tokio::test]
async fn rescheduled_job_waits_although_it_was_taken_with_its_predecessor() {
    let world = World::new();
    world.enqueue("a1 a2 a4").await;
    let _worker = world.job_worker(DurableRetries::default());
    run_until(&world.clock, async || world.started.count("a1") == 1).await;
    assert!(world.jobs.reschedule("a2", 60 * SECOND).await.unwrap());
    assert_eq!(world.done_after(10).await, "a1 a4");
    assert_eq!(world.done_after(60).await, "a1 a4 a2");
}

#[tokio::test]
async fn worker_keeps_the_order_while_another_holds_the_shards() {
    let world = World::new();
    let queues = vec![(QueueName::new("jobs:q").unwrap(), HOUR)];
    world.store.queue().unwrap().hold(Token::random(), queues).await.unwrap();
    let _worker = world.job_worker(DurableRetries::default());
    world.fail("a1", || Failure::retry_after(20 * SECOND));
    world.enqueue("a1 a2 b1").await;
    assert_eq!(world.done_after(5).await, "b1");
    world.fix();
    assert_eq!(world.done_after(20).await, "a1 a2 b1");
}
