//! Accepting work: stores keys together with their queue entries, through the SQL function `queue_accept`.

use einmal::store::queue::{AcceptAnswer, AcceptRequest, UNTIL_OUTCOME};
use einmal::{DedupKey, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::attach::AttachArguments;
use super::{placeholders, with_remedy};
use crate::capacity::full_error;
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::pool::Param;
use crate::record::{COLUMNS, RECORD, encode_fingerprint, fence, fence_to_sql, micros, record};
use crate::store::{StoreInner, undecodable, unexpected_response};

/// The indexes of the columns that follow the record's own.
const RESPONSE: usize = 17;
const NOW: usize = 18;
const POSITION: usize = 19;

pub(super) fn statement(names: &Names) -> String {
    preserve_commit_level(&names.render(&format!(
        "SELECT {COLUMNS}, {RECORD}, a.answer, a.clock, a.place
        FROM @@queue_accept({}) a, LATERAL (SELECT (a.kept).*) t ORDER BY a.place",
        placeholders(1, 11)
    )))
}

pub(super) async fn accept(
    store: &StoreInner,
    requests: &[AcceptRequest],
) -> Result<Vec<AcceptAnswer>, StoreError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let keys: Vec<_> = requests.iter().map(|request| request.key.encode()).collect();
    let fingerprints: Vec<_> =
        requests.iter().map(|request| request.fingerprint.as_ref().and_then(encode_fingerprint)).collect();
    let failed_in: Vec<_> = requests.iter().map(|request| request.failed_in.map(fence_to_sql)).collect();
    let mut entries = AttachArguments::default();
    requests.iter().for_each(|request| entries.add(1, &request.entry));
    let [max_keys, max_in_scope] =
        [store.limits.keys, store.limits.keys_per_scope].map(|max| i64::try_from(max).unwrap_or(i64::MAX));
    let retention = micros(UNTIL_OUTCOME);
    let mut params: Vec<Param<'_>> =
        vec![(&keys, Type::BYTEA_ARRAY), (&fingerprints, Type::BYTEA_ARRAY), (&failed_in, Type::INT8_ARRAY)];
    // Only the first five parameters describe the new entries.
    params.extend(entries.params().into_iter().take(5));
    params.extend_from_slice(&[
        (&retention, Type::INT8),
        (&max_keys, Type::INT8),
        (&max_in_scope, Type::INT8),
    ]);
    // The loop ends, because every iteration but the last removes expired records.
    loop {
        let rows = store.connections.query(&store.queue.accept, &params).await;
        let rows = rows.map_err(|failure| with_remedy(failure).error)?;
        let Some(refused @ (key, code, _)) = rows.iter().find_map(|row| refusal(requests, row)) else {
            let responses = requests.iter().zip(&rows).map(|(request, row)| response(request, row));
            return if rows.len() == requests.len() {
                responses.collect()
            } else {
                Err(unexpected_response())
            };
        };
        if !store
            .reclaimer
            .reclaim(store, [refused], requests.len())
            .await
            .map_err(|failure| failure.error)?
        {
            return Err(full_error(store, key, code).unwrap_or_else(|| undecodable(key)));
        }
    }
}

/// Returns the key that made the whole call write nothing, with its response code and the server's time. Codes from 7
/// up mean that a key limit is reached or that the record is undecodable.
fn refusal<'a>(requests: &'a [AcceptRequest], row: &Row) -> Option<(&'a DedupKey, i16, i64)> {
    let code = row.try_get::<_, i16>(RESPONSE).ok().filter(|code| *code >= 7)?;
    let index = usize::try_from(row.try_get::<_, i64>(POSITION).ok()? - 1).ok()?;
    Some((&requests.get(index)?.key, code, row.try_get(NOW).ok()?))
}

fn response(
    AcceptRequest { key, fingerprint, .. }: &AcceptRequest,
    row: &Row,
) -> Result<AcceptAnswer, StoreError> {
    match row.try_get::<_, i16>(RESPONSE) {
        Ok(0) => {
            Ok(AcceptAnswer::Accepted(fence(row.try_get("generation").map_err(|_| unexpected_response())?)))
        }
        Ok(1) if crate::claim::conflicts(*fingerprint, row) => Ok(AcceptAnswer::Conflict),
        Ok(1) => Ok(AcceptAnswer::Known(Box::new(record(row).ok_or_else(|| undecodable(key))?))),
        Ok(4) => Ok(AcceptAnswer::Conflict),
        _ => Err(unexpected_response()),
    }
}
