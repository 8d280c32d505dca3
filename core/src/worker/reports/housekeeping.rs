//! The worker's periodic task: it updates gauges and health, and checks for stalls and fatal store errors.
//!
//! Invariant: A delivery that stays in flight beyond `stalled_after` fails readiness.
//! Tested by `stalled_delivery_fails_readiness`.

use std::time::Duration;

use super::flood::FloodWatch;
use super::watchdog::Watchdog;
use crate::flow::disposition::Unsettled;
use crate::health::HealthGauges;
use crate::names;
use crate::outbox::OutboxMonitor;
use crate::worker::state::Shared;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(in crate::worker) async fn run_housekeeping(shared: &Shared) {
    let mut gauges = HealthGauges::new(&shared.health, shared.flow.client.scope_label.clone());
    let mut watchdog = Watchdog::new(shared);
    let mut flood = FloodWatch::new(shared);
    loop {
        // The store's maintenance and the outbox monitor must run even if no message arrives.
        shared.flow.client.store.start_maintenance();
        shared.flow.outbox.iter().for_each(OutboxMonitor::watch);
        shared.flow.clock.sleep(INTERVAL).await;
        let mode = shared.flow.mode.get();
        metrics::gauge!(names::MODE, "scope" => shared.flow.client.scope_label.clone())
            .set(f64::from(mode as u8));
        export_in_flight_gauges(shared);
        if let Some(error) = shared.flow.client.store.maintenance_error()
            && error.is_fatal()
            && mode.is_enforced()
        {
            shared.fail(Unsettled::Store(error));
        }
        watchdog.check();
        flood.check();
        shared.flow.origins.update_health(&shared.health);
        shared.flow.reports.unusable.update_health(&shared.health);
        shared.flow.reports.expired_runs.update_health(&shared.flow, &shared.health);
        let runs = shared.counters.summary(shared.flow.reports.observer.observed()).ran_ok;
        shared.flow.reports.rewind.update_health(&shared.flow, runs, &shared.health);
        gauges.update();
    }
}

#[allow(clippy::cast_precision_loss, reason = "gauges are floating point")]
fn export_in_flight_gauges(shared: &Shared) {
    let (deliveries, bytes, waiting) = shared.budget.usage();
    let scope = || shared.flow.client.scope_label.clone();
    metrics::gauge!(names::IN_FLIGHT, "scope" => scope()).set(deliveries as f64);
    metrics::gauge!(names::IN_FLIGHT_BYTES, "scope" => scope()).set(bytes as f64);
    metrics::gauge!(names::WAITING, "scope" => scope()).set(waiting as f64);
}
