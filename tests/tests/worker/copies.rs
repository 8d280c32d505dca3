//! Repeats that follow their original in one batch of a lane.

use einmal::Mode;
use einmal::worker::Lanes;
use einmal_testkit::{Fate, Fault, Method};

use crate::common::bench::Bench;
use crate::common::*;

#[tokio::test]
async fn duplicates_in_a_batch_need_no_extra_claim_and_settle_with_their_original() {
    let mut bench = Bench::new(Lanes::Partition, Mode::Enforce);
    bench.store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
    let handles = ["a", "a", "a"].map(|id| bench.push(id));
    within(bench.store.faults().wait_hanging(1)).await;
    settle_down().await;
    assert!(handles.iter().all(|handle| handle.fate() == Fate::Pending));
    drive(&bench.clock, bench.running.hand.wait_all()).await;
    let _handles = ["b", "b", "c", "a", "b", "d"].map(|id| bench.push(id));
    assert_eq!(within(bench.running.hand.wait_all()).await, [Fate::Settled; 9]);
    assert_eq!(bench.journal.lines(), ["a", "b", "c", "d"]);
    assert_eq!((bench.store.faults().calls(Method::ClaimMany), bench.summary().duplicate), (2, 5));
}

#[tokio::test]
async fn duplicate_of_an_ignored_message_runs_in_lane_order() {
    let mut bench = Bench::new(Lanes::Partition, Mode::Enforce);
    let ids = ["ignores", "a", "ignores", "b"];
    let _handles = ids.map(|id| bench.push(id));
    assert_eq!(within(bench.running.hand.wait_all()).await, [Fate::Settled; 4]);
    assert_eq!(bench.journal.lines(), ids);
}
