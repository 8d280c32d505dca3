//! Degrades the health of a receiver that refuses every signed webhook, as it does after a rotated secret.
//!
//! Anyone can send a wrong signature, so this never fails readiness, and one verified webhook clears the issue.
//!
//! Invariant: A receiver whose signatures have all failed for a minute is degraded, and stays ready.
//! Tested by `rotated_token_degrades_the_health_until_a_webhook_is_verified`.

use std::sync::PoisonError;
use std::time::Duration;

use einmal::__private::IssueKind;

use super::ReceiverState;
use crate::webhook::verify::{Refused, Verified};

const MIN_DURATION: Duration = Duration::from_secs(60);
/// Fewer failures may be somebody's manual tests of an idle endpoint.
const MIN_FAILURES: u64 = 3;
/// Failures that are further apart don't add up.
const MAX_GAP: Duration = Duration::from_secs(3600);

/// The signatures that have failed since the last verified webhook.
pub(super) struct Streak {
    /// The monotonic time of the first failure.
    began: Duration,
    last_at: Duration,
    failures: u64,
}

/// Updates the receiver's health with the result of a verification.
pub(super) fn record(endpoint: &ReceiverState, result: &Result<Verified, Refused>) {
    // A tenant's wrong secret is no fault of the endpoint, and the log names that tenant.
    if endpoint.tenants.is_some() {
        return;
    }
    match result {
        Ok(Verified::Event(_) | Verified::Events(_)) | Err(Refused::Events) => record_success(endpoint),
        Err(Refused::Signature | Refused::Time { .. }) => record_failure(endpoint),
        // A handshake may be unsigned, and a request without a signature says nothing about the secret.
        _ => {}
    }
}

fn record_success(endpoint: &ReceiverState) {
    let mut streak = endpoint.failed_signatures.lock().unwrap_or_else(PoisonError::into_inner);
    if streak.take().is_some() {
        endpoint.unusable.health().issue(IssueKind::RefusedWebhooks).clear();
    }
}

fn record_failure(endpoint: &ReceiverState) {
    let now = endpoint.clock.monotonic();
    let mut current = endpoint.failed_signatures.lock().unwrap_or_else(PoisonError::into_inner);
    let earlier = current.take().filter(|streak| now.saturating_sub(streak.last_at) < MAX_GAP);
    let streak = current.insert(earlier.unwrap_or(Streak { began: now, last_at: now, failures: 0 }));
    streak.last_at = now;
    streak.failures += 1;
    if streak.failures >= MIN_FAILURES && now.saturating_sub(streak.began) >= MIN_DURATION {
        let reason = format!(
            "the last {} signed webhooks of the scope \"{}\" failed verification. Check the provider's secret and \
             URL, and this server's clock. Then redeliver the webhooks at the sender",
            streak.failures,
            endpoint.position.source()
        );
        endpoint.unusable.health().issue(IssueKind::RefusedWebhooks).degrade(reason);
    }
}
