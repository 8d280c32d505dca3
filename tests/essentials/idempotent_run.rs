//! Tests of `Idempotent::run`, which deduplicates any async work by key, without a message or a worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::*;
use einmal::claim::{Claim, Counters};
use einmal::{Answer, DedupStore, Fingerprint, Idempotent, Reply, RunError, Unsettled};
use einmal_testkit::{Fault, ManualClock, Method};
use serde_json::{Value, json};

struct Fixture {
    clock: ManualClock,
    store: TestStore,
    idempotent: Idempotent<TestStore>,
    runs: Arc<AtomicUsize>,
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        let store = store(&clock);
        let settings = settings(&clock, &MemoryDeadLetters::default());
        let idempotent = Idempotent::without_handler(store.clone(), settings).unwrap();
        Self { clock, store, idempotent, runs: Arc::default() }
    }

    /// Runs work that returns `outcome`, under the key "a".
    async fn run(
        &self,
        outcome: Result<Value, &'static str>,
    ) -> Result<Answer<Value>, RunError<&'static str>> {
        let work = || async {
            self.runs.fetch_add(1, Ordering::SeqCst);
            outcome
        };
        self.idempotent.run(&key("a"), None, work).await
    }

    fn runs(&self) -> usize {
        self.runs.load(Ordering::SeqCst)
    }

    async fn phase(&self) -> &'static str {
        self.store.inner().get(&key("a")).await.unwrap().map_or("absent", |record| record.phase_name())
    }

    async fn counters(&self) -> Counters {
        self.store.inner().get(&key("a")).await.unwrap().unwrap().counters
    }
}

#[tokio::test]
async fn typed_result_is_replayed() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(Ok(json!({"charge": 7}))).await.unwrap(), Answer::Ran(json!({"charge": 7})));
    assert_eq!(fixture.run(Ok(json!("other"))).await.unwrap(), Answer::Replayed(json!({"charge": 7})));
    assert_eq!(fixture.runs(), 1);
    // If the stored result has another type, the call fails and the work does not run.
    let wrong = fixture.idempotent.run(&key("a"), None, || async { Ok::<u32, ()>(1) }).await;
    assert!(matches!(wrong, Err(RunError::Result(_))), "{wrong:?}");
    // A unit result is replayed too.
    let unit = || async { Ok::<(), ()>(()) };
    assert_eq!(fixture.idempotent.run(&key("unit"), None, unit).await.unwrap(), Answer::Ran(()));
    assert_eq!(fixture.idempotent.run(&key("unit"), None, unit).await.unwrap(), Answer::Replayed(()));
}

#[tokio::test]
async fn run_claimed_passes_the_claim_and_replays_raw_bytes() {
    let fixture = Fixture::new();
    let work = |claim: Claim| async move {
        assert_eq!((claim.attempt(), claim.key == key("a")), (1, true));
        Ok::<_, ()>(Reply::bytes(claim.fence.get().to_string()).into())
    };
    let Answer::Ran(fence) =
        fixture.idempotent.run_claimed_with_steps(&key("a"), None, |claim, _| work(claim)).await.unwrap()
    else {
        panic!("the work did not run")
    };
    assert_ne!(fence, "0", "a claim must have a fencing token");
    let again =
        fixture.idempotent.run_claimed_with_steps(&key("a"), None, |claim, _| work(claim)).await.unwrap();
    assert_eq!(again, Answer::Replayed(fence));
}

#[tokio::test]
async fn wait_for_returns_when_the_running_call_finishes() {
    let fixture = Fixture::new();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let key = key("a");
    let first = fixture.idempotent.run(&key, None, || async { Ok::<_, ()>(ended.await.is_ok()) });
    let waits = async {
        assert!(matches!(fixture.run(Ok(json!(1))).await, Ok(Answer::InProgress { .. })));
        let mut waiting = std::pin::pin!(fixture.idempotent.wait_for(&key, LEASE));
        assert_eq!(futures_util::FutureExt::now_or_never(waiting.as_mut()), None);
        end.send(()).unwrap();
        // The clock does not advance, so only the end of the first call can wake the waiter.
        waiting.await;
    };
    let (first, ()) = tokio::join!(first, waits);
    assert_eq!(first.unwrap(), Answer::Ran(true));
}

#[tokio::test]
async fn error_or_panic_releases_the_key_without_counting_an_attempt() {
    let fixture = Fixture::new();
    for _ in 0..10 {
        assert!(matches!(fixture.run(Err("no")).await, Err(RunError::Work("no"))));
    }
    assert_eq!((fixture.phase().await, fixture.counters().await), ("released", Counters::default()));

    let panics = std::panic::AssertUnwindSafe(async {
        let work = || async { panic!("the work panics") };
        let _ = fixture.idempotent.run::<Value, (), _, _>(&key("a"), None, work).await;
    });
    assert!(futures_util::FutureExt::catch_unwind(panics).await.is_err(), "the panic must reach the caller");
    assert_eq!((fixture.phase().await, fixture.counters().await), ("released", Counters::default()));

    // The same applies to a closure that panics before it returns its future.
    let panics = std::panic::AssertUnwindSafe(async {
        let work = || -> std::future::Ready<Result<Value, ()>> { panic!("the work panics") };
        let _ = fixture.idempotent.run(&key("a"), None, work).await;
    });
    assert!(futures_util::FutureExt::catch_unwind(panics).await.is_err());
    assert_eq!(fixture.phase().await, "released");
    assert_eq!(fixture.run(Ok(json!(1))).await.unwrap(), Answer::Ran(json!(1)));
}

#[tokio::test]
async fn different_content_is_a_conflict_and_a_running_key_is_in_progress() {
    let fixture = Fixture::new();
    let fingerprint = |content: &str| Some(Fingerprint::raw(Some(content.as_bytes())));
    let work = || async { Ok::<u32, ()>(1) };
    assert_eq!(fixture.idempotent.run(&key("a"), fingerprint("one"), work).await.unwrap(), Answer::Ran(1));
    assert_eq!(
        fixture.idempotent.run(&key("a"), fingerprint("other"), work).await.unwrap(),
        Answer::Conflict
    );
    assert_eq!(
        fixture.idempotent.run(&key("a"), fingerprint("one"), work).await.unwrap(),
        Answer::Replayed(1)
    );

    let outer = || async {
        match fixture.idempotent.run(&key("b"), None, work).await.unwrap() {
            Answer::InProgress { retry_after } => assert!(retry_after > SECOND && retry_after <= LEASE),
            other => panic!("{other:?}"),
        }
        Ok::<u32, ()>(2)
    };
    assert_eq!(fixture.idempotent.run(&key("b"), None, outer).await.unwrap(), Answer::Ran(2));
}

#[tokio::test]
async fn oversized_result_is_not_stored_and_the_work_does_not_run_again() {
    let fixture = Fixture::new();
    let long = json!("x".repeat(9000));
    assert_eq!(fixture.run(Ok(long.clone())).await.unwrap(), Answer::Ran(long));
    assert_eq!(fixture.run(Ok(json!(1))).await.unwrap(), Answer::ReplayedWithoutResult);
    assert_eq!(fixture.runs(), 1);
}

#[tokio::test]
async fn dropped_calls_count_no_attempts() {
    let fixture = Fixture::new();
    for _ in 0..20 {
        let hanging = || async { std::future::pending::<Result<Value, ()>>().await };
        let key = key("a");
        tokio::select! {
            biased;
            result = fixture.idempotent.run(&key, None, hanging) => panic!("{result:?}"),
            () = tokio::task::yield_now() => {}
        }
        fixture.clock.advance(LEASE);
    }
    assert_eq!(fixture.run(Ok(json!(1))).await.unwrap(), Answer::Ran(json!(1)));
    assert_eq!(fixture.counters().await, Counters::default());
}

#[tokio::test]
async fn call_dropped_after_its_work_still_stores_the_outcome() {
    let fixture = Fixture::new();
    fixture.store.faults().at(Method::SettleMany, 1, Fault::HangBefore);
    tokio::select! {
        result = fixture.run(Ok(json!(7))) => panic!("{result:?}"),
        () = async { fixture.store.faults().wait_hanging(1).await } => {}
    }
    advance_time(&fixture.clock, 2 * LEASE).await;
    assert_eq!((fixture.run(Ok(json!(8))).await.unwrap(), fixture.runs()), (Answer::Replayed(json!(7)), 1));
}

#[tokio::test]
async fn store_error_is_returned_before_the_work_starts_and_never_runs_it_twice() {
    for fault in Fault::ALL {
        // A claim that fails once is sent again with the same token, and succeeds.
        let fixture = Fixture::new();
        fixture.store.faults().at(Method::ClaimMany, 1, fault);
        assert_eq!(drive(&fixture.clock, fixture.run(Ok(json!(1)))).await.unwrap(), Answer::Ran(json!(1)));

        let fixture = Fixture::new();
        (1..=2).for_each(|nth| fixture.store.faults().at(Method::ClaimMany, nth, fault));
        let first = drive(&fixture.clock, fixture.run(Ok(json!(1)))).await;
        assert!(matches!(first, Err(RunError::Store(_))), "{fault:?}: {first:?}");
        assert_eq!(fixture.runs(), 0);
        fixture.store.faults().clear();
        let again = drive(&fixture.clock, async {
            loop {
                match fixture.run(Ok(json!(1))).await.unwrap() {
                    // A claim whose response was lost blocks the key until its lease expires.
                    Answer::InProgress { retry_after } => {
                        einmal::Clock::sleep(&fixture.clock, retry_after).await;
                    }
                    other => return other,
                }
            }
        });
        assert_eq!(again.await, Answer::Ran(json!(1)));

        let fixture = Fixture::new();
        fixture.store.faults().at(Method::SettleMany, 1, fault);
        assert_eq!(drive(&fixture.clock, fixture.run(Ok(json!(1)))).await.unwrap(), Answer::Ran(json!(1)));
        assert_eq!(fixture.run(Ok(json!(2))).await.unwrap(), Answer::Replayed(json!(1)));
        assert_eq!((fixture.runs(), fixture.phase().await), (1, "completed"));
    }
}

#[tokio::test]
async fn finished_work_does_not_run_again_after_an_outage_longer_than_its_lease() {
    let fixture = Fixture::new();
    let work = || {
        fixture.store.faults().down(true);
        async { Ok::<_, ()>(json!(1)) }
    };
    let result = drive(&fixture.clock, fixture.idempotent.run(&key("a"), None, work)).await;
    assert!(matches!(result, Err(RunError::Unsettled(Unsettled::OutcomeUnknown(None)))), "{result:?}");
    advance_time(&fixture.clock, 2 * LEASE).await;
    fixture.store.faults().down(false);
    advance_time(&fixture.clock, 2 * SECOND).await;
    assert_eq!(fixture.run(Ok(json!(2))).await.unwrap(), Answer::Replayed(json!(1)));
    assert_eq!(fixture.runs(), 0, "the second work did not begin");
}

#[tokio::test]
async fn lost_lease_cancels_the_work_and_returns_an_error() {
    let fixture = Fixture::new();
    let began = Arc::new(AtomicUsize::new(0));
    let work = || {
        began.fetch_add(1, Ordering::SeqCst);
        fixture.store.faults().down(true);
        std::future::pending::<Result<Value, ()>>()
    };
    let result = drive(&fixture.clock, fixture.idempotent.run(&key("a"), None, work)).await;
    assert!(matches!(result, Err(RunError::Unsettled(Unsettled::LeaseLost))), "{result:?}");
    assert_eq!(began.load(Ordering::SeqCst), 1);
}
