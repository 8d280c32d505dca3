//! Deliveries, stores and workers for the tests.

use einmal::worker::{Worker, WorkerConfig};
use einmal::{DedupStore, Delivery, Idempotent, Position, Run, SledStore};
use einmal_app::testing::Harness;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

pub fn delivery(id: &str, payload: &str, headers: &[(&str, &str)]) -> Delivery {
    let headers = [("message-id", id)].into_iter().chain(headers.iter().copied());
    Delivery::new(Position::in_queue("orders"), Some(payload.to_owned().into()))
        .with_headers(headers.map(|(name, value)| (name.into(), Some(value.to_owned().into()))).collect())
}

pub async fn sled() -> (TempDir, SledStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = einmal_app::store::sled(dir.path().join("store")).await.unwrap();
    (dir, store)
}

/// Returns the reason and the last error of the latest dead letter.
pub fn dead_letter<S: DedupStore + Clone, R: Run>(test: &Harness<S, R>) -> (String, String) {
    let last = test.dead_letters().pop().unwrap();
    (last.reason.detail().unwrap_or_default().to_owned(), last.last_error.unwrap_or_default())
}

/// Runs a worker over one partition with these payloads.
pub async fn consume<S: DedupStore, R: Run>(idempotent: &Idempotent<S, R>, payloads: &[&str]) {
    let (mut controller, source) = einmal_testkit::manual_source();
    for (offset, payload) in (0..).zip(payloads) {
        let message = Delivery::new(Position::in_log("rows", 0, offset), Some(payload.to_string().into()));
        controller.push(message.with_headers(vec![("message-id".into(), Some(format!("m{offset}").into()))]));
    }
    controller.end();
    let worker = Worker::new(idempotent, WorkerConfig::default()).unwrap();
    worker.run(source, CancellationToken::new()).await.unwrap();
    assert_eq!(controller.settled().len(), payloads.len());
}
