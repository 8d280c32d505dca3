//! Logs the resolved settings of a worker, and warns of those that have no effect.

use std::time::Duration;

use crate::flow::admission::control::RateLimit;
use crate::flow::outcome::retries::plan;
use crate::policy::{Field, OnLate};
use crate::settings::Settings;
use crate::worker::{Lanes, Limits, WorkerConfig};

/// Retries that end sooner than this do not outlast an ordinary outage.
const SHORT_RETRIES: Duration = Duration::from_secs(3600);
/// Beyond this many delays, the rest is taken to be as long as the last.
const MAX_SUMMED_DELAYS: u32 = 1000;

/// For adapters: logs the effective settings of a part of a service. A part without a worker passes `None`.
pub fn log_settings(settings: &Settings, worker: Option<&WorkerConfig>) {
    if !settings.defaults.logs_settings {
        return;
    }
    let policy = &settings.policy;
    let rules = settings.policy.rules();
    let rate_limit = settings.control.rate.map_or_else(|| "off".to_owned(), RateLimit::describe);
    // Durable retries have their own defaults for these.
    let applies = |field| settings.retries.is_none() || policy.is_set(field);
    tracing::info!(
        scope = settings.scope.as_ref().map(display),
        mode = %settings.mode.get(),
        lanes = worker.map(|worker| debug(lanes(settings, worker))),
        concurrency = worker.map(|worker| worker.limits.handlers),
        rate_limit = worker.map(|_| rate_limit.as_str()),
        circuit_breaker = worker.map(|_| settings.control.breaker.is_some()),
        durable_retries = worker.map(|_| settings.retries.is_some()),
        retry_period = retry_period(settings).map(|period| display(in_largest_unit(period))),
        retention = %in_largest_unit(rules.retention),
        time_limit = %in_largest_unit(policy.time_limit()),
        max_attempts = applies(Field::MaxAttempts).then_some(rules.max_failures),
        max_backoff = applies(Field::Backoff).then(|| display(in_largest_unit(policy.backoff().max))),
        lease = %in_largest_unit(rules.lease),
        stalled_after = worker.map(|worker| display(in_largest_unit(worker.stalled_after))),
        drain = worker.map(|worker| display(in_largest_unit(worker.drain))),
        "effective settings"
    );
}

pub(super) fn warn_of_unused(settings: &Settings, worker: &WorkerConfig) {
    let policy = &settings.policy;
    let Limits { handlers, deliveries, .. } = worker.limits;
    let is_unordered = lanes(settings, worker) == Lanes::None;
    let warnings = [
        (is_unordered && policy.is_set(Field::Pipeline), "`pipeline` has no effect on unordered messages"),
        (is_unordered && policy.is_set(Field::FailFast), "`fail_fast` has no effect on unordered messages"),
        (
            settings.job_queue.is_some() && policy.on_late() != OnLate::Run,
            "`on_late` has no effect, because jobs are never late",
        ),
        (
            handlers > deliveries && handlers != Limits::default().handlers,
            "`concurrency` has no effect above `limits.deliveries`: raise that limit too",
        ),
    ];
    for (_, warning) in warnings.iter().filter(|(applies, _)| *applies) {
        tracing::warn!(scope = settings.scope.as_ref().map(display), "{warning}");
    }
    if let Some((retries, period)) = settings.retries.zip(retry_period(settings))
        && period < retries.period.min(SHORT_RETRIES)
    {
        tracing::warn!(
            scope = settings.scope.as_ref().map(display),
            "`max_attempts({})` ends the retries after about {} instead of {}, so a longer outage dead-letters every \
             message that fails: remove `max_attempts`, or mark the errors of an outage as `unavailable`",
            policy.rules().max_failures,
            in_largest_unit(period),
            in_largest_unit(retries.period),
        );
    }
}

/// Returns for how long durable retries repeat a message that fails immediately.
fn retry_period(settings: &Settings) -> Option<Duration> {
    let policy = &settings.policy;
    let period = settings.retries?.period;
    if !policy.is_set(Field::MaxAttempts) {
        return Some(period);
    }
    let backoff = if policy.is_set(Field::Backoff) { policy.backoff() } else { plan::BACKOFF };
    let delays = policy.rules().max_failures.saturating_sub(1);
    let rest = backoff.ceiling(delays).saturating_mul(delays.saturating_sub(MAX_SUMMED_DELAYS));
    let first = (1..=delays.min(MAX_SUMMED_DELAYS)).map(|failures| backoff.ceiling(failures));
    let sum = first.fold(rest, Duration::saturating_add);
    let sum = if sum.as_secs() < 120 { sum } else { Duration::from_secs(sum.as_secs() / 60 * 60) };
    // `max_attempts` replaces the default period, but not one that the user has set.
    Some(if period == crate::defaults::RETRY_PERIOD { sum } else { sum.min(period) })
}

const fn lanes(settings: &Settings, worker: &WorkerConfig) -> Lanes {
    if settings.job_queue.is_some() { Lanes::None } else { worker.lanes }
}

/// Formats `duration` as `8d` rather than `691200s`.
fn in_largest_unit(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min")];
    match units.into_iter().find(|&(size, _)| millis > 0 && millis.is_multiple_of(size)) {
        Some((size, unit)) => format!("{}{unit}", millis / size),
        None if duration == Duration::MAX => "never".to_owned(),
        None => format!("{duration:?}"),
    }
}
