//! The defaults that several crates share, and the values in which a kind of part differs from [`Policy::default`].

use std::time::Duration;

use crate::policy::{Backoff, Policy, RETENTION};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// How long durable retries last. Providers forget idempotency keys after 24 hours.
pub const RETRY_DEADLINE: Duration = HOUR.saturating_mul(18);
/// The maximum age of an outgoing webhook.
pub const WEBHOOK_MAX_AGE: Duration = DAY.saturating_mul(3);
/// The time limit of a long HTTP operation.
pub const OPERATION_TIME_LIMIT: Duration = HOUR;
/// The attempts of a long HTTP operation whose handler keeps responding with a server error.
pub const OPERATION_ATTEMPTS: u32 = 10;
/// The backoff of the test harness.
pub const HARNESS_BACKOFF: Backoff =
    Backoff { initial: Duration::from_millis(1), factor: 1.0, max: Duration::from_millis(1) };

/// Returns the retention of a webhook whose sender redelivers for `redelivery_period`.
#[must_use]
pub fn webhook_retention(redelivery_period: Duration) -> Duration {
    redelivery_period.saturating_add(DAY).max(RETENTION)
}

/// Returns the policy of a webhook in `wait` mode. It has no backoff, because the sender has its own.
#[must_use]
pub fn waiting_webhook(has_dead_letters: bool, max_result: usize) -> Policy {
    let backoff = Backoff { initial: Duration::ZERO, factor: 1.0, max: Duration::ZERO };
    let policy = Policy::builder().max_result(max_result).backoff(backoff);
    // Without a dead-letter queue, an event that failed permanently could never be run again, so use the highest
    // allowed limits.
    let policy = if has_dead_letters { policy } else { policy.max_attempts(1000).max_crashes(1000) };
    policy.build().unwrap_or_default()
}

/// Returns the policy of a webhook in `accept` mode. It retries for hours, as the sender would have done.
#[must_use]
pub fn accepted_webhook(max_result: usize) -> Policy {
    let backoff = Backoff { max: HOUR, ..Backoff::default() };
    Policy::builder().max_result(max_result).backoff(backoff).max_attempts(30).build().unwrap_or_default()
}

/// How long the open circuit breaker of the user's own loop counts no attempts. It is within Kafka's poll interval.
pub(crate) const OWN_LOOP_MAX_OPEN: Duration = Duration::from_secs(180);

/// Returns the policy of the user's own loop, which waits for each message. Five attempts, their backoffs and the
/// lease of a killed process fit into Kafka's default poll interval of five minutes.
pub(crate) fn own_loop() -> Policy {
    let policy = Policy::builder().time_limit(Duration::from_secs(50)).lease(Duration::from_secs(10));
    policy.build().unwrap_or_default()
}
