//! Messages without a key share one while they run or retry, if their source is a single sequence.

use std::sync::Arc;
use std::time::Duration;

use einmal_app::{Policy, store};

use super::on_brokers;
use super::rig::{Broker, Fault, Kind, Ledger, Order, Setup};
use crate::brokers::dead_letters;
use crate::common::{Running, TIMEOUT};

on_brokers!(retry_holds_the_later_ones_and_a_dead_letter_does_not);
async fn retry_holds_the_later_ones_and_a_dead_letter_does_not(kind: Kind) {
    let Some(broker) = Broker::start(kind, 1).await else { return };
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = store::sled(&folder).await.unwrap();
    // One dead letter comes from the broker, and one has waited in the store.
    let ledger = Ledger::with([(0, Fault::IsRejected), (2, Fault::FailsOnce), (9, Fault::IsRejected)]);
    let order = if kind == Kind::Kafka { Order::Unasked } else { Order::ByKey };
    broker.publish(0..30, 1).await;
    let running =
        Running::start(broker.service(&ledger, Setup { order, ..Setup::default() })(Arc::new(store.clone())));
    ledger.until_done(28).await;
    assert_eq!(dead_letters(&store).await, 2);
    running.stop().await.unwrap();
    assert_eq!(ledger.done(), Vec::from_iter((1..30).filter(|number| *number != 9)));
}

#[tokio::test]
async fn retry_holds_nothing_in_a_topic_with_several_partitions() {
    let Some(broker) = Broker::start(Kind::Kafka, 2).await else { return };
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = Arc::new(store::sled(&folder).await.unwrap());
    let ledger = Ledger::with([(0, Fault::Fails)]);
    broker.publish(0..10, 1).await;
    let running =
        Running::start(broker.service(&ledger, Setup { order: Order::Unasked, ..Setup::default() })(store));
    ledger.until_done(9).await;
    running.stop().await.unwrap();
    assert_eq!(ledger.done(), Vec::from_iter(1..10));
}

/// Runs 20 messages without a key through a batch handler under `order_by_key`, and returns the sizes of its batches.
async fn batch_sizes(broker: &Broker, ledger: &Arc<Ledger>, linger: Duration) -> Vec<usize> {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = Arc::new(store::sled(&folder).await.unwrap());
    let policy = Policy::builder().batch(20, linger).build().unwrap();
    let setup = Setup { order: Order::ByKey, policy, takes_batches: true, ..Setup::default() };
    broker.publish(0..20, 1).await;
    let running = Running::start(broker.service(ledger, setup)(store));
    ledger.until_done(20).await;
    running.stop().await.unwrap();
    ledger.batch_sizes.lock().unwrap().clone()
}

on_brokers!(batch_that_continues_after_a_failure_has_one_message);
async fn batch_that_continues_after_a_failure_has_one_message(kind: Kind) {
    let Some(broker) = Broker::start(kind, 1).await else { return };
    let ledger = Ledger::with([(0, Fault::FailsOnce)]);
    let sizes = batch_sizes(&broker, &ledger, Duration::from_millis(200)).await;
    assert_eq!(ledger.done(), Vec::from_iter(0..20));
    assert_eq!(sizes, [1; 21]);
}

#[tokio::test]
async fn records_of_a_topic_with_several_partitions_share_a_batch() {
    let Some(broker) = Broker::start(Kind::Kafka, 2).await else { return };
    assert_eq!(batch_sizes(&broker, &Ledger::with([]), TIMEOUT).await, [20]);
}

/// A batch that lingered to fill up would do so until the test has timed out.
#[tokio::test]
async fn batch_of_one_message_does_not_linger() {
    let Some(broker) = Broker::start(Kind::Nats, 1).await else { return };
    assert_eq!(batch_sizes(&broker, &Ledger::with([]), TIMEOUT).await, [1; 20]);
}
