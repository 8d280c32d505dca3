//! The [`StepStore`] implementation.
//!
//! Steps are rows of the key-value table `queue_notes`, because a new logged table would stop the subscribers of a
//! publication. The queue reads that table only by entry IDs, which are shorter than the ID of any step.
//!
//! | column | contents, with big-endian numbers |
//! |---|---|
//! | `id` | [`PREFIX`], the encoded key, a zero byte, the name |
//! | `note` | the fencing token (8 bytes), the revision (4), the time (8), the value |

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use einmal::claim::{Claim, Fence, Refusal};
use einmal::store::Groups;
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use einmal::{DedupKey, StoreError, StoreErrorKind};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::Isolation;
use crate::batch::BatchItem;
use crate::config::PostgresConfig;
use crate::durability::COMMIT_LEVEL;
use crate::error::CallError;
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::queue::with_remedy;
use crate::record::{fence, fence_to_sql, micros, time};
use crate::store::{ASYNC_COMMIT, PostgresStore, StoreInner, unexpected_response};

const PREFIX: &[u8] = b"handler step:";

// The byte 255 starts no key and no name, so it ends their ranges.
const READ: &str =
    "SELECT n.id, n.note FROM @@queue_notes n WHERE n.id > $1 AND n.id < $1 || decode('ff', 'hex')";
const LIST: &str = "SELECT n.id FROM @@queue_notes n WHERE n.id > $1 || $2 AND n.id < $1 || decode('ff', 'hex') ORDER BY n.id LIMIT $3";

/// The SQL version of `check_claim` and `StepWrite::replaces`. The lock on the record excludes a takeover. It also
/// writes WAL, so that a retry that changes nothing still waits for the disk.
///
/// Above `READ COMMITTED`, renewals skip locked records. `$8` then renews the lease here, because a series of quick
/// steps could otherwise let it expire.
const WRITE: &str = "WITH asked AS MATERIALIZED (
    SELECT *, (SELECT @@now()) AS now, set_config('lock_timeout', '1s', true)
    FROM unnest($1, $2, $3, $4, $5, $6, $7) WITH ORDINALITY i (key, token, fence, generation, lease, id, note, position)
), checked AS MATERIALIZED (
    SELECT i.*, CASE
        WHEN t.key IS NULL OR t.generation <> i.generation
            OR t.expires_at <= i.now AND NOT (t.state <= @STATE_DEAD_LETTERING AND t.until > i.now) THEN 'superseded'
        WHEN t.state = @STATE_RUNNING AND t.token = i.token AND t.fence = i.fence THEN 'held'
        WHEN i.fence < t.fence THEN 'taken over'
        ELSE 'ended'
    END AS claim
    FROM asked i LEFT JOIN LATERAL (SELECT * FROM @@records r WHERE r.key = i.key FOR UPDATE) t ON true
), written AS (
    INSERT INTO @@queue_notes AS n
    SELECT c.id, false, overlay(c.note PLACING int8send(c.now) FROM 13) FROM checked c WHERE c.claim = 'held'
    ON CONFLICT (id) DO UPDATE SET note = excluded.note WHERE substr(n.note, 1, 12) < substr(excluded.note, 1, 12)
), renewed AS (
    UPDATE @@records t SET until = c.now + c.lease, expires_at = greatest(t.expires_at, c.now + c.lease)
    FROM checked c WHERE $8 AND c.claim = 'held' AND t.key = c.key AND t.key = ANY ($1)
)
SELECT c.claim, set_config('synchronous_commit', @LEVEL, true) FROM checked c ORDER BY c.position";

/// The lock makes the server check the fencing token again if a newer claim has just overwritten the step.
const REMOVE_ALL: &str = "WITH removed AS (
    DELETE FROM @@queue_notes d WHERE d.id = ANY (ARRAY(
        SELECT s.id FROM unnest($1, $2) i (start, fence), LATERAL (
            SELECT n.id FROM @@queue_notes n
            WHERE n.id > i.start AND n.id < i.start || decode('ff', 'hex') AND substr(n.note, 1, 8) <= int8send(i.fence)
            FOR UPDATE
        ) s
    ))
) SELECT set_config('lock_timeout', '1s', true)";

const REMOVE_ONE: &str = "WITH removed AS (
    DELETE FROM @@queue_notes n WHERE n.id = $1 AND substr(n.note, 1, 8) <= int8send($2)
) SELECT set_config('lock_timeout', '1s', true), set_config('synchronous_commit', @LEVEL, true)";

/// The statements for steps, and the writes that wait to be sent.
#[derive(Debug)]
pub(crate) struct StepCalls {
    pub(crate) writes: GroupCommit<ClaimedWrite>,
    has_access: AtomicBool,
    check_access: String,
    read: String,
    list: String,
    write: String,
    remove_all: String,
    remove_one: String,
}

impl StepCalls {
    pub(crate) fn new(config: &PostgresConfig, max_in_flight: usize) -> Self {
        let render = |sql: &str| config.names.render(&sql.replace("@LEVEL", COMMIT_LEVEL));
        let privileges = if config.allow_read_only { "{SELECT}" } else { "{SELECT,INSERT,UPDATE,DELETE}" };
        Self {
            writes: GroupCommit::new(max_in_flight),
            has_access: AtomicBool::new(false),
            check_access: render(&format!(
                "SELECT bool_and(has_table_privilege('@@queue_notes', p)) FROM unnest('{privileges}'::text[]) p"
            )),
            read: render(READ),
            list: render(LIST),
            write: render(WRITE),
            remove_all: render(REMOVE_ALL) + ASYNC_COMMIT,
            remove_one: render(REMOVE_ONE),
        }
    }
}

impl PostgresStore {
    /// Returns whether this role may use the table. An administrator can grant that while workers run.
    async fn has_step_access(&self) -> Result<bool, StoreError> {
        let StoreInner { steps, connections, .. } = &*self.inner;
        let has_access = steps.has_access.load(Relaxed)
            || connections.value(&steps.check_access).await.map_err(|failure| failure.error)?;
        steps.has_access.store(has_access, Relaxed);
        Ok(has_access)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StepStore for PostgresStore {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>, StoreError> {
        // A handler reads before its first effect, so a role that can't write must fail here.
        if !self.has_step_access().await? {
            let problem = self.inner.names.render(
                "steps need the table @@queue_notes, which this role may not use: GRANT it SELECT, INSERT, UPDATE \
                 and DELETE on the table",
            );
            return Err(StoreError::new(StoreErrorKind::Misuse, problem).with_key(key));
        }
        let start = row_id(key, "");
        let rows = self.rows(&self.inner.steps.read, &[(&start, Type::BYTEA)]).await?;
        let steps: Option<_> = rows.iter().map(|row| decode(row, &start)).collect();
        steps
            .ok_or_else(|| StoreError::new(StoreErrorKind::Undecodable, "a step can't be read").with_key(key))
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<Result<(), Refusal>, StoreError> {
        let writes = vec![ClaimedWrite { claim: claim.clone(), step }];
        let mut responses = GroupCommit::submit(&self.inner, |store| &store.steps.writes, writes).await;
        responses.pop().ok_or_else(unexpected_response)?
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<(), StoreError> {
        if keys.is_empty() || !self.has_step_access().await? {
            return Ok(());
        }
        let mut keys: Vec<_> =
            keys.iter().map(|(key, up_to)| (row_id(key, ""), fence_to_sql(*up_to))).collect();
        // Concurrent removals must lock in the same order.
        keys.sort_unstable();
        let (starts, fences): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
        let params: [Param<'_>; 2] = [(&starts, Type::BYTEA_ARRAY), (&fences, Type::INT8_ARRAY)];
        self.rows(&self.inner.steps.remove_all, &params).await.map(drop)
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<(), StoreError> {
        let params: [Param<'_>; 2] = [(&row_id(key, name), Type::BYTEA), (&fence_to_sql(up_to), Type::INT8)];
        self.rows(&self.inner.steps.remove_one, &params).await.map(drop)
    }

    /// Reads `limit` steps, which can belong to fewer keys.
    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage, StoreError> {
        if !self.has_step_access().await? {
            return Ok(StepPage::default());
        }
        let params: [Param<'_>; 3] = [
            (&PREFIX, Type::BYTEA),
            (&after.as_deref().unwrap_or_default(), Type::BYTEA),
            (&i64::try_from(limit.max(1)).unwrap_or(i64::MAX), Type::INT8),
        ];
        let rows = self.rows(&self.inner.steps.list, &params).await?;
        let mut keys: Vec<_> = rows.iter().filter_map(encoded_key).collect();
        keys.dedup();
        Ok(StepPage {
            // The byte 1 skips the remaining steps of the last key.
            next: keys.last().filter(|_| rows.len() >= limit).map(|key| [*key, &[1_u8][..]].concat().into()),
            keys: keys.into_iter().filter_map(DedupKey::decode).collect(),
        })
    }
}

fn row_id(key: &DedupKey, name: &str) -> Vec<u8> {
    [PREFIX, &key.encode(), &[0], name.as_bytes()].concat()
}

fn encoded_key(row: &Row) -> Option<&[u8]> {
    let id = row.try_get::<_, &[u8]>(0).ok()?.strip_prefix(PREFIX)?;
    id.get(..id.iter().rposition(|byte| *byte == 0)?)
}

fn decode(row: &Row, start: &[u8]) -> Option<StoredStep> {
    let id: &[u8] = row.try_get(0).ok()?;
    let mut note: &[u8] = row.try_get(1).ok()?;
    Some(StoredStep {
        name: std::str::from_utf8(id.strip_prefix(start)?).ok()?.to_owned(),
        fence: fence(note.try_get_i64().ok()?),
        revision: note.try_get_u32().ok()?,
        at: time(note.try_get_i64().ok()?),
        value: Bytes::copy_from_slice(note),
    })
}

/// A step, and the claim under which it is written.
pub(crate) struct ClaimedWrite {
    claim: Claim,
    step: StepWrite,
}

impl ClaimedWrite {
    /// Encodes the column `note`. The server fills in the time.
    fn note(&self) -> Vec<u8> {
        let fence = fence_to_sql(self.claim.fence);
        let revision = self.step.revision;
        [&fence.to_be_bytes()[..], &revision.to_be_bytes(), &[0; 8], &self.step.value].concat()
    }
}

impl BatchItem for ClaimedWrite {
    type Response = Result<(), Refusal>;

    fn key(&self) -> &DedupKey {
        &self.claim.key
    }

    fn group(&self) -> Option<u32> {
        None
    }

    fn set_group(&mut self, _group: u32) {}

    fn behind() -> Self::Response {
        Err(Refusal::Behind)
    }

    fn observe(&self, _groups: &mut Groups, _response: &Result<Self::Response, StoreError>) {}

    fn entry_bytes(&self) -> Option<usize> {
        Some(self.step.value.len())
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<Self::Response, StoreError>>, CallError> {
        let bytes = |column: fn(&Self) -> Vec<u8>| items.iter().copied().map(column).collect::<Vec<_>>();
        let numbers = |column: fn(&Self) -> i64| items.iter().copied().map(column).collect::<Vec<_>>();
        let params: [Param<'_>; 8] = [
            (&bytes(|item| item.claim.key.encode()), Type::BYTEA_ARRAY),
            (&bytes(|item| item.claim.token.as_bytes().to_vec()), Type::BYTEA_ARRAY),
            (&numbers(|item| fence_to_sql(item.claim.fence)), Type::INT8_ARRAY),
            (&numbers(|item| fence_to_sql(item.claim.generation)), Type::INT8_ARRAY),
            (&numbers(|item| micros(item.claim.rules.lease)), Type::INT8_ARRAY),
            (&bytes(|item| row_id(&item.claim.key, &item.step.name)), Type::BYTEA_ARRAY),
            (&bytes(Self::note), Type::BYTEA_ARRAY),
            (&(store.isolation != Isolation::ReadCommitted), Type::BOOL),
        ];
        let rows = store.connections.query(&store.steps.write, &params).await.map_err(|failure| {
            // If a privilege was revoked, the next handler must fail before its effect.
            store.steps.has_access.store(false, Relaxed);
            with_remedy(failure)
        })?;
        let response = |row: &Row| match row.try_get::<_, &str>(0) {
            Ok("held") => Ok(Ok(())),
            Ok("superseded") => Ok(Err(Refusal::Superseded)),
            Ok("taken over") => Ok(Err(Refusal::TakenOver)),
            Ok("ended") => Ok(Err(Refusal::AlreadyEnded)),
            _ => Err(unexpected_response()),
        };
        Ok(rows.iter().map(response).collect())
    }

    fn on_contention(&self, error: StoreError) -> Result<Self::Response, StoreError> {
        Err(error)
    }
}
