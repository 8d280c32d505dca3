//! The keys of a batch are done or new as a rule. One read answers the first kind, and one insert claims the second.
//!
//! The function `claim` decides the rest. With one repeat in a batch it would look at each key by itself, at several times
//! the cost.

use einmal::StoreErrorKind;
use einmal::claim::{ClaimAnswer, ClaimRequest};
use tokio_postgres::types::Type;

use crate::single_key::{Headroom, acquired};
use crate::config::Names;
use crate::error::CallError;
use crate::pool::Param;
use crate::record::{COLUMNS, Columns, micros, encode_fingerprint};
use crate::store::{StoreInner, ASYNC_COMMIT};

/// The records that are there, and whether they can answer. `OFFSET` keeps it a look into the index for each key.
const READ: &str = "SELECT i.place,
    t.expires_at > @@now() AND (t.print <> i.print AND (get_byte(t.print, 0) # get_byte(i.print, 0)) IN (0, 32, 160)) IS NOT TRUE, @COLUMNS
FROM unnest($1, $2) WITH ORDINALITY i (key, print, place), LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t";

/// As `NEW` of a key that comes alone. Returns their fence and how many were inserted. Where they are in order (`$8`) and another
/// was quicker at one, it fails: no claim may be held behind that one.
const INSERT: &str = "WITH new AS (
    INSERT INTO @@records AS t SELECT
        c.at, c.at, c.at, c.at + $5, c.at + $5, c.at + $6, NULL, 0, 0, 0, 0, 0, i.flags, NULL, i.key, i.token, NULL, i.print, NULL
    FROM (SELECT (SELECT @@now())@COMMIT) c (at), unnest($1, $2, $3, $4) i (key, print, token, flags)
    WHERE c.at < $7
    ON CONFLICT DO NOTHING RETURNING t.fence
), made AS (
    SELECT min(fence) AS fence, count(*) AS keys FROM new HAVING count(*) > 0
), counted AS (
    INSERT INTO @@counts AS c SELECT '', @@shard(), m.keys FROM made m
    ON CONFLICT (scope, shard) DO UPDATE SET keys = c.keys + excluded.keys
)
SELECT CASE
    WHEN m.fence <= pg_sequence_last_value('@@barrier') THEN @@below_barrier()
    WHEN $8 AND m.keys < cardinality($1) THEN ('einmal: another worker was quicker, claimed anew: ' || m.keys)::bigint
    ELSE m.fence END, m.keys
FROM made m";

#[derive(Debug)]
pub(crate) struct BulkClaims {
    read: String,
    insert: String,
}

/// What a read has found of a key.
#[derive(Clone)]
pub(crate) enum Lookup {
    Absent,
    Outcome(ClaimAnswer),
    /// Anything else, or it was not looked for.
    Other,
}

fn keys_and_fingerprints(items: &[&ClaimRequest]) -> (Vec<Vec<u8>>, Vec<Option<Vec<u8>>>) {
    items.iter().map(|item| (item.key.encode(), item.fingerprint.as_ref().and_then(encode_fingerprint))).unzip()
}

impl BulkClaims {
    pub(crate) fn new(names: &Names, durable_claims: bool) -> Self {
        let insert = INSERT.replace("@COMMIT", if durable_claims { "" } else { ASYNC_COMMIT });
        Self { read: names.render(&READ.replace("@COLUMNS", COLUMNS)), insert: names.render(&insert) }
    }

    pub(crate) async fn read(&self, store: &StoreInner, items: &[&ClaimRequest]) -> Result<Vec<Lookup>, CallError> {
        if items.len() == 1 {
            return Ok(vec![Lookup::Other]);
        }
        let (mut all, (keys, fingerprints)) = (vec![Lookup::Absent; items.len()], keys_and_fingerprints(items));
        for row in store
            .connections
            .query(&self.read, &[(&keys, Type::BYTEA_ARRAY), (&fingerprints, Type::BYTEA_ARRAY)])
            .await?
        {
            let index = row.try_get::<_, i64>(0).ok().and_then(|index| usize::try_from(index - 1).ok());
            if let Some(found) = index.and_then(|index| all.get_mut(index)) {
                let columns = Columns::read(&row, 2).filter(|_| row.try_get(1).unwrap_or(false));
                *found = columns.and_then(|columns| columns.ended()).map_or(Lookup::Other, Lookup::Outcome);
            }
        }
        Ok(all)
    }

    /// `None` when it is for `claim` to decide. That knows by their tokens those that were inserted here.
    pub(crate) async fn insert(
        &self,
        store: &StoreInner,
        items: &[&ClaimRequest],
    ) -> Result<Option<Vec<ClaimAnswer>>, CallError> {
        let (Some(single_key), [ClaimRequest { rules, .. }, _, ..]) = (&store.single_key, items) else {
            return Ok(None);
        };
        let Some(Headroom { until, by_scope: false }) = single_key.headroom(store).await? else { return Ok(None) };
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
                let all = rows.first().filter(|row| row.try_get(1).ok() == i64::try_from(items.len()).ok());
                Ok(all.and_then(|row| items.iter().map(|item| acquired(item, row)).collect()))
            }
            Err(failure) if failure.error.kind() == StoreErrorKind::Misuse => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}
