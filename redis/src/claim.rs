//! Claiming keys. A script normally decides each claim. During a streak of duplicates, as after a rebalance, a
//! cheaper plain read is tried first.

use std::sync::atomic::Ordering;

use einmal::DedupKey;
use einmal::claim::{ClaimAnswer, ClaimRequest, state};
use einmal::store::Groups;
use futures_util::future::join_all;

use crate::batch::{BatchItem, KeyResult, StoreResult, key_results};
use crate::client::error::{CallError, Cause};
use crate::client::{Call, Client};
use crate::record::{self, CallId};
use crate::scripts::{CLAIM, CLAIM_WHEN_FULL, READ};

/// After this many consecutive calls with only duplicates, the next call reads first. A wrong guess costs one round
/// trip.
const READ_FIRST_STREAK: u32 = 8;

impl BatchItem for ClaimRequest {
    type Response = ClaimAnswer;
    const BEHIND: ClaimAnswer = ClaimAnswer::Behind;

    fn key(&self) -> &DedupKey {
        &self.key
    }

    fn group(&self) -> Option<u32> {
        self.group
    }

    fn observe(groups: &mut Groups, group: Option<u32>, response: &StoreResult<ClaimAnswer>) {
        groups.saw_claim(group, response);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<StoreResult<ClaimAnswer>> {
        let duplicate_streak = client.duplicate_streak.load(Ordering::Relaxed);
        // In a Cluster, the keys have different slots, so each read would take two commands.
        if duplicate_streak >= READ_FIRST_STREAK
            && !client.is_cluster
            && let Some(responses) = read(client, items).await
        {
            return responses;
        }
        let responses = decide(client, items).await;
        if responses.iter().all(|response| response.as_ref().is_ok_and(is_outcome)) {
            client.duplicate_streak.fetch_add(1, Ordering::Relaxed);
        } else {
            client.duplicate_streak.store(0, Ordering::Relaxed);
        }
        responses
    }
}

const fn is_outcome(response: &ClaimAnswer) -> bool {
    matches!(response, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_))
}

/// Responds from a plain read if every key has a durable outcome, or if the read fails. Otherwise returns `None`.
async fn read(client: &Client, items: &[&ClaimRequest]) -> Option<Vec<StoreResult<ClaimAnswer>>> {
    let mut call = Call::new(&READ, false);
    items.iter().for_each(|item| call.put_key(|name| client.keys.put_record(&item.key, name)));
    let reply = match client.call(call).await {
        Ok(reply) => reply,
        Err(failure) => return Some(items.iter().map(|_| Err(failure.error.clone())).collect()),
    };
    let mut responses = Vec::with_capacity(items.len());
    for (item, result) in items.iter().zip(key_results(Ok(reply), items.iter().map(|item| &item.key))) {
        let Ok(KeyResult::Observed(found)) = &result else { return None };
        let (_, response) = state::claim(found.record.as_ref(), item, found.now, found.fence());
        if !is_outcome(&response) || found.is_unconfirmed() {
            return None;
        }
        responses.push(Ok(response));
    }
    Some(responses)
}

/// Runs the claim script. An outcome that it finds is returned only once it is durable.
async fn decide(client: &Client, items: &[&ClaimRequest]) -> Vec<StoreResult<ClaimAnswer>> {
    let call = |script| {
        let mut call = Call::new(script, false);
        let call_id = CallId::new();
        for item in items {
            call.put_key(|name| client.keys.put_record(&item.key, name));
            call.put_argument(|bytes| record::put_claim(item, call_id, bytes));
        }
        call
    };
    let reply = match client.call(call(&CLAIM)).await {
        Err(CallError { cause: Cause::NoMemory, .. }) => client.call(call(&CLAIM_WHEN_FULL)).await,
        reply => reply,
    };
    let mut unconfirmed = Vec::new();
    let response = |(index, (item, result)): (usize, (&&ClaimRequest, StoreResult<KeyResult>))| {
        let found = match result? {
            KeyResult::Behind => return Ok(ClaimAnswer::Behind),
            result => result.into_observed()?,
        };
        let response = found
            .verify_change(&item.key, state::claim(found.record.as_ref(), item, found.now, found.fence()))?;
        if is_outcome(&response) && found.is_unconfirmed() {
            unconfirmed.push((index, item.key.clone(), found));
        }
        Ok(response)
    };
    let result = key_results(reply, items.iter().map(|item| &item.key));
    let mut responses: Vec<_> = items.iter().zip(result).enumerate().map(response).collect();
    let checks = unconfirmed
        .into_iter()
        .map(async |(index, key, found)| (index, found.ensure_durable(client, &key).await));
    for (index, result) in join_all(checks).await {
        if let (Some(response), Err(error)) = (responses.get_mut(index), result) {
            *response = Err(error);
        }
    }
    responses
}
