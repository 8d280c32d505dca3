//! The [`QueueStore`] implementation. Each method calls one of the SQL functions in `sql/queue` or `sql/additive`.

mod accept;
pub(crate) mod accept_new;
mod amend;
pub(crate) mod attach;
mod by_id;
mod by_number;
pub(crate) mod claim;
mod delay;
mod erase;
mod finish;
mod hand_over;
mod in_order;
mod listing;
mod pooled;
mod rows;
pub(crate) mod settle;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::claim::{Fence, Record, SettleAnswer, SettleRequest, Token};
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, Counts, EndDelayRequest, Entry, EntryId, EntryLocation,
    History, ListKind, Listed, MAX_NOTE, NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore,
    ShardAssignment, Take, TakenBatch, Verdict,
};
use einmal::{DedupKey, StoreError, StoreErrorKind};
use futures_util::future::BoxFuture;
use tokio_postgres::types::Type;
use tokio_postgres::{Row, Transaction};

use self::attach::AttachArguments;
use self::finish::FinishArguments;
use self::settle::WriteWithChanges;
use crate::config::PostgresConfig;
use crate::durability::preserve_commit_level;
use crate::error::{CallError, classify};
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::record::{fence_to_sql, micros};
use crate::schema::QUEUE_VERSION;
use crate::store::{PostgresStore, StoreInner, unexpected_response};

type Result<T> = std::result::Result<T, StoreError>;

/// The queue statistics. The function `queue_look` does not know about the members of pools.
const STATS: &str = "SELECT l.waiting, l.bytes, l.oldest, l.reasons, l.letters, l.dead_bytes, l.name,
        l.is_held OR chr(1) || l.name = ANY (ARRAY(SELECT h.queue FROM @@queue_holders h WHERE h.until > @@now()))
    FROM @@queue_look($1) l";

/// The queue statistics for a read-only role, without the privilege check of `queue_look`.
const STATS_READ_ONLY: &str =
    "SELECT s.waiting, s.bytes, s.oldest, s.reasons, s.letters, s.dead_bytes, n.queue,
        EXISTS (SELECT FROM @@queue_holders h WHERE h.queue IN (n.queue, chr(1) || n.queue) AND h.until > @@now())
    FROM (SELECT DISTINCT c.queue FROM @@queue_counts c) n, @@queue_state(n.queue, '{}') s
    WHERE s.waiting > 0 OR cardinality(s.reasons) > 0";

/// Returns a row if the role can use the objects of the additive migrations, which `queue_look` does not check.
const HAS_ADDITIVE_PRIVILEGES: &str = "SELECT WHERE has_function_privilege(to_regproc('@@queue_hand_over'), 'EXECUTE')
    AND (SELECT bool_and(has_table_privilege('@@queue_reserved', p)) FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) p)";

/// Makes the statistics of a queue that nobody holds count the delayed entries that are overdue by a minute, which the
/// schema's functions don't. The array keeps the planner's estimate low, so that no poll is compiled by the JIT.
fn with_overdue(stats: &str) -> String {
    format!(
        "WITH l (waiting, bytes, oldest, reasons, letters, dead_bytes, name, is_held) AS ({stats})
        SELECT l.waiting, l.bytes, greatest(l.oldest, d.age), l.reasons, l.letters, l.dead_bytes, l.name, l.is_held
        FROM l LEFT JOIN (
            SELECT q.name, (SELECT @@now()) - min(f.at) AS age
            FROM unnest(ARRAY(SELECT l.name FROM l WHERE l.waiting > 0 AND NOT l.is_held)) q (name),
                generate_series(0, 15) s,
                LATERAL (SELECT t.at FROM @@queue_delayed t WHERE t.queue = q.name AND t.shard = s ORDER BY t.at LIMIT 1) f
            GROUP BY q.name
        ) d ON d.name = l.name AND d.age >= 60000000"
    )
}

/// The queue's statements, with the schema and prefix substituted.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(crate) attach: attach::Statements,
    settle: settle::Statements,
    pooled: pooled::Statements,
    by_number: by_number::Statements,
    in_order: in_order::Statements,
    listing: listing::Statements,
    accept: String,
    accept_new: String,
    claim: String,
    amend: String,
    hand_over: String,
    end_delay: String,
    hold: String,
    release: String,
    /// The first half of a take, which makes due entries ready and blocks those whose ordering key is waiting.
    move_due: String,
    take: String,
    finish: String,
    note: String,
    dead_letter: String,
    stats: String,
    /// Present only if the configuration allows a read-only role.
    stats_read_only: Option<String>,
    remove_dead_letters: String,
}

impl Statements {
    pub(crate) fn new(config: &PostgresConfig) -> Self {
        let names = &config.names;
        let call = |function: &str, params: usize| {
            names.render(&format!("SELECT * FROM @@queue_{function}({})", placeholders(1, params)))
        };
        let write = |function: &str, params: usize| preserve_commit_level(&call(function, params));
        Self {
            attach: attach::Statements::new(names),
            settle: settle::Statements::new(names),
            pooled: pooled::Statements::new(names),
            by_number: by_number::Statements::new(names),
            in_order: in_order::Statements::new(names),
            listing: listing::Statements::new(names),
            accept: accept::statement(names),
            accept_new: accept_new::statement(names),
            claim: claim::statement(names, config.durable_claims),
            amend: amend::statement(names),
            hand_over: write("hand_over", 15),
            end_delay: delay::statement(names),
            hold: write("hold", 4) + " ORDER BY place",
            release: write("release", 3),
            move_due: write("move", 5),
            take: call("take", 6),
            finish: write("finish", 10),
            note: write("note", 3),
            dead_letter: write("bury", 8),
            stats: names.render(&with_overdue(STATS)),
            stats_read_only: config.allow_read_only.then(|| names.render(&with_overdue(STATS_READ_ONLY))),
            remove_dead_letters: write("unbury", 3),
        }
    }
}

/// Returns the placeholders from `$first` to `$last`, separated by commas.
fn placeholders(first: usize, last: usize) -> String {
    (first..=last).map(|n| format!("${n}")).collect::<Vec<_>>().join(", ")
}

/// The fix for a queue statement that lacks a privilege. It must not be given for a statement in a handler's
/// transaction, because the handler may have switched to a tenant's role, which could then read every tenant's payloads.
pub(crate) const GRANT_REMEDY: &str = "for the queue, GRANT the role SELECT, INSERT, UPDATE and DELETE on the tables \
    `queue_…`, USAGE on their schema, USAGE and UPDATE on their sequence, and EXECUTE on the schema's functions";

/// Appends [`GRANT_REMEDY`] if the role lacks a privilege.
pub(crate) fn with_remedy(failure: CallError) -> CallError {
    failure.with_remedy_if_denied(GRANT_REMEDY)
}

/// Checks that the pool of an [`Inbox`](crate::Inbox) can write to the queue, until the check passes once. Without
/// it, handlers would hit the error, and it would count as an attempt of their messages.
pub(crate) struct PoolCheck {
    pub(crate) run: Box<dyn Fn() -> BoxFuture<'static, Result<()>> + Send + Sync>,
    pub(crate) has_passed: AtomicBool,
}

impl fmt::Debug for PoolCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolCheck").field("has_passed", &self.has_passed).finish_non_exhaustive()
    }
}

/// Clamps a limit so that the server's sums cannot overflow.
fn clamp_limit(max: usize) -> i64 {
    i64::from(i32::try_from(max).unwrap_or(i32::MAX))
}

/// Converts a shard number. An out-of-range value becomes a number that matches no shard.
fn shard_number(shard: u32) -> i32 {
    i32::try_from(shard).unwrap_or(-1).min(1 << 16)
}

fn entry_numbers(numbers: &[u64]) -> Vec<i64> {
    numbers.iter().map(|number| number.cast_signed()).collect()
}

impl PostgresStore {
    /// Without these privileges, a worker would accept jobs and retries, and run none. It asks until they are granted.
    async fn check_additive_privileges(&self) -> Result<()> {
        let StoreInner { names, has_additive_privileges, .. } = &*self.inner;
        if has_additive_privileges.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.query_queue(&names.render(HAS_ADDITIVE_PRIVILEGES), &[]).await?.is_empty() {
            let problem = format!(
                "the role lacks a privilege on the table `queue_reserved` or the function `queue_hand_over`; {GRANT_REMEDY}"
            );
            return Err(StoreError::new(StoreErrorKind::Misuse, problem));
        }
        has_additive_privileges.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Adds queue entries to your own transaction, for a program that only produces messages. The entries are stored
    /// when you commit. Create them with [`Sender::close`](einmal::outbox::Sender::close).
    ///
    /// The transaction must be in this store's database, and may use any isolation level. Its commit waits for the
    /// disk even if `synchronous_commit` was off, and `remote_apply` is preserved. With sqlx or diesel, call
    /// [`attach`](einmal::TransactionalStore::attach) on an [`Inbox`](crate::Inbox) instead.
    ///
    /// With sqlx, the call is `inbox.attach(&mut tx, sender.close().into())`, on any transaction of the pool. With
    /// diesel, begin and commit the transaction through [`TxPool`](crate::TxPool). An idle relay finds the messages
    /// within about a second.
    ///
    /// ```no_run
    /// use einmal::outbox::{Message, Sender};
    /// use einmal_postgres::{PostgresStore, tokio_postgres::Client};
    ///
    /// // `sender` comes from `Idempotent::unique_sender`.
    /// async fn order(store: &PostgresStore, client: &mut Client, sender: Sender) -> anyhow::Result<()> {
    ///     let tx = client.transaction().await?;
    ///     tx.execute("INSERT INTO orders (cents) VALUES (250)", &[]).await?;
    ///     sender.send(Message::to("orders").json(&250)?)?;
    ///     store.push_in(&tx, sender.close()).await?;
    ///     Ok(tx.commit().await?)
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if the role lacks privileges on the queue's tables, or if the server fails. Roll the transaction back in
    /// that case.
    pub async fn push_in(&self, transaction: &Transaction<'_>, entries: Vec<Entry>) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let changes = QueueChanges::from(entries);
        let attach = AttachArguments::new([(1, &changes)]);
        let pushed = transaction.query_typed(&self.inner.queue.attach.any, &attach.params()).await;
        pushed.map(drop).map_err(|error| with_remedy(classify(error)).error)
    }

    async fn query_queue(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>> {
        self.inner.connections.query(sql, params).await.map_err(|failure| with_remedy(failure).error)
    }

    /// Removes dead letters, and returns how many. They go back into the queue if `resend` is set, and are otherwise
    /// discarded.
    async fn remove_dead_letters(&self, queue: &QueueName, numbers: &[u64], resend: bool) -> Result<u64> {
        let params: [Param<'_>; 3] = [
            (&queue.as_str(), Type::TEXT),
            (&entry_numbers(numbers), Type::INT8_ARRAY),
            (&resend, Type::BOOL),
        ];
        let rows = self.query_queue(&self.inner.queue.remove_dead_letters, &params).await?;
        rows.first().and_then(|row| rows::count(row, 0)).ok_or_else(unexpected_response)
    }
}

#[async_trait]
impl QueueStore for PostgresStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        let write = |(position, (request, changes))| WriteWithChanges { request, changes, position };
        GroupCommit::submit(
            &self.inner,
            |store| &store.writes_with_changes,
            requests.into_iter().enumerate().map(write).collect(),
        )
        .await
    }

    async fn push(&self, entries: Vec<Entry>) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let changes = QueueChanges::from(entries);
        let attach = AttachArguments::new([(1, &changes)]);
        let (sql, params) = attach.statement(&self.inner);
        self.query_queue(sql, &params).await.map(drop)
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        match accept_new::accept(&self.inner, &requests).await? {
            Some(accepted) => Ok(vec![accepted]),
            None => accept::accept(&self.inner, &requests).await,
        }
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        let (names, leases): (Vec<_>, Vec<_>) =
            queues.iter().map(|(queue, lease)| (queue.as_str(), micros(*lease))).unzip();
        let params: [Param<'_>; 4] = [
            (&QUEUE_VERSION, Type::INT4),
            (&holder.as_bytes().as_slice(), Type::BYTEA),
            (&names, Type::TEXT_ARRAY),
            (&leases, Type::INT8_ARRAY),
        ];
        let rows = self.query_queue(&self.inner.queue.hold, &params).await?;
        let assignments =
            queues.iter().zip(&rows).map(|((queue, _), row)| rows::shard_assignment(queue.clone(), row));
        assignments
            .collect::<Option<Vec<_>>>()
            .filter(|all| all.len() == queues.len())
            .ok_or_else(unexpected_response)
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Result<()> {
        let shards: Option<Vec<_>> = shards.map(|shards| shards.into_iter().map(shard_number).collect());
        let params: [Param<'_>; 3] = [
            (&holder.as_bytes().as_slice(), Type::BYTEA),
            (&queue.as_str(), Type::TEXT),
            (&shards, Type::INT4_ARRAY),
        ];
        self.query_queue(&self.inner.queue.release, &params).await.map(drop)
    }

    async fn take(&self, take: Take) -> Result<TakenBatch> {
        let (shards, fences): (Vec<_>, Vec<_>) =
            take.shards.iter().map(|shard| (shard_number(shard.number), fence_to_sql(shard.fence))).unzip();
        let bytes = i64::try_from(take.bytes).unwrap_or(i64::MAX);
        let params: [Param<'_>; 6] = [
            (&take.queue.as_str(), Type::TEXT),
            (&shards, Type::INT4_ARRAY),
            (&fences, Type::INT8_ARRAY),
            (&entry_numbers(&take.skip), Type::INT8_ARRAY),
            (&clamp_limit(take.limit), Type::INT8),
            (&bytes, Type::INT8),
        ];
        let sql = &self.inner.queue;
        let [move_due @ .., _] = &params;
        let taken = self.inner.connections.query_after((&sql.move_due, move_due), &sql.take, &params).await;
        rows::taken_batch(&taken.map_err(|failure| with_remedy(failure).error)?)
            .ok_or_else(unexpected_response)
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        if verdicts.is_empty() {
            return Ok(Vec::new());
        }
        let rows = self
            .query_queue(&self.inner.queue.finish, &FinishArguments::new(queue, &verdicts).params())
            .await?;
        let held_fences: Vec<Option<i64>> =
            rows.first().and_then(|row| row.try_get(0).ok()).ok_or_else(unexpected_response)?;
        let is_held = |(EntryLocation { shard, .. }, _): &(EntryLocation, Verdict)| {
            held_fences.get(shard.number as usize) == Some(&Some(fence_to_sql(shard.fence)))
        };
        Ok(verdicts.iter().map(is_held).collect())
    }

    async fn note(&self, id: EntryId, request: NoteRequest) -> Result<Option<Progress>> {
        let text = match &request {
            NoteRequest::Write(note) if note.len() > MAX_NOTE => {
                let problem =
                    format!("a note may have at most {MAX_NOTE} bytes, but this one has {}", note.len());
                return Err(StoreError::new(StoreErrorKind::Misuse, problem));
            }
            NoteRequest::Write(note) => Some(note.as_ref()),
            NoteRequest::Read | NoteRequest::Cancel => None,
        };
        let params: [Param<'_>; 3] = [
            (&id.as_bytes().as_slice(), Type::BYTEA),
            (&text, Type::BYTEA),
            (&(request == NoteRequest::Cancel), Type::BOOL),
        ];
        let rows = self.query_queue(&self.inner.queue.note, &params).await?;
        rows.first().map(|row| rows::progress(row).ok_or_else(unexpected_response)).transpose()
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        let params: [Param<'_>; 8] = [
            (&entry.queue.as_str(), Type::TEXT),
            (&entry.id.as_bytes().as_slice(), Type::BYTEA),
            (&entry.order.cast_signed(), Type::INT8),
            (&entry.body.as_ref(), Type::BYTEA),
            (&reason, Type::TEXT),
            (&i64::from(history.failures), Type::INT8),
            (&i64::from(history.postponed), Type::INT8),
            (&history.last_error.as_deref().map(str::as_bytes), Type::BYTEA),
        ];
        self.query_queue(&self.inner.queue.dead_letter, &params).await.map(drop)
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        let Statements { stats, stats_read_only, .. } = &self.inner.queue;
        let rows = match (
            self.inner.connections.query(stats, &[(&QUEUE_VERSION, Type::INT4)]).await,
            stats_read_only,
        ) {
            // The function has already checked the schema version, because it does that before the privileges.
            (Err(failure), Some(stats)) if failure.is_denied() => self.query_queue(stats, &[]).await?,
            (rows, _) => rows.map_err(|failure| with_remedy(failure).error)?,
        };
        let sequences = self.inner.connections.sequences.as_ref().filter(|_| stats_read_only.is_none());
        if let Some(problem) = sequences.and_then(|sequences| sequences.queue_problem()) {
            return Err(StoreError::new(StoreErrorKind::Misuse, problem));
        }
        if stats_read_only.is_none() {
            self.check_additive_privileges().await?;
        }
        if let Some(check) =
            self.pool_check.as_ref().filter(|check| !check.has_passed.load(Ordering::Relaxed))
        {
            (check.run)().await?;
            check.has_passed.store(true, Ordering::Relaxed);
        }
        let counts = |row: &Row| {
            rows::counts(QueueName::new(row.try_get::<_, &str>(6).ok()?).ok()?, row.try_get(7).ok()?, row)
        };
        let mut all = rows.iter().map(counts).collect::<Option<Vec<_>>>().ok_or_else(unexpected_response)?;
        all.sort_unstable_by(|one, other| one.queue.cmp(&other.queue));
        Ok(Counts::without_internal(all))
    }

    async fn list(
        &self,
        queue: &QueueName,
        kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        listing::page(self, queue, kind, after, limit).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        listing::waiting(self, queue, after, limit).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        by_number::numbers(self, queue, from).await
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        by_number::read(self, queue, &numbers).await
    }

    async fn __private_read_records(&self, keys: &[&DedupKey]) -> Result<Option<Vec<Option<Record>>>> {
        self.get_many(keys).await.map(Some)
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.remove_dead_letters(queue, &numbers, true).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.remove_dead_letters(queue, &numbers, false).await
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> Result<Counts> {
        pooled::join(self, worker, queue, lease).await
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        pooled::finish(self, queue, &verdicts).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        delay::end(self, &request).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        erase::erase_outcome(self, key, generation).await
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        amend::amend(self, &request).await
    }
}
