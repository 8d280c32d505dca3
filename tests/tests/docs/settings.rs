//! Checks the defaults on the settings page against the table in `einmal::defaults` and the core's `Default` values.

use std::time::Duration;

use einmal::defaults::{self, Defaults};
use einmal::relay::DeliveryPolicy;
use einmal::worker::Limits;
use einmal::{Backoff, Policy};

use super::{read, root};

/// Asserts that the tables under `heading` have a row for each setting, with its value in `column`.
fn assert_rows(heading: &str, column: usize, expected: &[(&str, String)]) {
    let page = read(&root().join("docs/reference/settings.md"));
    let (_, rest) = page.split_once(&format!("# {heading}\n")).unwrap_or_else(|| panic!("no {heading:?}"));
    let section = rest.split("\n#").next().unwrap();
    for (setting, value) in expected {
        let row = section.lines().find(|line| line.starts_with(&format!("| `{setting}` |")));
        let documented = row.and_then(|row| row.split('|').nth(column + 1)).map(str::trim);
        assert_eq!(documented, Some(value.as_str()), "`{setting}` under {heading:?} in settings.md");
    }
}

/// Formats `duration` in the largest unit that divides it. A single day is "24 h".
fn time(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s"), (1, "ms")];
    let mut units = units.into_iter().skip(usize::from(millis == 86_400_000));
    let (size, unit) = units.find(|(size, _)| millis.is_multiple_of(*size)).unwrap();
    format!("{} {unit}", millis / size)
}

fn count(number: usize) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", count(number / 1000), number % 1000) }
}

fn delays(backoff: Backoff) -> String {
    format!("{} to {}", time(backoff.initial), time(backoff.max))
}

fn either(is_on: bool, on: &str, off: &str) -> String {
    String::from(if is_on { on } else { off })
}

#[test]
fn consumer_defaults_match() {
    let (table, limits) = (Defaults::RECOMMENDED, Limits::default());
    let rows = [
        ("concurrency", count(limits.handlers)),
        ("limits.deliveries", count(limits.deliveries)),
        ("limits.bytes", format!("{} MiB", limits.bytes >> 20)),
        ("limits.waiting", count(limits.waiting)),
        ("inbox_mode", format!("`{:?}`", table.inbox_mode)),
        ("durable_retries", either(table.durable_retries, "On if the store is safe", "Off")),
        ("circuit_breaker", either(table.circuit_breaker, "On without durable retries", "Off")),
    ];
    assert_rows("Services and consumers", 1, &rows);
}

#[test]
fn policy_defaults_match() {
    let policy = Defaults::RECOMMENDED.resolve(Policy::default());
    let rules = policy.rules();
    let rows = [
        ("retention", time(rules.retention)),
        ("time_limit", time(policy.time_limit())),
        ("max_attempts", rules.max_failures.to_string()),
        ("max_crashes", rules.max_crashes.to_string()),
        ("backoff", delays(policy.backoff())),
        ("max_age", time(policy.max_age())),
        ("lease", time(rules.lease)),
        ("max_wait", time(policy.max_wait())),
        ("batch", format!("{}, {}", count(policy.batch().0), time(policy.batch().1))),
        ("shared_tx", count(policy.shared_tx())),
        ("pipeline", count(policy.pipeline())),
        ("max_result", format!("{} KiB", policy.max_result() >> 10)),
        ("on_unknown", format!("`{:?}`", policy.on_unknown())),
        ("on_late", format!("`{:?}`", policy.on_late())),
    ];
    assert_rows("Retries and retention", 1, &rows);
    assert_rows("Durable retries", 1, &[("period", time(defaults::RETRY_PERIOD))]);
}

#[test]
fn store_defaults_match() {
    let table = Defaults::RECOMMENDED;
    let rows = [
        ("max_keys", either(table.derives_store_limits, "No limit", "1 million")),
        ("count_downtime", either(table.ignores_downtime, "Off", "On")),
    ];
    assert_rows("Stores", 1, &rows);
}

#[test]
fn delivery_defaults_match() {
    let policy = DeliveryPolicy::default();
    let rows = [
        ("time_limit", time(policy.time_limit)),
        ("at_once", count(policy.at_once)),
        ("max_attempts", policy.max_attempts.to_string()),
        ("max_age", time(policy.max_age)),
        ("backoff", delays(policy.backoff)),
        ("stalled_after", time(policy.stalled_after.unwrap())),
    ];
    assert_rows("Outbox and jobs", 1, &rows);
    assert_rows("Outbox and jobs", 2, &[("max_age", time(defaults::WEBHOOK_MAX_AGE))]);
}

#[test]
fn http_defaults_match() {
    let table = Defaults::RECOMMENDED;
    let rows = [
        ("retention", time(defaults::HTTP_RETENTION)),
        ("on_error_response", either(table.error_response_rolls_back, "`RollBack`", "`Commit`")),
        ("respond", either(table.operations_respond_immediately, "`AtOnce`", "`WhenDone`")),
        ("time_limit", time(defaults::OPERATION_TIME_LIMIT)),
    ];
    assert_rows("HTTP", 1, &rows);
}
