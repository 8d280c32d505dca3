//! The [`InOrderQueue`] implementation, through the SQL functions in `sql/additive/queue_in_order.sql`.

use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Token;
use einmal::store::queue::{
    BlockedKeysPage, EntryId, FirstEntry, Handover, HandoverResponse, InOrderQueue, Listed, QueueName, Take,
    TakenBatch, Wake,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::{
    Result, by_id, by_number, clamp_limit, entry_numbers, hand_over, placeholders, pooled, rows, with_remedy,
};
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::pool::Param;
use crate::store::{PostgresStore, unexpected_response};

/// The most keys that one transaction wakes, because it delays failures in their shards.
const MAX_WOKEN: usize = 1000;
/// Above this number, the blocked keys are estimated.
const MAX_COUNTED: i64 = 100_000;
/// The `until` of a prioritized key. Due keys are taken in the order of `until`, which therefore also encodes their rank:
///
/// | `until` | keys |
/// |---|---|
/// | Up to three quarters of the current time | Backlogs, which have half of their time, and take turns with the retries. |
/// | This value | Prioritized retries. |
/// | The real time at which they became due | All other retries. |
///
/// Other releases take these keys too, so the value must stay.
const PRIORITY_TIME: &str = "@@now() / 8 * 7";
/// Gives those of the keys that are due retries the [`PRIORITY_TIME`]. It waits for no lock.
const PRIORITIZE: &str = "UPDATE @@queue_waits t SET until = {priority_time} WHERE t.ctid = ANY (ARRAY(
    SELECT w.spot FROM unnest($2) k, LATERAL (
        SELECT e.ctid AS spot, e.until FROM @@queue_waits e WHERE e.queue = $1 AND e.ordering = k
        OFFSET 0 FOR UPDATE SKIP LOCKED
    ) w WHERE w.until BETWEEN {priority_time} AND @@now()
))";
/// Selects for each queue the time until its next entry is due, or NULL. It reads only the first row of each index
/// range.
const NEXT_DUE: &str = "SELECT least(
    (SELECT 0 FROM @@queue_ready t WHERE t.queue = q.name ORDER BY t.shard, t.number LIMIT 1),
    (SELECT min(least(
        (SELECT t.at FROM @@queue_delayed t WHERE t.queue = q.name AND t.shard = s ORDER BY t.at LIMIT 1),
        (SELECT t.until FROM @@queue_waits t WHERE t.queue = q.name AND t.shard = s AND t.until >= 0 ORDER BY t.until LIMIT 1)
    )) FROM generate_series(0, 15) s)
) - (SELECT @@now()) FROM unnest($1) WITH ORDINALITY q (name, position) ORDER BY q.position";

#[derive(Debug)]
pub(super) struct Statements {
    reserve: String,
    move_blocked: String,
    keys: String,
    count: String,
    next_due: String,
    pub(super) next_with_id: String,
    prioritize: String,
    wake: String,
    wake_soonest: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        let call = |function: &str, params: usize| {
            names.render(&format!("SELECT * FROM @@queue_order_{function}({})", placeholders(1, params)))
        };
        Self {
            reserve: call("reserve", 6),
            move_blocked: call("move", 2),
            keys: call("keys", 3),
            count: call("count", 2),
            next_due: names.render(NEXT_DUE),
            next_with_id: by_id::statement(names),
            prioritize: names.render(&PRIORITIZE.replace("{priority_time}", PRIORITY_TIME)),
            wake: preserve_commit_level(&call("wake", 3)),
            wake_soonest: preserve_commit_level(&call("wake_soonest", 3)),
        }
    }
}

fn first_count(rows: &[Row]) -> Result<u64> {
    rows.first().and_then(|row| rows::count(row, 0)).ok_or_else(unexpected_response)
}

impl PostgresStore {
    async fn wake_keys(&self, queue: &QueueName, orders: &[u64], with_postponed: bool) -> Result<u64> {
        let mut woken = 0;
        for orders in orders.chunks(MAX_WOKEN) {
            let params: [Param<'_>; 3] = [
                (&queue.as_str(), Type::TEXT),
                (&entry_numbers(orders), Type::INT8_ARRAY),
                (&with_postponed, Type::BOOL),
            ];
            woken += first_count(&self.query_queue(&self.inner.queue.in_order.wake, &params).await?)?;
        }
        Ok(woken)
    }

    async fn wake_soonest(&self, queue: &QueueName, limit: u64) -> Result<u64> {
        let mut woken = 0;
        let mut resume = Some(0_i64);
        while let Some(earliest) = resume.filter(|_| woken < limit) {
            let count = (limit - woken).min(MAX_WOKEN as u64).cast_signed();
            let params: [Param<'_>; 3] =
                [(&queue.as_str(), Type::TEXT), (&earliest, Type::INT8), (&count, Type::INT8)];
            let rows = self.query_queue(&self.inner.queue.in_order.wake_soonest, &params).await?;
            woken += first_count(&rows)?;
            resume = rows.first().and_then(|row| row.try_get(1).ok());
        }
        Ok(woken)
    }
}

#[async_trait]
impl InOrderQueue for PostgresStore {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        hand_over::hand_over(self, &requests).await
    }

    async fn take_in_order(&self, worker: Token, take: Take) -> Result<TakenBatch> {
        let sql = &self.inner.queue.in_order;
        let arguments = pooled::TakeArguments::new(&worker, &take);
        let mut reserve = arguments.reserve_params().to_vec();
        reserve.push((&false, Type::BOOL));
        let mut reserved = arguments.reserve(self, &sql.reserve, &reserve).await?;
        if let Some(to_move) = reserved.first().and_then(|row| row.try_get::<_, i64>(3).ok()) {
            let params: [Param<'_>; 2] = [(&take.queue.as_str(), Type::TEXT), (&to_move, Type::INT8)];
            reserve.pop();
            reserve.push((&true, Type::BOOL));
            let again =
                self.inner.connections.query_after((&sql.move_blocked, &params), &sql.reserve, &reserve);
            reserved = again.await.map_err(|failure| with_remedy(failure).error)?;
        }
        arguments.read(self, &reserved).await
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        // The cursor is the first key of its page.
        let lowest = after.map_or(i64::MIN, u64::cast_signed);
        let limit = limit.max(1);
        let params: [Param<'_>; 3] =
            [(&queue.as_str(), Type::TEXT), (&lowest, Type::INT8), (&(clamp_limit(limit) + 1), Type::INT8)];
        let rows = self.query_queue(&self.inner.queue.in_order.keys, &params).await?;
        let keys: Vec<i64> =
            rows.first().and_then(|row| row.try_get(0).ok()).ok_or_else(unexpected_response)?;
        let mut keys = keys.into_iter().map(i64::cast_unsigned);
        Ok(BlockedKeysPage { orders: keys.by_ref().take(limit).collect(), next: keys.next() })
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        by_number::first_entries(self, queue, &orders).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        let params: [Param<'_>; 2] = [(&queue.as_str(), Type::TEXT), (&MAX_COUNTED, Type::INT8)];
        first_count(&self.query_queue(&self.inner.queue.in_order.count, &params).await?)
    }

    async fn __private_next_due(&self, queues: &[QueueName]) -> Result<Vec<Duration>> {
        let names: Vec<_> = queues.iter().map(QueueName::as_str).collect();
        let rows =
            self.query_queue(&self.inner.queue.in_order.next_due, &[(&names, Type::TEXT_ARRAY)]).await?;
        let due_in =
            |row: &Row| Some(row.try_get::<_, Option<i64>>(0).ok()?.map_or(Duration::MAX, rows::duration));
        rows.iter().map(due_in).collect::<Option<_>>().ok_or_else(unexpected_response)
    }

    async fn __private_next_with_id(
        &self,
        queue: &QueueName,
        id: EntryId,
        after: u64,
    ) -> Result<Option<(Listed, Duration)>> {
        by_id::next(self, queue, id, after).await
    }

    async fn prioritize(&self, queue: &QueueName, orders: Vec<u64>) -> Result<()> {
        let params: [Param<'_>; 2] =
            [(&queue.as_str(), Type::TEXT), (&entry_numbers(&orders), Type::INT8_ARRAY)];
        self.query_queue(&self.inner.queue.in_order.prioritize, &params).await.map(drop)
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        match keys {
            Wake::Soonest(limit) => self.wake_soonest(queue, limit as u64).await,
            Wake::Failed(orders) => self.wake_keys(queue, &orders, false).await,
            Wake::Keys(orders) => self.wake_keys(queue, &orders, true).await,
        }
    }
}
