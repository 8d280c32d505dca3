//! Claiming keys. The fast paths in the modules `bulk` and `single_key` are tried first, and the SQL function `claim`
//! decides all other cases.

use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, ClaimRequest};
use einmal::store::Groups;
use einmal::{DedupKey, Fingerprint, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::batch::BatchItem;
use crate::bulk::Lookup;
use crate::capacity::full_error;
use crate::error::CallError;
use crate::pool::Param;
use crate::record::{Columns, count_to_sql, encode_fingerprint, micros, time};
use crate::store::{StoreInner, undecodable};

/// The retry delay for a claim that found its key's row locked.
const LOCKED_RETRY_AFTER: Duration = Duration::from_millis(50);

impl BatchItem for ClaimRequest {
    type Response = ClaimAnswer;

    fn key(&self) -> &DedupKey {
        &self.key
    }

    fn group(&self) -> Option<u32> {
        self.group
    }

    fn set_group(&mut self, group: u32) {
        self.group = Some(group);
    }

    fn behind() -> ClaimAnswer {
        ClaimAnswer::Behind
    }

    fn observe(&self, groups: &mut Groups, response: &Result<ClaimAnswer, StoreError>) {
        groups.saw_claim(self.group, response);
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<ClaimAnswer, StoreError>>, CallError> {
        let found = store.bulk.read(store, items).await?;
        let undecided = items.iter().zip(&found).filter(|(_, found)| !matches!(found, Lookup::Outcome(_)));
        let undecided: Vec<_> = undecided.map(|(item, _)| *item).collect();
        let mut claimed = if undecided.is_empty() {
            Vec::new()
        } else if !found.iter().any(|found| matches!(found, Lookup::Other))
            && let Some(new) = store.bulk.insert(store, &undecided).await?
        {
            new.into_iter().map(Ok).collect()
        } else {
            claim(store, &undecided).await?
        }
        .into_iter();
        let mut groups = Groups::default();
        let response = |(item, found): (&&Self, Lookup)| {
            let response = match found {
                Lookup::Outcome(_) if groups.is_behind(item.group) => Ok(ClaimAnswer::Behind),
                Lookup::Outcome(outcome) => Ok(outcome),
                Lookup::Absent | Lookup::Other => claimed.next()?,
            };
            item.observe(&mut groups, &response);
            Some(response)
        };
        Ok(items.iter().zip(found).map_while(response).collect())
    }

    fn on_contention(&self, _: StoreError) -> Result<ClaimAnswer, StoreError> {
        Ok(locked(self))
    }
}

/// Reports a locked key as in progress, because the transaction that holds the lock is working on it.
pub(crate) fn locked(request: &ClaimRequest) -> ClaimAnswer {
    ClaimAnswer::InProgress { retry_after: LOCKED_RETRY_AFTER.min(request.rules.lease) }
}

/// Claims keys that the bulk statements did not decide, and retries once if that frees capacity at a key limit.
async fn claim(
    store: &StoreInner,
    items: &[&ClaimRequest],
) -> Result<Vec<Result<ClaimAnswer, StoreError>>, CallError> {
    let single_key = store.single_key.as_ref().filter(|_| items.len() == 1);
    if let (Some(single_key), [item]) = (single_key, items)
        && let Some(response) = single_key.claim(store, item).await?
    {
        return Ok(vec![Ok(response)]);
    }
    let mut scopes: Vec<&str> = items.iter().map(|item| item.key.scope().as_str()).collect();
    scopes.sort_unstable();
    scopes.dedup();
    let scope_of = |item: &&ClaimRequest| match scopes.binary_search(&item.key.scope().as_str()) {
        Ok(index) | Err(index) => i32::try_from(index + 1).unwrap_or(i32::MAX),
    };
    let scope_of: Vec<i32> = items.iter().map(scope_of).collect();
    let scopes: Vec<&[u8]> = scopes.iter().map(|scope| scope.as_bytes()).collect();
    let keys: Vec<Vec<u8>> = items.iter().map(|item| item.key.encode()).collect();
    let tokens: Vec<&[u8]> = items.iter().map(|item| item.token.as_bytes().as_slice()).collect();
    let fingerprints: Vec<Option<Vec<u8>>> =
        items.iter().map(|item| item.fingerprint.as_ref().and_then(encode_fingerprint)).collect();
    let starting: Vec<bool> = items.iter().map(|item| item.started).collect();
    let group_numbers: Vec<Option<i64>> = items.iter().map(|item| item.group.map(i64::from)).collect();
    let leases: Vec<i64> = items.iter().map(|item| micros(item.rules.lease)).collect();
    let retentions: Vec<i64> = items.iter().map(|item| micros(item.rules.retention)).collect();
    let max_failures: Vec<i32> = items.iter().map(|item| count_to_sql(item.rules.max_failures)).collect();
    let max_crashes: Vec<i32> = items.iter().map(|item| count_to_sql(item.rules.max_crashes)).collect();
    let max_delays: Vec<i64> = items.iter().map(|item| micros(item.rules.max_delay)).collect();
    let max = |keys: u64| i64::try_from(keys).unwrap_or(i64::MAX);
    let max_keys = max(store.limits.keys);
    let max_in_scope = max(store.limits.keys_per_scope);
    let params: [Param<'_>; 14] = [
        (&keys, Type::BYTEA_ARRAY),
        (&tokens, Type::BYTEA_ARRAY),
        (&fingerprints, Type::BYTEA_ARRAY),
        (&starting, Type::BOOL_ARRAY),
        (&group_numbers, Type::INT8_ARRAY),
        (&leases, Type::INT8_ARRAY),
        (&retentions, Type::INT8_ARRAY),
        (&max_failures, Type::INT4_ARRAY),
        (&max_crashes, Type::INT4_ARRAY),
        (&max_delays, Type::INT8_ARRAY),
        (&scopes, Type::BYTEA_ARRAY),
        (&scope_of, Type::INT4_ARRAY),
        (&max_keys, Type::INT8),
        (&max_in_scope, Type::INT8),
    ];
    let mut rows = store.connections.query(&store.sql.claim, &params).await?;
    let responses = items.iter().zip(&rows);
    let responses: Vec<_> = responses
        .filter_map(|(item, row)| Some((&item.key, row.try_get(0).ok()?, row.try_get(1).ok()?)))
        .collect();
    if store.reclaimer.reclaim(store, responses, items.len()).await? {
        // The tokens are the same, so the requests that already got a claim keep it.
        rows = store.connections.query(&store.sql.claim, &params).await?;
    }
    let responses: Vec<_> = items.iter().zip(&rows).map(|(item, row)| response(store, item, row)).collect();
    if let Some(single_key) = &store.single_key {
        responses.iter().flatten().for_each(|response| single_key.observe(response));
    }
    Ok(responses)
}

/// Decodes one row of the SQL function `claim`. `sql/2_claim.sql` lists the response codes.
fn response(store: &StoreInner, item: &ClaimRequest, row: &Row) -> Result<ClaimAnswer, StoreError> {
    let key = &item.key;
    let code: i16 = row.try_get(0).map_err(|_| undecodable(key))?;
    if let Some(error) = full_error(store, key, code) {
        return Err(error);
    }
    match code {
        4 => return Ok(ClaimAnswer::Conflict),
        // The key has completed (2) or failed (3), but with a fingerprint that the function could not compare.
        2 | 3 if conflicts(item.fingerprint, row) => return Ok(ClaimAnswer::Conflict),
        6 => return Ok(ClaimAnswer::Behind),
        _ => {}
    }
    decode_response(item, code, row).ok_or_else(|| undecodable(key))
}

/// Returns whether `requested` conflicts with the fingerprint in `row`. The SQL functions only compare fingerprints
/// of the same version: see [`Fingerprint::conflicts_with`].
pub(crate) fn conflicts(requested: Option<Fingerprint>, row: &Row) -> bool {
    let stored = row
        .try_get::<_, &[u8]>("print")
        .ok()
        .and_then(|bytes| postcard::from_bytes::<Fingerprint>(bytes).ok());
    stored.zip(requested).is_some_and(|(stored, requested)| stored.conflicts_with(&requested))
}

pub(crate) fn decode_response(item: &ClaimRequest, code: i16, row: &Row) -> Option<ClaimAnswer> {
    let now = time(row.try_get(1).ok()?);
    let columns = Columns::read(row, 2)?;
    let retry_after = columns.until.since(now);
    Some(match code {
        0 => ClaimAnswer::Acquired(Claim {
            key: item.key.clone(),
            token: item.token,
            fence: columns.fence,
            generation: columns.generation,
            stage: columns.stage()?,
            counters: columns.counters,
            interrupted: columns.counters.interruptions > 0,
            alone: columns.is_isolated(),
            first_at: columns.first_at,
            rules: item.rules,
        }),
        1 => ClaimAnswer::InProgress { retry_after },
        2 | 3 => columns.final_response()?,
        5 => ClaimAnswer::NotYet { until: columns.until, retry_after },
        _ => return None,
    })
}
