//! Lists the numbers of dead letters, and reads dead letters by number and blocked keys by hash. These are plain
//! queries, so they need only the `SELECT` privilege.

use einmal::store::queue::{FirstEntry, Listed, MAX_BYTES, QueueName};
use tokio_postgres::types::Type;

use super::{Result, clamp_limit, entry_numbers, rows};
use crate::config::Names;
use crate::pool::Param;
use crate::store::{PostgresStore, unexpected_response};

/// The subquery hides the limit from the planner. With outdated statistics, it would sort the whole queue for each page.
const NUMBERS: &str = "SELECT ARRAY(
    SELECT t.number FROM @@queue_dead t WHERE t.queue = $1 AND t.number >= $2 ORDER BY t.number LIMIT (SELECT 131072))";

/// Returns the columns of `queue_list`, which are null for a number that does not exist.
const READ: &str = "SELECT r.number, r.id, r.body, (SELECT @@now()) - r.at, r.failures, r.postponed, r.last_error, r.reason
    FROM (
        SELECT d.*, n.place,
            sum(octet_length(d.body)) OVER (ORDER BY n.place ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS earlier
        FROM unnest($2) WITH ORDINALITY n (number, place)
        LEFT JOIN LATERAL (SELECT * FROM @@queue_dead t WHERE t.queue = $1 AND t.number = n.number LIMIT 1) d ON true
    ) r WHERE coalesce(r.earlier, 0) < $3 ORDER BY r.place";

/// Works like [`READ`] for the first entries of blocked keys, and adds each key's delay and number of followers.
const FIRST_ENTRIES: &str = "SELECT r.number, r.id, r.body, (SELECT @@now()) - r.at, r.failures, r.postponed, r.last_error,
        coalesce((SELECT w.until FROM @@queue_waits w WHERE w.queue = $1 AND w.ordering = r.ordering) - (SELECT @@now()), 0),
        (SELECT count(*) FROM (
            SELECT FROM @@queue_aside t WHERE t.queue = $1 AND t.ordering = r.ordering AND t.number > r.number
            ORDER BY t.number LIMIT 1000
        ) followers)
    FROM (
        SELECT a.*, n.place,
            sum(octet_length(a.body)) OVER (ORDER BY n.place ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS earlier
        FROM unnest($2) WITH ORDINALITY n (ordering, place)
        LEFT JOIN LATERAL (
            SELECT * FROM @@queue_aside t WHERE t.queue = $1 AND t.ordering = n.ordering ORDER BY t.number LIMIT 1
        ) a ON true
    ) r WHERE coalesce(r.earlier, 0) < $3 ORDER BY r.place";

#[derive(Debug)]
pub(super) struct Statements {
    numbers: String,
    read: String,
    first_entries: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            numbers: names.render(NUMBERS),
            read: names.render(READ),
            first_entries: names.render(FIRST_ENTRIES),
        }
    }
}

pub(super) async fn numbers(store: &PostgresStore, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
    let from = i64::try_from(from).unwrap_or(i64::MAX);
    let params: [Param<'_>; 2] = [(&queue.as_str(), Type::TEXT), (&from, Type::INT8)];
    let rows = store.query_queue(&store.inner.queue.by_number.numbers, &params).await?;
    let numbers: Vec<i64> =
        rows.first().and_then(|row| row.try_get(0).ok()).ok_or_else(unexpected_response)?;
    Ok(numbers.into_iter().map(i64::cast_unsigned).collect())
}

pub(super) async fn read(
    store: &PostgresStore,
    queue: &QueueName,
    numbers: &[u64],
) -> Result<Vec<Option<Listed>>> {
    let params: [Param<'_>; 3] = [
        (&queue.as_str(), Type::TEXT),
        (&entry_numbers(numbers), Type::INT8_ARRAY),
        (&clamp_limit(MAX_BYTES), Type::INT8),
    ];
    let found = store.query_queue(&store.inner.queue.by_number.read, &params).await?;
    rows::dead_letters(&found).ok_or_else(unexpected_response)
}

pub(super) async fn first_entries(
    store: &PostgresStore,
    queue: &QueueName,
    orders: &[u64],
) -> Result<Vec<Option<FirstEntry>>> {
    let params: [Param<'_>; 3] = [
        (&queue.as_str(), Type::TEXT),
        (&entry_numbers(orders), Type::INT8_ARRAY),
        (&clamp_limit(MAX_BYTES), Type::INT8),
    ];
    let found = store.query_queue(&store.inner.queue.by_number.first_entries, &params).await?;
    rows::first_entries(&found).ok_or_else(unexpected_response)
}
