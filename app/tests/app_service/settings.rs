//! Settings and stores take effect however they are passed, and a setting without effect is reported.

use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Limits, WorkerConfig};
use einmal::{Clock, Context, Failure, MemoryConfig, MemoryStore};
use einmal_app::{CancellationToken, Job, Jobs, Policy, Service, store};
use einmal_testkit::{FaultyStore, ManualClock};

use crate::common::{Collect, forward, jobs_with};

#[tokio::test]
async fn wrapped_store_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let wrapped = Arc::new(FaultyStore::new(store::sled(directory.path()).await.unwrap()));
    Service::new(Arc::clone(&wrapped))
        .destination("out", Collect::default())
        .run_until(async {})
        .await
        .unwrap();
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
