//! Tests when and how a worker runs the messages and jobs that wait in its store.

mod many_consumers;
mod world;

use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::operator::{Actor, Erasure, Operator};
use einmal::outbox::Bound;
use einmal::worker::{CircuitBreaker, DurableRetries, Limits, RateLimit};
use einmal::{Answers, Backoff, Context, DeadLetter, Failure, OnLate, Policy, Reply, Timestamp};
use einmal_test_support::logs::*;
use einmal_testkit::Method;
use tokio::time::sleep;

use self::world::*;
use crate::common::controlled::{MINUTE, assert_degraded, health};
use crate::common::*;
use crate::jobs::RunningJobWorker;

const QUICK: Duration = Duration::from_millis(50);

#[tokio::test(start_paused = true)]
async fn each_failing_message_of_a_key_has_the_deadline_from_its_first_attempt() {
    for prefix in ["bug", "down"] {
        let world = World::new(QUICK);
        let policy = Policy::builder().max_age(30 * MINUTE).build().unwrap();
        let mut running = world.start(world.builder().policy(policy));
        let (first, second) = (format!("{prefix}1"), format!("{prefix}2"));
        [&first, &second, "good"].into_iter().for_each(|id| send(&mut running, id, "k"));
        sleep(29 * MINUTE).await;
        assert!(health(&running).ready && world.dead_letters.published().is_empty());
        assert_eq!((running.worker.summary().in_flight, world.waiting().await), (0, 3));
        sleep(2 * MINUTE).await;
        // Probes add about 85 tries.
        assert!((90..=102).contains(&world.calls(&first).len()), "{:?}", world.calls(""));
        sleep(28 * MINUTE).await;
        assert_eq!((world.dead_letters.published().len(), world.completed().len()), (1, 0));
        sleep(2 * MINUTE).await;
        assert_eq!(world.dead_letters.published().len(), 2);
        assert_eq!(world.completed(), ["good"]);
    }
}

#[tokio::test(start_paused = true)]
async fn failing_messages_of_a_key_share_the_default_deadline_and_each_gets_five_tries() {
    let world = World::new(QUICK);
    let mut running = world.start(world.builder());
    ["bug1", "down2", "good"].into_iter().for_each(|id| send(&mut running, id, "k"));
    sleep((18 * 60 - 1) * MINUTE).await;
    assert!(world.dead_letters.published().is_empty());
    sleep(2 * MINUTE).await;
    assert_eq!((world.calls("down2").len(), world.dead_letters.published().len()), (5, 2));
    assert_eq!(world.completed(), ["good"]);
}

#[tokio::test(start_paused = true)]
async fn explicit_policy_is_respected_while_other_retries_succeed() {
    let world = World::new(QUICK);
    let backoff = Backoff { initial: 20 * SECOND, factor: 1.0, max: 20 * SECOND };
    let policy = Policy::builder().max_attempts(7).backoff(backoff).max_age(2 * MINUTE).build().unwrap();
    let mut running = world.start(world.builder().policy(policy));
    ["bug", "down"].into_iter().for_each(|id| send(&mut running, id, id));
    send_many(&mut running, "flaky", 50);
    sleep(3 * MINUTE).await;
    assert_eq!((world.calls("bug").len(), world.dead_letters.published().len()), (7, 2));
    assert!((120..=122).contains(&world.calls("down").last().unwrap().at.as_secs()));
}

#[tokio::test(start_paused = true)]
async fn restart_wakes_failed_messages_but_not_postponed_ones_even_with_the_setting_off() {
    for retries in [Some(DurableRetries::default()), None] {
        let world = World::new(QUICK);
        let mut running = world.start(world.builder());
        ["bug", "down", "snooze", "throttled"].into_iter().for_each(|id| send(&mut running, id, id));
        // A handler upstream has copied the headers of a redriven message.
        let headers = vec![header("message-id", "bug2"), header(DeadLetter::REDRIVES, "1")];
        let _ = running.source.push(delivery(0, "bug2").with_headers(headers));
        sleep(10 * MINUTE).await;
        stop(running).await;
        world.fix();
        let _running = world.start(world.builder().durable_retries(retries));
        sleep(3 * SECOND).await;
        assert_eq!(world.completed().len(), 3, "{:?}", world.completed());
        sleep(9 * MINUTE).await;
        assert_eq!(world.completed().len(), 3);
        sleep(MINUTE).await;
        assert_eq!((world.completed().len(), world.waiting().await), (5, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn outage_has_bounded_failures_and_logs_and_its_backlog_drains_quickly() {
    let (world, logs) = (World::new(Duration::ZERO), TraceCapture::start_at_level(tracing::Level::WARN));
    let mut running = world.start(world.builder());
    send_many(&mut running, "bug", 2000);
    sleep(SECOND).await;
    assert!(world.calls("").len() < 1600, "{}", world.calls("").len());
    sleep(MINUTE).await;
    let before = world.calls("").len();
    sleep(MINUTE).await;
    assert!((200..900).contains(&(world.calls("").len() - before)), "{before} {}", world.calls("").len());
    assert!(logs.messages("the handler failed").len() <= 260);
    world.fix();
    sleep(10 * SECOND).await;
    assert_eq!(world.completed().len(), 2000);
}

#[tokio::test(start_paused = true)]
async fn probes_rotate_and_end_and_do_not_multiply_with_the_workers() {
    for (workers, keys) in [(1, 3), (4, 1)] {
        let world = World::new(QUICK);
        let mut running: Vec<_> = (0..workers).map(|_| world.start(world.builder())).collect();
        send_many(&mut running[0], "bug", keys);
        ["snooze", "throttled"].into_iter().for_each(|id| send(&mut running[0], id, id));
        sleep(16 * MINUTE).await;
        let tries = world.calls("bug").len();
        assert!(tries <= 110, "{tries}");
        assert!((0..keys).all(|key| world.calls(&format!("bug{key}")).len() >= 80 / keys));
        sleep(3 * MINUTE).await;
        assert_eq!((world.calls("bug").len(), world.calls("").len()), (tries, tries + 2));
    }
}

#[tokio::test(start_paused = true)]
async fn own_attempts_or_backoff_get_no_probes() {
    let backoff = Backoff { max: 5 * MINUTE, ..Backoff::default() };
    for policy in [Policy::builder().max_attempts(100), Policy::builder().backoff(backoff)] {
        let world = World::new(QUICK);
        let mut running = world.start(world.builder().policy(policy.build().unwrap()));
        send(&mut running, "bug", "k");
        sleep(5 * MINUTE).await;
        assert!(world.calls("").len() < 15, "{:?}", world.calls(""));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_backlog_uses_every_slot_except_the_reserve() {
    let world = World::new(5 * SECOND);
    let mut running = world.start(world.builder());
    for number in 0..1400 {
        let id = format!("{}{number}", if number < 70 { "flaky" } else { "good" });
        send(&mut running, &id, &(number % 70).to_string());
    }
    sleep(MINUTE).await;
    let before = world.calls("").len();
    sleep(20 * SECOND).await;
    assert_eq!(world.calls("").len() - before, 4 * 56);
    send_many(&mut running, "new", 8);
    sleep(QUICK).await;
    assert_eq!(world.calls("new").len(), 8);
}

#[tokio::test(start_paused = true)]
async fn snoozed_message_passes_the_due_retries() {
    let world = World::new(10 * SECOND);
    let mut running = world.start(world.builder().concurrency(4));
    send(&mut running, "snooze", "k");
    send_many(&mut running, "down", 100);
    sleep(20 * MINUTE + 13 * SECOND).await;
    assert_eq!(world.calls("snooze").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn poison_messages_do_not_hide_the_end_of_an_outage() {
    // The errors of the second pair differ only in their status.
    for (poison, down) in [("poison", "down"), ("invalid", "overloaded")] {
        for minutes in [3, 8] {
            let world = World::new(QUICK);
            let mut running = world.start(world.builder());
            send_many(&mut running, poison, 30);
            send_many(&mut running, down, 5);
            sleep(minutes * MINUTE).await;
            world.fix();
            sleep(20 * SECOND).await;
            assert_eq!(world.completed().len(), 5, "{down} for {minutes} minutes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn transient_failures_do_not_hide_the_end_of_an_outage() {
    for seconds in [300, 320, 340] {
        let world = World::new(QUICK);
        let mut running = world.start(world.builder());
        send_many(&mut running, "down", 2);
        for second in (0..seconds + 20).step_by(5) {
            if second == seconds {
                world.fix();
            }
            let id = format!("flaky{second}");
            send(&mut running, &id, &id);
            sleep(5 * SECOND).await;
        }
        assert_eq!(world.calls("down").iter().filter(|call| call.succeeds).count(), 2, "after {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_delays_nobody_is_claimed_once() {
    let world = World::new(SECOND / 5);
    let mut running = world.start(world.builder());
    send(&mut running, "snooze", "k");
    (0..30).for_each(|number| send(&mut running, &format!("good{number}"), "k"));
    sleep(MINUTE).await;
    world.fix();
    let claims = world.store.faults().calls(Method::ClaimMany);
    sleep(20 * MINUTE).await;
    assert_eq!((world.completed().len(), world.store.faults().calls(Method::ClaimMany) - claims), (31, 2));
}

#[tokio::test(start_paused = true)]
async fn transient_failures_do_not_hammer_a_poison_message() {
    let tries_beside = async |prefix| {
        let world = World::new(QUICK);
        let mut running = world.start(world.builder());
        send(&mut running, "bug", "bug");
        for id in (0..600).map(|number| format!("{prefix}{number}")) {
            send(&mut running, &id, &id);
            sleep(SECOND / 2).await;
        }
        world.calls("bug").len()
    };
    let (with_probes_only, tries) = (tries_beside("good").await, tries_beside("flaky").await);
    assert!(tries <= with_probes_only + 10, "{tries} instead of {with_probes_only}");
}

#[tokio::test(start_paused = true)]
async fn busy_key_catches_up_in_order_and_is_released_and_the_idle_worker_writes_nothing() {
    for has_rate_limit in [false, true] {
        let world = World::new(QUICK);
        let limit = has_rate_limit.then(|| RateLimit::per_second(20));
        let mut running =
            world.start(limit.into_iter().fold(world.builder(), |builder, limit| builder.rate_limit(limit)));
        let id =
            |number| format!("{}{number}", if [0, 3, 4, 20].contains(&number) { "flaky" } else { "good" });
        let ids: Vec<_> = (0..500).map(id).collect();
        for (number, id) in ids.iter().enumerate() {
            send(&mut running, id, "k");
            sleep(SECOND / 30).await;
            assert!(
                number < 400 || world.waiting().await == 0,
                "{has_rate_limit}: {}",
                world.completed().len()
            );
            sleep(SECOND / 30).await;
        }
        sleep(3 * MINUTE).await;
        assert_eq!(world.completed(), ids);
        let writes = world.store.faults().calls(Method::SettleMany);
        sleep(5 * MINUTE).await;
        assert_eq!(world.store.faults().calls(Method::SettleMany), writes);
    }
}

#[tokio::test(start_paused = true)]
async fn full_queue_drains_while_the_intake_has_no_capacity() {
    let world = World::new(QUICK);
    let retries = DurableRetries::default().limit(Bound { messages: 10, bytes: 1 << 20 });
    let limits = Limits { deliveries: 4, handlers: 1, waiting: 1, ..Limits::default() };
    let mut running = world.start(world.builder().durable_retries(retries).limits(limits));
    let ids: Vec<_> = (0..50).map(|number| format!("bug{number}")).collect();
    ids.iter().for_each(|id| send(&mut running, id, "k"));
    sleep(20 * MINUTE).await;
    assert!(world.waiting().await < 20 && health(&running).ready, "{:?}", health(&running));
    world.fix();
    sleep(11 * MINUTE).await;
    assert_eq!(world.completed(), ids);
}

#[tokio::test(start_paused = true)]
async fn slow_retries_leave_slots_for_new_messages() {
    let world = World::new(10 * SECOND);
    let mut running = world.start(world.builder());
    send_many(&mut running, "down", 400);
    send(&mut running, "early", "early");
    sleep(2 * MINUTE).await;
    assert!(world.calls("early")[0].at < 65 * SECOND, "{:?}", world.calls("early"));
    send_many(&mut running, "good", 32);
    sleep(QUICK).await;
    assert_eq!(world.calls("good").len(), 32);
}

#[tokio::test(start_paused = true)]
async fn backlog_leaves_half_of_the_rate_limit() {
    let world = World::new(Duration::ZERO);
    let mut running = world.start(world.builder());
    send_many(&mut running, "bug", 400);
    sleep(SECOND).await;
    stop(running).await;
    world.fix();
    let mut running = world.start(world.builder().rate_limit(RateLimit::per_second(10)));
    (0..400).for_each(|number| send(&mut running, &format!("good{number}"), "k"));
    sleep(30 * SECOND).await;
    assert!((140..=190).contains(&world.calls("good").len()), "{}", world.calls("good").len());
}

#[tokio::test(start_paused = true)]
async fn slow_followers_do_not_count_as_stalled() {
    let world = World::new(2 * MINUTE);
    let mut running = world.start(world.builder());
    send(&mut running, "flaky", "k");
    (0..12).for_each(|number| send(&mut running, &format!("good{number}"), "k"));
    for _ in 0..29 {
        sleep(MINUTE).await;
        assert!(health(&running).ready, "{:?}", health(&running));
    }
    assert_eq!(world.completed().len(), 13);
}

#[tokio::test(start_paused = true)]
async fn explicit_circuit_breaker_limits_retries_and_is_closed_by_one() {
    let world = World::new(QUICK);
    let mut running = world.start(world.builder().circuit_breaker(CircuitBreaker::default()));
    send_many(&mut running, "bug", 40);
    sleep(2 * MINUTE).await;
    assert_degraded(&running, &["circuit breaker"]);
    assert!(world.calls("").len() < 100, "{}", world.calls("").len());
    world.fix();
    sleep(2 * MINUTE).await;
    assert_eq!(world.completed().len(), 40);
}

#[tokio::test(start_paused = true)]
async fn late_follower_is_dead_lettered() {
    let world = World::new(QUICK);
    let mut running =
        world.start(world.builder().policy(Policy::builder().on_late(OnLate::DeadLetter).build().unwrap()));
    send(&mut running, "flaky", "k");
    let sent_at = Timestamp::from_micros(1_100_000_000_000_000);
    let _ = running.source.push(delivery(1, "late").with_key(Some("k".into())).with_sent_at(Some(sent_at)));
    sleep(5 * SECOND).await;
    assert_eq!((world.completed().len(), world.dead_letters.published().len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_dead_letter_does_not_block_other_stored_messages() {
    let world = World::new(QUICK);
    world.dead_letters.fail_next(1000);
    let mut running = world.start(world.builder().concurrency(1));
    ["flaky1", "rejected"].into_iter().for_each(|id| send(&mut running, id, "k"));
    sleep(5 * SECOND).await;
    send(&mut running, "flaky2", "other");
    sleep(MINUTE).await;
    assert_eq!(world.completed(), ["flaky1", "flaky2"]);
    world.dead_letters.fail_next(0);
    sleep(MINUTE).await;
    assert_eq!((world.dead_letters.published().len(), health(&running).reasons), (1, vec![]));
}

#[tokio::test(start_paused = true)]
async fn batch_handler_drains_in_batches_and_in_order() {
    let world = World::new(QUICK);
    let handler = {
        let world = world.clone();
        move |batch: Vec<Context>| {
            let mut results = Vec::new();
            for context in &batch {
                results.push(world.call(context).map(|()| Reply::none()));
                if results.last().unwrap().is_err() {
                    break;
                }
            }
            async move {
                sleep(QUICK).await;
                Ok::<Answers, Failure>(results)
            }
        }
    };
    let mut running = run(world.builder().concurrency(2).build_batch(world.store.clone(), handler).unwrap());
    let id = |number| format!("{}{number}", if number < 20 || number % 201 == 0 { "flaky" } else { "good" });
    (0..1000).for_each(|number| send(&mut running, &id(number), &(number % 20).to_string()));
    sleep(10 * SECOND).await;
    let mut numbers: Vec<u32> = world
        .completed()
        .iter()
        .map(|id| id.trim_start_matches(char::is_alphabetic).parse().unwrap())
        .collect();
    numbers.sort_by_key(|number| number % 20);
    assert!(
        numbers.len() == 1000 && numbers.is_sorted_by_key(|number| (number % 20, number)),
        "{}",
        numbers.len()
    );
}

#[tokio::test(start_paused = true)]
async fn job_retries_outlast_an_outage_and_leave_slots_for_new_jobs() {
    let world = World::new(5 * SECOND);
    let jobs = Jobs::builder(world.store.clone(), "q").clock(world.clock.clone()).build().unwrap();
    let builder = jobs.worker().concurrency(8).durable_retries(DurableRetries::default());
    let _running = RunningJobWorker::spawn(builder.handle(world.handler()).unwrap());
    let enqueue = |prefix: &'static str, count: u32| {
        jobs.enqueue_all((0..count).map(move |number| Job::new(format!("{prefix}{number}"), "")))
    };
    enqueue("bug", 40).await.unwrap();
    sleep(62 * SECOND).await;
    enqueue("good", 4).await.unwrap();
    sleep(SECOND / 2).await;
    assert_eq!(world.calls("good").len(), 4);
    sleep(10 * MINUTE).await;
    world.fix();
    sleep(2 * MINUTE).await;
    assert_eq!(world.completed().len(), 44);
}

#[tokio::test(start_paused = true)]
async fn consumer_of_another_topic_in_the_same_scope_never_runs_a_stored_message() {
    for returns in [true, false] {
        let (world, mut other) = (World::new(QUICK), World::new(QUICK));
        (other.store, other.clock, other.topic) = (world.store.clone(), world.clock.clone(), "refunds");
        let _other = other.start(other.builder().policy(Policy::builder().max_age(MINUTE).build().unwrap()));
        let mut running = world.start(world.builder());
        ["bug", "good"].into_iter().for_each(|id| send(&mut running, id, "k"));
        sleep(10 * SECOND).await;
        stop(running).await;
        world.fix();
        sleep(MINUTE).await;
        let _running = returns.then(|| world.start(world.builder()));
        sleep(if returns { 3 * SECOND } else { 61 * MINUTE }).await;
        assert!(other.dead_letters.published().is_empty(), "its short deadline is not theirs");
        if !returns {
            sleep(einmal::__private::defaults::RETRY_DEADLINE).await;
        }
        assert!(other.calls("").is_empty());
        assert_eq!(
            (world.completed().len(), other.dead_letters.published().len()),
            if returns { (2, 0) } else { (0, 2) }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn erasure_searches_the_decoded_json_of_a_stored_message() {
    let world = World::new(QUICK);
    let mut running = world.start(world.builder());
    let _ = running.source.push(delivery(0, "snooze1").with_json(r#"{"customer": "cus_42"}"#.into()));
    sleep(5 * SECOND).await;
    let operator = Operator::new(world.store.inner().clone()).with_clock(world.clock.clone());
    let erasure = Erasure::default().text("cus_42").cancel_pending(true);
    assert_eq!(operator.erase(&erasure, &Actor::new("ada", "")).await.unwrap().cancelled, 1);
}

#[tokio::test(start_paused = true)]
async fn ordered_jobs_pass_the_due_retries_of_other_keys() {
    let world = World::new(10 * SECOND);
    let jobs = Jobs::builder(world.store.clone(), "q").clock(world.clock.clone()).build().unwrap();
    jobs.enqueue_all((0..300).map(|number| Job::new(format!("bug{number}"), ""))).await.unwrap();
    let builder = jobs.worker().concurrency(8).durable_retries(DurableRetries::default());
    let _worker = RunningJobWorker::spawn(builder.handle(world.handler()).unwrap());
    sleep(15 * MINUTE).await;
    let retries = world.calls("bug").len();
    jobs.enqueue_all(["ok1", "ok2", "ok3", "ok4"].map(|id| Job::new(id, "").ordering_key("k")))
        .await
        .unwrap();
    sleep(32 * SECOND).await;
    assert_eq!(world.completed(), ["ok1", "ok2", "ok3", "ok4"]);
    assert!(world.calls("bug").len() >= retries + 12, "retries keep their half of the slots");
}
