//! The lookup: one statement reads the keys, the server's time and other workers' markers, and stores this worker's
//! markers. Concurrent lookups share a statement. It relies on no session state, so it also works behind a pooler.

mod markers;
mod readiness;

use std::sync::Arc;

use einmal::claim::ClaimAnswer;
use einmal::store::Groups;
use einmal::store::single_write::{Found, Lookup, LookupResponse};
use einmal::{DedupKey, Fingerprint, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::markers::{MarkerArguments, WorkerMarkers};
use self::readiness::ReadinessCheck;
use crate::batch::BatchItem;
use crate::config::Names;
use crate::error::{CallError, Cause};
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::record::{COLUMNS, Columns, fence, time};
use crate::store::{StoreInner, unexpected_response};

/// The first column identifies a row. A positive number is the position of a key that has a record, and a negative one
/// that of a marker. Row zero has the time and the barrier. `OFFSET` forces one index lookup per key.
const READ: &str = "SELECT i.place, t.expires_at, NULL::int8, NULL::text, t.print, @COLUMNS
FROM unnest($1) WITH ORDINALITY i (key, place), LATERAL (SELECT * FROM @@records r WHERE r.key = i.key OFFSET 0) t
UNION ALL SELECT 0, @@now(), pg_sequence_last_value('@@barrier'), @SETTINGS, @NO_RECORD";

const GRANT_REMEDY: &str = "GRANT this role SELECT, INSERT, UPDATE and DELETE on all tables of the store, including \
    `markers`; `einmal doctor` prints the statements";

/// The indexes of a record's fingerprint, and of the first of its [`COLUMNS`].
const FINGERPRINT: usize = 4;
const RECORD: usize = 5;

/// The statements and the state of a store's lookups.
#[derive(Debug)]
pub(crate) struct Lookups {
    keys_only: String,
    with_markers: String,
    pub(super) readiness: ReadinessCheck,
    calls: GroupCommit<Queued>,
}

impl Lookups {
    pub(crate) fn new(names: &Names, max_in_flight: usize) -> Self {
        let no_record = format!("NULL{}", ", NULL".repeat(COLUMNS.split(',').count()));
        let render = |sql: &str, settings: &str| {
            let sql = sql.replace("@SETTINGS", settings);
            names.render(&sql.replace("@COLUMNS", COLUMNS).replace("@NO_RECORD", &no_record))
        };
        Self {
            keys_only: render(READ, "NULL"),
            with_markers: render(&markers::EXCHANGE.replace("@READ", READ), markers::SETTINGS),
            readiness: ReadinessCheck::new(names),
            calls: GroupCommit::new(max_in_flight),
        }
    }

    pub(crate) async fn wait_idle(&self) {
        self.calls.wait_idle().await;
    }
}

/// An owned [`Lookup`], with encoded keys.
struct Request {
    keys: Vec<(Vec<u8>, Option<Fingerprint>)>,
    markers: WorkerMarkers,
}

/// A whole lookup as one item of a group commit. It locks no record, so any of its keys can represent it.
struct Queued(DedupKey, Request);

pub(crate) async fn look_up(
    store: &Arc<StoreInner>,
    lookup: Lookup<'_>,
) -> Result<LookupResponse, StoreError> {
    let keys = lookup.requests.iter().map(|request| (request.key.encode(), request.fingerprint)).collect();
    let request = Request { keys, markers: WorkerMarkers::new(&lookup) };
    let response = if let Some(first) = lookup.requests.first() {
        let items = vec![Queued(first.key.clone(), request)];
        GroupCommit::submit(store, |store| &store.lookups.calls, items).await.pop().transpose()?.flatten()
    } else {
        Box::pin(read(store, &[&request])).await.map_err(|failure| failure.error)?.pop()
    };
    response.ok_or_else(unexpected_response)
}

impl BatchItem for Queued {
    type Response = Option<LookupResponse>;

    fn key(&self) -> &DedupKey {
        &self.0
    }

    fn group(&self) -> Option<u32> {
        None
    }

    fn set_group(&mut self, _: u32) {}

    fn behind() -> Self::Response {
        None
    }

    fn observe(&self, _: &mut Groups, _: &Result<Self::Response, StoreError>) {}

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<Self::Response, StoreError>>, CallError> {
        let requests: Vec<_> = items.iter().map(|item| &item.1).collect();
        Ok(read(store, &requests).await?.into_iter().map(|response| Ok(Some(response))).collect())
    }

    fn on_contention(&self, error: StoreError) -> Result<Self::Response, StoreError> {
        Err(error)
    }
}

async fn read(store: &StoreInner, requests: &[&Request]) -> Result<Vec<LookupResponse>, CallError> {
    let Lookups { keys_only, with_markers, readiness, .. } = &store.lookups;
    let keys: Vec<_> = requests.iter().flat_map(|request| &request.keys).map(|(key, _)| key).collect();
    let keys: Param<'_> = (&keys, Type::BYTEA_ARRAY);
    let is_ready = readiness.is_ready(store).await?;
    let markers = MarkerArguments::new(requests.iter().map(|request| &request.markers));
    let rows = if is_ready && !markers.is_empty() {
        let rows = store.connections.query(with_markers, &markers.params(keys)).await;
        rows.map_err(|failure| failure.with_remedy_if_denied(GRANT_REMEDY))?
    } else {
        store.connections.query(keys_only, &[keys]).await?
    };
    if is_ready {
        store.monitor.fill_factor.allow_dense_pages();
    }
    decode(requests, &markers, &rows, is_ready).ok_or_else(|| CallError {
        error: unexpected_response(),
        cause: Cause::Refused,
        source: None,
    })
}

fn decode(
    requests: &[&Request],
    markers: &MarkerArguments<'_>,
    rows: &[Row],
    is_ready: bool,
) -> Option<Vec<LookupResponse>> {
    let mut records = vec![None; requests.iter().map(|request| request.keys.len()).sum()];
    let mut clock = None;
    let mut others = Vec::new();
    for row in rows {
        let place: i64 = row.try_get(0).ok()?;
        let index = usize::try_from(place.unsigned_abs()).ok()?.saturating_sub(1);
        let numbers = || Some((row.try_get::<_, i64>(1).ok()?, row.try_get::<_, i64>(2).ok()?));
        match place {
            1.. => *records.get_mut(index)? = Some(row),
            0 => clock = numbers(),
            _ => others.push(numbers().map(|(first, last)| (index, first..=last))?),
        }
    }
    let (now, barrier) = clock?;
    // The barrier is ahead if the clock went back, or if the schema counts keys per scope.
    let absent = if is_ready && now > barrier { Found::Absent } else { Found::Other };
    let mut records = records.into_iter();
    let response = |request: &&Request| {
        let found = request.keys.iter().zip(records.by_ref()).map(|((_, fingerprint), row)| match row {
            Some(row) => outcome(row, fingerprint.as_ref(), now).map_or(Found::Other, Found::Outcome),
            None => absent.clone(),
        });
        let markers = markers.others_for(&request.markers, &others);
        LookupResponse { found: found.collect(), fence: fence(now), now: time(now), markers }
    };
    Some(requests.iter().map(response).collect())
}

/// Returns the record's outcome, unless it has expired or its fingerprint conflicts.
fn outcome(row: &Row, requested: Option<&Fingerprint>, now: i64) -> Option<ClaimAnswer> {
    if let (Some(stored), Some(requested)) = (row.try_get::<_, Option<&[u8]>>(FINGERPRINT).ok()?, requested)
        && postcard::from_bytes::<Fingerprint>(stored).ok()?.conflicts_with(requested)
    {
        return None;
    }
    let expires_at: i64 = row.try_get(1).ok()?;
    Columns::read(row, RECORD).filter(|_| expires_at > now)?.final_response()
}
