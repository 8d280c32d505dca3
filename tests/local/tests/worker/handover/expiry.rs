//! A message keeps its expiry time wherever it waits.

use std::future::ready;

use einmal::worker::{DurableRetries, Lanes, RateLimit};
use einmal::{Answers, Clock, Context, Delivery, Failure, Mode, OnExpired, Policy, Recovered, Reply, names};
use einmal::{DedupStore, SledConfig, SledStore, Timestamp};
use einmal_testkit::{ManualClock, START};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

use super::fixture::{Scene, push, record};
use crate::common::controlled::{ALL_LANES, MINUTE, assert_degraded, health};
use crate::common::*;

fn valid_for(scene: &Scene, id: &str, seconds: u32) -> Delivery {
    record(id).with_expires_at(Some(scene.rig.clock.wall().after(seconds * SECOND)))
}

#[tokio::test]
async fn waiting_message_is_dead_lettered_when_it_expires_and_releases_its_key() {
    let failures: [fn() -> Failure; 2] = [|| Failure::retry_after(MINUTE), || Failure::snooze(MINUTE)];
    for (lanes, failure) in ALL_LANES.into_iter().flat_map(|lanes| failures.map(|failure| (lanes, failure))) {
        let holding = match lanes {
            Lanes::None => DurableRetries::default(),
            _ => DurableRetries::default().dead_letter_holds_key(true),
        };
        for retries in [None, Some(DurableRetries::default()), Some(holding)] {
            let scene = Scene { failure, ..Scene::failing("a1") };
            let mut running = scene.start(scene.builder(lanes).durable_retries(retries));
            let sent = valid_for(&scene, "a1", 5);
            running.source.push(sent.clone());
            running.source.push(valid_for(&scene, "a2", 10));
            run_until_idle().await;
            scene.rig.wait(10 * SECOND).await;
            assert_eq!(scene.rig.dead_ids(), ["a1"], "{lanes:?} {retries:?}");
            assert_eq!(scene.rig.calls.lines(), ["a1", "a2"]);
            let dead = &scene.rig.dead_letters.published()[0];
            assert_eq!(dead.reason.detail(), Some("expired: its time to live has ended"));
            assert_eq!(
                (dead.delivery.expires_at(), dead.delivery.headers()),
                (sent.expires_at(), sent.headers())
            );
        }
    }
}

#[tokio::test]
async fn run_of_an_expired_message_is_reported_under_its_policy_and_in_observe_mode() {
    for observes in [false, true] {
        let (scene, recorder) = (Scene::failing(""), DebuggingRecorder::new());
        let (metrics, _local) = (recorder.snapshotter(), metrics::set_default_local_recorder(&recorder));
        let builder = match observes {
            true => scene.builder(Lanes::Key).mode(Mode::Observe),
            false => scene
                .builder(Lanes::Key)
                .policy(Policy::builder().on_expired(OnExpired::Run).build().unwrap()),
        };
        let mut running = scene.start(builder);
        running.source.push(valid_for(&scene, "a1", 0));
        running.source.push(valid_for(&scene, "a2", 60));
        scene.rig.wait(10 * SECOND).await;
        assert_eq!(scene.done(), "a1 a2");
        assert_degraded(&running, &["`on_expired`"]);
        let mut all = metrics.snapshot().into_vec().into_iter();
        assert_eq!(
            all.find(|(key, ..)| key.key().name() == names::EXPIRED_RUNS).unwrap().3,
            DebugValue::Counter(1)
        );
        scene.rig.clock.advance(15 * MINUTE);
        scene.rig.wait(10 * SECOND).await;
        assert!(!health(&running).reasons.concat().contains("`on_expired`"));
    }
}

#[tokio::test]
async fn batch_leaves_out_expired_messages_and_an_expired_duplicate_is_no_dead_letter() {
    for lanes in ALL_LANES {
        let scene = Scene::failing("");
        let called = scene.clone();
        let handler = move |batch: Vec<Context>| {
            ready(Ok::<Answers, Failure>(batch.iter().map(|context| called.call(context)).collect()))
        };
        let mut running = run(scene.builder(lanes).build_batch(scene.store.clone(), handler).unwrap());
        let sent = [("a1", 5), ("a2", 0), ("a3", 5), ("a4", 5)].map(|(id, ttl)| valid_for(&scene, id, ttl));
        for _ in 0..2 {
            let handles = sent.clone().map(|message| running.source.push(message));
            scene.rig.settle(&running, &handles).await;
            scene.rig.wait(10 * SECOND).await;
        }
        assert_eq!(
            (scene.done(), scene.rig.dead_ids().join(" ")),
            ("a1 a3 a4".into(), "a2".into()),
            "{lanes:?}"
        );
    }
}

#[tokio::test]
async fn expired_backlog_does_not_use_up_the_rate_limit() {
    let scene = Scene::failing("");
    let mut running = scene.start(scene.builder(Lanes::Key).rate_limit(RateLimit::per_second(1)));
    (0..20).for_each(|number| _ = running.source.push(valid_for(&scene, &format!("a{number}"), 0)));
    push(&mut running, "a-fresh").await;
    scene.rig.wait(3 * SECOND).await;
    assert_eq!((scene.done().as_str(), scene.rig.dead_ids().len()), ("a-fresh", 20));
}

#[tokio::test]
async fn interrupted_message_is_recovered_before_it_is_dead_lettered_as_expired() {
    let scene = Scene::failing("");
    let builder = || {
        scene.builder(Lanes::None).recover(|context: Context| {
            let is_done = context.key().id().as_str() == "done";
            ready(Ok(if is_done { Recovered::Done(Reply::none()) } else { Recovered::NotDone }))
        })
    };
    let sent = ["done", "open"].map(|id| valid_for(&scene, id, 5));
    let hangs = |_: Context| std::future::pending::<Result<(), Failure>>();
    let mut first = run(builder().build(scene.store.clone(), hangs).unwrap());
    let _handles = sent.clone().map(|message| first.source.push(message));
    run_until_idle().await;
    first.kill().await;
    scene.rig.clock.advance(MINUTE);
    let mut second = scene.start(builder());
    let handles = sent.map(|message| second.source.push(message));
    scene.rig.settle(&second, &handles).await;
    assert_eq!((scene.rig.call_count(), scene.rig.dead_ids()), (0, vec!["open".to_owned()]));
}

/// Advances the clock slowly, because sled writes on its own threads.
async fn tick_until(clock: &ManualClock, condition: impl Fn() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(SECOND / 200).await;
            clock.advance(SECOND / 2);
        }
    })
    .await;
}

/// Starts a worker on the sled store in `folder`, after setting the system's date.
async fn boot(scene: &Scene, folder: &std::path::Path, date: Timestamp) -> (RunningWorker, SledStore) {
    scene.rig.clock.set_wall(date);
    let config = SledConfig::builder(folder).clock(scene.rig.clock.shared()).build().unwrap();
    let store = SledStore::open(config).await.unwrap();
    scene.rig.clock.advance(SECOND);
    (run(scene.builder(Lanes::Key).build(store.clone(), scene.handler()).unwrap()), store)
}

#[tokio::test]
async fn stored_message_waits_for_the_date_and_a_new_one_expires_by_elapsed_time() {
    const DAY: u32 = 86_400;
    let scene = Scene::failing("a1 b1 c1 d1 e1");
    let clock = &scene.rig.clock;
    let folder = tempfile::tempdir().unwrap();
    let has_run = |id: &str| scene.rig.calls.lines().iter().any(|called| called == id);
    let (mut running, store) = boot(&scene, folder.path(), START).await;
    for (id, ttl) in [("a1", DAY), ("b1", 30 * DAY)] {
        running.source.push(valid_for(&scene, id, ttl));
    }
    tick_until(clock, || has_run("a1") && has_run("b1") && running.worker.summary().in_flight == 0).await;
    running.kill().await;
    store.close_store().await.unwrap();

    // The device starts without a date, and the handler works for the old messages.
    *scene.failing_ids.lock().unwrap() = "c1 d1 e1";
    let (mut running, _store) = boot(&scene, folder.path(), Timestamp::MIN).await;
    tick_until(clock, || health(&running).reasons.concat().contains("set the date")).await;
    for (id, ttl) in [("c1", 20), ("d1", DAY), ("f1", 20_000)] {
        running.source.push(valid_for(&scene, id, ttl));
    }
    // A broker's clock has set this expiry time.
    let sent_at = START.after(2 * DAY * SECOND);
    running
        .source
        .push(record("e1").with_sent_at(Some(sent_at)).with_expires_at(Some(sent_at.after(MINUTE))));
    tick_until(clock, || scene.rig.dead_ids().len() == 2 && has_run("d1") && has_run("f1")).await;
    let mut dead = scene.rig.dead_ids();
    dead.sort();
    assert_eq!((scene.done(), dead.join(" ")), ("f1".into(), "c1 e1".into()));

    clock.set_wall(sent_at);
    *scene.failing_ids.lock().unwrap() = "";
    tick_until(clock, || scene.succeeded.lines().len() + scene.rig.dead_ids().len() == 6).await;
    assert_eq!(scene.rig.dead_ids()[2..], ["a1"]);
    tick_until(clock, || !health(&running).reasons.concat().contains("set the date")).await;
}

/// Returns a Celery task whose `eta` is two days after the clock's start.
fn celery_task(id: &str) -> Delivery {
    let mut headers = record(id).headers().to_vec();
    let celery = [("task", "remind"), ("eta", "2100-01-03T00:00:00+00:00")];
    headers.extend(celery.map(|(name, value)| (name.into(), Some(value.into()))));
    record(id).with_headers(headers)
}

#[tokio::test]
async fn celery_task_waits_for_its_eta_and_its_deadline_counts_from_then() {
    let failures: [fn() -> Failure; 3] =
        [|| Failure::retry("bug"), || Failure::unavailable("down"), || Failure::snooze(SECOND)];
    for (lanes, failure) in ALL_LANES.into_iter().flat_map(|lanes| failures.map(|failure| (lanes, failure))) {
        let scene = Scene { failure, ..Scene::failing("a1") };
        let mut running = scene.start(scene.builder(lanes));
        running.source.push(celery_task("a1"));
        push(&mut running, "b1").await;
        scene.rig.clock.advance(48 * 60 * MINUTE - MINUTE);
        scene.rig.wait(50 * SECOND).await;
        assert_eq!((scene.rig.calls.lines(), scene.stored().await), (vec!["b1".to_owned()], 1), "{lanes:?}");
        scene.rig.wait(15 * SECOND).await;
        assert!(scene.rig.call_count() > 1, "{lanes:?}");
        scene.rig.wait(2 * MINUTE).await;
        scene.heal().await;
        assert_eq!((scene.done().as_str(), scene.rig.dead_ids().len()), ("b1 a1", 0), "{lanes:?}");
    }
}

#[tokio::test]
async fn celery_task_does_not_run_after_its_expires() {
    let scene = Scene::failing("");
    let mut running = scene.start(scene.builder(Lanes::Key));
    let (past, future) = ("2099-12-31T23:59:47.250000+00:00", "2100-01-01T00:00:00-01:00");
    let handles =
        [("a1", "task", past), ("b1", "task", future), ("c1", "other", past)].map(|(id, marker, time)| {
            let mut headers = record(id).headers().to_vec();
            headers.extend(
                [(marker, "remind"), ("expires", time)]
                    .map(|(name, value)| (name.into(), Some(value.into()))),
            );
            running.source.push(record(id).with_headers(headers))
        });
    scene.rig.settle(&running, &handles).await;
    assert_eq!(scene.rig.dead_ids(), ["a1"]);
    assert_eq!(scene.rig.call_count(), 2);
}

#[tokio::test]
async fn batch_leaves_out_a_celery_task_before_its_eta() {
    for lanes in ALL_LANES {
        let scene = Scene::failing("");
        let called = scene.clone();
        let handler = move |batch: Vec<Context>| {
            ready(Ok::<Answers, Failure>(batch.iter().map(|context| called.call(context)).collect()))
        };
        let mut running = run(scene.builder(lanes).build_batch(scene.store.clone(), handler).unwrap());
        let handles =
            [record("a1"), celery_task("b1"), record("c1")].map(|message| running.source.push(message));
        scene.rig.settle(&running, &handles).await;
        assert_eq!((scene.done().as_str(), scene.stored().await), ("a1 c1", 1), "{lanes:?}");
    }
}
