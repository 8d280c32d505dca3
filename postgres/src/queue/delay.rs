//! Ends the delay of an entry, with a single statement.

use einmal::store::queue::{DelayEnd, EndDelayRequest};
use tokio_postgres::types::Type;

use super::Result;
use crate::config::Names;
use crate::durability::COMMIT_LEVEL;
use crate::pool::Param;
use crate::store::PostgresStore;

/// A take also moves a delayed entry by deleting its row, so only one of the two gets the entry.
pub(super) fn statement(names: &Names) -> String {
    names.render(&format!(
        "WITH ended AS (
            DELETE FROM @@queue_delayed t
            WHERE t.queue = $1 AND t.shard = ($2 & 15)::integer AND t.number = $3 AND NOT t.noted
            RETURNING t.number, t.ordering, least(t.at, @@now()), t.shard, t.noted, t.queue, t.id, t.body
        ), due AS (
            INSERT INTO @@queue_delayed SELECT * FROM ended WHERE $4
        ), dead AS (
            INSERT INTO @@queue_dead SELECT e.*, 0, 0, NULL, $5 FROM ended e WHERE $5 IS NOT NULL
        )
        SELECT set_config('synchronous_commit', {COMMIT_LEVEL}, true),
            CASE WHEN NOT $4 THEN concat(@@queue_add($1, NULL, -1, -octet_length(e.body))) END,
            CASE WHEN $5 IS NOT NULL THEN concat(@@queue_add($1, $5, 1, octet_length(e.body))) END
        FROM ended e"
    ))
}

pub(super) async fn end(store: &PostgresStore, request: &EndDelayRequest) -> Result<bool> {
    let reason = match &request.end {
        DelayEnd::DeadLetter(reason) => Some(reason.as_str()),
        DelayEnd::Due | DelayEnd::Remove => None,
    };
    let params: [Param<'_>; 5] = [
        (&request.queue.as_str(), Type::TEXT),
        (&request.order.cast_signed(), Type::INT8),
        (&request.number.cast_signed(), Type::INT8),
        (&(request.end == DelayEnd::Due), Type::BOOL),
        (&reason, Type::TEXT),
    ];
    Ok(!store.query_queue(&store.inner.queue.end_delay, &params).await?.is_empty())
}
