//! Tests of how handler failures are reported, and of how long an ordered lane waits for their retries.

use crate::common::*;
use einmal::worker::Lanes;
use einmal::{Backoff, Clock, Context, Failure, MAX_REASON_LEN, Policy};
use einmal_testkit::{ManualClock, Settlement};

async fn failing_handler(context: Context) -> Result<(), Failure> {
    match context.payload() {
        b"panics" => panic!("no such account"),
        b"hangs" => std::future::pending().await,
        b"talks" => Err(Failure::retry("ä".repeat(MAX_REASON_LEN))),
        bad if bad.starts_with(b"bad") => {
            Err(Failure::retry(format!("503 at attempt {}", context.attempt())))
        }
        _ => Ok(()),
    }
}

#[tokio::test]
async fn dead_letter_contains_the_last_handler_error() {
    // An error that is too long keeps its start and its end, and fits into `MAX_REASON_LEN` bytes.
    let truncated_error = format!("{} … {}", "ä".repeat(126), "ä".repeat(127));
    for lanes in [Lanes::Partition, Lanes::None] {
        let (clock, dead_letters) = (ManualClock::new(), MemoryDeadLetters::default());
        let settings = settings(&clock, &dead_letters).policy(policy().time_limit(SECOND).build().unwrap());
        let mut running = start(store(&clock), failing_handler, settings, config(lanes));
        for (id, failed_publishes, expected) in [
            ("bad", 0, "503 at attempt 5"),
            ("bad, and its dead letter is late", 2, "503 at attempt 5"),
            ("panics", 0, "the handler panicked: no such account"),
            ("hangs", 0, "the handler exceeded its time limit of 1s"),
            ("talks", 0, &truncated_error),
        ] {
            dead_letters.fail_next(failed_publishes);
            assert_eq!(drive(&clock, running.source.push(delivery(0, id)).wait()).await, Settlement::Settled);
            let headers = dead_letters.published().pop().unwrap().headers();
            assert!(headers.contains(&("einmal-last-error", expected.to_owned())), "{id}: {headers:?}");
        }
    }
}

#[tokio::test]
async fn consecutive_failures_raise_a_health_issue_while_they_block_their_lane() {
    let (clock, dead_letters) = (ManualClock::new(), MemoryDeadLetters::default());
    let settings = settings(&clock, &dead_letters)
        .policy(Policy::builder().backoff(Backoff::default()).build().unwrap());
    let mut running = start(store(&clock), failing_handler, settings, config(Lanes::Partition));
    let health = running.worker.health().clone();
    let [first, second, _, good, _] =
        ["bad 1", "bad 2", "bad 3", "good", "bad 4"].map(|id| running.source.push(delivery(7, id)));
    run_until_idle().await;
    assert!(health.read().reasons.is_empty(), "a single failure is not a health issue");
    for (before, text) in [(first, "2 in a row failed"), (second, "3 in a row failed")] {
        drive(&clock, before.wait()).await;
        // A success in another partition does not clear the health issue of this partition.
        with_timeout(running.source.push(delivery_from(1, 0, text)).wait()).await;
        run_until_idle().await;
        let reasons = health.read_with_details().reasons.concat();
        assert!([text, "topic[0]@7", "order_by_key"].iter().all(|part| reasons.contains(part)), "{reasons}");
    }
    drive(&clock, good.wait()).await;
    run_until_idle().await;
    assert!(health.read().reasons.is_empty(), "a success resets the count");
    drive(&clock, running.source.push(delivery(8, "bad 5")).wait()).await;
    run_until_idle().await;
    assert!(health.read().reasons.is_empty(), "the lane is no longer blocked");
}

#[tokio::test]
async fn consecutive_failing_messages_each_get_their_backoff() {
    let (clock, dead_letters) = (ManualClock::new(), MemoryDeadLetters::default());
    let settings =
        settings(&clock, &dead_letters).policy(policy().backoff(Backoff::default()).build().unwrap());
    let mut running = start(store(&clock), failing_handler, settings, config(Lanes::Partition));
    let mut waited = Vec::new();
    for message in
        ["bad 1", "bad 2", "bad 3", "bad 4", "good", "bad 5"].map(|id| running.source.push(delivery(0, id)))
    {
        let before = clock.monotonic();
        run_until_idle().await;
        drive(&clock, message.wait()).await;
        waited.push(clock.monotonic() > before);
    }
    assert_eq!(waited, [true, true, true, true, false, true]);
    assert!(dead_letters.published().iter().all(|dead_letter| dead_letter.attempts == 5));
}
