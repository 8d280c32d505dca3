//! Reports a pause, an open circuit breaker and an unavailable dependency in the worker's health and metrics.

use std::time::Duration;

use crate::health::{IssueKind, IssueText};
use crate::names;
use crate::worker::state::Shared;

/// Updates the health issues and gauges. Returns whether any of these causes holds back deliveries.
pub(in crate::worker) fn update(shared: &Shared) -> bool {
    let Shared { flow, health, .. } = shared;
    let outage = flow.reports.outage.last_error(flow.clock.monotonic()).map(|error| {
        IssueText::from("a dependency is unavailable, and messages wait for it without using up attempts")
            .then_detail(format_args!(": {error}"))
    });
    let has_outage = outage.is_some();
    health.issue(IssueKind::Dependency).set_degraded(outage);
    let is_paused = flow.pause.is_paused();
    let open = flow.control.as_ref().and_then(|control| control.open_breaker());
    let open_since = open.as_ref().map(|open| {
        Duration::from_micros(flow.clock.wall().as_micros()).saturating_sub(open.open_for).as_secs_f64()
    });
    export_gauges(shared, is_paused, open_since);
    let until = match (flow.pause.by_operator(), flow.pause.by_program()) {
        (true, true) => "an operator resumes its scope (`einmal resume`) and `PauseSwitch::resume` is called",
        (true, false) => "an operator resumes its scope (`einmal resume`)",
        (false, _) => "`PauseSwitch::resume` is called",
    };
    let paused = is_paused.then(|| format!("the worker is paused, and starts no handler until {until}"));
    health.issue(IssueKind::Paused).set_degraded(paused);
    let reason = open.map(|open| {
        let attempts = match open.counts_in.is_zero() {
            true => "`max_open` has passed, so failed probes count as attempts".to_owned(),
            false => format!(
                "no attempts are counted for another {} s (if the messages themselves are at fault, the handler \
                 should mark the error as permanent)",
                open.counts_in.as_secs()
            ),
        };
        let advice = match flow.retries.durable {
            Some(_) if !flow.retries.waits_in_store() => {
                "without a breaker, a failing message delays only its own partition, queue or group"
            }
            Some(_) => "without a breaker, a failing message delays only its own key",
            None => {
                "with `durable_retries` instead of a breaker, a failing message delays only its own key, unless the \
                 order is strict"
            }
        };
        let reason = format!(
            "the circuit breaker has been open for {} s, because different messages failed in a row; {attempts}; \
             {advice}",
            open.open_for.as_secs()
        );
        IssueText::from(reason).then_detail(format_args!("; the last error was: {}", open.last_error))
    });
    health.issue(IssueKind::CircuitBreaker).set_degraded(reason);
    has_outage || is_paused || open_since.is_some()
}

/// Withdraws the reports of a worker that stops.
pub(in crate::worker) fn clear(shared: &Shared) {
    [IssueKind::Paused, IssueKind::CircuitBreaker, IssueKind::Dependency]
        .into_iter()
        .for_each(|kind| shared.health.issue(kind).clear());
    export_gauges(shared, false, None);
}

fn export_gauges(shared: &Shared, is_paused: bool, open_since: Option<f64>) {
    let scope = || shared.flow.client.scope_label.clone();
    metrics::gauge!(names::PAUSED, "scope" => scope()).set(u8::from(is_paused));
    metrics::gauge!(names::BREAKER_OPEN_SINCE, "scope" => scope()).set(open_since.unwrap_or_default());
}
