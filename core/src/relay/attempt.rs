//! A single delivery attempt, and the decision to retry or dead-letter the message if the attempt fails.

use std::time::Duration;

use tracing::field::{Empty, display};
use tracing::{Instrument, Level};

use super::chain::LoadedEntry;
use super::{ErrorClass, Outgoing, RelayContext, Target, Undelivered};
use crate::clock::{jittered, timeout};
use crate::error::without_middle;
use crate::outbox::Content;
use crate::store::LocalState;
use crate::store::queue::{History, Taken, Verdict};
use crate::unwind::{Caught, caught, drop_caught, panic_text};

/// The number of bytes that a log line shows of an address.
const MAX_LOGGED_ADDRESS: usize = 100;

/// Sends one queue entry to the destination, enforcing the time limit and catching panics.
pub(super) async fn deliver(
    context: &RelayContext,
    target: &Target,
    entry: &LoadedEntry,
    now: Duration,
) -> Result<(), Undelivered> {
    let taken = &entry.taken;
    let Some(message) = Outgoing::decode(taken.id, &taken.body) else {
        return Err(Undelivered::rejected(
            "the message was stored by a newer version of Einmal: upgrade the relay, then resend the message",
        ));
    };
    let message = Outgoing {
        destination: Some(target.queue.clone()),
        age: Some(entry.age(now)),
        is_limited_per_address: entry.address.is_some(),
        ..message
    };
    let span = crate::logs::span!(
        Level::ERROR,
        "einmal.deliver",
        destination = target.queue.as_str(),
        id = %taken.id,
        attempt = taken.history.failures.saturating_add(1),
        traceparent = message.traceparent(),
        otel.name = Empty,
        otel.kind = Empty,
        otel.status_code = Empty,
        "error.type" = Empty,
        messaging.system = Empty,
        "messaging.operation.type" = Empty,
        messaging.operation.name = Empty,
        messaging.destination.name = Empty,
        messaging.message.id = Empty,
    );
    if let Some(hook) = context.on_span.as_ref().filter(|_| !span.is_disabled()) {
        // The fields of OpenTelemetry's conventions repeat the others, so only a program that exports spans gets them.
        span.record("otel.kind", "producer")
            .record("messaging.system", target.destination.messaging_system())
            .record("messaging.operation.type", "send")
            .record("messaging.operation.name", "send")
            .record("messaging.destination.name", target.queue.as_str())
            .record("messaging.message.id", display(taken.id));
        caught(|| hook(&span, &message));
    }
    let limit = target.policy.time_limit;
    let delivery = Caught::new(target.destination.deliver(&message)).instrument(span.clone());
    let (error_type, undelivered) = match timeout(&*context.clock, limit, delivery).await {
        Some(Ok(Ok(()))) => return Ok(()),
        Some(Ok(Err(undelivered))) => match undelivered.error_class {
            ErrorClass::Down | ErrorClass::Postponed => ("unavailable", undelivered),
            ErrorClass::Failed => ("failed", undelivered),
            ErrorClass::Rejected => ("rejected", undelivered),
        },
        Some(Err(panic)) => {
            let failed = Undelivered::failed(format!("the destination panicked: {}", panic_text(&*panic)));
            drop_caught(panic);
            ("panic", failed)
        }
        None => ("timeout", Undelivered::down(format!("no confirmation within {limit:?}"))),
    };
    if context.on_span.is_some() {
        span.record("error.type", error_type).record("otel.status_code", "error");
    }
    Err(undelivered)
}

/// Decides whether an undelivered message is retried after a delay or dead-lettered. It is not called if the whole
/// destination is unavailable.
pub(super) fn decide_verdict(
    target: &Target,
    entry: &LoadedEntry,
    undelivered: Undelivered,
    context: &RelayContext,
    available_for: Duration,
) -> Verdict {
    let clock = &*context.clock;
    let now = clock.monotonic();
    let Undelivered { error_class, message, retry_after } = undelivered;
    let policy = &target.policy;
    let mut history = History { last_error: Some(message), ..entry.taken.history.clone() };
    let count = if matches!(error_class, ErrorClass::Failed | ErrorClass::Rejected) {
        &mut history.failures
    } else {
        &mut history.postponed
    };
    *count = count.saturating_add(1);
    if error_class == ErrorClass::Rejected {
        return dead_letter(target, &entry.taken, "rejected", history);
    }
    if history.failures >= policy.max_attempts {
        return dead_letter(target, &entry.taken, "attempts", history);
    }
    let timeline = context.store.local_state().and_then(LocalState::timeline);
    let age = timeline.map_or(entry.age(now), |timeline| timeline.without_gaps(entry.age(now)));
    if target.age_limit.ends_retries(age, error_class, &history, available_for) {
        return dead_letter(target, &entry.taken, "too_old", history);
    }
    // Wait at least half of the backoff, because immediate retries would only waste attempts.
    let backoff = |count| jittered(clock, policy.backoff.ceiling(count), 0.5..1.0);
    let delay = match (error_class, retry_after) {
        (ErrorClass::Failed, _) => backoff(history.failures).max(retry_after.unwrap_or_default()),
        // Follow a busy destination's `retry_after` instead of the exponential backoff, which can grow to hours.
        (_, Some(asked)) => asked.max(backoff(1)),
        (_, None) => backoff(history.postponed),
    };
    let delay = target.age_limit.cap(delay, entry.age(now)).min(Duration::from_secs(u32::MAX.into()));
    // Round up to whole milliseconds.
    let delay = Duration::from_millis(u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
    let destination = target.queue.as_str();
    let id = entry.taken.id;
    let message = history.last_error.as_deref();
    let address = address_for_log(target, &entry.taken);
    if target.counters.may_warn(address.as_deref(), now) {
        tracing::warn!(destination, address, %id, why = message, failures = history.failures, ?delay, "delivery failed; the message will be retried and blocks its ordering key until then, if it has one");
    }
    Verdict::Wait { delay, history }
}

/// Logs and counts a dead letter, and returns the verdict that makes the store record it.
pub(super) fn dead_letter(target: &Target, taken: &Taken, reason: &'static str, history: History) -> Verdict {
    let destination = target.queue.as_str();
    let last_error = history.last_error.as_deref();
    let address = address_for_log(target, taken);
    tracing::error!(destination, address, id = %taken.id, reason, last_error, "the message becomes a dead letter in the store");
    target.counters.record_dead_letter(reason);
    Verdict::Bury { reason: reason.to_owned(), history }
}

/// Returns the name of the customer's endpoint, if the destination has such endpoints. An address that looks like a
/// URL or an email address is left out, because it may be secret.
fn address_for_log(target: &Target, taken: &Taken) -> Option<String> {
    target.max_per_address?;
    let address = str::from_utf8(Content::decode_address(&taken.body)?).ok()?;
    let may_be_secret = address.contains("://") || address.contains('@');
    (!may_be_secret).then(|| without_middle(address, MAX_LOGGED_ADDRESS))
}
