//! Tests that a `Context::after_completion` hook runs once, and only after the outcome is durable.

use crate::common::recording_store::WriteFault;
use crate::common::*;
use einmal::claim::Refusal;
use einmal::worker::Lanes;
use einmal::{Context, Failure};
use einmal_testkit::{ManualClock, Settlement};
use futures_util::future::BoxFuture;

const LANES: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// Returns a handler that logs each run, and registers a hook that logs which run it belongs to.
fn recording_handler(
    journal: &Journal,
) -> impl Fn(Context) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync + 'static {
    let journal = journal.clone();
    move |context: Context| {
        let journal = journal.clone();
        Box::pin(async move {
            journal.append("run");
            let run = journal.count("run");
            context.after_completion(async move { journal.append(format!("after run {run}")) });
            Ok(())
        })
    }
}

#[tokio::test]
async fn after_completion_hook_runs_once_after_the_outcome_is_durable() {
    for lanes in LANES {
        let (clock, journal) = (ManualClock::new(), Journal::default());
        let store = store(&clock);
        store.inner().stall(true);
        let handler = recording_handler(&journal);
        let mut running =
            start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
        let handle = running.source.push(delivery(0, "a"));
        journal.wait_count("run", 1).await;
        run_until_idle().await;
        assert_eq!(journal.lines(), ["run"], "{lanes:?}: the outcome is still being written");
        assert_eq!(handle.fate(), Settlement::Pending);

        store.inner().stall(false);
        assert_eq!(with_timeout(handle.wait()).await, Settlement::Settled);
        run_until_idle().await;
        assert_eq!(journal.count("after run 1"), 1, "{lanes:?}: the outcome is durable");
        let duplicate = running.source.push(delivery(1, "a"));
        assert_eq!(drive(&clock, duplicate.wait()).await, Settlement::Settled);
        run_until_idle().await;
        assert_eq!(running.worker.summary().duplicate, 1);
        assert_eq!(journal.lines(), ["run", "after run 1"], "{lanes:?}: a duplicate must not run the hook");
    }
}

#[tokio::test]
async fn after_completion_hook_does_not_run_if_the_outcome_is_not_stored() {
    for lanes in LANES {
        for fault in [WriteFault::Refused(Refusal::TakenOver), WriteFault::Unknown] {
            let (clock, journal) = (ManualClock::new(), Journal::default());
            let store = store(&clock);
            store.inner().fail_next_write("a", fault);
            let handler = recording_handler(&journal);
            let mut running =
                start(store.clone(), handler, settings(&clock, &MemoryDeadLetters::default()), config(lanes));
            let handle = running.source.push(delivery(0, "a"));
            journal.wait_count("run", 1).await;
            run_until_idle().await;
            assert_eq!(journal.lines(), ["run"], "{lanes:?}, {fault:?}");
            assert_eq!(drive(&clock, handle.wait()).await, Settlement::Settled);
            run_until_idle().await;
            assert_eq!(journal.lines(), ["run", "run", "after run 2"], "{lanes:?}, {fault:?}");
        }
    }
}
