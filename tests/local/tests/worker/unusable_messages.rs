//! Tests of the health issue of a worker that skips or rejects nearly everything.

use std::time::Duration;

use crate::common::*;
use einmal::worker::Lanes;
use einmal::{Context, Delivery, Failure, Position};
use einmal_testkit::ManualClock;

async fn handle(context: Context) -> Result<(), Failure> {
    match context.json()? {
        'r' => Err(Failure::reject("ada@example.com is unknown")),
        's' => Err(Failure::ignore()),
        _ => Ok(()),
    }
}

/// Returns the health after one message for each character: `.` is good, `i` has no ID, `p` is unreadable, `r` is
/// rejected, `s` is skipped deliberately, `d` duplicates the first message and `c` conflicts with it.
async fn health_after(messages: &str, interval: Duration) -> String {
    let clock = ManualClock::new();
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(store(&clock), handle, settings, config(Lanes::Partition));
    for (offset, kind) in (0..).zip(messages.chars()) {
        let payload = match kind {
            'p' => "<xml/>".to_owned(),
            'd' => "\".\"".to_owned(),
            _ => format!("\"{kind}\""),
        };
        let id = if "cd".contains(kind) { 0 } else { offset };
        let headers = Vec::from_iter((kind != 'i').then(|| header("id", &format!("m{id}"))));
        let delivery = Delivery::new(Position::in_log("orders", 0, offset), Some(payload.into()));
        with_timeout(running.source.push(delivery.with_headers(headers)).wait()).await;
        clock.advance(interval);
    }
    advance_time(&clock, 2 * SECOND).await;
    let health = running.worker.health().read();
    assert!(health.ready);
    health.reasons.concat()
}

#[tokio::test]
async fn worker_that_can_use_almost_no_message_names_the_cause_in_its_health() {
    for (kind, cause) in [
        ("i", "no message id was found"),
        ("p", "the payload can't be read"),
        ("r", "the handler rejected it"),
        ("c", "different content"),
    ] {
        let messages = format!("{}{1}.{1}", ".".repeat(50), kind.repeat(10));
        let health = health_after(&messages, Duration::ZERO).await;
        assert!(health.contains("19 of the last 20") && health.contains(cause), "{kind}: {health}");
        assert!(!health.contains("ada@"), "{health}");
        assert_eq!(health_after(&format!("{messages}..."), Duration::ZERO).await, "");
    }
}

#[tokio::test]
async fn some_bad_messages_among_good_ones_duplicates_or_deliberate_skips_are_not_reported() {
    for pattern in [".ip", "ddi", "s", "ssp"] {
        assert_eq!(health_after(&format!(".{}", pattern.repeat(30)), Duration::ZERO).await, "", "{pattern}");
    }
}

#[tokio::test]
async fn quiet_source_is_reported_after_three_unusable_messages() {
    let messages = format!("{}iii", ".".repeat(20));
    assert_eq!(health_after(&messages, Duration::ZERO).await, "");
    assert!(health_after(&messages, 40 * SECOND).await.contains("3 of the last 3"));
}

#[tokio::test]
async fn skipped_message_runs_when_it_is_sent_again_with_corrected_content() {
    let clock = ManualClock::new();
    let settings = settings(&clock, &MemoryDeadLetters::default());
    let mut running = start(store(&clock), handle, settings, config(Lanes::Partition));
    for (offset, payload) in (0..).zip([r#""s""#, r#"".""#]) {
        let delivery = Delivery::new(Position::in_log("orders", 0, offset), Some(payload.into()));
        with_timeout(running.source.push(delivery.with_headers(vec![header("id", "1")])).wait()).await;
        advance_time(&clock, LEASE).await;
    }
    assert_eq!(running.worker.summary().ran_ok, 1);
}
