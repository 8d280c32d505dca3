//! Tests of the worker's limits on deliveries and bytes in flight, and of its background purge and stall check.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::*;
use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Limits, Source, Worker};
use einmal::{Context, DedupStore, Delivery, Failure, Idempotent};
use einmal_testkit::{Faults, ManualClock, Method, Settlement};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn byte_limit_is_exceeded_by_at_most_one_delivery() {
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let limits = Limits { bytes: 1000, ..Limits::default() };
        gates.close(&"x".repeat(400));
        let mut running = start(
            store(&clock),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        for offset in 0..20 {
            let payload = Bytes::from("x".repeat(400));
            let message = Delivery::new(delivery(offset, "").position().clone(), Some(payload));
            running.source.push(message.with_headers(vec![header("message-id", &offset.to_string())]));
        }
        with_timeout(running.source.wait_taken(3)).await;
        advance_time(&clock, 5 * SECOND).await;
        assert_eq!(running.source.taken(), 3, "the third delivery exceeds 1,000 bytes: {lanes:?}");
        gates.open(&"x".repeat(400));
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 20]);
    }
}

#[tokio::test]
async fn worker_takes_no_more_deliveries_than_its_limit() {
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let limits = Limits { deliveries: 5, handlers: 2, ..Limits::default() };
        gates.close("0");
        gates.close("1");
        let mut running = start(
            store(&clock),
            gated_handler(&journal, &gates),
            settings(&clock, &MemoryDeadLetters::default()),
            with_limits(lanes, limits),
        );
        for offset in 0..20 {
            running.source.push(delivery(offset, &offset.to_string()));
        }
        with_timeout(running.source.wait_taken(5)).await;
        advance_time(&clock, 5 * SECOND).await;
        let running_now = journal.lines().len();
        assert!(running_now <= 2, "more handlers run than there are slots: {lanes:?}");
        assert_eq!(running.source.taken(), 5, "{lanes:?}");
        gates.open("0");
        gates.open("1");
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 20]);
    }
}

#[tokio::test]
async fn expired_records_are_purged_and_a_later_duplicate_runs_again() {
    let (clock, journal) = (ManualClock::new(), Journal::default());
    let store = store(&clock);
    let policy = policy().retention(60 * SECOND).build().unwrap();
    let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
    let mut running =
        start(store.clone(), gated_handler(&journal, &Gates::default()), settings, config(Lanes::Partition));
    for offset in 0..2500 {
        running.source.push(delivery(offset, &offset.to_string()));
    }
    drive(&clock, running.source.wait_all()).await;
    assert_eq!(store.inner().stats().await.unwrap().keys, 2500);
    advance_time(&clock, 59 * SECOND).await;
    assert_eq!(store.inner().stats().await.unwrap().keys, 2500, "no record may be purged before it expires");
    // Each step of the manual clock allows one purge batch.
    advance_time(&clock, 30 * SECOND).await;
    assert_eq!(store.inner().stats().await.unwrap().keys, 0, "expired records are purged without being read");
    assert!(store.faults().calls(Method::PurgeExpired) > 3, "the purge must use several batches");
    let again = running.source.push(delivery(3000, "7"));
    assert_eq!(drive(&clock, again.wait()).await, Settlement::Settled);
    assert_eq!(journal.count("run 7"), 2);
}

/// A source that always has the next delivery ready, and that advances the clock with each delivery.
struct BusySource {
    clock: ManualClock,
    faults: Faults,
    remaining: i64,
    /// The number of purge calls that the store had received when the last delivery was requested.
    purges: Arc<AtomicU64>,
}

struct NoAck;

impl Ack for NoAck {
    fn settle(self) {}
}

#[async_trait]
impl Source for BusySource {
    type Ack = NoAck;

    async fn next(&mut self) -> Option<Incoming<NoAck>> {
        self.clock.advance(Duration::from_millis(100));
        self.purges.store(self.faults.calls(Method::PurgeExpired), Ordering::SeqCst);
        self.remaining -= 1;
        let delivery = delivery(self.remaining, &self.remaining.to_string());
        (self.remaining >= 0).then(|| Incoming { delivery, assignment: Assignment::default(), ack: NoAck })
    }
}

#[tokio::test]
async fn purge_runs_under_continuous_load() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let handler = |_: Context| async { Ok::<_, Failure>(()) };
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let idempotent = Idempotent::new(store.clone(), handler, settings).unwrap();
    let worker = Worker::new(&idempotent, config(Lanes::None)).unwrap();
    let purges = Arc::new(AtomicU64::new(0));
    let source = BusySource {
        clock: clock.clone(),
        faults: store.faults(),
        remaining: 500,
        purges: Arc::clone(&purges),
    };
    let summary = with_timeout(worker.run(source, CancellationToken::new())).await.unwrap();
    assert_eq!(summary.ran_ok, 500);
    assert!(purges.load(Ordering::SeqCst) > 5, "{purges:?} purges in 50 s");
}

#[tokio::test]
async fn stalled_delivery_fails_readiness() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    gates.close("a");
    let policy = policy().time_limit(3600 * SECOND).build().unwrap();
    let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
    let mut running =
        start(store(&clock), gated_handler(&journal, &gates), settings, config(Lanes::Partition));
    let handle = running.source.push(delivery(3, "a"));
    advance_time(&clock, 890 * SECOND).await;
    assert!(running.worker.health().read().ready);
    advance_time(&clock, 20 * SECOND).await;
    let health = running.worker.health().read();
    assert!(health.live && !health.ready && health.reasons[0].contains("topic[0]@3"), "{health:?}");
    gates.open("a");
    assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    advance_time(&clock, 2 * SECOND).await;
    assert!(running.worker.health().read().ready);
}
