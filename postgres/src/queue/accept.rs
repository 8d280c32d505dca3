//! Accepting keys: one call of the function `queue_accept`.

use einmal::store::queue::{AcceptAnswer, AcceptRequest, UNTIL_OUTCOME};
use einmal::{DedupKey, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::attach::Attach;
use super::{explained, places};
use crate::config::Names;
use crate::durability::keep_level;
use crate::pool::Param;
use crate::record::{COLUMNS, RECORD, fence, micros, number, print_bytes, record};
use crate::room::full;
use crate::store::{Inner, odd, undecodable};

/// The columns behind those of the record.
const ANSWER: usize = 17;
const NOW: usize = 18;
const PLACE: usize = 19;

pub(super) fn statement(names: &Names) -> String {
    keep_level(&names.write_into(&format!(
        "SELECT {COLUMNS}, {RECORD}, a.answer, a.clock, a.place
        FROM @@queue_accept({}) a, LATERAL (SELECT (a.kept).*) t ORDER BY a.place",
        places(1, 11)
    )))
}

pub(super) async fn accept(
    store: &Inner,
    requests: &[AcceptRequest],
) -> Result<Vec<AcceptAnswer>, StoreError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let keys: Vec<_> = requests.iter().map(|request| request.key.encode()).collect();
    let prints: Vec<_> =
        requests.iter().map(|request| request.fingerprint.as_ref().and_then(print_bytes)).collect();
    let failed_in: Vec<_> = requests.iter().map(|request| request.failed_in.map(number)).collect();
    let mut entries = Attach::default();
    requests.iter().for_each(|request| entries.add(1, &request.entry));
    let [most_keys, most_in_scope] =
        [store.bounds.keys, store.bounds.keys_per_scope].map(|most| i64::try_from(most).unwrap_or(i64::MAX));
    let retention = micros(UNTIL_OUTCOME);
    let mut params: Vec<Param<'_>> =
        vec![(&keys, Type::BYTEA_ARRAY), (&prints, Type::BYTEA_ARRAY), (&failed_in, Type::INT8_ARRAY)];
    params.extend(entries.params().into_iter().take(5));
    params.extend_from_slice(&[
        (&retention, Type::INT8),
        (&most_keys, Type::INT8),
        (&most_in_scope, Type::INT8),
    ]);
    // Each round removes records that have expired, or is the last.
    loop {
        let rows = store.connections.query(&store.queue.accept, &params).await;
        let rows = rows.map_err(|trouble| explained(trouble).error)?;
        let Some(refused @ (key, code, _)) = rows.iter().find_map(|row| refusal(requests, row)) else {
            let answers = requests.iter().zip(&rows).map(|(request, row)| answer(request, row));
            return if rows.len() == requests.len() { answers.collect() } else { Err(odd()) };
        };
        if !store.room.make(store, [refused], requests.len()).await.map_err(|trouble| trouble.error)? {
            return Err(full(store, key, code).unwrap_or_else(|| undecodable(key)));
        }
    }
}

/// The key for whose sake nothing was written, with its answer and the server's time.
fn refusal<'a>(requests: &'a [AcceptRequest], row: &Row) -> Option<(&'a DedupKey, i16, i64)> {
    let code = row.try_get::<_, i16>(ANSWER).ok().filter(|code| *code >= 7)?;
    let place = usize::try_from(row.try_get::<_, i64>(PLACE).ok()? - 1).ok()?;
    Some((&requests.get(place)?.key, code, row.try_get(NOW).ok()?))
}

fn answer(
    AcceptRequest { key, fingerprint, .. }: &AcceptRequest,
    row: &Row,
) -> Result<AcceptAnswer, StoreError> {
    match row.try_get::<_, i16>(ANSWER) {
        Ok(0) => Ok(AcceptAnswer::Accepted(fence(row.try_get("generation").map_err(|_| odd())?))),
        Ok(1) if crate::claim::conflicts(*fingerprint, row) => Ok(AcceptAnswer::Conflict),
        Ok(1) => Ok(AcceptAnswer::Known(Box::new(record(row).ok_or_else(|| undecodable(key))?))),
        Ok(4) => Ok(AcceptAnswer::Conflict),
        _ => Err(odd()),
    }
}
