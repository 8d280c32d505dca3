//! Paginated listing of records and steps, by running `SCAN` on each primary in turn, and reading the server's time.
//! `SCAN` only matches names, so states are filtered here.

use bytes::{Buf, Bytes};
use einmal::claim::{Phase, Record};
use einmal::store::steps::StepPage;
use einmal::store::{RecordPage, RecordQuery};
use einmal::{DedupKey, Outcome, StoreError, StoreErrorKind, StoredResult, Timestamp};
use futures_util::future::{join_all, try_join_all};
use redis::cmd;

use crate::batch::{self, Observed, StoreResult};
use crate::client::Client;
use crate::client::error::CallError;

/// The `COUNT` argument of one `SCAN`.
const SCAN_COUNT: usize = 500;
/// The maximum number of `SCAN`s for one page.
const MAX_SCANS: usize = 16;
/// For a result longer than this, a page contains only the length.
const MAX_LISTED_RESULT: usize = 1024;

/// The position at which a page starts.
#[derive(Default)]
struct PageCursor {
    /// A checksum of the primaries' addresses.
    primaries_checksum: u16,
    primary_index: u16,
    cursor: u64,
}

impl PageCursor {
    /// Returns the position after the previous page, given the addresses of the current primaries.
    fn resume(after: Option<&[u8]>, addresses: &[String]) -> StoreResult<Self> {
        let invalid_cursor =
            || StoreError::new(StoreErrorKind::Misuse, "`after` is not from a page of this store");
        let position = after.map(|after| Self::read(after).ok_or_else(invalid_cursor)).transpose()?;
        let primaries_checksum = crc16::State::<crc16::XMODEM>::calculate(addresses.join(" ").as_bytes());
        // A `SCAN` cursor is only valid on the server that issued it, so the listing restarts after a failover.
        Ok(position
            .filter(|position| position.primaries_checksum == primaries_checksum)
            .unwrap_or(Self { primaries_checksum, ..Self::default() }))
    }

    fn read(mut bytes: &[u8]) -> Option<Self> {
        let primaries_checksum = bytes.try_get_u16().ok()?;
        let primary_index = bytes.try_get_u16().ok()?;
        let cursor = bytes.try_get_u64().ok()?;
        bytes.is_empty().then_some(Self { primaries_checksum, primary_index, cursor })
    }

    fn bytes(&self) -> Bytes {
        [
            &self.primaries_checksum.to_be_bytes()[..],
            &self.primary_index.to_be_bytes(),
            &self.cursor.to_be_bytes(),
        ]
        .concat()
        .into()
    }
}

pub(crate) async fn page(client: &Client, query: &RecordQuery) -> StoreResult<RecordPage> {
    if let (Some(scope), Some(id)) = (&query.scope, &query.id) {
        let found = matching_records(client, query, vec![DedupKey::new(scope.clone(), id.clone())]).await?;
        return Ok(RecordPage { records: durable_records(client, found).await?, next: None });
    }
    let links = client.links_to_primaries().await.map_err(CallError::into_error)?;
    let addresses: Vec<_> = links.iter().map(|link| link.endpoint.to_string()).collect();
    let mut position = PageCursor::resume(query.after.as_deref(), &addresses)?;

    let pattern = client.keys.scan_pattern(query);
    let limit = query.limit.max(1);
    let is_unfiltered = query.scope.is_none() && query.id.is_none() && query.state.is_none();
    let mut count = if is_unfiltered { limit.min(SCAN_COUNT) } else { SCAN_COUNT };
    let mut records = Vec::new();
    for _ in 0..MAX_SCANS {
        let Some(link) = links.get(usize::from(position.primary_index)).filter(|_| records.len() < limit)
        else {
            break;
        };
        let scan =
            cmd("SCAN").arg(position.cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(count).clone();
        let (cursor, names): (u64, Vec<Vec<u8>>) =
            link.command(&scan, false).await.map_err(CallError::into_error)?;
        let keys = names.iter().filter_map(|name| client.keys.parse_record_name(name)).collect();
        let found = matching_records(client, query, keys).await?;
        if found.len() > limit && count > limit {
            // A page cannot end in the middle of a `SCAN` reply, so repeat this `SCAN` with a smaller count.
            count = (count * limit / found.len()).min(count / 2).max(limit);
            continue;
        }
        records.extend(durable_records(client, found).await?);
        position.cursor = cursor;
        position.primary_index += u16::from(cursor == 0);
    }
    Ok(RecordPage {
        records,
        next: (usize::from(position.primary_index) < links.len()).then(|| position.bytes()),
    })
}

/// Lists the keys that have steps in a store with `Placement::ById`.
pub(crate) async fn keys_with_steps(
    client: &Client,
    after: Option<&[u8]>,
    limit: usize,
) -> StoreResult<StepPage> {
    let links = client.links_to_primaries().await.map_err(CallError::into_error)?;
    let addresses: Vec<_> = links.iter().map(|link| link.endpoint.to_string()).collect();
    let mut position = PageCursor::resume(after, &addresses)?;
    let pattern = client.keys.named("steps:*");
    let mut keys = Vec::new();
    for _ in 0..MAX_SCANS {
        let Some(link) = links.get(usize::from(position.primary_index)).filter(|_| keys.len() < limit) else {
            break;
        };
        let scan =
            cmd("SCAN").arg(position.cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(SCAN_COUNT).clone();
        let (cursor, names): (u64, Vec<Vec<u8>>) =
            link.command(&scan, false).await.map_err(CallError::into_error)?;
        keys.extend(names.iter().filter_map(|name| client.keys.parse_steps_name(name)));
        position.cursor = cursor;
        position.primary_index += u16::from(cursor == 0);
    }
    Ok(StepPage { keys, next: (usize::from(position.primary_index) < links.len()).then(|| position.bytes()) })
}

async fn matching_records(
    client: &Client,
    query: &RecordQuery,
    keys: Vec<DedupKey>,
) -> StoreResult<Vec<(DedupKey, Observed)>> {
    let all = join_all(keys.iter().map(|key| batch::read_one(client, key))).await;
    let mut matching_records = Vec::new();
    for (key, found) in keys.into_iter().zip(all) {
        let found = match found {
            Err(error) if error.kind() == StoreErrorKind::Undecodable => continue,
            found => found?,
        };
        if found.record.as_ref().is_some_and(|record| query.matches(&key, record, found.now)) {
            matching_records.push((key, found));
        }
    }
    Ok(matching_records)
}

/// Waits until the records are durable. Like `get`, a listing never shows an outcome before that.
async fn durable_records(
    client: &Client,
    found: Vec<(DedupKey, Observed)>,
) -> StoreResult<Vec<(DedupKey, Record)>> {
    try_join_all(found.iter().map(|(key, found)| found.ensure_durable(client, key))).await?;
    Ok(found.into_iter().filter_map(|(key, found)| Some((key, truncate_result(found.record?)))).collect())
}

fn truncate_result(mut record: Record) -> Record {
    if let Phase::Completed(Outcome { result, .. }) = &mut record.phase
        && let Some(bytes) = result.bytes()
    {
        *result = StoredResult::within(Some(bytes.clone()), MAX_LISTED_RESULT);
    }
    record
}

/// Returns the server's time. In a Cluster each primary has its own clock, and this always reads the same one.
pub(crate) async fn time(client: &Client) -> StoreResult<Timestamp> {
    let time = client.command::<(u64, u64)>(&client.keys.named(""), &cmd("TIME")).await;
    let (seconds, micros) = time.map_err(CallError::into_error)?;
    Ok(Timestamp::from_micros(seconds.saturating_mul(1_000_000).saturating_add(micros)))
}
