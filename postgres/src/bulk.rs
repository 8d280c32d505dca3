//! Fast path for claiming a batch of keys.
//!
//! Most keys in a batch either have an outcome or are new. One read resolves the first kind, and one insert claims
//! the second. The SQL function `claim` handles all other cases. It is not used for everything, because a single
//! duplicate makes it process each key separately, at several times the cost.

use einmal::StoreErrorKind;
use einmal::claim::{ClaimAnswer, ClaimRequest};
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::error::CallError;
use crate::pool::Param;
use crate::record::{COLUMNS, Columns, encode_fingerprint, micros};
use crate::single_key::{Headroom, acquired};
use crate::store::{ASYNC_COMMIT, StoreInner};

/// Up to this many keys, a wrong guess that all are new costs the function `claim` less than a round trip.
const MAX_UNREAD: usize = 8;

/// Reads the existing records, and whether each is unexpired and has no conflicting fingerprint. The `get_byte` test
/// selects the fingerprint versions that may be comparable. `OFFSET` forces one index lookup per key.
const READ: &str = "SELECT i.place,
    t.expires_at > @@now() AND (t.print <> i.print AND (get_byte(t.print, 0) # get_byte(i.print, 0)) IN (@COMPARABLE_VERSIONS)) IS NOT TRUE, @COLUMNS
FROM unnest($1, $2) WITH ORDINALITY i (key, print, place), LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t";

/// The batch form of the single-key insert. It returns the fencing token and the number of inserted keys.
///
/// If any key is in an ordered group (`$8`) and another worker claimed one of the keys first, the statement fails,
/// because no claim may be held on the later keys of that key's group. Plain SQL can't raise an error, so the statement
/// casts a message to `bigint`. It appends `m.keys`, because the planner would evaluate the cast of a constant even if
/// its branch is not taken. The error undoes the inserts, and [`BulkClaims::insert`] leaves the batch to `claim`.
///
/// `$5` is the retention, `$6` is the lease, and `$7` is the time until which the capacity check is valid.
///
/// The keys are counted last, in the sequence. A count row would get slower with each update during a long transaction.
const INSERT: &str = "WITH new AS (
    INSERT INTO @@records AS t (
        generation, fence, first_at, expires_at, look_at, until, ended_fence,
        failures, interruptions, crashes, attempts, state, flags,
        ended_by, key, token, ended_token, print, data
    ) SELECT
        c.at, c.at, c.at, c.at + $5, c.at + $5, c.at + $6, NULL,
        0, 0, 0, 0, @STATE_RUNNING, i.flags,
        NULL, i.key, i.token, NULL, i.print, NULL
    FROM (SELECT (SELECT @@now())@COMMIT) c (at), unnest($1, $2, $3, $4) i (key, print, token, flags)
    WHERE c.at < $7
    ON CONFLICT DO NOTHING RETURNING t.fence
), made AS (
    SELECT min(fence) AS fence, count(*) AS keys FROM new HAVING count(*) > 0
)
SELECT CASE
    WHEN m.fence <= pg_sequence_last_value('@@barrier') THEN @@below_barrier()
    WHEN $8 AND m.keys < cardinality($1) THEN ('einmal: another worker claimed a key first, so the batch is claimed again: ' || m.keys)::bigint
    ELSE m.fence END, (SELECT count(nextval('@@made')) FROM generate_series(1, m.keys))
FROM made m";

#[derive(Debug)]
pub(crate) struct BulkClaims {
    read: String,
    insert: String,
}

/// The result of reading one key.
#[derive(Clone)]
pub(crate) enum Lookup {
    Absent,
    Outcome(ClaimAnswer),
    /// The key is in any other state, or was not read.
    Other,
}

fn keys_and_fingerprints(items: &[&ClaimRequest]) -> (Vec<Vec<u8>>, Vec<Option<Vec<u8>>>) {
    items
        .iter()
        .map(|item| (item.key.encode(), item.fingerprint.as_ref().and_then(encode_fingerprint)))
        .unzip()
}

impl BulkClaims {
    pub(crate) fn new(names: &Names, durable_claims: bool) -> Self {
        let insert = INSERT.replace("@COMMIT", if durable_claims { "" } else { ASYNC_COMMIT });
        let read = READ.replace("@COLUMNS", COLUMNS);
        Self { read: names.render(&read), insert: names.render(&insert) }
    }

    /// Looks up the records of `items`. A single item is left to the single-key path. Like that item, a few unordered
    /// ones are taken to be new until such a call has met a duplicate, which saves concurrent requests a round trip.
    pub(crate) async fn read(
        &self,
        store: &StoreInner,
        items: &[&ClaimRequest],
    ) -> Result<Vec<Lookup>, CallError> {
        if items.len() == 1 {
            return Ok(vec![Lookup::Other]);
        }
        let mut lookups = vec![Lookup::Absent; items.len()];
        let is_small = items.len() <= MAX_UNREAD && items.iter().all(|item| item.group.is_none());
        let guess = store.single_key.as_ref().filter(|_| is_small);
        if guess.is_some_and(|guess| !guess.expects_duplicate()) {
            return Ok(lookups);
        }
        let (keys, fingerprints) = keys_and_fingerprints(items);
        for row in store
            .connections
            .query(&self.read, &[(&keys, Type::BYTEA_ARRAY), (&fingerprints, Type::BYTEA_ARRAY)])
            .await?
        {
            let index = row.try_get::<_, i64>(0).ok().and_then(|index| usize::try_from(index - 1).ok());
            if let Some(found) = index.and_then(|index| lookups.get_mut(index)) {
                let columns = Columns::read(&row, 2).filter(|_| row.try_get(1).unwrap_or(false));
                *found = columns
                    .and_then(|columns| columns.final_response())
                    .map_or(Lookup::Other, Lookup::Outcome);
            }
        }
        if let Some(guess) = guess.filter(|_| lookups.iter().all(|found| matches!(found, Lookup::Absent))) {
            guess.expect_new();
        }
        Ok(lookups)
    }

    /// Claims keys that are taken to be absent. Returns `None` if the SQL function `claim` must decide. It recognizes any keys
    /// that were already inserted here by their claim tokens.
    pub(crate) async fn insert(
        &self,
        store: &StoreInner,
        items: &[&ClaimRequest],
    ) -> Result<Option<Vec<ClaimAnswer>>, CallError> {
        let (Some(single_key), [ClaimRequest { rules, .. }, _, ..]) = (&store.single_key, items) else {
            return Ok(None);
        };
        let Some(Headroom { until, by_scope: false }) = single_key.headroom(store).await? else {
            return Ok(None);
        };
        if items.iter().any(|item| item.rules != *rules) {
            return Ok(None);
        }
        let (keys, fingerprints) = keys_and_fingerprints(items);
        let (tokens, flags): (Vec<_>, Vec<_>) =
            items.iter().map(|item| (item.token.as_bytes().as_slice(), i16::from(item.started))).unzip();
        let params: [Param<'_>; 8] = [
            (&keys, Type::BYTEA_ARRAY),
            (&fingerprints, Type::BYTEA_ARRAY),
            (&tokens, Type::BYTEA_ARRAY),
            (&flags, Type::INT2_ARRAY),
            (&micros(rules.retention.max(rules.lease)), Type::INT8),
            (&micros(rules.lease), Type::INT8),
            (&until, Type::INT8),
            (&items.iter().any(|item| item.group.is_some()), Type::BOOL),
        ];
        match store.connections.query(&self.insert, &params).await {
            Ok(rows) => {
                let full_insert =
                    rows.first().filter(|row| row.try_get(1).ok() == i64::try_from(items.len()).ok());
                Ok(full_insert.and_then(|row| items.iter().map(|item| acquired(item, row)).collect()))
            }
            // This includes the failed cast.
            Err(failure) if failure.error.kind() == StoreErrorKind::Misuse => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}
