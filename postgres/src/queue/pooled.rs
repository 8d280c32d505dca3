//! Pools, in which any worker takes the next due entry, through the SQL functions in `sql/additive/queue_pool.sql`.

use std::time::Duration;

use einmal::claim::Token;
use einmal::store::queue::{Counts, EntryLocation, QueueName, Take, TakenBatch, Verdict};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::finish::FinishArguments;
use super::{Result, clamp_limit, entry_numbers, placeholders, rows, with_remedy};
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::pool::Param;
use crate::record::micros;
use crate::schema::QUEUE_VERSION;
use crate::store::{PostgresStore, unexpected_response};

/// The most entries that one call reserves. Their numbers must fit into the socket's buffer, because the server holds
/// the pool's lock until it has sent them.
const MAX_RESERVED: usize = 1000;
/// The most delayed entries that one call makes ready. It exceeds [`MAX_RESERVED`], so that a call that leaves due
/// entries behind also reports more entries.
const MAX_MOVED: i64 = 1024;

#[derive(Debug)]
pub(super) struct Statements {
    join: String,
    move_due: String,
    read: String,
    finish: String,
    unreserve: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        let call = |function: &str, params: usize| {
            names.render(&format!("SELECT * FROM @@queue_pool_{function}({})", placeholders(1, params)))
        };
        Self {
            join: call("join", 4),
            move_due: preserve_commit_level(&call("move", 2)),
            read: call("read", 3),
            finish: preserve_commit_level(&call("finish", 8)),
            unreserve: call("unreserve", 2),
        }
    }
}

pub(super) async fn join(
    store: &PostgresStore,
    worker: Token,
    queue: &QueueName,
    lease: Duration,
) -> Result<Counts> {
    let sql = &store.inner.queue.pooled;
    let params: [Param<'_>; 4] = [
        (&QUEUE_VERSION, Type::INT4),
        (&worker.as_bytes().as_slice(), Type::BYTEA),
        (&queue.as_str(), Type::TEXT),
        (&micros(lease), Type::INT8),
    ];
    let decode = |row: &Row| {
        let is_held: bool = row.try_get(6).ok()?;
        rows::counts(queue.clone(), is_held, row)
    };
    store.query_queue(&sql.join, &params).await?.first().and_then(decode).ok_or_else(unexpected_response)
}

/// The arguments of a take.
pub(super) struct TakeArguments<'a> {
    worker: &'a [u8],
    queue: &'a str,
    skip: Vec<i64>,
    limit: i64,
    bytes: i64,
}

impl<'a> TakeArguments<'a> {
    pub(super) fn new(worker: &'a Token, take: &'a Take) -> Self {
        Self {
            worker: worker.as_bytes().as_slice(),
            queue: take.queue.as_str(),
            skip: entry_numbers(&take.skip),
            limit: clamp_limit(take.limit.min(MAX_RESERVED)),
            bytes: i64::try_from(take.bytes).unwrap_or(i64::MAX),
        }
    }

    pub(super) fn reserve_params(&self) -> [Param<'_>; 5] {
        [
            (&self.worker, Type::BYTEA),
            (&self.queue, Type::TEXT),
            (&self.skip, Type::INT8_ARRAY),
            (&self.limit, Type::INT8),
            (&self.bytes, Type::INT8),
        ]
    }

    /// Makes due entries ready, and then runs `sql`, which reserves entries.
    pub(super) async fn reserve(
        &self,
        store: &PostgresStore,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        let max_moved = if self.limit == 0 { 0 } else { MAX_MOVED };
        let move_due: [Param<'_>; 2] = [(&self.queue, Type::TEXT), (&max_moved, Type::INT8)];
        let reserved = store
            .inner
            .connections
            .query_after((&store.inner.queue.pooled.move_due, &move_due), sql, params)
            .await;
        reserved.map_err(|failure| with_remedy(failure).error)
    }

    /// Reads the entries that were reserved.
    pub(super) async fn read(&self, store: &PostgresStore, reserved: &[Row]) -> Result<TakenBatch> {
        let decode = |row: &Row| Some((row.try_get(0).ok()?, row.try_get(1).ok()?, row.try_get(2).ok()?));
        let (orders, numbers, more): (Vec<i64>, Vec<i64>, bool) =
            reserved.first().and_then(decode).ok_or_else(unexpected_response)?;
        if numbers.is_empty() {
            return Ok(TakenBatch { entries: Vec::new(), more });
        }
        let params: [Param<'_>; 3] =
            [(&self.queue, Type::TEXT), (&orders, Type::INT8_ARRAY), (&numbers, Type::INT8_ARRAY)];
        let rows = store.query_queue(&store.inner.queue.pooled.read, &params).await?;
        Ok(TakenBatch { more, ..rows::taken_batch(&rows).ok_or_else(unexpected_response)? })
    }
}

pub(super) async fn finish(
    store: &PostgresStore,
    queue: &QueueName,
    verdicts: &[(EntryLocation, Verdict)],
) -> Result<()> {
    let sql = &store.inner.queue.pooled;
    let arguments = FinishArguments::new(queue, verdicts);
    let [queue, _shards, _fences, orders, numbers, rest @ ..] = arguments.params();
    let unreserve = [queue.clone(), numbers.clone()];
    let finish: Vec<_> = [queue, orders, numbers].into_iter().chain(rest).collect();
    // These are two transactions, so that the pool is not locked while the first waits for the disk.
    let finished =
        store.inner.connections.query_after((&sql.finish, &finish), &sql.unreserve, &unreserve).await;
    finished.map(drop).map_err(|failure| with_remedy(failure).error)
}
