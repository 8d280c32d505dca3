//! A job queue that follows a consumer starts a due job only after the messages that came before it.

mod fixture;

use std::sync::atomic::Ordering;

use einmal::__private::{Followed, describe_held_jobs};
use einmal::jobs::{Jobs, Status};
use einmal::operator::{Actor, EntryChange, Filter};
use einmal::outbox::{Bound, Outbox};
use einmal::worker::{DurableRetries, Lanes};
use einmal::{Clock, Context, Failure, Policy};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::fixture::{Shop, health, keyed_job};
use crate::common::controlled::MINUTE;
use crate::common::*;
use crate::jobs::RunningJobWorker;

fn actor() -> Actor {
    Actor::new("on call", "a test")
}

#[tokio::test]
async fn due_jobs_wait_for_the_backlog_of_the_consumer_that_they_follow() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let timers = [shop.start_timers(&payments), shop.start_timers(&payments)];
    shop.broker.publish("a-paid b-paid");
    shop.set_timers("a-timer c-timer _timer").await;
    shop.wait(MINUTE).await;
    assert_eq!(shop.rig.calls.lines(), [""; 0]);
    let reasons = timers.each_ref().map(health).join("");
    assert!(reasons.contains(r#"have waited for the consumer "payments" since"#), "{reasons}");
    assert_eq!(describe_held_jobs(&shop.operator(), Some("jobs:timers")).await.unwrap().len(), 1);

    shop.broker.deliver(&mut payments, 1);
    shop.wait(MINUTE).await;
    assert_eq!(shop.done_sorted(), "a-paid");

    shop.broker.deliver(&mut payments, 0);
    shop.wait(3 * SECOND).await;
    assert_eq!(shop.done_sorted(), "_timer a-paid a-timer b-paid c-timer");
    assert_eq!(timers.each_ref().map(health), ["", ""]);
    assert_eq!(describe_held_jobs(&shop.operator(), None).await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn idle_source_is_sampled_once_for_all_due_jobs_and_never_without_them() {
    let shop = Shop::new();
    let payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    let jobs = (0..500).map(|number| einmal::jobs::Job::new(number.to_string(), "").after(MINUTE));
    shop.timers.enqueue_all(jobs).await.unwrap();
    shop.wait(MINUTE - 2 * SECOND).await;
    assert_eq!(shop.broker.samples.load(Ordering::Relaxed), 0);
    shop.wait(4 * SECOND).await;
    assert_eq!(shop.done.lines().len(), 500);
    shop.wait(MINUTE).await;
    assert_eq!(shop.broker.samples.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn busy_source_delays_a_job_only_by_its_lag() {
    const LAG_SECONDS: usize = 20;
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    for second in 0..80_usize {
        shop.broker.publish(&format!("p{second}"));
        shop.broker.deliver(&mut payments, LAG_SECONDS);
        shop.timers.enqueue(einmal::jobs::Job::new(format!("t{second}"), "")).await.unwrap();
        shop.wait(SECOND).await;
        if let Some(latest) = second.checked_sub(LAG_SECONDS) {
            assert_eq!(shop.done.count(&format!("t{}", latest + 1)), 0);
        }
        if let Some(overdue) = second.checked_sub(LAG_SECONDS + 5) {
            assert_eq!(shop.done.count(&format!("t{overdue}")), 1, "after {second} s");
        }
    }
}

#[tokio::test]
async fn unreachable_broker_holds_jobs_without_an_attempt_or_the_start_of_their_deadline() {
    let shop = Shop::new();
    let payments = shop.start_payments();
    let worker = shop.timers.worker().policy(Policy::builder().max_age(MINUTE).build().unwrap());
    let timers =
        shop.start_timers_with(worker, Followed::new(&payments.worker, shop.broker.clone()).unwrap());
    shop.broker.is_down.store(true, Ordering::Relaxed);
    shop.fail("_timer", || Failure::snooze(SECOND));
    shop.set_timers("_timer").await;
    shop.wait(5 * MINUTE).await;
    assert!(
        health(&timers).contains("its source can't be checked: connection refused"),
        "{}",
        health(&timers)
    );
    assert_eq!(shop.rig.call_count(), 0);

    shop.broker.is_down.store(false, Ordering::Relaxed);
    shop.wait(30 * SECOND).await;
    assert!(shop.rig.call_count() > 1);
    shop.heal("_timer");
    shop.wait(5 * SECOND).await;
    assert!(matches!(shop.timers.status("_timer").await.unwrap(), Some(Status::Done(_))));
}

#[tokio::test]
async fn stored_message_and_dead_letter_delay_only_their_key_and_jobs_without_one() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let timers = shop.start_timers(&payments);
    shop.fail("a-paid", || Failure::retry("bug"));
    shop.fail("b-paid", || Failure::reject("invalid"));
    shop.broker.publish("a-paid b-paid c-paid");
    shop.broker.deliver(&mut payments, 0);
    shop.set_timers("a-timer a-timer2 b-timer c-timer _timer").await;
    shop.wait(MINUTE).await;
    assert_eq!(shop.done_sorted(), "c-paid c-timer");
    assert!(health(&timers).contains("it has an earlier retry or dead letter"), "{}", health(&timers));

    shop.heal("a-paid");
    shop.wait_until_done("a-timer2").await;
    assert_eq!(shop.done.lines()[2..], ["a-paid", "a-timer", "a-timer2"]);
    shop.wait(2 * MINUTE).await;
    assert_eq!(shop.done.lines().len(), 5);

    let operator = shop.operator();
    operator.archive(&operator.select(&Filter::default()).await.unwrap(), &actor()).await.unwrap();
    shop.wait(2 * MINUTE).await;
    assert_eq!(shop.done_sorted(), "_timer a-paid a-timer a-timer2 b-timer c-paid c-timer");
    assert_eq!(health(&timers), "");
}

#[tokio::test]
async fn health_says_that_jobs_run_without_a_dead_letter_that_holds_no_key() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let timers = shop.start_timers(&payments);
    for id in ["a-paid", "keyless"] {
        shop.fail(id, || Failure::reject("invalid"));
    }
    shop.broker.publish("a-paid");
    shop.broker.deliver(&mut payments, 0);
    shop.wait(MINUTE).await;
    assert_eq!(health(&timers), "");

    payments.source.push(delivery(1, "keyless"));
    shop.wait(MINUTE).await;
    let expected = "run without the messages of dead letters that hold no key, of which the consumer \"payments\" has 1:";
    assert!(health(&timers).contains(expected), "{}", health(&timers));

    let (operator, keyless) = (shop.operator(), Filter { ids: vec!["keyless".into()], ..Filter::default() });
    operator.archive(&operator.select(&keyless).await.unwrap(), &actor()).await.unwrap();
    shop.wait(MINUTE).await;
    assert_eq!(health(&timers), "");
}

#[tokio::test]
async fn message_that_is_stored_after_the_pass_delays_no_earlier_job() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    shop.fail("a-early", || Failure::retry("bug"));
    shop.fail("a-late", || Failure::retry("bug"));
    shop.broker.publish("a-early");
    shop.broker.deliver(&mut payments, 0);
    shop.set_timers("a-timer").await;
    shop.wait(5 * SECOND).await;
    shop.broker.publish("a-late");
    shop.broker.deliver(&mut payments, 0);
    shop.heal("a-early");
    shop.wait(2 * MINUTE).await;
    assert_eq!(shop.done.lines(), ["a-early", "a-timer"]);
}

#[tokio::test]
async fn job_waits_again_after_a_snooze_but_not_after_a_failure() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    shop.fail("a-timer", || Failure::snooze(MINUTE));
    shop.fail("b-timer", || Failure::retry("bug"));
    shop.set_timers("a-timer b-timer").await;
    shop.wait(5 * SECOND).await;
    shop.broker.publish("a-paid");
    shop.heal("a-timer");
    shop.heal("b-timer");
    shop.wait(2 * MINUTE).await;
    assert_eq!(shop.done.lines(), ["b-timer"]);
    shop.broker.deliver(&mut payments, 0);
    shop.wait_until_done("a-timer").await;
    assert_eq!(shop.done.lines(), ["b-timer", "a-paid", "a-timer"]);
}

#[tokio::test]
async fn snoozed_jobs_wait_together_and_let_retries_run() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    let ids = Vec::from_iter((0..300).map(|number| format!("_{number}")));
    ids.iter().for_each(|id| shop.fail(id, || Failure::snooze(10 * SECOND)));
    shop.fail("b-timer", || Failure::retry_after(20 * SECOND));
    shop.set_timers(&format!("{} b-timer", ids.join(" "))).await;
    shop.wait(5 * SECOND).await;
    shop.broker.publish("a-paid");
    ids.iter().for_each(|id| shop.heal(id));
    shop.heal("b-timer");
    shop.wait(25 * SECOND).await;
    assert_eq!(shop.done.lines(), ["b-timer"]);
    // This message came after the end of every snooze.
    shop.broker.publish("a-later");
    shop.broker.deliver(&mut payments, 1);
    shop.wait(10 * SECOND).await;
    assert_eq!(shop.done.lines().len(), 302);
}

#[tokio::test]
async fn operator_runs_or_dead_letters_a_held_job() {
    let shop = Shop::new();
    let mut payments = shop.start_payments();
    let _timers = shop.start_timers(&payments);
    let operator = shop.operator();
    shop.fail("a-paid", || Failure::retry("bug"));
    shop.fail("b-paid", || Failure::retry("bug"));
    shop.broker.publish("a-paid b-paid");
    shop.broker.deliver(&mut payments, 0);
    shop.set_timers("a-timer b-timer").await;
    shop.wait(5 * SECOND).await;
    shop.broker.publish("c-paid");
    shop.set_timers(&Vec::from_iter((0..300).map(|number| format!("_{number}"))).join(" ")).await;
    shop.set_timers("d-first d-second").await;
    shop.wait(MINUTE).await;

    let change = operator.run_entry_now("jobs:timers", "d-second", &actor()).await.unwrap();
    assert!(matches!(change, EntryChange::Refused(_)), "{change:?}");
    for id in ["a-timer", "_299"] {
        assert!(operator.entry("jobs:timers", id).await.unwrap().unwrap().can_run_now);
        assert_eq!(operator.run_entry_now("jobs:timers", id, &actor()).await.unwrap(), EntryChange::Applied);
    }
    for id in ["b-timer", "_298"] {
        assert_eq!(
            operator.dead_letter_entry("jobs:timers", id, &actor()).await.unwrap(),
            EntryChange::Applied
        );
    }
    shop.wait(3 * SECOND).await;
    assert_eq!(shop.done_sorted(), "_299 a-timer");
    assert_eq!(shop.timers.dead_letters(10).await.unwrap().len(), 2);
}

#[tokio::test]
async fn full_job_queue_does_not_stop_the_consumer_for_which_it_waits() {
    let shop = Shop::with_bound(Bound { messages: 5, ..Bound::default() });
    let timers = shop.timers.clone();
    let send_timer = move |context: Context| {
        let message = timers.message(keyed_job(&format!("{}-timer", context.key().id()))).unwrap();
        std::future::ready(context.send(message).map(drop).map_err(Failure::from))
    };
    let builder = shop.payments().outbox(Outbox::new([shop.timers.name()]));
    let mut payments = run(builder.build(shop.store.clone(), send_timer).unwrap());
    let _timers = shop.start_timers(&payments);
    shop.broker.publish(&Vec::from_iter((0..50).map(|number| format!("a{number}"))).join(" "));
    shop.broker.deliver(&mut payments, 40);
    shop.wait(SECOND).await;
    shop.broker.deliver(&mut payments, 0);
    shop.wait(5 * MINUTE).await;
    assert_eq!(shop.done.lines().len(), 50);
}

#[tokio::test]
async fn accepted_events_delay_all_jobs_unless_they_wait_for_a_retry_of_another_key() {
    let shop = Shop::new();
    let events = Jobs::builder(shop.store.clone(), "events").clock(shop.rig.clock.shared()).build().unwrap();
    let worker = events.worker().handle(shop.handler()).unwrap();
    let _timers = shop.start_timers_with(shop.timers.worker(), Followed::from_accepted(&worker).unwrap());
    shop.fail("a-paid", || Failure::retry("bug"));
    for id in ["a-paid", "a-refunded", "b-paid"] {
        events.enqueue(keyed_job(id)).await.unwrap();
    }
    shop.set_timers("a-timer c-timer").await;
    shop.wait(MINUTE).await;
    assert_eq!(shop.done_sorted(), "");

    let _events = RunningJobWorker::spawn(worker);
    shop.wait(MINUTE).await;
    assert_eq!(shop.done.lines(), ["b-paid", "c-timer"]);
    shop.heal("a-paid");
    shop.wait_until_done("a-timer").await;
    assert_eq!(shop.done.lines()[2..], ["a-paid", "a-refunded", "a-timer"]);
}

#[tokio::test]
async fn consumer_that_does_not_hold_its_keys_is_refused() {
    let shop = Shop::new();
    let overtaking = shop.payments().durable_retries(DurableRetries::default().overtake(true));
    for (builder, remedy) in [(shop.rig.builder(Lanes::None), "`order_by_key`"), (overtaking, "`overtake`")] {
        let worker = builder.build(shop.store.clone(), shop.handler()).unwrap();
        assert!(Followed::new(&worker, shop.broker.clone()).unwrap_err().contains(remedy));
    }
}

/// Payments fail and lag, the broker and the store have outages, and job workers restart.
#[tokio::test]
async fn no_timer_overtakes_an_earlier_payment_of_its_key_under_random_faults() {
    for seed in einmal_services::short_or_long(0..3, 0..30) {
        let mut random = StdRng::seed_from_u64(seed);
        let shop = Shop::new();
        let mut payments = shop.start_payments();
        let mut workers = vec![shop.start_timers(&payments), shop.start_timers(&payments)];
        let mut published = Vec::new();
        let mut timers = Vec::new();
        for step in 0..100 {
            let key = random.random_range('a'..='h');
            let payment = format!("{key}-paid-{step}");
            if random.random_ratio(1, 5) {
                shop.fail(&payment, || Failure::retry("bug"));
            }
            shop.broker.publish(&payment);
            published.push((payment, shop.rig.clock.monotonic()));
            shop.heal(&published[random.random_range(0..published.len())].0);
            shop.broker.deliver(&mut payments, random.random_range(0..10));
            let timer = format!("{}-timer-{step}", random.random_range('a'..='h'));
            let delay = SECOND * random.random_range(0..10);
            if shop.timers.enqueue(keyed_job(&timer).after(delay)).await.is_ok() {
                timers.push((timer, shop.rig.clock.monotonic() + delay));
            }
            if random.random_ratio(1, 20) {
                drive(&shop.rig.clock, workers.remove(0).stop()).await;
                workers.push(shop.start_timers(&payments));
            }
            shop.broker.is_down.store(random.random_ratio(1, 4), Ordering::Relaxed);
            shop.store.faults().settles_down(random.random_ratio(1, 10));
            shop.wait(SECOND).await;
            shop.store.faults().settles_down(false);
        }
        shop.broker.is_down.store(false, Ordering::Relaxed);
        published.iter().for_each(|(payment, _)| shop.heal(payment));
        shop.broker.deliver(&mut payments, 0);
        for (timer, due_at) in &timers {
            shop.wait_until_done(timer).await;
            let before: Vec<_> = shop.done.lines().into_iter().take_while(|id| id != timer).collect();
            for (payment, _) in published.iter().filter(|(id, at)| id[..1] == timer[..1] && at < due_at) {
                assert!(before.contains(payment), "seed {seed}: {timer} overtook {payment}");
            }
        }
    }
}
