//! Claims that don't wait for a handler's transaction.
//!
//! The SQL function `claim` waits 100 ms for each locked key. So the function `blocked_keys` finds these keys first,
//! in a millisecond each, and only the others are claimed. If a key is locked between the two statements, the call
//! waits once, and `batch` then checks each key again.

use std::sync::Arc;

use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::store::Groups;
use einmal::{DedupKey, StoreError};
use tokio_postgres::types::Type;

use crate::batch::BatchItem;
use crate::claim::locked;
use crate::error::{CallError, Cause};
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::store::StoreInner;

/// A claim request that is not sent if its key is locked.
pub(crate) struct TryClaim(ClaimRequest);

pub(crate) async fn without_waiting(
    store: &Arc<StoreInner>,
    requests: Vec<ClaimRequest>,
) -> Vec<Result<ClaimAnswer, StoreError>> {
    GroupCommit::submit(store, |store| &store.try_claims, requests.into_iter().map(TryClaim).collect()).await
}

impl BatchItem for TryClaim {
    type Response = ClaimAnswer;

    fn key(&self) -> &DedupKey {
        &self.0.key
    }

    fn group(&self) -> Option<u32> {
        self.0.group
    }

    fn set_group(&mut self, group: u32) {
        self.0.set_group(group);
    }

    fn behind() -> ClaimAnswer {
        ClaimAnswer::Behind
    }

    fn observe(&self, groups: &mut Groups, response: &Result<ClaimAnswer, StoreError>) {
        self.0.observe(groups, response);
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<ClaimAnswer, StoreError>>, CallError> {
        let blocked = blocked(store, items).await?.unwrap_or_else(|| vec![false; items.len()]);
        let free: Vec<_> = items
            .iter()
            .zip(&blocked)
            .filter(|(_, is_blocked)| !**is_blocked)
            .map(|(item, _)| &item.0)
            .collect();
        let mut claimed =
            if free.is_empty() { Vec::new() } else { ClaimRequest::send(store, &free).await? }.into_iter();
        let mut groups = Groups::default();
        let response = |(item, is_blocked): (&&Self, bool)| {
            let response = match is_blocked {
                true if groups.is_behind(item.group()) => Ok(ClaimAnswer::Behind),
                true => Ok(locked(&item.0)),
                false => claimed.next()?,
            };
            item.observe(&mut groups, &response);
            Some(response)
        };
        Ok(items.iter().zip(blocked).map_while(response).collect())
    }

    fn on_contention(&self, error: StoreError) -> Result<ClaimAnswer, StoreError> {
        self.0.on_contention(error)
    }
}

/// Returns whether each item is locked, or follows a locked item of its group. Returns `None` if the store grants no
/// provisional claims, or if the server refused the check.
async fn blocked(store: &StoreInner, items: &[&TryClaim]) -> Result<Option<Vec<bool>>, CallError> {
    if !store.lookups.readiness.is_ready(store).await? {
        return Ok(None);
    }
    let (keys, groups): (Vec<_>, Vec<_>) =
        items.iter().map(|item| (item.key().encode(), item.group().map(i64::from))).unzip();
    let params: [Param<'_>; 2] = [(&keys, Type::BYTEA_ARRAY), (&groups, Type::INT8_ARRAY)];
    match store.connections.query(&store.sql.blocked_keys, &params).await {
        Ok(rows) => Ok(rows.iter().map(|row| row.try_get(0).ok()).collect()),
        Err(failure) if failure.cause == Cause::Refused => Ok(None),
        Err(failure) => Err(failure),
    }
}
