//! Counts and logs the requests that a receiver refuses before it has their events.
//!
//! Anyone can send such requests, so they never affect health, and their log lines are rate-limited.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use http::{HeaderMap, header};

use super::ReceiverState;
use crate::names;
use crate::webhook::verify::Refused;

/// The limit applies to each reason and tenant, so that unsigned requests can't hide a wrong secret, and one tenant
/// can't hide another.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The number of tenants that are logged for one reason within the interval. This also bounds [`RecentWarnings`].
const MAX_TENANTS: usize = 20;
/// The number of bytes that a log line shows of a tenant's name.
const MAX_LOGGED_NAME: usize = 100;

/// The monotonic times of the warnings within the last interval, by reason and tenant.
pub(super) type RecentWarnings = BTreeMap<&'static str, BTreeMap<Option<String>, Duration>>;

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

/// Counts and logs a refusal. `tenant` is set only if the lookup has found it.
pub(super) fn report(
    endpoint: &ReceiverState,
    tenant: Option<&str>,
    reason: &'static str,
    problem: impl Display,
) {
    let scope = Arc::clone(endpoint.position.source());
    metrics::counter!(names::WEBHOOKS_REFUSED, "scope" => scope, "reason" => reason).increment(1);
    let is_due = is_warning_due_for(endpoint, tenant, reason);
    let tenant = tenant.map(shortened_name);
    if is_due {
        tracing::warn!(endpoint = %endpoint.position, tenant, reason, %problem, "webhook refused");
    } else {
        tracing::debug!(endpoint = %endpoint.position, tenant, reason, %problem, "webhook refused");
    }
}

/// Shortens a tenant's name for a string field, which the subscriber escapes.
fn shortened_name(name: &str) -> String {
    match name.split_at(name.floor_char_boundary(MAX_LOGGED_NAME)) {
        (whole, "") => whole.to_owned(),
        (start, _) => format!("{start}…"),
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
    is_warning_due_for(endpoint, None, reason)
}

fn is_warning_due_for(endpoint: &ReceiverState, tenant: Option<&str>, reason: &'static str) -> bool {
    let now = endpoint.clock.monotonic();
    let mut warned_at = endpoint.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
    let recent = warned_at.entry(reason).or_default();
    recent.retain(|_, at| now.saturating_sub(*at) < LOG_INTERVAL);
    let tenant = tenant.map(str::to_owned);
    let has_capacity = tenant.is_none() || recent.keys().flatten().count() < MAX_TENANTS;
    let is_due = has_capacity && !recent.contains_key(&tenant);
    if is_due {
        recent.insert(tenant, now);
    }
    is_due
}
