//! Tests of `dead_letter_holds_key`.

use einmal::__private::{describe_holders, describe_overtaken};
use einmal::claim::{ClaimAnswer, ClaimRequest, Failing, Token, Transition};
use einmal::jobs::Enqueued;
use einmal::operator::{Decided, Decision, RetryAction};
use einmal::store::queue::{ListKind, QueueName};
use einmal::{DedupKey, DedupStoreExt, FailReason, MessageId, Policy, Scope};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::{Fault, Method};

use super::*;
use crate::common::controlled::assert_degraded;

fn holding() -> DurableRetries {
    DurableRetries::default().dead_letter_holds_key(true)
}

async fn with_dead_job() -> (World, RunningJobWorker) {
    let world = World::new();
    world.fail("a1", REJECT);
    world.enqueue("a0 a1 a2 b2").await;
    let worker = world.job_worker(holding());
    assert_eq!(world.done_after(10).await, "a0 b2");
    (world, worker)
}

#[tokio::test]
async fn dead_job_holds_its_key_beyond_the_retention_until_a_redrive_succeeds() {
    let (world, worker) = with_dead_job().await;
    world.fail("a1", RETRY);
    world.redrive().await;
    worker.stop().await;
    world.clock.advance(30 * 24 * HOUR);
    world.fix();
    let _worker = world.job_worker(holding());
    assert!(matches!(world.jobs.enqueue(job("a1")).await.unwrap(), Enqueued::Known(_)));
    assert_eq!(world.done_after(10).await, "a0 b2");

    // This removes the dead letter before the job has run.
    world.fail("a1", || Failure::retry_after(20 * SECOND));
    let [dead] = &world.jobs.dead_letters(9).await.unwrap()[..] else { panic!("expected one dead letter") };
    assert!(world.jobs.redrive(dead).await.unwrap());
    assert_eq!(world.done_after(10).await, "a0 b2");
    world.fix();
    assert_eq!(world.done_after(20).await, "a0 a1 a2 b2");
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn held_key_is_reported_with_its_dead_letter_and_both_ways_out() {
    let logs = TraceCapture::start();
    let world = World::new();
    world.fail("a1", REJECT);
    let mut running = world.consumer(Lanes::Key, holding());
    for (offset, id) in (0..).zip(["a1", "a2", "a4"]) {
        running.source.push(record(offset, id));
    }
    assert_eq!(world.done_after(45).await, "");

    let filter = format!("--scope {SCOPE} --id a1");
    let expected = format!(
        "The dead letter \"a1\" holds its key, and 2 messages wait behind it. Fix the cause and run `einmal redrive \
         {filter}`, or skip it with `einmal archive {filter}`."
    );
    let retries = world.operator.retries(&format!("consumer:{SCOPE}")).await.unwrap();
    let [holder, correction] = &describe_holders(&retries)[..] else { panic!("{retries:?}") };
    assert!(*holder == expected && correction.contains("--replace-payload"), "{holder} {correction}");
    assert_eq!(logs.messages("holds its key, and 2 messages wait behind it").len(), 1);
    assert_degraded(&running, &["1 holding dead letter (the oldest for", "2 held", "redriven or archived"]);
}

#[tokio::test]
async fn only_an_operator_skips_a_message_without_holding_its_key() {
    let world = World::new();
    world.fail("a1", RETRY);
    world.fail("b1", || Failure::park("by policy: needs a review"));
    world.enqueue("a1 a2 b1 b2").await;
    let _worker = world.job_worker(holding());
    assert_eq!(world.done_after(10).await, "");
    let groups = world.operator.retries("jobs:q").await.unwrap().groups;
    let group = groups.iter().find(|group| group.cause().contains("down")).unwrap();
    world.operator.change_retries("jobs:q", Some(&group.id), RetryAction::DeadLetter, &ada()).await.unwrap();
    assert_eq!((&*world.done_after(20).await, world.dead_letters().await.len()), ("a2", 2));
}

#[tokio::test]
async fn archiving_a_dead_letter_releases_its_key() {
    let (world, _worker) = with_dead_job().await;
    let holders = describe_holders(&world.operator.retries("jobs:q").await.unwrap());
    assert!(holders[0].contains("\"a1\" holds its key, and 1 message waits"), "{holders:?}");
    world.operator.archive(&world.dead_letters().await, &ada()).await.unwrap();
    assert_eq!(world.done_after(5).await, "a0 a2 b2");
    assert_eq!(world.started.count("a1"), 1);
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn dead_letter_is_forgotten_only_after_it_has_released_its_key() {
    let (world, _worker) = with_dead_job().await;
    let key = world.jobs.dead_letters(1).await.unwrap().remove(0).key.unwrap();
    let forget = async || world.operator.decide(&key, Decision::Forget, &ada()).await.unwrap();
    assert!(matches!(forget().await, Decided::Refused(reason) if reason.contains("archive")));
    world.operator.archive(&world.dead_letters().await, &ada()).await.unwrap();
    assert_eq!(world.done_after(5).await, "a0 a2 b2");
    assert_eq!(forget().await, Decided::Done);
}

#[tokio::test]
async fn forced_job_is_not_stranded_behind_its_own_dead_letter() {
    let (world, _worker) = with_dead_job().await;
    let key = world.jobs.dead_letters(1).await.unwrap().remove(0).key.unwrap();
    world.store.force(&key, HOUR).await.unwrap();
    world.fix();
    world.enqueue("a1").await;
    assert_eq!(world.done_after(320).await, "a0 a1 a2 b2");
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn conflicting_or_cancelled_job_holds_no_key() {
    let world = World::new();
    world.fail("a2", Failure::cancelled);
    let jobs = [job("a1"), Job::new("a1", "other").ordering_key("a"), job("a2"), job("a3")];
    world.store.queue().unwrap().push(jobs.map(|job| world.jobs.entry(job).unwrap()).into()).await.unwrap();
    let _worker = world.job_worker(holding());
    assert_eq!((&*world.done_after(10).await, world.dead_letters().await.len()), ("a1 a3", 1));
}

#[tokio::test]
async fn brokers_dead_letter_holds_its_key_across_a_crash() {
    for (lanes, first_failure) in [(Lanes::Partition, REJECT), (Lanes::Key, REJECT), (Lanes::Key, RETRY)] {
        let world = World::new();
        let mut running = world.consumer(lanes, holding());
        world.fail("a1", first_failure);
        for (offset, id) in (0..).zip(["a1", "a2", "b2", "a1"]) {
            running.source.push(record(offset, id));
        }
        running.source.push(record(4, "b-other").with_headers(record(4, "b2").headers().to_vec()));
        world.done_after(1).await;
        world.fail("a1", REJECT);
        assert_eq!(world.done_after(10).await, "b2");
        assert_eq!(world.dead_letters().await.len(), 2, "a1, and the conflict");
        running.kill().await;
        world.fix();
        let mut running = world.consumer(lanes, holding());
        running.source.push(record(5, "a4"));
        running.source.push(record(6, "b4"));
        assert_eq!(world.done_after(40).await, "b2 b4");
        world.redrive().await;
        assert_eq!(world.done_after(5).await, "a1 a2 a4 b2 b4");
        assert!(is_queue_empty(&world.store).await);
    }
}

#[tokio::test]
async fn key_is_held_whichever_write_fails() {
    for (call, fault) in (1..10).flat_map(|call| [(call, Fault::ErrorBefore), (call, Fault::ErrorAfter)]) {
        for has_broker in [true, false] {
            let world = World::new();
            world.fail("a1", REJECT);
            world.enqueue("a1 a2").await;
            world.store.faults().at(Method::SettleMany, call, fault);
            let _worker = (!has_broker).then(|| world.job_worker(holding()));
            let mut consumer = has_broker.then(|| world.consumer(Lanes::Key, holding()));
            if let Some(running) = &mut consumer {
                running.source.push(record(0, "a1"));
                running.source.push(record(1, "a2"));
            }
            assert_eq!(world.done_after(40).await, "", "{fault:?} at call {call}, broker: {has_broker}");
            world.fix();
            world.redrive().await;
            assert_eq!(world.done_after(10).await, "a1 a2", "{fault:?} at call {call}, broker: {has_broker}");
        }
    }
}

#[tokio::test]
async fn failed_job_becomes_a_placeholder_only_behind_durable_outcomes() {
    let world = World::new();
    world.enqueue("a0 a2").await;
    // A worker has died between the dead letter of `a2` and its placeholder.
    let key = DedupKey::new(Scope::new("jobs:q").unwrap(), MessageId::new("a2").unwrap());
    let rules = Policy::default().rules();
    let request =
        ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: true, group: None };
    let ClaimAnswer::Acquired(claim) = world.store.claim(request).await.unwrap() else {
        panic!("not claimed")
    };
    for transition in
        [Transition::Fail(Failing::ForGood(FailReason::Rejected("no".into()))), Transition::DeadLettered]
    {
        world.store.settle(&claim, transition).await.unwrap();
    }

    world.store.faults().settles_down(true);
    let _worker = world.job_worker(holding());
    assert_eq!(world.done_after(1).await, "a0");
    let queue = QueueName::new("jobs:q").unwrap();
    let waiting = world.store.queue().unwrap().list(&queue, ListKind::Waiting, None, 9).await.unwrap();
    let errors = Vec::from_iter(waiting.entries.into_iter().map(|entry| entry.history.last_error));
    assert_eq!(errors, [None, None], "the outcome of `a0` is not stored yet");
}

#[tokio::test]
async fn settings_that_can_hold_no_key_are_refused() {
    let world = World::new();
    let elsewhere = einmal::jobs::JobLetters::To(Arc::new(world.broker_dlq.clone()));
    for builder in [
        world.jobs.worker().durable_retries(holding().overtake(true)),
        world.jobs.worker().durable_retries(holding()).dead_letters(Some(elsewhere)),
    ] {
        assert_eq!(builder.handle(world.handler()).unwrap_err().field(), "dead_letter_holds_key");
    }
}

#[tokio::test]
async fn preview_warns_of_newer_messages_unless_the_dead_letter_holds_its_key() {
    for holds_key in [true, false] {
        let world = World::new();
        world.fail("a1", REJECT);
        world.enqueue("a1 a2").await;
        let _worker = world.job_worker(DurableRetries::default().dead_letter_holds_key(holds_key));
        world.done_after(10).await;
        let warning = describe_overtaken(&world.operator, &world.dead_letters().await).await.unwrap();
        assert_eq!(warning.is_none(), holds_key, "{warning:?}");
    }
}
