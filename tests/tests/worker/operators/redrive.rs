//! Letters go back through the claim.

use einmal::jobs::{Job, Jobs};
use einmal::operator::{LetterKind, RedriveState};
use einmal::store::queue::{Entry, QueueName};
use einmal::{Clock, MessageId, Mode, ModeSwitch, OnLate, Position, Scope, Timestamp};
use einmal_testkit::{Fault, Method};

use super::*;

#[tokio::test]
async fn redriven_message_reaches_the_handler_unchanged_and_is_never_late() {
    let policy = policy().on_late(OnLate::DeadLetter).build().unwrap();
    let mut night = Night::with(|settings| settings.policy(policy));
    let long_ago = Timestamp::from_micros(night.clock.wall().as_micros() - 48 * 3_600_000_000);
    let sent = delivery_from(3, 7, "a").with_key(Some("k".into())).with_sent_at(Some(long_ago));
    let sent = sent.with_headers(vec![header("message-id", "a"), ("empty".into(), None)]);
    night.push(sent.clone()).await;
    assert_eq!((night.letters().await[0].reason.as_str(), night.broker.arrived().len()), ("parked", 1));

    night.fix(true);
    let redrive = night.redrive_all().await;
    assert_eq!((redrive.state, counts(&redrive)), (RedriveState::Done, [1, 0, 0, 0, 0, 0, 0]));
    let [got] = &night.seen.lock().unwrap().clone()[..] else { panic!("it ran once") };
    assert_eq!((got.payload(), got.key(), got.position()), (sent.payload(), sent.key(), sent.position()));
    assert_eq!((got.sent_at(), &got.headers()[..2]), (sent.sent_at(), sent.headers()));
    assert_eq!(got.headers()[2], header("einmal-redrives", "1"));
    assert_eq!(night.operator.overview().await.unwrap().queues, [], "neither letter nor entry is left");
    assert!(night.operator.key(&key("a")).await.unwrap().unwrap().expires_at.is_some());
    assert_eq!(night.operator.overview().await.unwrap().records, Some(1), "nor the plan's key");
}

#[tokio::test]
async fn redrive_skips_completed_keys_and_refuses_stale_dead_letters() {
    let mut night = Night::new();
    night.deliver(["runs", "done", "forced", "anew", "forgotten", "unwanted"]).await;
    let selection = night.all().await;
    night.force_and_deliver("anew").await;
    night.fix(true);
    night.force_and_deliver("done").await;
    night.store.force(&key("forced"), 3600 * SECOND).await.unwrap();
    night.store.forget(&key("forgotten")).await.unwrap();

    let watched = Operator::new(night.store.clone());
    let writes =
        || [Method::ClaimMany, Method::SettleMany, Method::Force].map(|of| night.store.faults().calls(of));
    let (before, preview) =
        (writes(), watched.preview(&selection, &RedriveOptions::default()).await.unwrap());
    assert_eq!([preview.run, preview.run_as_new, preview.answered, preview.refused], [2, 1, 1, 2]);
    assert_eq!(writes(), before, "a dry run writes nothing");

    let redrive = night.ended(&night.begin(&selection, RedriveOptions::default()).await).await;
    assert_eq!(counts(&redrive), [3, 1, 0, 2, 0, 0, 0]);
    night.assert_once(&["runs", "done", "forgotten"].map(String::from));
    let left: Vec<_> = night.letters().await.into_iter().map(|letter| letter.key.unwrap()).collect();
    assert_eq!(
        left,
        ["forced", "anew", "anew"].map(key),
        "the refused stay, and so does what came after the selection"
    );
}

#[tokio::test]
async fn concurrent_redrives_run_each_dead_letter_once() {
    let mut night = Night::new();
    night.deliver(ids(30)).await;
    night.fix(true);
    let selection = night.all().await;
    let first = night.begin(&selection, RedriveOptions::default()).await;
    let second = night.begin(&selection, RedriveOptions::default()).await;
    assert_eq!(counts(&night.ended(&first).await), [30, 0, 0, 0, 0, 0, 0]);
    assert_eq!(counts(&night.ended(&second).await), [0, 0, 0, 0, 30, 0, 0]);
    night.assert_once(&ids(30));
}

#[tokio::test]
async fn redrive_halts_after_its_first_step_if_the_handler_still_fails() {
    let mut night = Night::new();
    night.deliver(ids(50)).await;
    let redrive = night.redrive_all().await;
    assert_eq!(redrive.state, RedriveState::Halted);
    let [done, _, failed, .., left] = counts(&redrive);
    assert!(done == 0 && (2..=3).contains(&failed) && left == 50 - failed, "{redrive:?}");

    let letters = night.letters().await;
    assert_eq!(
        (letters.len(), night.broker.arrived().len()),
        (50, 50),
        "they are back, and not at the broker"
    );
    let again = letters.iter().find(|letter| letter.key == Some(key("m-0"))).unwrap();
    assert_eq!((again.redrives, again.failed_before.as_deref()), (1, Some("rejected: no rate for m-0")));

    night.fix(true);
    assert_eq!(counts(&night.redrive_all().await), [50, 0, 0, 0, 0, 0, 0]);
    night.assert_once(&ids(50));
}

#[tokio::test]
async fn redrive_respects_its_ramp_and_rate_and_can_be_stopped() {
    let mut night = Night::new();
    night.deliver(ids(200)).await;
    night.fix(true);
    night.doors.close("m-2");
    let id = night.begin(&night.all().await, RedriveOptions { rate: 10, ..RedriveOptions::default() }).await;
    pass(&night.clock, 20 * SECOND).await;
    assert_eq!(
        counts(&night.status(&id).await),
        [2, 0, 0, 0, 0, 1, 197],
        "a step waits for all its outcomes"
    );
    night.deliver(["new"]).await;

    night.doors.open("m-2");
    let began = night.clock.monotonic();
    drive(&night.clock, night.effects.wait_len(64)).await;
    assert!(night.clock.monotonic() - began >= 5 * SECOND, "60 at 10 a second");
    assert!(night.operator.stop_redrive(&night.status(&id).await, &ada()).await.unwrap());
    let redrive = night.ended(&id).await;
    pass(&night.clock, 10 * SECOND).await;
    let left = redrive.counts.left as usize;
    assert!(redrive.state == RedriveState::Stopped && left > 100, "{redrive:?}");
    assert_eq!((night.letters().await.len(), night.effects.lines().len()), (left, 1 + 200 - left));
}

/// The store fails at each call of a redrive in turn, before it is applied or after, and then the process dies too.
#[tokio::test]
async fn interrupted_redrive_runs_each_dead_letter_once() {
    for (method, fault) in [
        (Method::SettleMany, Fault::HangBefore),
        (Method::SettleMany, Fault::ReplyLost),
        (Method::Get, Fault::ReplyLost),
    ] {
        for nth in 1.. {
            let mut night = Night::new();
            night.deliver(ids(4)).await;
            night.fix(true);
            night.force_and_deliver("m-1").await;
            night.store.forget(&key("m-2")).await.unwrap();
            let (id, faults) =
                (night.begin(&night.all().await, RedriveOptions::default()).await, night.store.faults());
            faults.at(method, nth, fault);
            tokio::select! {
                biased;
                () = faults.wait_hanging(1) => {}
                _ = night.ended(&id) => {
                    assert!(nth > 8, "{method:?} has only {nth} calls");
                    break;
                }
            }
            // A handler's effect that is cut off before its outcome runs again, as ever.
            let mut cut_off = Vec::new();
            for id in night.effects.lines() {
                let record = night.store.inner().get(&key(&id)).await.unwrap().unwrap();
                cut_off.extend((record.phase_name() != "completed").then_some(id));
            }
            night.kill().await;
            night.start();
            let redrive = night.ended(&id).await;
            assert_eq!(counts(&redrive), [3, 1, 0, 0, 0, 0, 0], "{method:?} {fault:?} {nth}");
            for id in ids(4) {
                let most = 1 + usize::from(cut_off.contains(&id));
                assert!((1..=most).contains(&night.effects.count(&id)), "{id}: {method:?} {fault:?} {nth}");
            }
            assert!(night.letters().await.is_empty(), "{method:?} {fault:?} {nth}");
        }
    }
}

#[tokio::test]
async fn dead_letter_without_its_own_record_is_redriven_only_under_a_new_id() {
    let mut night = Night::new();
    night.fix(true);
    night.deliver(["a"]).await;
    let other = |offset| Delivery::new(Position::in_log("topic", 0, offset), Some("other".into()));
    night.push(other(8).with_headers(vec![header("message-id", "a")])).await;
    night.push(other(9)).await;
    assert!(night.letters().await.iter().all(|letter| letter.kind == LetterKind::NeedsId));
    let started =
        night.operator.redrive(&night.all().await, &RedriveOptions::default(), &ada()).await.unwrap();
    assert_eq!((started.left, started.redrives.len()), (2, 0));

    let under = |id| RedriveOptions { as_id: Some(MessageId::new(id).unwrap()), ..RedriveOptions::default() };
    let error = night.operator.redrive(&night.all().await, &under("b"), &ada()).await.unwrap_err();
    assert!(error.to_string().contains("exactly one letter"), "{error}");
    let conflict = Filter { reason: Some("conflict".into()), ..Filter::default() };
    let conflict = night.operator.select(&conflict).await.unwrap();
    let taken = night.ended(&night.begin(&conflict, under("a")).await).await;
    assert_eq!(counts(&taken), [0, 0, 0, 1, 0, 0, 0], "another message's outcome does not answer it");
    assert_eq!(counts(&night.ended(&night.begin(&conflict, under("b")).await).await), [1, 0, 0, 0, 0, 0, 0]);
    night.assert_once(&["a", "b"].map(String::from));
}

#[tokio::test]
async fn redrive_runs_only_on_a_worker_of_its_scope_in_enforce_mode() {
    let mode = ModeSwitch::new(Mode::Enforce);
    let mut night = Night::with(|settings| settings.mode(mode.clone()));
    let others = Journal::default();
    let other = settings(&night.clock, &night.broker).scope(Scope::new("mail").unwrap());
    let _other = start(night.store.clone(), gated(&others, &Doors::default()), other, config(Lanes::None));
    night.deliver(["a", "later"]).await;

    mode.set(Mode::Observe);
    let later = Filter { ids: vec!["later".into()], ..Filter::default() };
    let id = night.begin(&night.operator.select(&later).await.unwrap(), RedriveOptions::default()).await;
    pass(&night.clock, 30 * SECOND).await;
    assert_eq!(night.status(&id).await.state, RedriveState::Waiting);

    mode.set(Mode::Enforce);
    night.fix(true);
    assert_eq!(counts(&night.ended(&id).await), [1, 0, 0, 0, 0, 0, 0]);
    night.assert_once(&["later".into()]);
    assert_eq!(others.lines(), [""; 0]);
}

#[tokio::test]
async fn redriven_message_in_flight_during_a_mode_switch_waits_for_enforce() {
    let mode = ModeSwitch::new(Mode::Enforce);
    let mut night = Night::with(|settings| settings.mode(mode.clone()));
    night.deliver(["a"]).await;
    night.fix(true);
    // Its first claim fails, so that it waits in the worker.
    let faults = night.store.faults();
    faults.at(Method::ClaimMany, 1, Fault::ErrorBefore);
    let id = night.begin(&night.all().await, RedriveOptions::default()).await;
    drive(&night.clock, until(|| faults.total() == 1)).await;
    mode.set(Mode::Off);
    pass(&night.clock, 30 * SECOND).await;
    night.assert_once(&[]);
    mode.set(Mode::Enforce);
    assert_eq!(counts(&night.ended(&id).await), [1, 0, 0, 0, 0, 0, 0]);
    night.assert_once(&["a".into()]);
}

#[tokio::test]
async fn dead_letters_of_jobs_and_relays_return_to_their_queues() {
    let night = Night::new();
    let (store, queue) = (night.store.clone(), night.store.queue().unwrap());
    let jobs = Jobs::builder(store.clone(), "mail").clock(night.clock.shared()).build().unwrap();
    let (effects, is_fixed) = (night.effects.clone(), Arc::clone(&night.is_fixed));
    let handler = move |context: Context| {
        let done = is_fixed.load(Ordering::SeqCst).then(|| effects.note(context.key().id().as_str()));
        std::future::ready(done.ok_or(Failure::reject("not yet")))
    };
    let _working = crate::jobs::Working::of(jobs.worker().build(store.clone(), handler).unwrap());
    jobs.enqueue(Job::new("job", "")).await.unwrap();
    drive(&night.clock, jobs.wait("job", 60 * SECOND)).await.unwrap();

    let entry = jobs.entry(Job::new("any", "")).unwrap();
    // A message without key, headers and payload.
    let entry = Entry {
        queue: QueueName::new("hooks").unwrap(),
        body: vec![1, 0, 0, 0, 0, 0, 0, 0, 0].into(),
        ..entry
    };
    queue.bury(entry, "too_old".into(), Default::default()).await.unwrap();

    night.fix(true);
    let started =
        night.operator.redrive(&night.all().await, &RedriveOptions::default(), &ada()).await.unwrap();
    assert_eq!(
        (started.resent, counts(&night.ended(&started.redrives[0]).await)),
        (1, [1, 0, 0, 0, 0, 0, 0])
    );
    night.assert_once(&["job".into()]);
    let queues = night.operator.overview().await.unwrap().queues;
    assert!(
        matches!(&queues[..], [hooks] if hooks.waiting == 1 && hooks.dead_letters.is_empty()),
        "{queues:?}"
    );
}
