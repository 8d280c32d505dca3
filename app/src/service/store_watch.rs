//! Stops a service whose store has failed permanently. Routes, webhooks and publishers have no worker that would.

use std::time::Duration;

use einmal::__private::StoreUsers;
use einmal::store::LocalState;
use einmal::worker::HealthCell;
use tokio::time::sleep;

use super::failure::without_repeats;
use super::wiring::{Part, STORE};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Workers check the store once a second too. They get the time to fail first, so that the service returns their error.
const WORKERS_FIRST: Duration = Duration::from_secs(2);

/// Returns a part that fails, and fails liveness in `health`, when the store has failed permanently.
pub(super) fn part(state: LocalState, health: HealthCell) -> Part {
    let watch = async move {
        let error = loop {
            StoreUsers(&state).start_maintenance();
            sleep(CHECK_INTERVAL).await;
            if let Some(error) = StoreUsers(&state).fatal_error() {
                break error;
            }
        };
        sleep(WORKERS_FIRST).await;
        // The cause is left out, because probes have no authentication.
        health.fatal(format!("{STORE} failed"));
        Err(without_repeats(error))
    };
    (STORE.to_owned(), Box::pin(watch))
}
