//! Tests of duplicates that follow their original within one batch of an ordered lane.

use einmal::Mode;
use einmal::worker::Lanes;
use einmal_testkit::{Fault, Method, Settlement};

use crate::common::fixture::Fixture;
use crate::common::*;

#[tokio::test]
async fn duplicates_in_a_batch_need_no_extra_claim_and_settle_with_their_original() {
    let mut fixture = Fixture::new(Lanes::Partition, Mode::Enforce);
    fixture.store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
    let handles = ["a", "a", "a"].map(|id| fixture.push(id));
    with_timeout(fixture.store.faults().wait_hanging(1)).await;
    run_until_idle().await;
    assert!(handles.iter().all(|handle| handle.fate() == Settlement::Pending));
    drive(&fixture.clock, fixture.running.source.wait_all()).await;
    let _handles = ["b", "b", "c", "a", "b", "d"].map(|id| fixture.push(id));
    assert_eq!(with_timeout(fixture.running.source.wait_all()).await, [Settlement::Settled; 9]);
    assert_eq!(fixture.journal.lines(), ["a", "b", "c", "d"]);
    assert_eq!((fixture.store.faults().calls(Method::ClaimMany), fixture.summary().duplicate), (2, 5));
}

#[tokio::test]
async fn duplicate_of_an_ignored_message_runs_in_lane_order() {
    let mut fixture = Fixture::new(Lanes::Partition, Mode::Enforce);
    let ids = ["ignores", "a", "ignores", "b"];
    let _handles = ids.map(|id| fixture.push(id));
    assert_eq!(with_timeout(fixture.running.source.wait_all()).await, [Settlement::Settled; 4]);
    assert_eq!(fixture.journal.lines(), ids);
}
