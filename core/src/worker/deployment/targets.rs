//! Refuses a relay whose destination has the name of another service's destination, but another target. Both relays would
//! take messages from one queue, and deliver them to each other's receivers.
//!
//! A new version of the same service may change its target. It is recognized by a scope that both versions run, or, if
//! one of them runs none, by the name of the program.
//!
//! Invariant: A relay does not deliver another service's messages to its own target.
//! Tested by `second_service_with_another_target_is_refused_until_it_is_confirmed`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::check::hazard::{Hazard, HazardKind};
use crate::error::StoreError;
use crate::process_state::LocalState;
use crate::process_state::hazards::{CheckError, check_confirmed};
use crate::store::lease_holder::LeaseHolder;
use crate::store::queue::QueueName;
use crate::store::system_tables::{Row, Table};
use crate::store::timed::TimedStore;

const TARGETS: Table<UsedTarget> = Table::new("targets");
const MAX_ROWS: u64 = 4096;
/// A relay whose row is this young may not have its lease yet.
const STARTING: Duration = Duration::from_millis(500);
/// The lease with which a starting relay looks for others, and the time that it gives their checks to end.
const PROBE: Duration = Duration::from_secs(1);

/// A target that a destination's name has had. It is stored as JSON, so its field names must not change.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct UsedTarget {
    destination: String,
    /// The target itself can contain a secret.
    hash: [u8; 16],
    scopes: BTreeSet<String>,
    program: Option<String>,
}

impl UsedTarget {
    fn is_same_service(&self, other: &Self) -> bool {
        match self.scopes.is_empty() || other.scopes.is_empty() {
            true => self.program == other.program,
            false => !self.scopes.is_disjoint(&other.scopes),
        }
    }
}

pub(crate) async fn check_target(
    store: &TimedStore,
    local: &LocalState,
    queue: &QueueName,
    name: &str,
) -> Result<(), CheckError> {
    // Only the relays of a shared store can belong to different programs.
    if !store.capabilities().shared {
        return Ok(());
    }
    let program = std::env::current_exe().ok();
    let own = UsedTarget {
        destination: queue.as_str().to_owned(),
        hash: Sha256::digest(name).first_chunk().copied().unwrap_or_default(),
        scopes: local.scopes(),
        program: program.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned())),
    };
    let is_own = |row: &Row<UsedTarget>| row.value.as_ref() == Some(&own);
    let mut before = TARGETS.read(store).await?;
    if before.iter().any(is_own) {
        return Ok(());
    }
    if find_rival(store, queue, &own, &before).await?.is_some() {
        // The lease may have been the probe of another replica, which records its target next.
        store.clock.sleep(PROBE).await;
        before = TARGETS.read(store).await?;
        if let Some(rival) = find_rival(store, queue, &own, &before).await? {
            confirm(store, local, rival)?;
        }
    }
    TARGETS.append(store, &own).await?;

    // Of two services that start together, the one with the later row gives way.
    let after = TARGETS.read(store).await?;
    let earlier = after.split(is_own).next().unwrap_or_default();
    if let Some(rival) = find_rival(store, queue, &own, earlier).await?
        && before.iter().all(|row| row.value.as_ref() != Some(rival))
        && let Err(error) = confirm(store, local, rival)
    {
        let numbers: Vec<_> = after.iter().filter(|row| is_own(row)).map(|row| row.number).collect();
        TARGETS.remove(store, &numbers).await?;
        return Err(error);
    }
    Ok(store.trim(TARGETS.queue(), MAX_ROWS).await?)
}

/// Returns the latest row of the destination, if only other services have used its name, and a relay is running.
async fn find_rival<'a>(
    store: &TimedStore,
    queue: &QueueName,
    own: &UsedTarget,
    rows: &'a [Row<UsedTarget>],
) -> Result<Option<&'a UsedTarget>, StoreError> {
    let known = rows.iter().filter_map(|row| Some((row.value.as_ref()?, row.age)));
    let known: Vec<_> = known.filter(|(used, _)| used.destination == own.destination).collect();
    let is_familiar = known.iter().any(|(used, _)| used.hash == own.hash || used.is_same_service(own));
    let Some(&(latest, age)) = known.last().filter(|_| !is_familiar) else { return Ok(None) };
    Ok((has_relay(store, queue).await? || age < STARTING).then_some(latest))
}

/// The store's statistics leave out an empty queue, so this asks for its shards instead.
async fn has_relay(store: &TimedStore, queue: &QueueName) -> Result<bool, StoreError> {
    let holder = LeaseHolder::new(store.clone());
    let assignments = holder.hold(vec![(queue.clone(), PROBE)]).await?;
    store.call(store.queue_store()?.release(holder.token, queue, None)).await?;
    Ok(assignments.iter().any(|assignment| assignment.leases.is_empty()))
}

fn confirm(store: &TimedStore, local: &LocalState, latest: &UsedTarget) -> Result<(), CheckError> {
    let name = &latest.destination;
    let other = match latest.scopes.first() {
        Some(scope) => format!("the service that runs the scope {scope:?}"),
        None => format!("the program {:?}", latest.program.as_deref().unwrap_or_default()),
    };
    let hazard = Hazard {
        kind: HazardKind::Target,
        name: name.clone(),
        found: format!(
            "the destination {name:?} has another target in {other}, whose relay is running on this store. The name \
             belongs to the whole store, so each service would deliver some of the other's messages"
        ),
        repair: "Give this destination a name of its own".to_owned(),
    };
    check_confirmed(local, &hazard, store.clock.wall()).map_err(CheckError::Hazard)
}
