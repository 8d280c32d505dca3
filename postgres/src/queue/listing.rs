//! Lists the entries of a queue.
//!
//! The schema's function `queue_list` goes through the delayed entries shard by shard. Operators want them by due time,
//! so [`waiting`] reads those with a statement of its own, and leaves the other tables to the function.

use std::time::Duration;

use bytes::Bytes;
use einmal::store::queue::{ListKind, MAX_BYTES, Page, QueueName};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{Result, clamp_limit, rows};
use crate::config::Names;
use crate::pool::Param;
use crate::store::{PostgresStore, unexpected_response};

/// The first number of a cursor, if it continues among the delayed entries.
const DELAYED_TABLE: i64 = 0;
const START_OF_READY_TABLE: [i64; 4] = [1, i64::MIN, 0, 0];

/// Takes the arguments of `queue_list`, and returns its columns. The last row is null if more delayed entries follow.
/// Only the keys are merged, so that no body is read in vain.
const DELAYED: &str = "SELECT CASE WHEN r.fits THEN r.number END, r.id, CASE WHEN r.fits THEN r.body END,
        (SELECT @@now()) - r.at, 0::bigint, 0::bigint, NULL::bytea, NULL::text, ARRAY[0, 0, r.at, r.number]
    FROM (
        SELECT d.*, lag(d.fits, 1, true) OVER (ORDER BY d.at, d.number) AS is_wanted FROM (
            SELECT e.*, row_number() OVER w <= $3 AND sum(octet_length(e.body)) OVER w - octet_length(e.body) < $4 AS fits
            FROM (
                SELECT k.* FROM generate_series(0, 15) s, LATERAL (
                    SELECT t.shard, t.at, t.number FROM @@queue_delayed t
                    WHERE t.queue = $1 AND t.shard = s AND (t.at, t.number) > (($2::bigint[])[3], ($2::bigint[])[4])
                    ORDER BY t.at, t.number LIMIT (SELECT $3 + 1)
                ) k ORDER BY k.at, k.number LIMIT (SELECT $3 + 1)
            ) k, LATERAL (
                SELECT t.number, t.id, t.body, t.at FROM @@queue_delayed t
                WHERE t.queue = $1 AND t.shard = k.shard AND t.at = k.at AND t.number = k.number LIMIT 1
            ) e WINDOW w AS (ORDER BY e.at, e.number)
        ) d
    ) r WHERE r.is_wanted ORDER BY r.at, r.number";

#[derive(Debug)]
pub(super) struct Statements {
    any: String,
    delayed: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            any: names.render("SELECT * FROM @@queue_list($1, $2, $3, $4)"),
            delayed: names.render(DELAYED),
        }
    }
}

async fn read(
    store: &PostgresStore,
    statement: &str,
    (queue, start): (&QueueName, &[i64]),
    (limit, bytes): (usize, usize),
) -> Result<Vec<Row>> {
    let params: [Param<'_>; 4] = [
        (&queue.as_str(), Type::TEXT),
        (&start, Type::INT8_ARRAY),
        (&clamp_limit(limit), Type::INT8),
        (&clamp_limit(bytes), Type::INT8),
    ];
    store.query_queue(statement, &params).await
}

pub(super) async fn page(
    store: &PostgresStore,
    queue: &QueueName,
    kind: ListKind,
    after: Option<Bytes>,
    limit: usize,
) -> Result<Page> {
    let start = rows::start(kind, after.as_deref())?;
    let found =
        read(store, &store.inner.queue.listing.any, (queue, &start), (limit.max(1), MAX_BYTES)).await?;
    rows::page(&found).ok_or_else(unexpected_response)
}

/// Returns a page of waiting entries, and their remaining delays.
pub(super) async fn waiting(
    store: &PostgresStore,
    queue: &QueueName,
    after: Option<Bytes>,
    limit: usize,
) -> Result<(Page, Vec<Duration>)> {
    let Statements { any, delayed } = &store.inner.queue.listing;
    let limit = limit.max(1);
    let mut start = rows::start(ListKind::Waiting, after.as_deref())?;
    let mut found = Vec::new();
    let mut remaining = (limit, MAX_BYTES);
    if start.first() == Some(&DELAYED_TABLE) {
        found = read(store, delayed, (queue, &start), remaining).await?;
        let (page, delays) = rows::waiting_page(&found).ok_or_else(unexpected_response)?;
        if page.next.is_some() {
            return Ok((page, delays));
        }
        let bytes: usize = page.entries.iter().map(|entry| entry.body.len()).sum();
        remaining = (limit.saturating_sub(page.entries.len()), MAX_BYTES.saturating_sub(bytes));
        start = START_OF_READY_TABLE.to_vec();
    }
    found.extend(read(store, any, (queue, &start), remaining).await?);
    rows::waiting_page(&found).ok_or_else(unexpected_response)
}
