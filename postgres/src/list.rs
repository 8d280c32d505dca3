//! Paginated listing of records in primary key order.
//!
//! No index covers the state, so each call scans a bounded range of keys and filters it.

use einmal::claim::Record;
use einmal::store::{RecordPage, RecordQuery, State};
use einmal::{DedupKey, MessageId, Scope, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::config::Names;
use crate::pool::Param;
use crate::record::{COLUMNS, RECORD, TOO_LONG, record, time};
use crate::store::{PostgresStore, unexpected_response};

/// The number of rows that one call scans. Each row can cost a disk read.
const SCAN_ROWS: i64 = 5000;
/// The maximum number of scopes in which one call searches for an ID.
const MAX_SCOPES: usize = 500;
/// For a result longer than this, only the length is fetched.
const MAX_LISTED_RESULT: usize = 1024;

/// The indexes of the columns that follow the record's own.
const KEY: usize = 17;
const NOW: usize = 18;
const IS_LAST: usize = 19;

#[derive(Debug)]
pub(crate) struct Statements {
    scan: String,
    scopes: String,
    by_keys: String,
    pub(crate) now: String,
}

impl Statements {
    pub(crate) fn new(names: &Names) -> Self {
        let if_long = format!(
            "CASE WHEN t.state = @STATE_COMPLETED AND octet_length(t.data) > {MAX_LISTED_RESULT} THEN"
        );
        // The order of the replacements matters, because the condition also contains `t.data`.
        let columns = COLUMNS
            .replace("t.data", &format!("{if_long} int8send(octet_length(t.data)) ELSE t.data END"))
            .replace("t.flags", &format!("{if_long} t.flags | {TOO_LONG}::smallint ELSE t.flags END"));
        let now = "(SELECT now FROM clock)";
        let select = format!(
            "WITH clock AS MATERIALIZED (SELECT @@now() AS now) SELECT {columns}, {RECORD}, t.key, {now}"
        );
        let scope_after = |key: &str| {
            format!(
                "(SELECT substr(r.key, 1, 3 + get_byte(r.key, 1) * 256 + get_byte(r.key, 2)) \
                 FROM @@records r WHERE r.key > {key} ORDER BY r.key LIMIT 1)"
            )
        };
        Self {
            // The scan has a lower bound and a constant limit. With an upper bound or a parameter, the planner
            // expects few rows and may sort them all. The last row is always returned, as the cursor for the next
            // page.
            scan: names.render(&format!(
                "{select}, t.number = {SCAN_ROWS} FROM (\
                     SELECT r.*, row_number() OVER (ORDER BY r.key ROWS UNBOUNDED PRECEDING) AS number \
                     FROM @@records r WHERE r.key > $1 ORDER BY r.key LIMIT {SCAN_ROWS}\
                 ) t WHERE t.number = {SCAN_ROWS} OR (\
                     substr(t.key, 1, octet_length($2)) = $2 AND t.state = ANY($3) \
                     AND (t.state <> @STATE_RUNNING OR $4 IS NULL OR (t.until > {now}) = $4) \
                     AND (t.expires_at > {now} OR t.state <= @STATE_DEAD_LETTERING AND t.until > {now})\
                 ) ORDER BY t.key LIMIT $5"
            )),
            // One index lookup per scope. The encoded length of an ID never starts with the byte 255.
            scopes: names.render(&format!(
                "WITH RECURSIVE s (start) AS (SELECT {} UNION ALL SELECT {} FROM s WHERE s.start IS NOT NULL) \
                 SELECT start FROM s WHERE start IS NOT NULL LIMIT $2",
                scope_after("$1"),
                scope_after("s.start || decode('ff', 'hex')"),
            )),
            by_keys: names.render(&format!("{select} FROM @@records t WHERE t.key = ANY($1)")),
            now: names.render("SELECT @@now()"),
        }
    }
}

/// Returns the prefix of all encoded keys in `scope`, or an empty prefix for all scopes. The byte 1 is the version of
/// the encoding.
fn key_prefix(scope: Option<&Scope>) -> Vec<u8> {
    scope.map(|scope| [&[1], length_prefixed(scope.as_str()).as_slice()].concat()).unwrap_or_default()
}

/// Encodes one part of an [encoded key](DedupKey::encode).
fn length_prefixed(part: &str) -> Vec<u8> {
    [&u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes(), part.as_bytes()].concat()
}

/// Returns the values of the `state` column for `state`, and whether the lease of a running claim must be live or
/// expired.
const fn state_filter(state: Option<State>) -> (&'static [i16], Option<bool>) {
    match state {
        None => (&[0, 1, 2, 3, 4, 5], None),
        Some(State::InProgress) => (&[0], Some(true)),
        Some(State::Interrupted) => (&[0], Some(false)),
        Some(State::Released) => (&[2], None),
        Some(State::Owed) => (&[1, 3], None),
        Some(State::Completed) => (&[4], None),
        Some(State::Failed) => (&[5], None),
    }
}

fn matching_records(query: &RecordQuery, rows: &[Row]) -> Vec<(DedupKey, Record)> {
    let listed = |row: &Row| {
        let key = DedupKey::decode(row.try_get(KEY).ok()?)?;
        let record = record(row)?;
        query.matches(&key, &record, time(row.try_get(NOW).ok()?)).then_some((key, record))
    };
    rows.iter().filter_map(listed).collect()
}

impl PostgresStore {
    pub(crate) async fn page(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        match &query.id {
            Some(id) => self.page_by_id(query, id).await,
            None => self.page_by_scan(query).await,
        }
    }

    async fn page_by_scan(&self, query: &RecordQuery) -> Result<RecordPage, StoreError> {
        let start = key_prefix(query.scope.as_ref());
        let after = query.after.as_deref().unwrap_or(&start);
        let (states, is_live) = state_filter(query.state);
        let limit = i64::try_from(query.limit).unwrap_or(SCAN_ROWS).clamp(1, SCAN_ROWS);
        let params: [Param<'_>; 5] = [
            (&after, Type::BYTEA),
            (&start, Type::BYTEA),
            (&states, Type::INT2_ARRAY),
            (&is_live, Type::BOOL),
            (&limit, Type::INT8),
        ];
        let rows = self.rows(&self.inner.list_sql.scan, &params).await?;
        let mut next = None;
        if let Some(last) = rows.last() {
            let key: &[u8] = last.try_get(KEY).map_err(|_| unexpected_response())?;
            let is_truncated = last.try_get(IS_LAST).map_err(|_| unexpected_response())?
                || i64::try_from(rows.len()) == Ok(limit);
            next = (is_truncated && key.starts_with(&start)).then(|| key.to_vec().into());
        }
        Ok(RecordPage { records: matching_records(query, &rows), next })
    }

    /// Looks up an ID directly in each scope, so the cost does not depend on the number of records.
    async fn page_by_id(&self, query: &RecordQuery, id: &MessageId) -> Result<RecordPage, StoreError> {
        let mut starts = vec![key_prefix(query.scope.as_ref())];
        let mut next = None;
        if query.scope.is_none() {
            let after = query.after.as_deref().unwrap_or_default();
            let max = query.limit.clamp(1, MAX_SCOPES);
            let limit = i64::try_from(max).unwrap_or(1);
            let rows = self
                .rows(&self.inner.list_sql.scopes, &[(&after, Type::BYTEA), (&limit, Type::INT8)])
                .await?;
            starts = rows
                .iter()
                .map(|row| row.try_get(0))
                .collect::<Result<_, _>>()
                .map_err(|_| unexpected_response())?;
            let last = starts.last().filter(|_| starts.len() == max);
            next = last.map(|start| [start.as_slice(), &[u8::MAX]].concat().into());
        }
        let id = length_prefixed(id.as_str());
        let keys: Vec<_> = starts.iter().map(|start| [start.as_slice(), &id].concat()).collect();
        let rows = self.rows(&self.inner.list_sql.by_keys, &[(&keys, Type::BYTEA_ARRAY)]).await?;
        Ok(RecordPage { records: matching_records(query, &rows), next })
    }
}
