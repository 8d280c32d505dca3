//! Stores messages that must wait, through the SQL function `queue_hand_over`.

use einmal::store::queue::{Handover, HandoverKind, HandoverResponse, UNTIL_OUTCOME};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::Result;
use crate::capacity::full_error;
use crate::pool::Param;
use crate::record::{encode_fingerprint, fence_to_sql, micros};
use crate::store::{PostgresStore, undecodable, unexpected_response};

fn column<'a, T>(requests: &'a [Handover], value: impl Fn(&'a Handover) -> T) -> Vec<T> {
    requests.iter().map(value).collect()
}

const fn kind_code(kind: HandoverKind) -> i16 {
    match kind {
        HandoverKind::Retry => 0,
        HandoverKind::Follower => 1,
        HandoverKind::Placeholder => 2,
    }
}

/// Returns `None` for the codes that refuse the whole call.
const fn response(code: i16) -> Option<HandoverResponse> {
    Some(match code {
        0 => HandoverResponse::Stored,
        1 => HandoverResponse::Known,
        2 => HandoverResponse::Finished,
        3 => HandoverResponse::NotBlocked,
        4 => HandoverResponse::Busy,
        5 => HandoverResponse::Behind,
        _ => return None,
    })
}

pub(super) async fn hand_over(store: &PostgresStore, requests: &[Handover]) -> Result<Vec<HandoverResponse>> {
    let Some(first) = requests.first() else { return Ok(Vec::new()) };
    let inner = &store.inner;
    let [max_keys, max_in_scope] =
        [inner.limits.keys, inner.limits.keys_per_scope].map(|max| i64::try_from(max).unwrap_or(i64::MAX));
    let fingerprints = column(requests, |one| one.request.fingerprint.as_ref().and_then(encode_fingerprint));
    let params: [Param<'_>; 15] = [
        (&first.request.entry.queue.as_str(), Type::TEXT),
        (&column(requests, |one| one.request.key.encode()), Type::BYTEA_ARRAY),
        (&fingerprints, Type::BYTEA_ARRAY),
        (&column(requests, |one| one.request.failed_in.map(fence_to_sql)), Type::INT8_ARRAY),
        (&column(requests, |one| kind_code(one.kind)), Type::INT2_ARRAY),
        (&column(requests, |one| one.request.entry.id.as_bytes().as_slice()), Type::BYTEA_ARRAY),
        (&column(requests, |one| one.request.entry.order.cast_signed()), Type::INT8_ARRAY),
        (&column(requests, |one| micros(one.delay)), Type::INT8_ARRAY),
        (&column(requests, |one| &*one.request.entry.body), Type::BYTEA_ARRAY),
        (&column(requests, |one| i64::from(one.history.failures)), Type::INT8_ARRAY),
        (&column(requests, |one| i64::from(one.history.postponed)), Type::INT8_ARRAY),
        (&column(requests, |one| one.history.last_error.as_deref().map(str::as_bytes)), Type::BYTEA_ARRAY),
        (&micros(UNTIL_OUTCOME), Type::INT8),
        (&max_keys, Type::INT8),
        (&max_in_scope, Type::INT8),
    ];
    let decode = |row: &Row| Some((row.try_get(0).ok()?, row.try_get(1).ok()?));
    // The loop ends, because every iteration but the last removes expired records.
    loop {
        let rows = store.query_queue(&inner.queue.hand_over, &params).await?;
        let (codes, now): (Vec<i16>, i64) = rows.first().and_then(decode).ok_or_else(unexpected_response)?;
        let responses: Vec<_> = codes.iter().copied().map_while(response).collect();
        let Some(refused) = requests.get(responses.len()) else { return Ok(responses) };
        let key = &refused.request.key;
        let code = *codes.last().ok_or_else(unexpected_response)?;
        let has_room = inner.reclaimer.reclaim(inner, [(key, code, now)], requests.len()).await;
        if !has_room.map_err(|failure| failure.error)? {
            return Err(full_error(inner, key, code).unwrap_or_else(|| undecodable(key)));
        }
    }
}
