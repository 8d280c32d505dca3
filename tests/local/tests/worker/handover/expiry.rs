//! A message keeps its expiry time wherever it waits.

use std::future::ready;

use einmal::worker::{DurableRetries, Lanes, RateLimit, WorkerBuilder};
use einmal::{Answers, Clock, Context, Delivery, Failure, Mode, OnExpired, Policy, Recovered, Reply, names};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};

use super::fixture::{Scene, push, record};
use crate::common::controlled::{ALL_LANES, MINUTE, Rig, assert_degraded, health};
use crate::common::*;

fn strict(scene: &Scene, lanes: Lanes) -> WorkerBuilder<Rig> {
    scene.builder(lanes).policy(Policy::builder().on_expired(OnExpired::DeadLetter).build().unwrap())
}

fn valid_for(scene: &Scene, id: &str, seconds: u32) -> Delivery {
    record(id).with_expires_at(Some(scene.rig.clock.wall().after(seconds * SECOND)))
}

#[tokio::test]
async fn waiting_message_is_dead_lettered_when_it_expires_and_releases_its_key() {
    let failures: [fn() -> Failure; 2] = [|| Failure::retry_after(MINUTE), || Failure::snooze(MINUTE)];
    for (lanes, failure) in ALL_LANES.into_iter().flat_map(|lanes| failures.map(|failure| (lanes, failure))) {
        let holding = DurableRetries::default().dead_letter_holds_key(lanes != Lanes::None);
        for retries in [None, Some(DurableRetries::default()), Some(holding)] {
            let scene = Scene { failure, ..Scene::failing("a1") };
            let mut running = scene.start(strict(&scene, lanes).durable_retries(retries));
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
async fn run_of_an_expired_message_is_reported_by_default_and_in_observe_mode() {
    for observes in [false, true] {
        let (scene, recorder) = (Scene::failing(""), DebuggingRecorder::new());
        let (metrics, _local) = (recorder.snapshotter(), metrics::set_default_local_recorder(&recorder));
        let builder =
            if observes { strict(&scene, Lanes::Key).mode(Mode::Observe) } else { scene.builder(Lanes::Key) };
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
        let mut running = run(strict(&scene, lanes).build_batch(scene.store.clone(), handler).unwrap());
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
    let mut running = scene.start(strict(&scene, Lanes::Key).rate_limit(RateLimit::per_second(1)));
    (0..20).for_each(|number| _ = running.source.push(valid_for(&scene, &format!("a{number}"), 0)));
    push(&mut running, "a-fresh").await;
    scene.rig.wait(3 * SECOND).await;
    assert_eq!((scene.done().as_str(), scene.rig.dead_ids().len()), ("a-fresh", 20));
}

#[tokio::test]
async fn interrupted_message_is_recovered_before_it_is_dead_lettered_as_expired() {
    let scene = Scene::failing("");
    let builder = || {
        strict(&scene, Lanes::None).recover(|context: Context| {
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
