//! The arguments of the statements in [`sql`](super::sql).

use std::time::Duration;

use einmal::claim::{Claim, SettleRequest, Transition};
use einmal::store::single_write::Begin;
use tokio_postgres::types::Type;

use super::Statements;
use crate::pool::Param;
use crate::record::{TOO_LONG, encode_fingerprint, fence_to_sql, micros};
use crate::settle::encode_result;
use crate::store::StoreInner;

/// The retention runs from the insert. The commit restarts it if the transaction took more than one part in this many.
const RETENTION_PARTS: u32 = 100;

/// The arguments of the insert, except for the handler's `lock_timeout`.
pub(crate) struct InsertArguments<'a> {
    /// Sorted, so that two transactions cannot deadlock.
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) tokens: Vec<&'a [u8]>,
    pub(crate) fingerprints: Vec<Option<Vec<u8>>>,
    pub(crate) fence: i64,
    pub(crate) first_at: i64,
    pub(crate) retention: i64,
}

impl<'a> InsertArguments<'a> {
    /// `first` is the claim of the first key.
    pub(crate) fn new(first: &Claim, begin: &Begin<'a>) -> Self {
        let mut sorted: Vec<_> = begin.keys.iter().map(|new| (new.claim.key.encode(), new)).collect();
        sorted.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Self {
            tokens: sorted.iter().map(|(_, new)| new.claim.token.as_bytes().as_slice()).collect(),
            fingerprints: sorted
                .iter()
                .map(|(_, new)| new.fingerprint.and_then(encode_fingerprint))
                .collect(),
            keys: sorted.into_iter().map(|(key, _)| key).collect(),
            fence: fence_to_sql(first.fence),
            first_at: i64::try_from(first.first_at.as_micros()).unwrap_or_default(),
            retention: micros(first.rules.retention),
        }
    }

    pub(super) fn statement<'s>(
        &'s self,
        sql: &'s Statements,
        lock_timeout: &'s String,
    ) -> (&'s str, [Param<'s>; 7]) {
        let mut params: [Param<'s>; 7] = [
            (&self.keys, Type::BYTEA_ARRAY),
            (&self.tokens, Type::BYTEA_ARRAY),
            (&self.fingerprints, Type::BYTEA_ARRAY),
            (&self.fence, Type::INT8),
            (&self.first_at, Type::INT8),
            (&self.retention, Type::INT8),
            (lock_timeout, Type::TEXT),
        ];
        let ([key], [token], [fingerprint]) = (&*self.keys, &*self.tokens, &*self.fingerprints) else {
            return (&sql.insert_many, params);
        };
        let [keys, tokens, fingerprints, ..] = &mut params;
        *keys = (key, Type::BYTEA);
        *tokens = (token, Type::BYTEA);
        *fingerprints = (fingerprint, Type::BYTEA);
        (&sql.insert_one, params)
    }
}

/// The arguments of the last statement before the commit.
#[derive(Default)]
pub(crate) struct FinishArguments {
    pub(crate) completed: i64,
    /// The keys whose records change.
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) results: Vec<Option<Vec<u8>>>,
    pub(crate) flags: Vec<i16>,
    pub(crate) retention: i64,
}

impl FinishArguments {
    /// `age` is the time since the insert.
    pub(crate) fn new(store: &StoreInner, completed: &[SettleRequest], age: Duration) -> Self {
        let mut all = Self::default();
        for SettleRequest { claim, verb, .. } in completed {
            all.completed += 1;
            if let Transition::Complete { result } = verb
                && (result.is_some() || age > claim.rules.retention / RETENTION_PARTS)
            {
                let (data, too_long) =
                    encode_result(result, store.limits.result_bytes.min(claim.rules.max_result));
                all.keys.push(claim.key.encode());
                all.results.push(data);
                all.flags.push(if too_long { TOO_LONG } else { 0 });
                all.retention = micros(claim.rules.retention);
            }
        }
        all
    }

    pub(super) fn statement<'s>(&'s self, sql: &'s Statements) -> (&'s str, Vec<Param<'s>>) {
        if self.completed == 1 && self.keys.is_empty() {
            return (&sql.finish_one, Vec::new());
        }
        if self.keys.is_empty() {
            return (&sql.finish_unchanged, vec![(&self.completed, Type::INT8)]);
        }
        let params: Vec<Param<'s>> = vec![
            (&self.completed, Type::INT8),
            (&self.keys, Type::BYTEA_ARRAY),
            (&self.results, Type::BYTEA_ARRAY),
            (&self.flags, Type::INT2_ARRAY),
            (&self.retention, Type::INT8),
        ];
        (&sql.finish_many, params)
    }
}

/// The arguments of the statement that locks the records of ordinary claims.
pub(crate) struct LockArguments<'a> {
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) tokens: Vec<&'a [u8]>,
}

impl<'a> LockArguments<'a> {
    pub(crate) fn new(first: &'a Claim, others: &[&'a Claim]) -> Self {
        let claims = others.iter().copied().chain([first]);
        let mut sorted: Vec<_> =
            claims.map(|claim| (claim.key.encode(), claim.token.as_bytes().as_slice())).collect();
        sorted.sort_unstable();
        let (keys, tokens) = sorted.into_iter().unzip();
        Self { keys, tokens }
    }

    pub(crate) fn params(&self) -> [Param<'_>; 2] {
        [(&self.keys, Type::BYTEA_ARRAY), (&self.tokens, Type::BYTEA_ARRAY)]
    }
}
