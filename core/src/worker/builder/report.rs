//! Logs the resolved settings of a worker, and warns of those that have no effect.

use std::time::Duration;

use crate::flow::control::RateLimit;
use crate::policy::{Field, OnLate};
use crate::settings::Settings;
use crate::worker::{Lanes, Limits, WorkerConfig};

/// For adapters: logs the effective settings of a part of a service. A part without a worker passes `None`.
pub fn log_settings(settings: &Settings, worker: Option<&WorkerConfig>) {
    if !settings.defaults.logs_settings {
        return;
    }
    let (policy, rules) = (&settings.policy, settings.policy.rules());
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
        retry_period = settings.retries.map(|retries| display(in_largest_unit(retries.period))),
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
    let (policy, Limits { handlers, deliveries, .. }) = (&settings.policy, worker.limits);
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
