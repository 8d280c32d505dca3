//! Logs the resolved settings of a worker, and warns of those that have no effect.

use std::time::Duration;

use crate::flow::admission::control::RateLimit;
use crate::flow::outcome::retries::plan;
use crate::flow::outcome::retries::resolve::{RetrySettings, UNLIMITED};
use crate::policy::OnLate;
use crate::settings::Settings;
use crate::worker::{Lanes, Limits, WorkerConfig};

/// Retries that end sooner than this do not outlast an ordinary outage.
const SHORT_RETRIES: Duration = Duration::from_secs(3600);

/// For adapters: logs the effective settings of a part without a worker.
pub fn log_settings(settings: &Settings) {
    let policy = &settings.policy;
    let rules = policy.rules();
    tracing::info!(
        scope = settings.scope.as_ref().map(display),
        mode = %settings.mode.get(),
        retention = %in_largest_unit(rules.retention),
        time_limit = %in_largest_unit(policy.time_limit()),
        max_attempts = rules.max_failures,
        max_backoff = %in_largest_unit(policy.backoff().max),
        lease = %in_largest_unit(rules.lease),
        "effective settings"
    );
}

/// The settings of a worker, which are reported once they are known to be valid.
pub(super) struct WorkerReport {
    settings: Settings,
    config: WorkerConfig,
}

impl WorkerReport {
    pub(super) fn new(settings: &Settings, mut config: WorkerConfig) -> Self {
        if settings.job_queue.is_some() {
            config.lanes = Lanes::None;
        }
        Self { settings: settings.clone(), config }
    }

    pub(super) const fn is_for_jobs(&self) -> bool {
        self.settings.job_queue.is_some()
    }

    pub(super) fn log(&self, retries: &RetrySettings) {
        self.warn_of_unused();
        self.warn_of_short_retries(retries);
        if let Some(cause) = retries.unheld_keys {
            tracing::warn!(
                scope = self.settings.scope.as_ref().map(display),
                "the later messages of a key will overtake its dead letter, and a failed message stays at its broker, \
                 because {}; to accept that, set `dead_letter_holds_key(false)`",
                cause.reason()
            );
        }
        if retries.overtakes_in_volatile_store {
            tracing::warn!(
                scope = self.settings.scope.as_ref().map(display),
                "with `overtake`, a failed message is acknowledged and waits in a store that is not durable, so a restart \
                 can lose it: use a durable store, or remove `overtake`"
            );
        }
        let Self { settings, config } = self;
        let policy = &settings.policy;
        let rules = policy.rules();
        let limits = retries.limits();
        let has_policy_backoff = retries.durable.is_none() || retries.has_own_backoff;
        let waits_in_store = retries.waits_in_store() || self.is_for_jobs();
        // An outage has a deadline of its own, unless the message waits for a durable retry, or outlasts any outage.
        let has_outage_deadline = !(limits.outlasts_outages || waits_in_store && retries.durable.is_some());
        tracing::info!(
            scope = settings.scope.as_ref().map(display),
            mode = %settings.mode.get(),
            lanes = ?config.lanes,
            concurrency = config.limits.handlers,
            rate_limit = settings.control.rate.map_or_else(|| "off".to_owned(), RateLimit::describe),
            circuit_breaker = retries.breaker.is_some(),
            durable_retries = retries.durable.is_some(),
            retries_wait_in = %if waits_in_store { "store" } else { "broker" },
            max_age = (limits.deadline != Duration::MAX).then(|| display(in_largest_unit(limits.deadline))),
            max_age_unavailable = has_outage_deadline.then(|| display(in_largest_unit(policy.max_age()))),
            retention = %in_largest_unit(rules.retention),
            time_limit = %in_largest_unit(policy.time_limit()),
            max_attempts = (limits.max_attempts != UNLIMITED).then_some(limits.max_attempts),
            max_backoff = has_policy_backoff.then(|| display(in_largest_unit(policy.backoff().max))),
            lease = %in_largest_unit(rules.lease),
            stalled_after = %in_largest_unit(config.stalled_after),
            drain = %in_largest_unit(config.drain),
            "effective settings"
        );
    }

    /// These are no errors, because one policy or variable often serves several workers.
    fn warn_of_unused(&self) {
        let policy = &self.settings.policy;
        let Limits { handlers, deliveries, .. } = self.config.limits;
        let warnings = [
            (
                self.config.lanes == Lanes::None && policy.set.pipeline.is_some(),
                "`pipeline` has no effect on unordered messages",
            ),
            (
                self.is_for_jobs() && policy.on_late() != OnLate::Run,
                "`on_late` has no effect, because jobs are never late",
            ),
            (
                handlers > deliveries && handlers != Limits::default().handlers,
                "`concurrency` has no effect above `limits.deliveries`: raise that limit too",
            ),
        ];
        for (_, warning) in warnings.iter().filter(|(applies, _)| *applies) {
            tracing::warn!(scope = self.settings.scope.as_ref().map(display), "{warning}");
        }
    }

    fn warn_of_short_retries(&self, retries: &RetrySettings) {
        let limits = retries.limits();
        if retries.durable.is_none() || limits.max_attempts == UNLIMITED {
            return;
        }
        let backoff = if retries.has_own_backoff { self.settings.policy.backoff() } else { plan::BACKOFF };
        let delays: Duration = (1..limits.max_attempts).map(|failures| backoff.ceiling(failures)).sum();
        let delays = if delays.as_secs() < 120 { delays } else { Duration::from_mins(delays.as_secs() / 60) };
        if delays < limits.deadline.min(SHORT_RETRIES) {
            tracing::warn!(
                scope = self.settings.scope.as_ref().map(display),
                "`max_attempts({})` ends the retries after about {} instead of {}, so a longer outage dead-letters every \
                 message that fails: remove `max_attempts`, or mark the errors of an outage as `unavailable`",
                limits.max_attempts,
                in_largest_unit(delays),
                in_largest_unit(limits.deadline),
            );
        }
    }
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
