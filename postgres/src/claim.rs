//! Claims: one call of the function `claim`, for what `alone` and `bulk` leave to it.

use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, ClaimRequest};
use einmal::store::Groups;
use einmal::{DedupKey, Fingerprint, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::batch::Item;
use crate::bulk::Found;
use crate::error::Trouble;
use crate::pool::Param;
use crate::record::{Columns, limit, micros, print_bytes, time};
use crate::room::full;
use crate::store::{Inner, undecodable};

/// After so long whoever met a locked key may ask again.
const LOCKED: Duration = Duration::from_millis(50);

impl Item for ClaimRequest {
    type Answer = ClaimAnswer;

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

    fn saw(&self, groups: &mut Groups, answer: &Result<ClaimAnswer, StoreError>) {
        groups.saw_claim(self.group, answer);
    }

    async fn send(store: &Inner, items: &[&Self]) -> Result<Vec<Result<ClaimAnswer, StoreError>>, Trouble> {
        let found = store.bulk.read(store, items).await?;
        let open = items.iter().zip(&found).filter(|(_, found)| !matches!(found, Found::Outcome(_)));
        let open: Vec<_> = open.map(|(item, _)| *item).collect();
        let mut claimed = if open.is_empty() {
            Vec::new()
        } else if !found.iter().any(|found| matches!(found, Found::Other))
            && let Some(new) = store.bulk.insert(store, &open).await?
        {
            new.into_iter().map(Ok).collect()
        } else {
            claim(store, &open).await?
        }
        .into_iter();
        let mut groups = Groups::default();
        let answer = |(item, found): (&&Self, Found)| {
            let answer = match found {
                Found::Outcome(_) if groups.is_behind(item.group) => Ok(ClaimAnswer::Behind),
                Found::Outcome(outcome) => Ok(outcome),
                Found::Nothing | Found::Other => claimed.next()?,
            };
            item.saw(&mut groups, &answer);
            Some(answer)
        };
        Ok(items.iter().zip(found).map_while(answer).collect())
    }

    /// Whoever has the key locked is at work on it.
    fn contended(&self, _: StoreError) -> Result<ClaimAnswer, StoreError> {
        Ok(ClaimAnswer::InProgress { retry_after: LOCKED.min(self.rules.lease) })
    }
}

async fn claim(
    store: &Inner,
    items: &[&ClaimRequest],
) -> Result<Vec<Result<ClaimAnswer, StoreError>>, Trouble> {
    let alone = store.alone.as_ref().filter(|_| items.len() == 1);
    if let (Some(alone), [item]) = (alone, items)
        && let Some(answer) = alone.claim(store, item).await?
    {
        return Ok(vec![Ok(answer)]);
    }
    let mut scopes: Vec<&str> = items.iter().map(|item| item.key.scope().as_str()).collect();
    scopes.sort_unstable();
    scopes.dedup();
    let scope_of = |item: &&ClaimRequest| match scopes.binary_search(&item.key.scope().as_str()) {
        Ok(place) | Err(place) => i32::try_from(place + 1).unwrap_or(i32::MAX),
    };
    let scope_of: Vec<i32> = items.iter().map(scope_of).collect();
    let scopes: Vec<&[u8]> = scopes.iter().map(|scope| scope.as_bytes()).collect();
    let keys: Vec<Vec<u8>> = items.iter().map(|item| item.key.encode()).collect();
    let tokens: Vec<&[u8]> = items.iter().map(|item| item.token.as_bytes().as_slice()).collect();
    let prints: Vec<Option<Vec<u8>>> =
        items.iter().map(|item| item.fingerprint.as_ref().and_then(print_bytes)).collect();
    let starting: Vec<bool> = items.iter().map(|item| item.started).collect();
    let lanes: Vec<Option<i64>> = items.iter().map(|item| item.group.map(i64::from)).collect();
    let leases: Vec<i64> = items.iter().map(|item| micros(item.rules.lease)).collect();
    let retentions: Vec<i64> = items.iter().map(|item| micros(item.rules.retention)).collect();
    let failures: Vec<i32> = items.iter().map(|item| limit(item.rules.max_failures)).collect();
    let crashes: Vec<i32> = items.iter().map(|item| limit(item.rules.max_crashes)).collect();
    let delays: Vec<i64> = items.iter().map(|item| micros(item.rules.max_delay)).collect();
    let most = |keys: u64| i64::try_from(keys).unwrap_or(i64::MAX);
    let (most_keys, most_in_scope) = (most(store.bounds.keys), most(store.bounds.keys_per_scope));
    let params: [Param<'_>; 14] = [
        (&keys, Type::BYTEA_ARRAY),
        (&tokens, Type::BYTEA_ARRAY),
        (&prints, Type::BYTEA_ARRAY),
        (&starting, Type::BOOL_ARRAY),
        (&lanes, Type::INT8_ARRAY),
        (&leases, Type::INT8_ARRAY),
        (&retentions, Type::INT8_ARRAY),
        (&failures, Type::INT4_ARRAY),
        (&crashes, Type::INT4_ARRAY),
        (&delays, Type::INT8_ARRAY),
        (&scopes, Type::BYTEA_ARRAY),
        (&scope_of, Type::INT4_ARRAY),
        (&most_keys, Type::INT8),
        (&most_in_scope, Type::INT8),
    ];
    let mut rows = store.connections.query(&store.sql.claim, &params).await?;
    let answers = items.iter().zip(&rows);
    let answers: Vec<_> = answers
        .filter_map(|(item, row)| Some((&item.key, row.try_get(0).ok()?, row.try_get(1).ok()?)))
        .collect();
    if store.room.make(store, answers, items.len()).await? {
        // By the same tokens: who has a claim already keeps it.
        rows = store.connections.query(&store.sql.claim, &params).await?;
    }
    let answers: Vec<_> = items.iter().zip(&rows).map(|(item, row)| answer(store, item, row)).collect();
    if let (Some(alone), [Ok(answer)]) = (alone, answers.as_slice()) {
        alone.saw(answer);
    }
    Ok(answers)
}

fn answer(store: &Inner, item: &ClaimRequest, row: &Row) -> Result<ClaimAnswer, StoreError> {
    let key = &item.key;
    let code: i16 = row.try_get(0).map_err(|_| undecodable(key))?;
    if let Some(error) = full(store, key, code) {
        return Err(error);
    }
    match code {
        4 => return Ok(ClaimAnswer::Conflict),
        2 | 3 if conflicts(item.fingerprint, row) => return Ok(ClaimAnswer::Conflict),
        6 => return Ok(ClaimAnswer::Behind),
        _ => {}
    }
    decided(item, code, row).ok_or_else(|| undecodable(key))
}

/// The schema's functions compare only fingerprints of one version: see [`Fingerprint::conflicts_with`].
pub(crate) fn conflicts(brought: Option<Fingerprint>, row: &Row) -> bool {
    let stored = row
        .try_get::<_, &[u8]>("print")
        .ok()
        .and_then(|bytes| postcard::from_bytes::<Fingerprint>(bytes).ok());
    stored.zip(brought).is_some_and(|(stored, brought)| stored.conflicts_with(&brought))
}

fn decided(item: &ClaimRequest, code: i16, row: &Row) -> Option<ClaimAnswer> {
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
            alone: columns.alone(),
            first_at: columns.first_at,
            rules: item.rules,
        }),
        1 => ClaimAnswer::InProgress { retry_after },
        2 | 3 => columns.ended()?,
        5 => ClaimAnswer::NotYet { until: columns.until, retry_after },
        _ => return None,
    })
}
