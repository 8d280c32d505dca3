//! Writes to claimed keys, such as renewals, completions and failures, through the SQL function `settle`.

pub(crate) mod renewal;

use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Failing, Refusal, SettleAnswer, SettleRequest, Standing, Transition};
use einmal::store::Groups;
use einmal::{DedupKey, StoreError, StoredResult};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::Isolation;
use crate::batch::BatchItem;
use crate::error::CallError;
use crate::pool::Param;
use crate::record::{count_to_sql, encode_reason, fence_to_sql, micros, reason, time};
use crate::store::{StoreInner, undecodable};

impl BatchItem for SettleRequest {
    type Response = SettleAnswer;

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

    fn observe(&self, groups: &mut Groups, response: &Result<SettleAnswer, StoreError>) {
        groups.saw_settle(self.group, response);
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<SettleAnswer, StoreError>>, CallError> {
        if store.isolation != Isolation::ReadCommitted && items.iter().any(|item| renewal::is_renewal(item)) {
            return Box::pin(renewal::write_skipping_locked(store, items)).await;
        }
        write(store, items).await
    }

    fn after_send(store: &StoreInner, items: &[&Self], results: &[Result<SettleAnswer, StoreError>]) {
        store.remember_committed(applied(items.iter().copied(), results));
    }

    fn on_contention(&self, error: StoreError) -> Result<SettleAnswer, StoreError> {
        Err(error)
    }
}

async fn write(
    store: &StoreInner,
    items: &[&SettleRequest],
) -> Result<Vec<Result<SettleAnswer, StoreError>>, CallError> {
    if let (Some(single_key), [item]) = (&store.single_key, items)
        && let Some(response) = single_key.complete(store, item).await?
    {
        return Ok(vec![Ok(response)]);
    }
    let arguments = SettleArguments::new(store, items.iter().copied());
    let rows = store.connections.query(&store.sql.settle, &arguments.params()).await?;
    Ok(responses(items, &rows))
}

/// Returns the requests that the server has applied.
pub(crate) fn applied<'a>(
    requests: impl Iterator<Item = &'a SettleRequest>,
    results: &[Result<SettleAnswer, StoreError>],
) -> impl Iterator<Item = &'a SettleRequest> {
    requests
        .zip(results)
        .filter_map(|(request, result)| matches!(result, Ok(SettleAnswer::Applied(_))).then_some(request))
}

/// Decodes the rows that the function `settle` returned.
pub(crate) fn responses(items: &[&SettleRequest], rows: &[Row]) -> Vec<Result<SettleAnswer, StoreError>> {
    items
        .iter()
        .zip(rows)
        .map(|(item, row)| decode_response(row).ok_or_else(|| undecodable(&item.claim.key)))
        .collect()
}

/// Encodes a transition as its numeric code, its delay, its payload, and whether the payload is only a length.
fn encode_transition(request: &SettleRequest, max_value: usize) -> (i16, Duration, Option<Vec<u8>>, bool) {
    let zero = Duration::ZERO;
    match &request.verb {
        Transition::Started => (0, zero, None, false),
        Transition::Renew => (1, zero, None, false),
        Transition::Complete { result } => {
            let (bytes, length_only) = encode_result(result, max_value.min(request.claim.rules.max_result));
            (2, zero, bytes, length_only)
        }
        Transition::Fail(Failing::Retry { delay }) => (3, *delay, None, false),
        Transition::Fail(Failing::ForGood(reason)) => (4, zero, encode_reason(&reason.clone().cut()), false),
        Transition::DeadLettered => (5, zero, None, false),
        Transition::Release { delay } => (6, *delay, None, false),
    }
}

/// Encodes a result for the `data` column. A result above `max` bytes is replaced by its length, and the flag is then
/// set.
pub(crate) fn encode_result(result: &Option<Bytes>, max: usize) -> (Option<Vec<u8>>, bool) {
    match StoredResult::within(result.clone(), max) {
        StoredResult::None => (None, false),
        StoredResult::Kept(bytes) => (Some(bytes.into()), false),
        StoredResult::NotKept { len } => (Some(len.to_be_bytes().to_vec()), true),
    }
}

/// The arguments of the function `settle`.
#[derive(Default)]
pub(crate) struct SettleArguments {
    keys: Vec<Option<Vec<u8>>>,
    tokens: Vec<Option<Vec<u8>>>,
    fences: Vec<i64>,
    generations: Vec<i64>,
    transitions: Vec<i16>,
    delays: Vec<i64>,
    payloads: Vec<Option<Vec<u8>>>,
    too_long: Vec<bool>,
    group_numbers: Vec<Option<i64>>,
    leases: Vec<i64>,
    retentions: Vec<i64>,
    failures: Vec<i32>,
}

impl SettleArguments {
    pub(crate) fn new<'a>(store: &StoreInner, requests: impl IntoIterator<Item = &'a SettleRequest>) -> Self {
        let mut all = Self::default();
        for request @ SettleRequest { claim, group, .. } in requests {
            let (code, delay, bytes, length_only) = encode_transition(request, store.limits.result_bytes);
            all.keys.push(Some(claim.key.encode()));
            all.tokens.push(Some(claim.token.as_bytes().to_vec()));
            all.fences.push(fence_to_sql(claim.fence));
            all.generations.push(fence_to_sql(claim.generation));
            all.transitions.push(code);
            all.delays.push(micros(delay.min(claim.rules.max_delay)));
            all.payloads.push(bytes);
            all.too_long.push(length_only);
            all.group_numbers.push(group.map(i64::from));
            all.leases.push(micros(claim.rules.lease));
            all.retentions.push(micros(claim.rules.retention));
            all.failures.push(count_to_sql(claim.rules.max_failures));
        }
        all
    }

    pub(crate) fn params(&self) -> [Param<'_>; 12] {
        [
            (&self.keys, Type::BYTEA_ARRAY),
            (&self.tokens, Type::BYTEA_ARRAY),
            (&self.fences, Type::INT8_ARRAY),
            (&self.generations, Type::INT8_ARRAY),
            (&self.transitions, Type::INT2_ARRAY),
            (&self.delays, Type::INT8_ARRAY),
            (&self.payloads, Type::BYTEA_ARRAY),
            (&self.too_long, Type::BOOL_ARRAY),
            (&self.group_numbers, Type::INT8_ARRAY),
            (&self.leases, Type::INT8_ARRAY),
            (&self.retentions, Type::INT8_ARRAY),
            (&self.failures, Type::INT4_ARRAY),
        ]
    }

    /// Returns the parameters as text, which every client can send.
    pub(crate) fn text_params(&self) -> [String; 12] {
        use text_array as array;
        let bytes = |all: &[Option<Vec<u8>>]| bytea_array_literal(all.iter().map(Option::as_ref));
        [
            bytes(&self.keys),
            bytes(&self.tokens),
            array(self.fences.iter().map(Some)),
            array(self.generations.iter().map(Some)),
            array(self.transitions.iter().map(Some)),
            array(self.delays.iter().map(Some)),
            bytes(&self.payloads),
            array(self.too_long.iter().map(Some)),
            array(self.group_numbers.iter().copied()),
            array(self.leases.iter().map(Some)),
            array(self.retentions.iter().map(Some)),
            array(self.failures.iter().map(Some)),
        ]
    }
}

/// Formats an array literal.
pub(crate) fn text_array(items: impl Iterator<Item = Option<impl ToString>>) -> String {
    array_literal(items, |text, item| text.push_str(&item.to_string()))
}

/// Formats a literal of the type `bytea[]`, without a string for each element.
pub(crate) fn bytea_array_literal(items: impl Iterator<Item = Option<impl AsRef<[u8]>>>) -> String {
    array_literal(items, |text, bytes| push_bytea(text, bytes.as_ref()))
}

fn array_literal<T>(items: impl Iterator<Item = Option<T>>, push: impl Fn(&mut String, T)) -> String {
    let mut text = String::from("{");
    for (index, item) in items.enumerate() {
        if index > 0 {
            text.push(',');
        }
        match item {
            Some(item) => push(&mut text, item),
            None => text.push_str("NULL"),
        }
    }
    text.push('}');
    text
}

/// Formats bytes as an element of a [`text_array`].
pub(crate) fn bytea_literal(bytes: &[u8]) -> String {
    let mut text = String::new();
    push_bytea(&mut text, bytes);
    text
}

fn push_bytea(text: &mut String, bytes: &[u8]) {
    const PREFIX: &str = r"\\x";
    let digit = |value: u8| char::from(if value < 10 { b'0' + value } else { b'a' - 10 + value });
    text.reserve(PREFIX.len() + 2 * bytes.len());
    text.push_str(PREFIX);
    for byte in bytes {
        text.push(digit(byte >> 4));
        text.push(digit(byte & 15));
    }
}

/// Decodes one row of the SQL function `settle`. `sql/3_settle.sql` lists the response codes.
fn decode_response(row: &Row) -> Option<SettleAnswer> {
    let code: i16 = row.try_get(0).ok()?;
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
            return Some(SettleAnswer::Refused(refusal));
        }
    };
    Some(SettleAnswer::Applied(standing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_literals_have_the_text_format_of_postgresql() {
        let items = [Some(vec![0x09_u8, 0xaf, 0xf0]), None, Some(Vec::new())];
        assert_eq!(bytea_array_literal(items.into_iter()), r"{\\x09aff0,NULL,\\x}");
        assert_eq!(text_array([None, Some(-1), Some(2)].into_iter()), "{NULL,-1,2}");
        assert_eq!(text_array(std::iter::empty::<Option<i64>>()), "{}");
    }
}
