//! Combines the health of all parts of a service.

use einmal::worker::{Health, HealthCell};
use tokio_util::sync::CancellationToken;

use super::wiring::{STORE, Wiring};

pub(super) struct Probes {
    parts: Vec<(String, HealthCell)>,
    stopping: CancellationToken,
}

impl Probes {
    pub(super) fn new(wiring: &Wiring) -> Self {
        Self { parts: wiring.health.clone(), stopping: wiring.stop.clone() }
    }

    pub(super) fn read(&self) -> Health {
        let is_stopping = self.stopping.is_cancelled();
        let reasons = is_stopping.then(|| "the service is shutting down".to_owned()).into_iter().collect();
        let mut all = Health { live: true, ready: !is_stopping, reasons };
        let mut seen = Vec::new();
        for (name, cell) in &self.parts {
            let health = cell.read();
            (all.live, all.ready) = (all.live && health.live, all.ready && health.ready);
            // Each worker repeats the issues of the store, which comes first.
            let is_new = |reason: &&String| !seen.contains(*reason);
            all.reasons
                .extend(health.reasons.iter().filter(is_new).map(|reason| format!("{name}: {reason}")));
            if name == STORE {
                seen = health.reasons;
            }
        }
        all
    }
}
