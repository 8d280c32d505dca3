//! One process's connection to the shared store, with network latency and with requests that arrive very late.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::SafeWrites;
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, SettleRequest};
use einmal::store::LocalState;
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal::{Capabilities, DedupStore, Purged, StoreError};
use einmal_test_support::hooks::Hooks;
use tokio::time::sleep;

use crate::checks;
use crate::process::{Process, SCOPE};
use crate::world::World;

/// The longest time for which the network delays a request.
pub(crate) const LONGEST_DELAY: Duration = Duration::from_secs(50);

/// The longest time that a request takes through a healthy network.
pub(crate) const MAX_LATENCY: Duration = Duration::from_millis(15);

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) world: Arc<World>,
    pub(crate) process: Weak<Process>,
    pub(crate) local: LocalState,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connection")
    }
}

impl Connection {
    pub(crate) async fn latency(&self) {
        sleep(self.world.millis(0..MAX_LATENCY.as_millis() as usize)).await;
    }

    /// Reports that the replica has all earlier writes, unless it lags.
    fn check_replica(&self) {
        let (checks, mut outages) = (self.local.write_checks(), self.world.outages());
        let before_check = checks.begin();
        if self.world.scenario.has_replica && outages.replica_lags == 0 {
            outages.replicated_at = self.world.now();
            checks.record(Some(SafeWrites { before_check, reason: "the replica lags" }));
        }
    }

    /// While the network is faulty, occasionally delays `request` and never returns, so that the caller times out.
    /// The store still applies the request.
    pub(crate) async fn maybe_delay(&self, request: impl Future<Output = ()> + Send + 'static) {
        if self.process.upgrade().is_some_and(|process| process.has_lossy_network()) && self.world.chance(5) {
            let delay = self.world.millis(0..LONGEST_DELAY.as_millis() as usize);
            tokio::spawn(async move {
                sleep(delay).await;
                request.await;
            });
            std::future::pending().await
        }
    }
}

/// Applies claim requests to the store. `process` is `None` if the sender no longer waits for the response.
async fn claim(
    world: &World,
    process: Option<&Process>,
    requests: Vec<ClaimRequest>,
) -> Vec<Result<ClaimAnswer>> {
    let responses = world.store.claim_many(requests).await;
    for response in responses.iter().flatten() {
        match response {
            // The worker also claims an internal key, to store when a message's deadline began.
            ClaimAnswer::Acquired(claim) if claim.key.scope().as_str() != SCOPE => {}
            ClaimAnswer::Acquired(claim) => checks::on_claim(world, process, claim),
            // Waiting for another process or for a backoff is correct, so it counts as progress.
            ClaimAnswer::InProgress { .. } | ClaimAnswer::NotYet { .. } => {
                process.iter().for_each(|process| process.made_progress(world));
            }
            _ => {}
        }
    }
    responses
}

#[async_trait]
impl Hooks for Connection {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.world.store
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.world.store.capabilities().shared(true);
        capabilities.__private_has_own_connections = self.world.scenario.begins_steps_early;
        capabilities
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(if self.world.scenario.retries.is_some() { self } else { self.world.queue() })
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        let (world, delayed) = (Arc::clone(&self.world), requests.clone());
        self.maybe_delay(async move { drop(claim(&world, None, delayed).await) }).await;
        self.latency().await;
        let responses = claim(&self.world, self.process.upgrade().as_deref(), requests).await;
        self.latency().await;
        responses
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>> {
        let (world, delayed) = (Arc::clone(&self.world), requests.clone());
        self.maybe_delay(async move { drop(world.store.settle_many(delayed).await) }).await;
        self.latency().await;
        let responses = self.world.store.settle_many(requests).await;
        self.latency().await;
        responses
    }

    async fn purge_expired(&self, limit: usize) -> Result<Purged> {
        self.check_replica();
        if self.world.outages().expiry_is_behind > 0 {
            // Some of these calls time out.
            sleep(self.world.millis(100..11_000)).await;
            return Ok(Purged { removed: 1, more: true });
        }
        self.world.store.purge_expired(limit).await
    }
}
