//! Marks and classifiers.

use std::error::Error;
use std::io;
use std::time::Duration;

use anyhow::Context as _;
use einmal::{StoreError, StoreErrorKind};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Failure, HandlerError, Json, ResultExt, handler};

use crate::common::dead_letter;

type BoxError = Box<dyn Error + Send + Sync>;

fn broken() -> io::Result<()> {
    Err(io::Error::other("broken"))
}

async fn outcome<E: einmal::__private::adapt::AnyError>(body: fn() -> Result<(), E>) -> Outcome {
    Harness::new(handler(move || async move { body() })).deliver("a", &1).await
}

#[tokio::test]
async fn unmarked_error_of_any_type_is_retried() {
    assert_eq!(outcome(broken).await, Outcome::Retry);
    assert_eq!(outcome(|| broken().context("reading")).await, Outcome::Retry);
    assert_eq!(outcome::<BoxError>(|| Ok(broken()?)).await, Outcome::Retry);
    assert_eq!(outcome::<Failure>(|| Ok(broken()?)).await, Outcome::Retry);
}

#[tokio::test]
async fn mark_is_found_anywhere_in_the_chain() {
    fn in_anyhow() -> anyhow::Result<()> {
        Ok(broken().permanent()?)
    }
    let outcomes = [
        outcome(|| broken().permanent()).await,
        outcome(in_anyhow).await,
        outcome(|| in_anyhow().context("a").context("b")).await,
        outcome(|| broken().context("a").permanent()).await,
        outcome::<BoxError>(|| Ok(in_anyhow()?)).await,
        outcome::<Failure>(|| Ok(broken().permanent()?)).await,
    ];
    assert_eq!(outcomes, [const { Outcome::DeadLettered }; 6]);
}

#[tokio::test]
async fn outermost_mark_wins() {
    assert_eq!(outcome(|| broken().permanent().context("a").unavailable()).await, Outcome::Postponed);
    assert_eq!(outcome(|| broken().unavailable().permanent().context("a")).await, Outcome::DeadLettered);
    assert_eq!(
        outcome(|| Err(Failure::ignore().because(broken().permanent().unwrap_err()))).await,
        Outcome::Skipped
    );
}

#[tokio::test]
async fn anyhow_function_can_snooze() {
    let snooze = || anyhow::bail!(HandlerError::from(Failure::snooze(Duration::from_secs(60))));
    assert_eq!(outcome(snooze).await, Outcome::Postponed);
}

#[tokio::test]
async fn dead_letter_has_each_cause_once() {
    let test = Harness::new(handler(|| async { broken().context("inner").permanent().context("outer") }));
    test.deliver("a", &1).await;
    assert_eq!(dead_letter(&test).1, "outer: inner: broken");
}

#[tokio::test]
async fn store_outage_inside_anyhow_counts_no_attempt() {
    fn outage() -> StoreError {
        StoreError::new(StoreErrorKind::Unavailable, "outage")
    }
    assert!(matches!(outcome(|| Err(anyhow::Error::from(outage()))).await, Outcome::Unsettled(_)));
    assert!(matches!(
        outcome(|| Err(anyhow::anyhow!(BoxError::from(outage())))).await,
        Outcome::Unsettled(_)
    ));
}

#[tokio::test]
async fn classifier_sees_every_cause_of_a_retry_and_no_marked_error() {
    let reject_io = |error: &(dyn Error + 'static)| error.is::<io::Error>().then(|| Failure::reject("io"));
    type Body = fn() -> anyhow::Result<()>;
    let cases: [(Body, _); 5] = [
        (|| Ok(broken()?), Outcome::DeadLettered),
        (|| broken().context("a"), Outcome::DeadLettered),
        (|| Err(anyhow::anyhow!(BoxError::from(broken().unwrap_err())).context("a")), Outcome::DeadLettered),
        (|| anyhow::bail!("other"), Outcome::Retry),
        (|| Ok(broken().unavailable()?), Outcome::Postponed),
    ];
    for (body, expected) in cases {
        let test = Harness::new(handler(move || async move { body() }).classify(reject_io));
        assert_eq!(test.deliver("a", &1).await, expected);
    }
}

#[tokio::test]
async fn harness_shows_the_error_of_the_latest_attempt() {
    async fn charge(Json(cents): Json<i64>) -> anyhow::Result<()> {
        assert!(cents != 0, "no amount");
        if cents < 0 { Err(anyhow::anyhow!("refused").context("charging")) } else { Ok(()) }
    }
    let test = Harness::new(handler(charge));
    for (cents, error) in
        [(-1, Some("charging: refused")), (0, Some("the handler panicked: no amount")), (1, None)]
    {
        test.deliver(&cents.to_string(), &cents).await;
        assert_eq!(test.last_error().as_deref(), error);
    }
    assert_eq!(test.deliver("text", "text").await, Outcome::DeadLettered);
    assert!(test.last_error().is_some());
}
