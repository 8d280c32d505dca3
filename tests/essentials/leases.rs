//! Tests that a claim holder measures its lease from the moment before it sent its request. So the holder never
//! relies on a lease that the store regards as expired.

use std::time::Duration;

use crate::common::*;
use einmal::worker::Lanes;
use einmal::{Answer, Idempotent, RunError, Unsettled};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};

/// How long a store response is delayed. This is shorter than the timeout of a store call.
const RESPONSE_DELAY: Duration = Duration::from_secs(8);
/// The interval at which the worker checks for due renewals, which is a twelfth of the lease.
const TICK: Duration = Duration::from_millis(2_500);

/// Waits for a store call that was applied but whose response hangs, and delivers the response after
/// `RESPONSE_DELAY`.
async fn respond_late(clock: &ManualClock, store: &TestStore) {
    with_timeout(store.faults().wait_hanging(1)).await;
    clock.advance(RESPONSE_DELAY);
    store.faults().release();
}

fn fail_all_renewals(store: &TestStore) {
    (1..=40).for_each(|nth| store.faults().at(Method::SettleMany, nth, Fault::ErrorBefore));
}

#[tokio::test]
async fn lease_is_counted_from_before_the_claim_request_was_sent() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("a");
        store.faults().at(Method::ClaimMany, 1, Fault::ReplyLost);
        fail_all_renewals(&store);
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        let handle = running.source.push(delivery(0, "a"));
        respond_late(&clock, &store).await;
        journal.wait_len(1).await;
        advance_time(&clock, TICK).await;
        assert_eq!(
            store.faults().calls(Method::SettleMany),
            1,
            "{lanes:?}: a renewal is due after a third of the lease"
        );

        // The store lets the lease expire in one second. By now, the holder must have cancelled the handler.
        advance_time(&clock, LEASE - SECOND - RESPONSE_DELAY - TICK).await;
        gates.open("a");
        run_until_idle().await;
        assert_eq!(journal.lines(), ["run a"], "{lanes:?}: the handler was cancelled in time");
        store.faults().clear();
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
        assert_eq!(journal.lines(), ["run a", "run a", "end a"]);
    }
}

#[tokio::test]
async fn lease_is_counted_from_before_the_renewal_request_was_sent() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
        let store = store(&clock);
        gates.close("a");
        let handler = gated_handler(&journal, &gates);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        let handle = running.source.push(delivery(0, "a"));
        journal.wait_len(1).await;
        fail_all_renewals(&store);
        store.faults().at(Method::SettleMany, 1, Fault::ReplyLost);
        drive(&clock, store.faults().wait_hanging(1)).await;
        respond_late(&clock, &store).await;
        advance_time(&clock, LEASE - SECOND - RESPONSE_DELAY).await;
        gates.open("a");
        run_until_idle().await;
        assert_eq!(journal.lines(), ["run a"], "{lanes:?}: the handler was cancelled in time");
        store.faults().clear();
        assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
    }
}

#[tokio::test]
async fn lease_of_a_run_call_is_counted_from_before_the_claim_request_was_sent() {
    let (clock, journal, gates) = (ManualClock::new(), Journal::default(), Gates::default());
    let store = store(&clock);
    gates.close("a");
    store.faults().at(Method::ClaimMany, 1, Fault::ReplyLost);
    fail_all_renewals(&store);
    let idempotent =
        Idempotent::without_handler(store.clone(), settings(&clock, &MemoryDeadLetters::default())).unwrap();
    let run = tokio::spawn({
        let (journal, gates) = (journal.clone(), gates.clone());
        async move {
            let work = || async {
                journal.append("run a");
                gates.wait("a").await;
                Ok::<(), RunError<()>>(())
            };
            idempotent.run(&key("a"), None, work).await
        }
    });
    respond_late(&clock, &store).await;
    journal.wait_len(1).await;
    advance_time(&clock, LEASE - SECOND - RESPONSE_DELAY).await;
    gates.open("a");
    let result: Result<Answer<()>, _> = drive(&clock, run).await.unwrap();
    assert!(matches!(result, Err(RunError::Unsettled(Unsettled::LeaseLost))), "{result:?}");
}
