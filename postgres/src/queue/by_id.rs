//! Finds the jobs that were stored with a transaction, through the indexes `queue_*_sent`.

use std::time::Duration;

use einmal::store::queue::{EntryId, Listed, QueueName};
use tokio_postgres::types::Type;

use super::{Result, rows};
use crate::config::Names;
use crate::pool::Param;
use crate::store::{PostgresStore, unexpected_response};

/// Returns the first columns of `queue_list`. The subqueries repeat the condition of the indexes, and `OFFSET 0` keeps
/// the planner from the primary keys, which seem as good on an empty table.
pub(super) fn statement(names: &Names) -> String {
    let select = |table: &str, history: &str| {
        format!(
            "SELECT t.queue, t.number, t.id, t.body, t.at, {history} FROM @@{table} t
            WHERE t.id = $2 AND substr(t.id, 14) = 'job'::bytea"
        )
    };
    let no_history = "0::bigint AS failures, 0::bigint AS postponed, NULL::bytea AS last_error";
    let delayed = select("queue_delayed", no_history);
    let ready = select("queue_ready", no_history);
    let blocked = select("queue_aside", "t.failures, t.postponed, t.last_error");
    names.render(&format!(
        "SELECT e.number, e.id, e.body, (SELECT @@now()) - e.at, e.failures, e.postponed, e.last_error
        FROM ({delayed} UNION ALL {ready} UNION ALL {blocked} OFFSET 0) e
        WHERE e.queue = $1 AND e.number > $3 ORDER BY e.number LIMIT 1"
    ))
}

pub(super) async fn next(
    store: &PostgresStore,
    queue: &QueueName,
    id: EntryId,
    after: u64,
) -> Result<Option<(Listed, Duration)>> {
    let params: [Param<'_>; 3] = [
        (&queue.as_str(), Type::TEXT),
        (&id.as_bytes().as_slice(), Type::BYTEA),
        (&after.cast_signed(), Type::INT8),
    ];
    let found = store.query_queue(&store.inner.queue.in_order.next_with_id, &params).await?;
    found.first().map(|row| rows::entry_with_delay(row).ok_or_else(unexpected_response)).transpose()
}
