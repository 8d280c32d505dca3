//! Settings and stores take effect however they are passed, and a setting without effect is reported.

use std::sync::Arc;
use std::time::Duration;

use einmal::MemoryStore;
use einmal::worker::{Limits, WorkerConfig};
use einmal_app::{Service, store};
use einmal_testkit::FaultyStore;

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
