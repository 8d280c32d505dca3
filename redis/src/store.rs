//! [`RedisStore`] and its [`DedupStore`] implementation. Start reading the crate here.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::EntryClaims;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
    Transition, state,
};
use einmal::store::queue::EntryId;
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal::store::{ExpireRequest, ExpiredPage, LocalState, RecordPage, RecordQuery};
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::join_all;
use redis::cmd;

use crate::batch::{self, Settle, StoreResult};
use crate::client::Client;
use crate::client::error::CallError;
use crate::client::monitor;
use crate::config::{Placement, RedisConfig};
use crate::scripts::{FORCE, FORGET};
use crate::{expire, list, record};

/// A Redis or Valkey store that any number of processes can share.
///
/// Clones share the same connections, of which there are two per primary and two per Sentinel.
///
/// ```no_run
/// use einmal_redis::{RedisConfig, RedisStore};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = RedisStore::connect(RedisConfig::new(std::env::var("REDIS_URL")?)?).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Keys
/// The record of the ID `42` in the scope `orders` is the string `{einmal}:6:orders:42`, where 6 is the scope's length
/// in bytes. If another program overwrites it, claims of that ID fail as `Undecodable` until you `DEL` the key.
/// The keys of handlers' steps start with `{einmal}:steps`. They have no expiry time, because workers remove them.
///
/// A call whose connection breaks is resent, and takes effect once. For that purpose `forget`, `force`, and messages
/// that are stored or resent without an outcome leave a small key. It expires after 100 times the `timeout`, and no
/// sooner than after a minute.
///
/// The store does not count its own keys, so the conformance suites skip their cases for limits, counts and purges.
///
/// # Data loss
/// `capabilities()` reports `durable` as it was at startup. After a server restart or
/// failover, a process rereads the last outcome that it stored, so a process that has stored nothing cannot detect
/// older data. IDs can run again in the second before a check. If all data is gone, every call fails until the process
/// restarts. The process records that loss in the server, and later ones report it until an operator accepts it with
/// `EINMAL_ACCEPT`. With `continue_after_data_loss(true)`, the store logs an error and continues instead.
///
/// # Clock changes
/// If the server's clock steps back, a duplicate can skip its wait for a recent outcome to become durable. A key's
/// fencing tokens still increase, unless the key was lost or had expired before the step.
///
/// # Server settings
///
/// The store checks every primary when it connects, and then once a second. It refuses a server that can evict keys. It
/// also refuses `appendonly no` and `appendfsync no`, unless you set `wait_for_disk(false)`. If such a setting appears
/// later, calls fail and workers are not ready until you fix it.
///
/// A check that the server does not permit causes a warning. So does any other `ERR` reply to `INFO` or `CONFIG`, after
/// which the next check asks again. Without `INFO`, `CONFIG` or `WAITAOF`, the store also does not report itself as
/// durable. A server that can't run the store's scripts is refused with an error that is not retryable.
///
/// With `appendfsync everysec`, each outcome waits up to two seconds for the disk, and the store logs a warning and
/// does not report itself as durable. Valkey 9.1 responds to `WAITAOF` before that sync has finished, so a message
/// that moves into the store is acknowledged two seconds after its write at the earliest. If the server has a replica
/// and `wait_for_replicas` is not set, that acknowledgement also waits for the replica, for up to a minute.
///
/// A duplicate that reads a recent outcome also waits for the disk. A step's result is as durable as an outcome.
///
/// With `no-appendfsync-on-rewrite yes`, no outcome is confirmed while the server is saving. If `wait_for_disk` is off,
/// a power failure during the save loses the latest outcomes instead.
///
/// # Planned failovers with Sentinel
///
/// After `SENTINEL FAILOVER`, the old primary accepts writes for several seconds, and then loses them. The store
/// therefore subscribes to the events of every Sentinel, including those that the address does not list. From the start
/// of a failover until the promotion, usually about a second, calls wait and nothing is confirmed. Both moments are
/// logged. A call that has waited for its `timeout` fails, and workers retry it. If the store loses the Sentinel that
/// leads the failover, calls keep waiting until it responds again or another Sentinel names the new primary, for about
/// 30 s at most.
///
/// Only the messages in flight can then run again. More can if the replica lags by over 100 ms, or if the store can't
/// watch the Sentinel that leads the failover, which it logs as a warning. `wait_for_replicas` covers both cases.
///
/// If the Sentinels disagree, the highest configuration epoch decides, and a Sentinel in the address wins a tie. The
/// store moves to a primary with a lower epoch, as after the Sentinels were rebuilt, only once they have named it for
/// 30 s. While no Sentinel responds, the store keeps using the current primary.
#[derive(Clone, Debug)]
pub struct RedisStore {
    pub(crate) client: Arc<Client>,
    local: LocalState,
}

impl RedisStore {
    /// Connects, and checks that the servers can uphold the store's guarantees. The store is created if it does not
    /// exist.
    ///
    /// # Errors
    /// Fails if no server is reachable or a permission is missing. Also fails if a server is too old, is a replica,
    /// evicts keys, or has no append-only file while `wait_for_disk` is on.
    pub async fn connect(config: RedisConfig) -> Result<Self, StoreError> {
        let local = LocalState::default();
        let client = Box::pin(Client::connect(config, local.clone())).await?;
        Ok(Self { client: Arc::new(client), local })
    }

    /// Returns why the store can't write, if it connected with
    /// [`allow_read_only`](crate::RedisConfigBuilder::allow_read_only) as a user who lacks a worker's permissions.
    ///
    /// ```
    /// # fn example(store: einmal_redis::RedisStore) {
    /// let offers_redrive = store.read_only_reason().is_none();
    /// # }
    /// ```
    #[must_use]
    pub fn read_only_reason(&self) -> Option<&str> {
        self.client.read_only_reason.as_deref()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl DedupStore for RedisStore {
    fn capabilities(&self) -> Capabilities {
        // Features that need a queue quote this name when they refuse the store.
        let name = if self.queue().is_some() { "redis" } else { "redis, without `Placement::OneNode`" };
        let capabilities = Capabilities::new(name, self.client.config.max_value)
            .shared(true)
            .counts_keys(false)
            .steady_clock(false);
        capabilities.durable(self.client.is_durable)
    }

    fn local_state(&self) -> Option<&LocalState> {
        Some(&self.local)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        (self.client.keys.placement == Placement::OneNode).then_some(self)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<StoreResult<ClaimAnswer>> {
        batch::send_all(&self.client, &requests).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<StoreResult<SettleAnswer>> {
        let settle = |request: SettleRequest| {
            let is_durable = !matches!(request.verb, Transition::Started | Transition::Renew);
            Settle { request, is_durable }
        };
        batch::send_all(&self.client, &requests.into_iter().map(settle).collect::<Vec<_>>()).await
    }

    async fn sync_starts(&self, claims: &[Claim]) -> StoreResult<()> {
        let started = |claim: &Claim| {
            let request = SettleRequest { claim: claim.clone(), verb: Transition::Started, group: None };
            Settle { request, is_durable: true }
        };
        for (claim, response) in claims
            .iter()
            .zip(batch::send_all(&self.client, &claims.iter().map(started).collect::<Vec<_>>()).await)
        {
            if let SettleAnswer::Refused(_) = response? {
                return Err(StoreError::new(
                    StoreErrorKind::Unavailable,
                    "the claim was lost before it was durable",
                )
                .with_key(&claim.key));
            }
        }
        Ok(())
    }

    async fn get(&self, key: &DedupKey) -> StoreResult<Option<Record>> {
        let mut found = batch::read_one(&self.client, key).await?;
        found.record.take_if(|record| record.is_expired(found.now));
        found.ensure_durable(&self.client, key).await?;
        Ok(found.record)
    }

    /// Requires the `SCAN` permission, unless both scope and ID are given. Records can be missed if their slot
    /// migrates, or their server restarts, between two pages.
    async fn list_records(&self, query: RecordQuery) -> StoreResult<RecordPage> {
        list::page(&self.client, &query).await
    }

    async fn store_time(&self) -> StoreResult<Timestamp> {
        list::time(&self.client).await
    }

    async fn forget(&self, key: &DedupKey) -> StoreResult<ForgetAnswer> {
        let found = batch::write_one(&self.client, &FORGET, key, Vec::new()).await?;
        found.verify_change(key, state::forget(found.record.as_ref(), found.now))
    }

    async fn expire_completed(&self, request: ExpireRequest) -> StoreResult<ExpiredPage> {
        expire::step(&self.client, request).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> StoreResult<ForceAnswer> {
        let argument = [&record::NO_GROUP[..], &record::micros(retention).to_be_bytes()].concat();
        let found = batch::write_one(&self.client, &FORCE, key, argument).await?;
        let response = found
            .verify_change(key, state::force(found.record.as_ref(), found.now, found.fence(), retention))?;
        if let ForceAnswer::Forced(generation) = response {
            tracing::warn!(%key, %generation, "forced to run again");
        }
        Ok(response)
    }

    /// Scans the records until it has found `limit` claims. Requires the `SCAN` permission.
    async fn expired_claims(&self, limit: usize) -> StoreResult<Vec<(DedupKey, Record)>> {
        let client = &*self.client;
        let mut expired_claims = Vec::<(DedupKey, Record)>::new();
        for link in client.links_to_primaries().await.map_err(CallError::into_error)? {
            let mut cursor = Some(0_u64);
            while let Some(at) = cursor.filter(|_| expired_claims.len() < limit) {
                let scan = cmd("SCAN")
                    .arg(at)
                    .arg("MATCH")
                    .arg(client.keys.all_records())
                    .arg("COUNT")
                    .arg(500)
                    .clone();
                let (next, names): (u64, Vec<Vec<u8>>) =
                    link.command(&scan, false).await.map_err(CallError::into_error)?;
                cursor = (next != 0).then_some(next);
                let keys: Vec<_> =
                    names.iter().filter_map(|name| client.keys.parse_record_name(name)).collect();
                let all = join_all(keys.iter().map(|key| batch::read_one(client, key))).await;
                for (key, found) in keys.into_iter().zip(all) {
                    let found = match found {
                        // An undecodable record is reported when its key is claimed.
                        Err(error) if error.kind() == StoreErrorKind::Undecodable => continue,
                        found => found?,
                    };
                    let is_new = expired_claims.len() < limit
                        && !expired_claims.iter().any(|(other, _)| *other == key);
                    let record = found.record.filter(|record| {
                        is_new && record.is_lapsed(found.now) && !record.is_expired(found.now)
                    });
                    expired_claims.extend(record.map(|record| (key, record)));
                }
            }
        }
        Ok(expired_claims)
    }

    /// Purges nothing, because Redis expires keys by itself. Workers call this every second, so it runs the periodic
    /// check of the servers instead.
    async fn purge_expired(&self, _limit: usize) -> StoreResult<Purged> {
        Box::pin(monitor::check_servers(&self.client))
            .await
            .map(|()| Purged::default())
            .map_err(CallError::into_error)
    }

    /// Counts all keys in the database, including those of other programs.
    async fn stats(&self) -> StoreResult<Stats> {
        let mut stats = Stats::default();
        for link in self.client.links_to_primaries().await.map_err(CallError::into_error)? {
            stats.keys += link.command::<u64>(&cmd("DBSIZE"), false).await.map_err(CallError::into_error)?;
        }
        (stats.bytes_used, stats.bytes_left) = monitor::memory(&self.client);
        Ok(stats)
    }

    async fn close_store(&self) -> Result<(), StoreError> {
        // The connections close when the last clone is dropped.
        Ok(())
    }

    async fn __private_claim_entries(
        &self,
        _requests: &[ClaimRequest],
        _entries: &[EntryId],
    ) -> Option<EntryClaims> {
        None
    }

    fn __private_has_other_owners(&self) -> bool {
        false
    }
}
