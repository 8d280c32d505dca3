//! Tests that a redrive runs each dead letter once, through the claim of its key.
//!
//! The arrays of seven numbers are explained at `counts` in the parent module.

use einmal::jobs::{Job, Jobs};
use einmal::operator::{DeadLetterKind, RedriveState};
use einmal::store::queue::{Entry, QueueName};
use einmal::{Clock, MessageId, Mode, ModeSwitch, OnLate, Position, Scope, Timestamp};
use einmal_testkit::{Fault, Method};

use super::*;

#[tokio::test]
async fn redriven_message_reaches_the_handler_unchanged_and_is_never_late() {
    let policy = policy().on_late(OnLate::DeadLetter).build().unwrap();
    let mut fixture = Fixture::with_settings(|settings| settings.policy(policy));
    let long_ago = Timestamp::from_micros(fixture.clock.wall().as_micros() - 9 * 24 * 3_600_000_000);
    let sent = delivery_from(3, 7, "a").with_key(Some("k".into())).with_sent_at(Some(long_ago));
    let sent = sent.with_headers(vec![header("message-id", "a"), ("empty".into(), None)]);
    fixture.push(sent.clone()).await;
    assert_eq!(
        (fixture.dead_letters().await[0].reason.as_str(), fixture.broker_dlq.published().len()),
        ("parked", 1)
    );

    fixture.set_fixed(true);
    let redrive = fixture.redrive_all().await;
    assert_eq!((redrive.state, counts(&redrive)), (RedriveState::Done, [1, 0, 0, 0, 0, 0, 0]));
    let [received] = &fixture.deliveries.lock().unwrap().clone()[..] else {
        panic!("the handler must run once")
    };
    assert_eq!(
        (received.payload(), received.key(), received.position()),
        (sent.payload(), sent.key(), sent.position())
    );
    assert_eq!((received.sent_at(), &received.headers()[..2]), (sent.sent_at(), sent.headers()));
    assert_eq!(received.headers()[2], header("einmal-redrives", "1"));
    assert_eq!(fixture.operator.overview().await.unwrap().queues, [], "no dead letter or entry may remain");
    assert!(fixture.operator.key(&key("a")).await.unwrap().unwrap().expires_at.is_some());
    assert_eq!(
        fixture.operator.overview().await.unwrap().records,
        Some(1),
        "the redrive's own key must be removed"
    );
}

#[tokio::test]
async fn redrive_skips_completed_keys_and_refuses_stale_dead_letters() {
    let mut fixture = Fixture::new();
    fixture.deliver(["runs", "done", "forced", "anew", "forgotten", "unwanted"]).await;
    let selection = fixture.select_all().await;
    fixture.force_and_deliver("anew").await;
    fixture.set_fixed(true);
    fixture.force_and_deliver("done").await;
    fixture.store.force(&key("forced"), 3600 * SECOND).await.unwrap();
    fixture.store.forget(&key("forgotten")).await.unwrap();

    let counting_operator = Operator::new(fixture.store.clone());
    let writes = || {
        [Method::ClaimMany, Method::SettleMany, Method::Force]
            .map(|method| fixture.store.faults().calls(method))
    };
    let (before, preview) =
        (writes(), counting_operator.preview(&selection, &RedriveOptions::default()).await.unwrap());
    assert_eq!([preview.run, preview.run_as_new, preview.answered, preview.refused], [3, 1, 1, 1]);
    assert_eq!(writes(), before, "a dry run writes nothing");

    let redrive =
        fixture.wait_for_end(&fixture.start_redrive(&selection, RedriveOptions::default()).await).await;
    assert_eq!(counts(&redrive), [4, 1, 0, 1, 0, 0, 0]);
    fixture.assert_effects(&["runs", "done", "forced", "forgotten"].map(String::from));
    let left: Vec<_> =
        fixture.dead_letters().await.into_iter().map(|dead_letter| dead_letter.key.unwrap()).collect();
    assert_eq!(
        left,
        ["anew", "anew"].map(key),
        "refused dead letters must remain, as must those created after the selection"
    );
}

#[tokio::test]
async fn concurrent_redrives_run_each_dead_letter_once() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(30)).await;
    fixture.set_fixed(true);
    let selection = fixture.select_all().await;
    let first = fixture.start_redrive(&selection, RedriveOptions::default()).await;
    let second = fixture.start_redrive(&selection, RedriveOptions::default()).await;
    assert_eq!(counts(&fixture.wait_for_end(&first).await), [30, 0, 0, 0, 0, 0, 0]);
    assert_eq!(counts(&fixture.wait_for_end(&second).await), [0, 0, 0, 0, 30, 0, 0]);
    fixture.assert_effects(&ids(30));
}

#[tokio::test]
async fn redrive_halts_after_its_first_step_if_the_handler_still_fails() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(50)).await;
    let redrive = fixture.redrive_all().await;
    assert_eq!(redrive.state, RedriveState::Halted);
    let [done, _, failed, .., left] = counts(&redrive);
    assert!(done == 0 && (2..=3).contains(&failed) && left == 50 - failed, "{redrive:?}");

    let dead_letters = fixture.dead_letters().await;
    assert_eq!(
        (dead_letters.len(), fixture.broker_dlq.published().len()),
        (50, 50),
        "a repeated failure is stored, but not published to the broker again"
    );
    let again = dead_letters.iter().find(|dead_letter| dead_letter.key == Some(key("m-0"))).unwrap();
    assert_eq!((again.redrives, again.failed_before.as_deref()), (1, Some("rejected: no rate for m-0")));

    fixture.set_fixed(true);
    assert_eq!(counts(&fixture.redrive_all().await), [50, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&ids(50));
}

#[tokio::test]
async fn redrive_respects_its_ramp_and_rate_and_can_be_stopped() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(200)).await;
    fixture.set_fixed(true);
    fixture.gates.close("m-2");
    let id = fixture
        .start_redrive(&fixture.select_all().await, RedriveOptions { rate: 10, ..RedriveOptions::default() })
        .await;
    advance_time(&fixture.clock, 20 * SECOND).await;
    assert_eq!(
        counts(&fixture.redrive_status(&id).await),
        [2, 0, 0, 0, 0, 1, 197],
        "a step waits for all its outcomes"
    );
    fixture.deliver(["new"]).await;

    fixture.gates.open("m-2");
    let began = fixture.clock.monotonic();
    drive(&fixture.clock, fixture.effects.wait_len(64)).await;
    assert!(fixture.clock.monotonic() - began >= 5 * SECOND, "60 messages at a rate of 10 per second");
    assert!(fixture.operator.stop_redrive(&fixture.redrive_status(&id).await, &ada()).await.unwrap());
    let redrive = fixture.wait_for_end(&id).await;
    advance_time(&fixture.clock, 10 * SECOND).await;
    let left = redrive.counts.left as usize;
    assert!(redrive.state == RedriveState::Stopped && left > 100, "{redrive:?}");
    assert_eq!((fixture.dead_letters().await.len(), fixture.effects.lines().len()), (left, 1 + 200 - left));
}

/// Each store call of the redrive hangs in turn, before or after it is applied, and then the worker is killed.
#[tokio::test]
async fn interrupted_redrive_runs_each_dead_letter_once() {
    for (method, fault) in [
        (Method::SettleMany, Fault::HangBefore),
        (Method::SettleMany, Fault::ReplyLost),
        (Method::Get, Fault::ReplyLost),
    ] {
        for nth in 1.. {
            let mut fixture = Fixture::new();
            fixture.deliver(ids(4)).await;
            fixture.set_fixed(true);
            fixture.force_and_deliver("m-1").await;
            fixture.store.forget(&key("m-2")).await.unwrap();
            fixture.store.force(&key("m-3"), 3600 * SECOND).await.unwrap();
            let (id, faults) = (
                fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await,
                fixture.store.faults(),
            );
            faults.at(method, nth, fault);
            tokio::select! {
                biased;
                () = faults.wait_hanging(1) => {}
                _ = fixture.wait_for_end(&id) => {
                    assert!(nth > 8, "{method:?} has only {nth} calls");
                    break;
                }
            }
            // As always, a handler runs again if it was interrupted between its effect and its outcome.
            let mut interrupted = Vec::new();
            for id in fixture.effects.lines() {
                let record = fixture.store.inner().get(&key(&id)).await.unwrap().unwrap();
                interrupted.extend((record.phase_name() != "completed").then_some(id));
            }
            fixture.kill().await;
            fixture.start();
            let redrive = fixture.wait_for_end(&id).await;
            assert_eq!(counts(&redrive), [3, 1, 0, 0, 0, 0, 0], "{method:?} {fault:?} {nth}");
            for id in ids(4) {
                let max_runs = 1 + usize::from(interrupted.contains(&id));
                assert!(
                    (1..=max_runs).contains(&fixture.effects.count(&id)),
                    "{id}: {method:?} {fault:?} {nth}"
                );
            }
            assert!(fixture.dead_letters().await.is_empty(), "{method:?} {fault:?} {nth}");
        }
    }
}

#[tokio::test]
async fn dead_letter_without_its_own_record_is_redriven_only_under_a_new_id() {
    let mut fixture = Fixture::new();
    fixture.set_fixed(true);
    fixture.deliver(["a"]).await;
    let other = |offset| Delivery::new(Position::in_log("topic", 0, offset), Some("other".into()));
    fixture.push(other(8).with_headers(vec![header("message-id", "a")])).await;
    fixture.push(other(9)).await;
    assert!(
        fixture.dead_letters().await.iter().all(|dead_letter| dead_letter.kind == DeadLetterKind::NeedsId)
    );
    assert_eq!(counts(&fixture.redrive_all().await), [0, 0, 0, 2, 0, 0, 0]);

    let with_new_id =
        |id| RedriveOptions { as_id: Some(MessageId::new(id).unwrap()), ..RedriveOptions::default() };
    let error =
        fixture.operator.redrive(&fixture.select_all().await, &with_new_id("b"), &ada()).await.unwrap_err();
    assert!(error.to_string().contains("exactly one dead letter"), "{error}");
    let conflict = Filter { reason: Some("conflict".into()), ..Filter::default() };
    let conflict = fixture.operator.select(&conflict).await.unwrap();
    let taken = fixture.wait_for_end(&fixture.start_redrive(&conflict, with_new_id("a")).await).await;
    assert_eq!(counts(&taken), [0, 0, 0, 1, 0, 0, 0], "the ID of another message must be refused");
    assert_eq!(
        counts(&fixture.wait_for_end(&fixture.start_redrive(&conflict, with_new_id("b")).await).await),
        [1, 0, 0, 0, 0, 0, 0]
    );
    fixture.assert_effects(&["a", "b"].map(String::from));
}

#[tokio::test]
async fn redrive_runs_only_on_a_worker_of_its_scope_in_enforce_mode() {
    let mode = ModeSwitch::new(Mode::Enforce);
    let mut fixture = Fixture::with_settings(|settings| settings.mode(mode.clone()));
    let others = Journal::default();
    let other = settings(&fixture.clock, &fixture.broker_dlq).scope(Scope::new("mail").unwrap());
    let _other =
        start(fixture.store.clone(), gated_handler(&others, &Gates::default()), other, config(Lanes::None));
    fixture.deliver(["a", "later"]).await;

    mode.set(Mode::Observe);
    let later = Filter { ids: vec!["later".into()], ..Filter::default() };
    let id = fixture
        .start_redrive(&fixture.operator.select(&later).await.unwrap(), RedriveOptions::default())
        .await;
    advance_time(&fixture.clock, 30 * SECOND).await;
    assert_eq!(fixture.redrive_status(&id).await.state, RedriveState::Waiting);

    mode.set(Mode::Enforce);
    fixture.set_fixed(true);
    assert_eq!(counts(&fixture.wait_for_end(&id).await), [1, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&["later".into()]);
    assert_eq!(others.lines(), [""; 0]);
}

#[tokio::test]
async fn redriven_message_in_flight_during_a_mode_switch_waits_for_enforce() {
    let mode = ModeSwitch::new(Mode::Enforce);
    let mut fixture = Fixture::with_settings(|settings| settings.mode(mode.clone()));
    fixture.deliver(["a"]).await;
    fixture.set_fixed(true);
    // The first claim fails, so that the message waits inside the worker.
    let faults = fixture.store.faults();
    faults.at(Method::ClaimMany, 1, Fault::ErrorBefore);
    let id = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    drive(&fixture.clock, yield_until(|| faults.total() == 1)).await;
    mode.set(Mode::Off);
    advance_time(&fixture.clock, 30 * SECOND).await;
    fixture.assert_effects(&[]);
    mode.set(Mode::Enforce);
    assert_eq!(counts(&fixture.wait_for_end(&id).await), [1, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&["a".into()]);
}

#[tokio::test]
async fn dead_letters_of_jobs_and_relays_return_to_their_queues() {
    let fixture = Fixture::new();
    let (store, queue) = (fixture.store.clone(), fixture.store.queue().unwrap());
    let jobs = Jobs::builder(store.clone(), "mail").clock(fixture.clock.shared()).build().unwrap();
    let (effects, is_fixed) = (fixture.effects.clone(), Arc::clone(&fixture.is_fixed));
    let handler = move |context: Context| {
        let done = is_fixed.load(Ordering::SeqCst).then(|| effects.append(context.key().id().as_str()));
        std::future::ready(done.ok_or(Failure::reject("not yet")))
    };
    let _job_worker =
        crate::jobs::RunningJobWorker::spawn(jobs.worker().build(store.clone(), handler).unwrap());
    jobs.enqueue(Job::new("job", "")).await.unwrap();
    drive(&fixture.clock, jobs.wait("job", 60 * SECOND)).await.unwrap();

    let entry = jobs.entry(Job::new("any", "")).unwrap();
    // The body encodes a message without a key, headers or payload.
    let entry = Entry {
        queue: QueueName::new("hooks").unwrap(),
        body: vec![1, 0, 0, 0, 0, 0, 0, 0, 0].into(),
        ..entry
    };
    queue.bury(entry, "too_old".into(), Default::default()).await.unwrap();

    fixture.set_fixed(true);
    let started = fixture
        .operator
        .redrive(&fixture.select_all().await, &RedriveOptions::default(), &ada())
        .await
        .unwrap();
    assert_eq!(
        (started.resent, counts(&fixture.wait_for_end(&started.redrives[0]).await)),
        (1, [1, 0, 0, 0, 0, 0, 0])
    );
    fixture.assert_effects(&["job".into()]);
    let queues = fixture.operator.overview().await.unwrap().queues;
    assert!(
        matches!(&queues[..], [hooks] if hooks.waiting == 1 && hooks.dead_letters.is_empty()),
        "{queues:?}"
    );
}
