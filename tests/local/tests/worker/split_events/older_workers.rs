//! Tests that events on a shared store stay readable for workers of 0.1.3.

use super::*;
use crate::common::recording_store::RecordingStore;

/// Returns how many of 400 waiting events 0.1.3 can read, while one of its workers reports in `scope`.
async fn copies_beside_worker_of(scope: &str) -> usize {
    let shop = Shop::new(POSTPONE);
    let running = shop.start_on(RecordingStore::shared(shop.store.clone()).with_queue(), by_id());
    let report =
        entry(QueueName::new("einmal:reports").unwrap(), json!({ "scope": scope }).to_string().into());
    let older_worker = async {
        loop {
            shop.store.queue().unwrap().bury(report.clone(), "row".into(), Default::default()).await.unwrap();
            shop.rig.clock.shared().sleep(SECOND).await;
        }
    };
    let _running = tokio::select! {
        running = shop.deliver(running, orders(400)) => running,
        never = older_worker => never,
    };
    let rows = shop.rows("", ListKind::Waiting).await;
    assert_eq!(rows.len(), 400);
    rows.iter().filter(|row| row.body[0] == 1).count()
}

#[tokio::test]
async fn events_have_copies_beside_an_older_worker() {
    assert_eq!(copies_beside_worker_of(SCOPE).await, 400);
}

#[tokio::test]
async fn events_share_their_original_once_the_workers_of_their_scope_have_reported() {
    let copies = copies_beside_worker_of("other").await;
    assert!(copies * orders(400).len() <= 4 << 20, "{copies}");
}
