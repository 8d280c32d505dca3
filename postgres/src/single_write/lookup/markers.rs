//! The part of a lookup that stores this worker's markers and reads those of other workers.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use einmal::Scope;
use einmal::claim::Token;
use einmal::store::single_write::{Lookup, Marker};
use tokio_postgres::types::Type;

use crate::pool::Param;

/// Wraps the statement that reads the keys. The server runs the insert last, because nothing refers to its result.
pub(super) const EXCHANGE: &str = "WITH own AS (
    SELECT * FROM unnest($2, $3, $4, $5, $6, $7, $8)
        WITH ORDINALITY o (scope, source, partition, worker, sequence, first_offset, last_offset, place)
), stored AS (
    INSERT INTO @@markers AS m SELECT first_offset, last_offset, sequence, @@now(), partition, scope, source, worker FROM own
    ON CONFLICT (scope, source, partition, worker) DO UPDATE SET first_offset = excluded.first_offset,
        last_offset = excluded.last_offset, sequence = excluded.sequence, written_at = excluded.written_at
    WHERE m.sequence < excluded.sequence
)
@READ
UNION ALL SELECT -o.place, m.first_offset, m.last_offset, NULL, @NO_RECORD FROM own o, LATERAL (
    SELECT * FROM @@markers m
    WHERE m.scope = o.scope AND m.source = o.source AND m.partition = o.partition AND m.worker <> o.worker OFFSET 0
) m";

/// Markers write no WAL, but a read that prunes a page does, and the commit would then wait for the disk. The worker's
/// other lookups wait for its marker, so they need a longer lock timeout.
pub(super) const SETTINGS: &str =
    "set_config('lock_timeout', '5s', true) || set_config('synchronous_commit', 'off', true)";

/// Retains the markers of each partition's last eight workers, for 30 days.
pub(super) const PRUNE: &str = "DELETE FROM @@markers WHERE ctid = ANY (ARRAY(
    SELECT m.ctid FROM @@markers m WHERE m.ctid = ANY (ARRAY(
        SELECT r.row_id FROM (
            SELECT ctid AS row_id, written_at,
                row_number() OVER (PARTITION BY scope, source, partition ORDER BY written_at DESC) AS rank
            FROM @@markers
        ) r WHERE r.rank > 8 OR r.written_at < (SELECT @@now()) - 30 * 86400000000
    )) FOR UPDATE SKIP LOCKED
))";

/// The markers of one lookup.
pub(super) struct WorkerMarkers {
    scope: Scope,
    worker: Token,
    sequence: i64,
    markers: Vec<Marker>,
}

/// The primary key of a marker's row: its scope, source, partition and worker.
type RowKey<'a> = (&'a [u8], &'a [u8], i32, &'a [u8]);

impl WorkerMarkers {
    pub(super) fn new(lookup: &Lookup<'_>) -> Self {
        let sequence = i64::try_from(lookup.sequence).unwrap_or(i64::MAX);
        Self {
            scope: lookup.scope.clone(),
            worker: lookup.worker,
            sequence,
            markers: lookup.markers.to_vec(),
        }
    }

    fn row_key<'a>(&'a self, marker: &'a Marker) -> RowKey<'a> {
        (self.scope.as_str().as_bytes(), marker.source.as_bytes(), marker.partition, self.worker.as_bytes())
    }
}

/// The parameters of [`EXCHANGE`].
#[derive(Default)]
pub(super) struct MarkerArguments<'a> {
    row_keys: Vec<RowKey<'a>>,
    scopes: Vec<&'a [u8]>,
    sources: Vec<&'a [u8]>,
    partitions: Vec<i32>,
    workers: Vec<&'a [u8]>,
    sequences: Vec<i64>,
    first_offsets: Vec<i64>,
    last_offsets: Vec<i64>,
}

impl<'a> MarkerArguments<'a> {
    /// Takes the latest marker for each row. The rows are sorted, so that two statements cannot deadlock.
    pub(super) fn new(lookups: impl Iterator<Item = &'a WorkerMarkers>) -> Self {
        let mut rows = Vec::new();
        for own in lookups {
            rows.extend(
                own.markers.iter().map(|marker| (own.row_key(marker), own.sequence, &marker.offsets)),
            );
        }
        rows.sort_unstable_by_key(|(key, sequence, _)| (*key, Reverse(*sequence)));
        rows.dedup_by_key(|(key, ..)| *key);
        let mut all = Self::default();
        for (key @ (scope, source, partition, worker), sequence, offsets) in rows {
            all.row_keys.push(key);
            all.scopes.push(scope);
            all.sources.push(source);
            all.partitions.push(partition);
            all.workers.push(worker);
            all.sequences.push(sequence);
            all.first_offsets.push(*offsets.start());
            all.last_offsets.push(*offsets.end());
        }
        all
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.row_keys.is_empty()
    }

    pub(super) fn params<'p>(&'p self, keys: Param<'p>) -> [Param<'p>; 8] {
        [
            keys,
            (&self.scopes, Type::BYTEA_ARRAY),
            (&self.sources, Type::BYTEA_ARRAY),
            (&self.partitions, Type::INT4_ARRAY),
            (&self.workers, Type::BYTEA_ARRAY),
            (&self.sequences, Type::INT8_ARRAY),
            (&self.first_offsets, Type::INT8_ARRAY),
            (&self.last_offsets, Type::INT8_ARRAY),
        ]
    }

    /// Selects the markers that concern one lookup. Each of `others` has the index of the row that it was read for.
    pub(super) fn others_for(
        &self,
        own: &WorkerMarkers,
        others: &[(usize, RangeInclusive<i64>)],
    ) -> Vec<Marker> {
        let select = |(index, offsets): &(usize, RangeInclusive<i64>)| {
            let key = self.row_keys.get(*index)?;
            let marker = own.markers.iter().find(|marker| own.row_key(marker) == *key)?;
            Some(Marker { offsets: offsets.clone(), ..marker.clone() })
        };
        others.iter().filter_map(select).collect()
    }
}
