//! Settles: one call of the function `settle`.

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Failing, Refusal, SettleAnswer, SettleRequest, Standing, Verb};
use einmal::store::Groups;
use einmal::{DedupKey, FailReason, MAX_REASON_LEN, StoreError, StoredResult};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::batch::Item;
use crate::error::{Cause, Trouble};
use crate::record::{limit, micros, reason, reason_bytes, time};
use crate::session::Object;
use crate::store::{Inner, undecodable};

impl Item for SettleRequest {
    type Answer = SettleAnswer;

    fn key(&self) -> &DedupKey {
        &self.claim.key
    }

    fn group(&self) -> Option<u32> {
        self.group
    }

    fn set_group(&mut self, group: u32) {
        self.group = Some(group);
    }

    fn behind() -> SettleAnswer {
        SettleAnswer::Refused(Refusal::Behind)
    }

    fn saw(&self, groups: &mut Groups, answer: &Result<SettleAnswer, StoreError>) {
        groups.saw_settle(self.group, answer);
    }

    async fn send(store: &Inner, items: &[&Self]) -> Result<Vec<Result<SettleAnswer, StoreError>>, Trouble> {
        if let (Some(alone), [item]) = (&store.alone, items)
            && let Some(answer) = alone.complete(store, item).await?
        {
            return Ok(vec![Ok(answer)]);
        }
        let rows = call(store, None, items).await?;
        let answer = |(item, row): (&&Self, &Row)| answer(item, row).map(|(answer, _)| answer);
        Ok(items.iter().zip(&rows).map(answer).collect())
    }

    fn contended(&self, error: StoreError) -> Result<SettleAnswer, StoreError> {
        Err(error)
    }
}

/// The answer of one settle in the transaction that `client` has open, and whether it changed anything: what was
/// applied before did not.
pub(crate) async fn settle_in(
    store: &Inner,
    client: &Object,
    request: &SettleRequest,
) -> Result<(SettleAnswer, bool), Trouble> {
    let rows = call(store, Some(client), &[request]).await?;
    let row = rows.first().ok_or_else(|| Trouble::unavailable("PostgreSQL gave no answer"))?;
    answer(request, row).map_err(|error| Trouble { error, cause: Cause::Refused, said: None })
}

/// What a verb is in the table, with its delay, its bytes, and whether they are only a length.
fn columns(request: &SettleRequest, max_value: usize) -> (i16, Duration, Option<Vec<u8>>, bool) {
    let zero = Duration::ZERO;
    match &request.verb {
        Verb::Started => (0, zero, None, false),
        Verb::Renew => (1, zero, None, false),
        Verb::Complete { result } => {
            let (bytes, length_only) = kept(result, max_value.min(request.claim.rules.max_result));
            (2, zero, bytes, length_only)
        }
        Verb::Fail(Failing::Retry { delay }) => (3, *delay, None, false),
        Verb::Fail(Failing::ForGood(reason)) => (4, zero, reason_bytes(&cut(reason)), false),
        Verb::DeadLettered => (5, zero, None, false),
        Verb::Release { delay } => (6, *delay, None, false),
    }
}

/// A result as it stands in the table, and whether that is only its length.
pub(crate) fn kept(result: &Option<Bytes>, most: usize) -> (Option<Vec<u8>>, bool) {
    match StoredResult::within(result.clone(), most) {
        StoredResult::None => (None, false),
        StoredResult::Kept(bytes) => (Some(bytes.into()), false),
        StoredResult::NotKept { len } => (Some(len.to_be_bytes().to_vec()), true),
    }
}

fn cut(reason: &FailReason) -> FailReason {
    let cut = |words: &str| {
        let end = (0..=MAX_REASON_LEN.min(words.len())).rev().find(|at| words.is_char_boundary(*at));
        words.get(..end.unwrap_or_default()).unwrap_or_default().to_owned()
    };
    match reason {
        FailReason::Rejected(words) => FailReason::Rejected(cut(words)),
        FailReason::Parked(words) => FailReason::Parked(cut(words)),
        other => other.clone(),
    }
}

async fn call(store: &Inner, client: Option<&Object>, items: &[&SettleRequest]) -> Result<Vec<Row>, Trouble> {
    let (mut verbs, mut delays, mut given, mut too_long) = (vec![], vec![], vec![], vec![]);
    for item in items {
        let (verb, delay, bytes, length_only) = columns(item, store.bounds.value);
        verbs.push(verb);
        delays.push(micros(delay.min(item.claim.rules.max_delay)));
        given.push(bytes);
        too_long.push(length_only);
    }
    let claims = || items.iter().map(|item| &item.claim);
    let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let keys: Vec<Vec<u8>> = claims().map(|claim| claim.key.encode()).collect();
    let tokens: Vec<&[u8]> = claims().map(|claim| claim.token.as_bytes().as_slice()).collect();
    let fences: Vec<i64> = claims().map(|claim| number(claim.fence.get())).collect();
    let generations: Vec<i64> = claims().map(|claim| number(claim.generation.get())).collect();
    let lanes: Vec<Option<i64>> = items.iter().map(|item| item.group.map(i64::from)).collect();
    let leases: Vec<i64> = claims().map(|claim| micros(claim.rules.lease)).collect();
    let retentions: Vec<i64> = claims().map(|claim| micros(claim.rules.retention)).collect();
    let failures: Vec<i32> = claims().map(|claim| limit(claim.rules.max_failures)).collect();
    let params: [crate::pool::Param<'_>; 12] = [
        (&keys, Type::BYTEA_ARRAY),
        (&tokens, Type::BYTEA_ARRAY),
        (&fences, Type::INT8_ARRAY),
        (&generations, Type::INT8_ARRAY),
        (&verbs, Type::INT2_ARRAY),
        (&delays, Type::INT8_ARRAY),
        (&given, Type::BYTEA_ARRAY),
        (&too_long, Type::BOOL_ARRAY),
        (&lanes, Type::INT8_ARRAY),
        (&leases, Type::INT8_ARRAY),
        (&retentions, Type::INT8_ARRAY),
        (&failures, Type::INT4_ARRAY),
    ];
    match client {
        Some(client) => store.connections.query_on(client, &store.sql.settle, &params).await,
        None => store.connections.query(&store.sql.settle, &params).await,
    }
}

fn answer(item: &SettleRequest, row: &Row) -> Result<(SettleAnswer, bool), StoreError> {
    decided(row).ok_or_else(|| undecodable(&item.claim.key))
}

fn decided(row: &Row) -> Option<(SettleAnswer, bool)> {
    let code: i16 = row.try_get(0).ok()?;
    let changed: bool = row.try_get(1).ok()?;
    let now = time(row.try_get(2).ok()?);
    let until = time(row.try_get::<_, Option<i64>>(3).ok()?.unwrap_or_default());
    let reason = || reason(row.try_get(4).ok()?);
    let standing = match code {
        0 => Standing::Held,
        1 => Standing::Completed,
        2 => Standing::Released { until, retry_after: until.since(now) },
        3 => Standing::Owed(reason()?),
        4 => Standing::OwedUnclaimed(reason()?),
        5 => Standing::DeadLettered,
        refused => {
            let refusal = match refused {
                10 => Refusal::Superseded,
                11 => Refusal::TakenOver,
                12 => Refusal::AlreadyEnded,
                13 => Refusal::Behind,
                _ => return None,
            };
            return Some((SettleAnswer::Refused(refusal), false));
        }
    };
    Some((SettleAnswer::Applied(standing), changed))
}
