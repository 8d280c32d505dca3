//! Settings and stores take effect however they are passed, and a setting without effect is reported.

use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Limits, WorkerConfig};
use einmal::{Clock, Context, Failure, MemoryConfig, MemoryStore, Mode, SledStore, SledTx};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    CancellationToken, Consumer, Job, Jobs, Json, Policy, Router, Service, Unknown, axum, handler, store,
};
use einmal_test_support::logs::Logs;
use einmal_testkit::{FaultyStore, ManualClock};
use tracing::instrument::WithSubscriber;

use crate::common::{Collect, forward, jobs_with, listener};
use crate::http::receiver;

#[tokio::test]
async fn wrapped_store_is_closed_unless_its_arc_has_another_owner() {
    async fn run(store: impl einmal::DedupStore + Clone) {
        Service::builder(store).destination("out", Collect::default()).run_until(async {}).await.unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let sled = store::sled(directory.path()).await.unwrap();
    let shared = Arc::new(sled.clone());
    run(Arc::clone(&shared)).await;
    jobs_with(&shared, &["still open"]).await;
    run(FaultyStore::new(sled.clone())).await;
    store::sled(directory.path()).await.unwrap();
}

#[tokio::test]
async fn group_of_settings_does_not_undo_a_single_one() {
    let jobs = jobs_with(&MemoryStore::default(), &[]).await;
    let (limits, config) = (Limits { bytes: 7, ..Limits::default() }, WorkerConfig::default());
    let (builder, time) = (|| jobs.worker(), Duration::from_secs(3));
    for (builder, expected) in [
        (builder().concurrency(2).limits(limits), "bytes: 7, handlers: 2,"),
        (builder().limits(limits).concurrency(2).worker(config), "bytes: 7, handlers: 2,"),
        (builder().concurrency(2).limits(Limits { handlers: 3, ..limits }), "bytes: 7, handlers: 3,"),
        (builder().drain(time).stalled_after(time).worker(config), "drain: 3s, stalled_after: 3s"),
    ] {
        let worker = format!("{:?}", builder.handle(forward).unwrap());
        assert!(worker.contains(expected), "{worker}");
    }
}

/// Runs `count` jobs of 20 minutes, two at a time, and returns whether the worker was always ready.
async fn stays_ready(count: u64, stalled_after: Option<Duration>) -> bool {
    const MINUTE: Duration = Duration::from_secs(60);
    let clock = ManualClock::new();
    let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
    let jobs = Jobs::builder(store, "exports").clock(clock.shared()).build().unwrap();
    jobs.enqueue_all((0..count).map(|id| Job::new(id.to_string(), ""))).await.unwrap();
    let handler_clock = clock.clone();
    let export = move |_: Context| {
        let work = handler_clock.sleep(20 * MINUTE);
        async {
            work.await;
            Ok::<(), Failure>(())
        }
    };
    let builder =
        jobs.worker().concurrency(2).policy(Policy::builder().time_limit(21 * MINUTE).build().unwrap());
    let builder = stalled_after.into_iter().fold(builder, |builder, limit| builder.stalled_after(limit));
    let worker = Arc::new(builder.handle(export).unwrap());
    let (running, deadline) = (Arc::clone(&worker), clock.monotonic() + 200 * MINUTE);
    tokio::spawn(async move { running.run(CancellationToken::new()).await });
    while worker.summary().ran_ok < count {
        assert!(clock.monotonic() < deadline, "{:?}", worker.summary());
        // Tokio's time is paused, so this waits until all tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
        if !worker.health().read().ready {
            return false;
        }
        clock.advance(Duration::from_secs(2));
    }
    true
}

#[tokio::test(start_paused = true)]
async fn long_job_fails_readiness_only_under_an_explicit_stall_limit() {
    assert!(stays_ready(1, None).await);
    assert!(!stays_ready(2, Some(Duration::from_secs(15 * 60))).await);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_long_jobs_is_not_a_stall() {
    assert!(stays_ready(9, Some(Duration::from_secs(30 * 60))).await);
}

/// Starts and stops a service, and returns its warnings.
async fn warnings(add: impl FnOnce(Service<SledStore>, Consumer<Jobs>) -> Service<SledStore>) -> String {
    let (directory, log) = (tempfile::tempdir().unwrap(), Logs::default());
    let store = store::sled(directory.path()).await.unwrap();
    let jobs = Consumer::jobs(&jobs_with(&store, &[]).await);
    let service = add(Service::builder(store), jobs).serve(listener().0, axum::Router::new());
    service.run_until(async {}).with_subscriber(log.subscriber(tracing::Level::WARN)).await.unwrap();
    log.text()
}

#[tokio::test]
async fn setting_without_effect_is_reported_and_the_service_starts() {
    async fn one(_: &mut SledTx) {}
    async fn many(_: Vec<Json<u32>>) {}
    let shared = Policy::builder().shared_tx(8);
    let log = warnings(|service, jobs| {
        let policy = shared.batch(7, Duration::ZERO).build().unwrap();
        let jobs = jobs.mode(Mode::Observe).policy(policy);
        let router = Router::by_topic().route("b", handler(many));
        let hook = receiver("a").worker(WorkerConfig { drain: Duration::ZERO, ..WorkerConfig::default() });
        service.consume(jobs, router.unknown(Unknown::Skip)).accept_webhook("/a", hook, handler(one))
    })
    .await;
    for setting in ["`mode`", "`batch`", "`shared_tx`", "`drain`", "no batches"] {
        assert_eq!(log.matches(setting).count(), 1, "{setting}: {log}");
    }

    let log = warnings(|service, jobs| {
        let hook = receiver("a").policy(Policy::builder().batch(7, Duration::ZERO).build().unwrap());
        let router = Router::by_topic().route("a", handler(one)).unknown(Unknown::Skip);
        let routed = receiver("b").policy(shared.build().unwrap());
        let service = service.accept_webhook("/b", routed, router);
        service.consume(jobs.policy(shared.build().unwrap()), handler(one)).accept_webhook(
            "/a",
            hook,
            handler(many),
        )
    })
    .await;
    assert!(!log.contains("no effect"), "{log}");
}

#[tokio::test]
async fn policy_without_a_backoff_adds_none_to_the_harness() {
    let policy = Policy::builder().max_attempts(3).build().unwrap();
    let failing = handler(|| async { Err::<(), _>(Failure::retry("the bank is down")) });
    let test = Harness::new(failing).settings(|settings| settings.policy(policy));
    for expected in [Outcome::Retry, Outcome::Retry, Outcome::DeadLettered] {
        assert_eq!(test.deliver("a", &1).await, expected);
    }
}
