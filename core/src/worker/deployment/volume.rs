//! Refuses an embedded store that has no persistent volume. `einmal-app` decides where that is a hazard.

use std::path::Path;
use std::sync::Arc;

use crate::check::hazard::{Hazard, HazardKind};
use crate::clock::Clock;
use crate::process_state::LocalState;
use crate::process_state::hazards::{CheckError, check_confirmed, until_checked};
use crate::store::DedupStore;
use crate::store::system_tables::Table;
use crate::store::timed::{ADMIN_TIMEOUT, TimedStore};
use crate::worker::WorkerError;

/// A restarted container finds its `emptyDir` again, and must not be refused with messages waiting in it.
const CONFIRMED: Table<()> = Table::new("no-volume");

/// Returns the directory of an embedded store whose files are lost with the container or in a reboot.
#[must_use]
pub fn volatile_directory(local: &LocalState) -> Option<&Path> {
    local.disk()?.volatile_directory.as_deref()
}

/// Checks that a store in a [`volatile_directory`] is confirmed.
///
/// # Errors
/// When it is not, or the store has failed permanently.
pub async fn check_volume(
    store: Arc<dyn DedupStore>,
    local: LocalState,
    clock: Arc<dyn Clock>,
) -> Result<(), WorkerError> {
    let store = TimedStore::new(store, Arc::clone(&clock), ADMIN_TIMEOUT);
    Ok(until_checked(&*clock, || check(&store, &local), drop).await?)
}

async fn check(store: &TimedStore, local: &LocalState) -> Result<(), CheckError> {
    let Some(directory) = volatile_directory(local) else { return Ok(()) };
    let confirmed = check_confirmed(local, &no_volume(directory), store.clock.wall());
    if CONFIRMED.read(store).await?.is_empty() {
        confirmed.map_err(CheckError::Hazard)?;
        CONFIRMED.append(store, &()).await?;
    }
    Ok(())
}

fn no_volume(directory: &Path) -> Hazard {
    Hazard {
        kind: HazardKind::NoVolume,
        name: directory.to_string_lossy().into_owned(),
        found: format!(
            "the directory {directory:?} is deleted with this pod. Each deploy would lose the accepted webhooks, jobs, \
             retries and dead letters in the store, and resent messages would run again"
        ),
        repair: "Mount a persistent volume there, or use PostgreSQL or Redis. Neither an `emptyDir` nor a Dockerfile's \
                 `VOLUME` is one. A Kafka consumer with a disposable store also needs the permanent value `new-store`"
            .to_owned(),
    }
}
