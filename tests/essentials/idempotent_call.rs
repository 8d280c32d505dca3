//! Tests of `Idempotent::call`, whose `Ok` means that a message can be acknowledged.

use std::collections::HashMap;
use std::error::Error;
use std::future::{Ready, pending, ready};
use std::io;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use crate::common::*;
use einmal::{
    Answer, Backoff, CallError, Context, DedupStore, Failure, Fingerprint, FingerprintPolicy, Idempotent,
    MemoryStore, Mode, Settings, SledConfig, SledStore, Unsettled,
};
use einmal_testkit::ManualClock;
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;

fn wrapper_with(configure: impl FnOnce(Settings) -> Settings) -> (ManualClock, Idempotent<TestStore>) {
    let clock = ManualClock::new();
    let settings = configure(settings(&clock, &MemoryDeadLetters::default()));
    let once = Idempotent::without_handler(store(&clock), settings).unwrap();
    (clock, once)
}

fn wrapper() -> (ManualClock, Idempotent<TestStore>) {
    wrapper_with(|settings| settings)
}

fn returns<T>(value: T) -> impl FnOnce() -> Ready<io::Result<T>> {
    || ready(Ok(value))
}

fn must_not_run<T>() -> Ready<io::Result<T>> {
    panic!("the work ran")
}

#[track_caller]
fn assert_already_done<T: std::fmt::Debug>(result: Result<T, CallError>) {
    let error = result.unwrap_err();
    assert!(matches!(error, CallError::AlreadyDone), "{error:?}");
    assert!(error.to_string().contains("already done") && error.retry_after().is_none());
}

/// This also checks that a call can be spawned, with borrowed arguments and with `anyhow` on both sides.
#[tokio::test]
async fn duplicate_gets_the_first_result_in_its_own_scope() {
    async fn charge(body: &[u8]) -> anyhow::Result<usize> {
        Ok(body.len())
    }
    async fn boxed() -> Result<usize, Box<dyn Error + Send + Sync>> {
        Ok(0)
    }
    async fn handle(once: Idempotent<MemoryStore>, id: String, body: Vec<u8>) -> anyhow::Result<usize> {
        once.call("boxed", "", boxed).await?;
        Ok(once.call(&id, &body, || charge(&body)).await?)
    }
    let store = MemoryStore::default();
    let once = Idempotent::scoped(store.clone(), "charges").unwrap();
    assert_eq!(tokio::spawn(handle(once.clone(), "a".into(), b"body".to_vec())).await.unwrap().unwrap(), 4);
    assert_eq!(once.call("a", "body", must_not_run::<usize>).await.unwrap(), 4);

    let refunds = Idempotent::scoped(store.clone(), "refunds").unwrap();
    assert_eq!(refunds.call("a", "body", returns(5)).await.unwrap(), 5);
    assert_eq!(Idempotent::scoped(store, "").unwrap_err().field(), "scope");
}

#[tokio::test]
async fn call_and_run_share_their_records() {
    let once = Idempotent::scoped(MemoryStore::default(), SCOPE).unwrap();
    let fingerprint = Some(Fingerprint::raw(Some(b"body")));
    assert_eq!(once.call("a", "body", returns(1)).await.unwrap(), 1);
    assert_eq!(once.run(&key("a"), fingerprint, must_not_run::<i32>).await.unwrap(), Answer::Replayed(1));
    assert_eq!(once.run(&key("b"), fingerprint, returns(2)).await.unwrap(), Answer::Ran(2));
    assert_eq!(once.call("b", "body", must_not_run::<i32>).await.unwrap(), 2);
}

#[tokio::test]
async fn call_that_finds_unfinished_work_is_an_error() {
    let (clock, once) = wrapper();
    // The first call times out while its work runs.
    let (started, has_started) = tokio::sync::oneshot::channel();
    let hangs = || {
        started.send(()).unwrap();
        pending::<io::Result<i32>>()
    };
    tokio::select! {
        result = once.call("a", "body", hangs) => panic!("{result:?}"),
        _ = has_started => {}
    }
    let error = once.call("a", "body", must_not_run::<i32>).await.unwrap_err();
    assert!(matches!(error, CallError::InProgress { .. }) && !error.is_fatal(), "{error:?}");
    let delay = error.retry_after().unwrap();
    assert!(delay > SECOND && delay <= LEASE, "{delay:?}");

    clock.advance(delay - SECOND / 10);
    let error = once.call("a", "body", must_not_run::<i32>).await.unwrap_err();
    assert_eq!(error.retry_after(), Some(SECOND));
    clock.advance(SECOND);
    assert_eq!(once.call("a", "body", returns(1)).await.unwrap(), 1);
}

#[tokio::test]
async fn work_that_fails_or_panics_runs_again_and_its_error_is_reachable() {
    let (_, once) = wrapper();
    let timeout = || io::Error::from(io::ErrorKind::TimedOut);
    let error = once.call("a", "body", || ready(Err::<i32, _>(timeout()))).await.unwrap_err();
    assert_eq!((error.retry_after(), error.is_fatal()), (Some(5 * SECOND), false));
    assert_eq!(error.to_string(), "the work failed: timed out");
    assert!(error.source().unwrap().is::<io::Error>());
    assert!(matches!(error, CallError::Work(error) if error.is::<io::Error>()));

    let fails = || ready(Err::<i32, _>(anyhow::Error::new(timeout()).context("no\nbank")));
    let error = anyhow::Error::new(once.call("a", "body", fails).await.unwrap_err());
    assert_eq!(error.to_string(), r"the work failed: no\nbank: timed out");
    assert!(error.root_cause().is::<io::Error>());

    assert!(AssertUnwindSafe(once.call("a", "body", must_not_run::<i32>)).catch_unwind().await.is_err());
    assert_eq!(once.call("a", "body", returns(1)).await.unwrap(), 1);
}

#[tokio::test]
async fn reused_or_invalid_id_is_not_retried_and_no_error_shows_the_data() {
    let (_, once) = wrapper();
    once.call("a", "hunter2", returns("hunter2".to_owned())).await.unwrap();
    let reused = once.call("a", "hunter2!", must_not_run::<String>).await.unwrap_err();
    assert!(matches!(reused, CallError::ReusedId), "{reused:?}");
    let other_type = once.call("a", "hunter2", must_not_run::<i32>).await.unwrap_err();
    assert!(matches!(other_type, CallError::AlreadyDone), "{other_type:?}");
    let mut errors = vec![reused, other_type];
    for id in ["", "hunter2\n", &"hunter2".repeat(40)] {
        errors.push(once.call(id, "hunter2", must_not_run::<i32>).await.unwrap_err());
        assert!(matches!(errors.last(), Some(CallError::InvalidId(_))), "{errors:?}");
    }
    for error in errors {
        assert_eq!((error.retry_after(), error.is_fatal()), (None, false));
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
    }
}

#[tokio::test]
async fn work_is_recorded_even_if_its_result_cannot_be_stored() {
    #[derive(Debug, serde::Deserialize)]
    struct Panics;
    impl serde::Serialize for Panics {
        fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            panic!("the serializer panics")
        }
    }
    let (_, once) = wrapper();
    let large = "x".repeat(9000);
    assert_eq!(once.call("large", "", returns(large.clone())).await.unwrap(), large);
    assert_already_done(once.call("large", "", must_not_run::<String>).await);

    // JSON has no such keys. The duplicate must not get `None` instead.
    type Map = Option<HashMap<(u8, u8), u8>>;
    let map: Map = Some(HashMap::from([((1, 2), 3)]));
    assert_eq!(once.call("map", "", returns(map.clone())).await.unwrap(), map);
    assert_already_done(once.call("map", "", must_not_run::<Map>).await);

    once.call("panics", "", returns(Panics)).await.unwrap();
    assert_already_done(once.call("panics", "", must_not_run::<Panics>).await);
}

#[tokio::test]
async fn every_store_failure_asks_for_a_retry() {
    let (clock, once) = wrapper();
    let faults = once.store().faults();
    faults.down(true);
    let before = drive(&clock, once.call("a", "", must_not_run::<i32>)).await.unwrap_err();
    assert!(matches!(before, CallError::Store(Unsettled::Store(_))), "{before:?}");

    faults.down(false);
    let hangs = || {
        faults.down(true);
        pending::<io::Result<i32>>()
    };
    let during = drive(&clock, once.call("b", "", hangs)).await.unwrap_err();
    assert!(matches!(during, CallError::Store(Unsettled::LeaseLost)), "{during:?}");

    faults.down(false);
    let succeeds = || {
        faults.down(true);
        returns(1)()
    };
    let after = drive(&clock, once.call("c", "", succeeds)).await.unwrap_err();
    assert!(matches!(after, CallError::Store(Unsettled::OutcomeUnknown(_))), "{after:?}");
    for error in [before, during, after] {
        assert_eq!((error.retry_after(), error.is_fatal()), (Some(5 * SECOND), false), "{error:?}");
    }
    faults.down(false);
    advance_time(&clock, LEASE).await;
    assert_eq!(once.call("c", "", must_not_run::<i32>).await.unwrap(), 1);
}

#[tokio::test]
async fn closed_store_is_fatal_and_discards_no_message() {
    let folder = tempfile::tempdir().unwrap();
    let once = Idempotent::scoped(einmal_app::store::sled(folder.path()).await.unwrap(), SCOPE).unwrap();
    assert_eq!(once.call("a", "", returns(1)).await.unwrap(), 1);
    with_timeout(once.store().close_store()).await.unwrap();
    let error = once.call("b", "", must_not_run::<i32>).await.unwrap_err();
    assert!(error.is_fatal() && error.retry_after().is_some(), "{error:?}");
}

#[tokio::test]
async fn call_respects_the_backoff_and_the_dead_letter_of_a_consumer() {
    let clock = ManualClock::new();
    let policy = policy().backoff(Backoff::doubling(LEASE, LEASE)).build().unwrap();
    let settings = settings(&clock, &MemoryDeadLetters::default()).policy(policy);
    let fails = |context: Context| async move {
        let is_rejected = context.key().id().as_str() == "rejected";
        Err::<(), _>(if is_rejected { Failure::reject("no") } else { Failure::retry("no") })
    };
    let once =
        Idempotent::new(store(&clock), fails, settings.fingerprint(FingerprintPolicy::Unchecked)).unwrap();
    for id in ["rejected", "retried"] {
        let _ = once.process(&delivery(0, id), &CancellationToken::new()).await;
    }
    let rejected = once.call("rejected", "", must_not_run::<i32>).await.unwrap_err();
    assert!(
        matches!(rejected, CallError::FailedBefore(_)) && rejected.retry_after().is_none(),
        "{rejected:?}"
    );
    let retried = once.call("retried", "", must_not_run::<i32>).await.unwrap_err();
    assert!(matches!(retried, CallError::InProgress { .. }), "{retried:?}");
}

#[tokio::test]
async fn observe_mode_runs_duplicates_and_work_without_a_valid_id() {
    let (_, once) = wrapper_with(|settings| settings.mode(Mode::Observe));
    for (id, value) in [("a", 1), ("a", 2), ("", 3)] {
        assert_eq!(once.call(id, "", returns(value)).await.unwrap(), value);
    }
}

/// Opens the wrapper with all defaults, apart from the store's clock.
async fn on_sled(path: &str, clock: &ManualClock) -> Idempotent<SledStore> {
    let config = SledConfig::builder(path).clock(clock.shared()).build().unwrap();
    Idempotent::scoped(SledStore::open(config).await.unwrap(), "charges").unwrap()
}

#[tokio::test]
async fn wrapper_on_sled_has_no_limit_on_its_ids() {
    let folder = tempfile::tempdir().unwrap();
    let once = on_sled(folder.path().to_str().unwrap(), &ManualClock::new()).await;
    once.call("a", "", returns(1)).await.unwrap();
    let keys_left = once.store().stats().await.unwrap().keys_left;
    assert!(keys_left.is_none_or(|left| left > u64::from(u32::MAX)), "{keys_left:?}");
}

#[tokio::test]
async fn wrapper_on_sled_remembers_an_id_after_a_weekend_off_and_a_boot_with_a_future_date() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let clock = ManualClock::new();
    let once = on_sled(path, &clock).await;
    once.call("a", "", returns(1)).await.unwrap();
    once.store().close().await.unwrap();

    let monday = einmal_testkit::START.after(Duration::from_hours(60));
    let future = monday.after(Duration::from_hours(10 * 365 * 24));
    let corrected = monday.after(Duration::from_hours(4 * 24));
    for date in [monday, future, corrected] {
        clock.set_wall(date);
        let once = on_sled(path, &clock).await;
        // The device then runs for two days.
        clock.advance(Duration::from_hours(2 * 24));
        assert_eq!(once.call("a", "", must_not_run::<i32>).await.unwrap(), 1);
        once.store().close().await.unwrap();
    }
}
