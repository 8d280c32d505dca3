//! Counts and logs the requests that a receiver refuses before it has their events.
//!
//! Anyone can send such requests, so they never affect health, and their log lines are rate-limited.

use std::fmt::Display;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use http::{HeaderMap, header};

use super::ReceiverState;
use crate::names;
use crate::webhook::verify::Refused;

/// The limit applies to each reason, so that unsigned requests can't hide a wrong secret.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) const fn reason(refused: Refused) -> &'static str {
    match refused {
        Refused::Header(_) => "header",
        Refused::Time { .. } => "timestamp",
        Refused::Events => "events",
        Refused::Signature => "signature",
        Refused::Unexpected(_) => "unexpected",
        Refused::Certificate => "certificate",
        Refused::Unavailable => "unavailable",
    }
}

pub(super) fn report(endpoint: &ReceiverState, reason: &'static str, problem: impl Display) {
    let scope = Arc::clone(endpoint.position.source());
    metrics::counter!(names::WEBHOOKS_REFUSED, "scope" => scope, "reason" => reason).increment(1);
    if is_warning_due(endpoint, reason) {
        tracing::warn!(endpoint = %endpoint.position, reason, %problem, "webhook refused");
    } else {
        tracing::debug!(endpoint = %endpoint.position, reason, %problem, "webhook refused");
    }
}

/// Names the likely cause if the body of a refused request is compressed. Verifying the decompressed body instead would
/// break the senders that sign after compressing.
pub(super) fn report_encoding(endpoint: &ReceiverState, headers: &HeaderMap, refused: Refused) {
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    if matches!(refused, Refused::Signature | Refused::Unexpected(_))
        && encodings.any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity"))
        && is_warning_due(endpoint, "encoding")
    {
        tracing::warn!(
            endpoint = %endpoint.position,
            "a refused webhook has a `Content-Encoding`, and Einmal verifies the bytes that it receives. If the sender \
             signs before it compresses, put a layer such as tower-http's `RequestDecompressionLayer` in front of the \
             receiver (logged at most once a minute)"
        );
    }
}

pub(super) fn is_warning_due(endpoint: &ReceiverState, reason: &'static str) -> bool {
    let now = endpoint.clock.monotonic();
    let mut warned_at = endpoint.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
    let is_due = warned_at.get(reason).is_none_or(|at| now.saturating_sub(*at) >= LOG_INTERVAL);
    if is_due {
        warned_at.insert(reason, now);
    }
    is_due
}
