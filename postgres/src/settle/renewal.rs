//! Lease renewals above `READ COMMITTED`.
//!
//! At those levels a handler's transaction locks its claims' rows, because it could not update a row that a renewal
//! has changed. The lock keeps other workers out, so a renewal skips the row, and reports what its visible version says.

use einmal::StoreError;
use einmal::claim::{Refusal, SettleAnswer, SettleRequest, Transition, state};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{SettleArguments, write};
use crate::config::Names;
use crate::durability::COMMIT_LEVEL;
use crate::error::CallError;
use crate::pool::Param;
use crate::record::{COLUMNS, RECORD, record, time};
use crate::store::{StoreInner, undecodable};

/// The indexes of the columns that follow the record's own.
const NOW: usize = 17;
const EXISTS: usize = 18;

/// Returns the statement that renews the unlocked claims, and selects each key's record as it was before.
pub(crate) fn statement(names: &Names) -> String {
    names.render(&format!(
        "WITH asked AS MATERIALIZED (
            SELECT *, (SELECT @@now()) AS now FROM unnest($1, $2, $3, $4, $5) WITH ORDINALITY i (key, token, fence, lease, retention, place)
        ), free AS MATERIALIZED (
            SELECT i.* FROM asked i, LATERAL (
                SELECT FROM @@records r WHERE r.key = i.key AND r.token = i.token AND r.fence = i.fence AND r.state <= @STATE_DEAD_LETTERING
                    AND greatest(r.expires_at, r.until) > i.now
                FOR UPDATE SKIP LOCKED
            ) held
        ), renewed AS (
            UPDATE @@records t SET until = f.now + f.lease, expires_at = f.now + greatest(f.retention, f.lease),
                look_at = least(t.look_at, f.now + greatest(f.retention, f.lease))
            FROM free f WHERE t.key = f.key AND t.key = ANY ($1)
        )
        SELECT {COLUMNS}, {RECORD}, i.now, t.key IS NOT NULL, set_config('synchronous_commit', {COMMIT_LEVEL}, true)
        FROM asked i LEFT JOIN LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t ON true ORDER BY i.place"
    ))
}

/// A renewal in a group depends on the writes before it, and is left to the function `settle`.
pub(super) const fn is_renewal(item: &SettleRequest) -> bool {
    matches!(item.verb, Transition::Renew) && item.group.is_none()
}

/// Sends the renewals among `items`, and then the other writes.
pub(super) async fn write_skipping_locked(
    store: &StoreInner,
    items: &[&SettleRequest],
) -> Result<Vec<Result<SettleAnswer, StoreError>>, CallError> {
    let (renewals, others): (Vec<_>, Vec<_>) = items.iter().copied().partition(|item| is_renewal(item));
    let arguments = SettleArguments::new(store, renewals);
    let params: [Param<'_>; 5] = [
        (&arguments.keys, Type::BYTEA_ARRAY),
        (&arguments.tokens, Type::BYTEA_ARRAY),
        (&arguments.fences, Type::INT8_ARRAY),
        (&arguments.leases, Type::INT8_ARRAY),
        (&arguments.retentions, Type::INT8_ARRAY),
    ];
    let mut rows = store.connections.query(&store.sql.renew, &params).await?.into_iter();
    let mut written = if others.is_empty() { Vec::new() } else { write(store, &others).await? }.into_iter();
    let next = |item: &&SettleRequest| {
        if !is_renewal(item) {
            return written.next();
        }
        Some(response(store, item, &rows.next()?).ok_or_else(|| undecodable(&item.claim.key)))
    };
    Ok(items.iter().map_while(next).collect())
}

fn response(store: &StoreInner, item: &SettleRequest, row: &Row) -> Option<SettleAnswer> {
    if !row.try_get::<_, bool>(EXISTS).ok()? {
        return Some(SettleAnswer::Refused(Refusal::Superseded));
    }
    let now = time(row.try_get(NOW).ok()?);
    Some(state::settle(Some(&record(row)?), &item.claim, &item.verb, now, store.limits.result_bytes).1)
}
