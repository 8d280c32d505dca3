//! Counts and logs the requests that a receiver refuses before it has their events.
//!
//! Anyone can send such requests, so their log lines are rate-limited. `signatures.rs` decides which affect health.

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

/// The last warnings, by reason and tenant.
#[derive(Default)]
pub(super) struct RecentWarnings(BTreeMap<&'static str, BTreeMap<Option<String>, Warning>>);

impl RecentWarnings {
    /// Returns `None` if other tenants have used up the lines of this interval.
    fn find(&mut self, reason: &'static str, tenant: Option<&str>, now: Duration) -> Option<&mut Warning> {
        let recent = self.0.entry(reason).or_default();
        let tenant = tenant.map(str::to_owned);
        let is_new_tenant = tenant.is_some() && !recent.contains_key(&tenant);
        if is_new_tenant && recent.keys().flatten().count() >= MAX_TENANTS {
            let (expired, _) =
                recent.iter().find(|(other, last)| other.is_some() && now >= last.quiet_until)?;
            let expired = expired.clone();
            recent.remove(&expired);
        }
        Some(recent.entry(tenant).or_default())
    }
}

#[derive(Default)]
struct Warning {
    /// The monotonic time from which the next line may be logged.
    quiet_until: Duration,
    /// The number of refusals that no line has reported yet.
    suppressed: u64,
}

impl Warning {
    /// Begins an interval, unless one is running. Returns whether it did, so that a line is due.
    fn begin_interval(&mut self, now: Duration) -> bool {
        let is_due = now >= self.quiet_until;
        if is_due {
            self.quiet_until = now.saturating_add(LOG_INTERVAL);
        }
        is_due
    }
}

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
    let suppressed = record_refusal(endpoint, tenant, reason);
    let tenant = tenant.map(shortened_name);
    if let Some(count) = suppressed {
        let suppressed = (count > 0).then_some(count);
        tracing::warn!(endpoint = %endpoint.position, tenant, reason, %problem, suppressed, "webhook refused");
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
    let now = endpoint.clock.monotonic();
    let mut warnings = endpoint.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
    warnings.find(reason, None, now).is_some_and(|warning| warning.begin_interval(now))
}

/// Counts a refusal. If it is to be logged, returns how many were suppressed since the previous line.
fn record_refusal(endpoint: &ReceiverState, tenant: Option<&str>, reason: &'static str) -> Option<u64> {
    let now = endpoint.clock.monotonic();
    let mut warnings = endpoint.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
    let warning = warnings.find(reason, tenant, now)?;
    if warning.begin_interval(now) {
        return Some(std::mem::take(&mut warning.suppressed));
    }
    warning.suppressed += 1;
    None
}
