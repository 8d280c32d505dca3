//! Reads the `eta` and `expires` of Celery tasks. Celery publishes them immediately, and leaves both to its worker.

use std::time::{Duration, UNIX_EPOCH};

use crate::clock::Timestamp;
use crate::message::delivery::{Delivery, Header};

/// Returns the time before which `delivery` must not run, if it is a Celery task that has one.
pub(crate) fn eta(delivery: &Delivery) -> Option<Timestamp> {
    time_in(delivery.headers(), "eta")
}

/// Returns the time after which a message with these `headers` must not run, if it is a Celery task that has one.
pub(crate) fn expires(headers: &[Header]) -> Option<Timestamp> {
    time_in(headers, "expires")
}

fn time_in(headers: &[Header], name: &str) -> Option<Timestamp> {
    let value = |wanted: &str| {
        let mut named = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named.find_map(|(_, value)| value.as_ref())
    };
    let time = value(name)?;
    value("task")?;
    Some(Timestamp::MIN.after(since_epoch(str::from_utf8(time).ok()?)?))
}

/// Parses the output of Python's `isoformat`. Celery reads a time without an offset as UTC.
fn since_epoch(time: &str) -> Option<Duration> {
    let as_utc = |time| humantime::parse_rfc3339_weak(time).ok()?.duration_since(UNIX_EPOCH).ok();
    let (local, offset) = time.split_at_checked(time.len().checked_sub("+00:00".len())?)?;
    let Some((hours, minutes)) = offset.strip_prefix(['+', '-']).and_then(|rest| rest.split_once(':')) else {
        return as_utc(time);
    };
    let shift = Duration::from_secs(hours.parse::<u64>().ok()? * 3600 + minutes.parse::<u64>().ok()? * 60);
    if offset.starts_with('+') {
        as_utc(local)?.checked_sub(shift)
    } else {
        as_utc(local)?.checked_add(shift)
    }
}
