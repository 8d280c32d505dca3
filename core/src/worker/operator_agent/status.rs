//! Keeps a worker's report up to date, for watching operators and for the history.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::flow::execution::rebuild::Log;
use crate::operator::workers::{LogReader, POLL_INTERVAL};
use crate::operator::{OpenBreaker, Operator, Report};
use crate::policy::Policy;
use crate::worker::Shared;
use crate::worker_duties::history::Recorder;

pub(super) struct Status {
    pub(super) recorder: Recorder,
    /// The time of the previous update, and the number of deliveries that had finished by then.
    previous: (Duration, u64),
}

impl Status {
    pub(super) fn new(Shared { flow, .. }: &Shared) -> Self {
        let mut report = Report::new(flow.identifier.scope.clone());
        let lifetime = flow.policy.key_lifetime();
        report.key_lifetime = (lifetime != Policy::default().key_lifetime()).then_some(lifetime);
        Self { recorder: Recorder::new(report), previous: (flow.clock.monotonic(), 0) }
    }

    #[allow(clippy::cast_precision_loss, reason = "it is a rate")]
    pub(super) fn update(&mut self, shared: &Shared, operator: &Operator) {
        let Shared { flow, counters, budget, health, .. } = shared;
        let report = &mut self.recorder.report;
        let now = flow.clock.monotonic();
        let summary = counters.summary(Default::default());
        let finished = summary.received - summary.in_flight;
        let (previous_at, previously_finished) = std::mem::replace(&mut self.previous, (now, finished));
        report.per_second = finished.saturating_sub(previously_finished) as f64
            / now.saturating_sub(previous_at).max(POLL_INTERVAL).as_secs_f64();
        (report.lag, report.lag_is_shared) = health.lag();
        let health = health.read_with_details();
        (report.mode, report.degraded, report.troubles) =
            (flow.mode.get().to_string(), health.is_degraded(), health.reasons);
        (report.paused, report.paused_by_program) = (flow.pause.by_operator(), flow.pause.by_program());
        let open = flow.control.as_ref().and_then(|control| control.open_breaker());
        report.breaker =
            open.map(|open| OpenBreaker { since: operator.now_minus(open.open_for), error: open.last_error });
        (report.in_flight, report.waiting) = (summary.in_flight, budget.usage().2 as u64);
        report.oldest_seconds = budget.oldest().map(|(since, _)| now.saturating_sub(since).as_secs_f64());
        (report.done, report.duplicates) = (summary.ran_ok, summary.duplicate);
        report.failed_attempts += flow.reports.unreported_failures.swap(0, Ordering::Relaxed);
        report.dead_lettered = summary.ran_failed
            + summary.parked
            + summary.conflict
            + summary.dead_lettered_without_run
            + summary.rejected_before_claim;
        let reader = |log: &dyn Log| LogReader {
            consumer: log.consumer().to_owned(),
            logs: flow.positions.read_logs(),
        };
        report.reader = flow.log.as_deref().map(reader).filter(|reader| !reader.logs.is_empty());
        self.recorder.sample(&*flow.clock);
    }
}
