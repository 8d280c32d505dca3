//! Lists of records: `SCAN` on one primary after the other. It knows names only, so states are told apart here.

use bytes::{Buf, Bytes};
use einmal::claim::{Phase, Record};
use einmal::store::{RecordPage, RecordQuery};
use einmal::{DedupKey, Outcome, StoreError, StoreErrorKind, StoredResult, Timestamp};
use futures_util::future::{join_all, try_join_all};
use redis::cmd;

use crate::client::Client;
use crate::client::trouble::Trouble;
use crate::scripts::GET;
use crate::verbs::{self, Answer, Found};

/// How many names a `SCAN` looks at, and how many of those a call makes.
const COUNT: usize = 500;
const SCANS: usize = 16;
/// Of a longer result a page has only the length.
const LONG: usize = 1024;

/// Where a page begins.
#[derive(Default)]
struct Place {
    /// A checksum of the primaries' addresses.
    servers: u16,
    server: u16,
    cursor: u64,
}

impl Place {
    fn read(mut bytes: &[u8]) -> Option<Self> {
        let (servers, server) = (bytes.try_get_u16().ok()?, bytes.try_get_u16().ok()?);
        Some(Self { servers, server, cursor: bytes.try_get_u64().ok()? }).filter(|_| bytes.is_empty())
    }

    fn bytes(&self) -> Bytes {
        [&self.servers.to_be_bytes()[..], &self.server.to_be_bytes(), &self.cursor.to_be_bytes()]
            .concat()
            .into()
    }
}

pub(crate) async fn page(client: &Client, query: &RecordQuery) -> Answer<RecordPage> {
    if let (Some(scope), Some(id)) = (&query.scope, &query.id) {
        let found = asked_for(client, query, vec![DedupKey::new(scope.clone(), id.clone())]).await?;
        return Ok(RecordPage { records: vouched(client, found).await?, next: None });
    }
    let no_place = || StoreError::new(StoreErrorKind::Misuse, "`after` is not from a page of this store");
    let place = query.after.as_deref().map(|after| Place::read(after).ok_or_else(no_place)).transpose()?;
    let links = client.all().await.map_err(Trouble::into_error)?;
    let addresses: Vec<_> = links.iter().map(|link| link.place.to_string()).collect();
    let servers = crc16::State::<crc16::XMODEM>::calculate(addresses.join(" ").as_bytes());
    // A cursor means nothing to another server: after a failover the list begins again.
    let mut place =
        place.filter(|place| place.servers == servers).unwrap_or(Place { servers, ..Place::default() });

    let (pattern, limit) = (client.keys.records_like(query), query.limit.max(1));
    let is_of_all = query.scope.is_none() && query.id.is_none() && query.state.is_none();
    let (mut count, mut records) = (if is_of_all { limit.min(COUNT) } else { COUNT }, Vec::new());
    for _ in 0..SCANS {
        let Some(link) = links.get(usize::from(place.server)).filter(|_| records.len() < limit) else {
            break;
        };
        let scan = cmd("SCAN").arg(place.cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(count).clone();
        let (cursor, names): (u64, Vec<Vec<u8>>) =
            link.command(&scan, false).await.map_err(Trouble::into_error)?;
        let keys = names.iter().filter_map(|name| client.keys.of_record(name)).collect();
        let found = asked_for(client, query, keys).await?;
        if found.len() > limit && count > limit {
            // A page can't end within an answer: the same again, in smaller steps.
            count = (count * limit / found.len()).min(count / 2).max(limit);
            continue;
        }
        records.extend(vouched(client, found).await?);
        place.cursor = cursor;
        place.server += u16::from(cursor == 0);
    }
    Ok(RecordPage { records, next: (usize::from(place.server) < links.len()).then(|| place.bytes()) })
}

async fn asked_for(
    client: &Client,
    query: &RecordQuery,
    keys: Vec<DedupKey>,
) -> Answer<Vec<(DedupKey, Found)>> {
    let all = join_all(keys.iter().map(|key| verbs::one(client, &GET, key, Vec::new(), false))).await;
    let mut asked_for = Vec::new();
    for (key, found) in keys.into_iter().zip(all) {
        let found = match found {
            Err(error) if error.kind() == StoreErrorKind::Undecodable => continue,
            found => found?,
        };
        if found.record.as_ref().is_some_and(|record| query.matches(&key, record, found.now)) {
            asked_for.push((key, found));
        }
    }
    Ok(asked_for)
}

/// As `get`, a list shows no outcome before that is durable.
async fn vouched(client: &Client, found: Vec<(DedupKey, Found)>) -> Answer<Vec<(DedupKey, Record)>> {
    try_join_all(found.iter().map(|(key, found)| found.vouch(client, key))).await?;
    Ok(found.into_iter().filter_map(|(key, found)| Some((key, short(found.record?)))).collect())
}

fn short(mut record: Record) -> Record {
    if let Phase::Completed(Outcome { result, .. }) = &mut record.phase
        && let Some(bytes) = result.bytes()
    {
        *result = StoredResult::within(Some(bytes.clone()), LONG);
    }
    record
}

/// In a Cluster each primary has a clock of its own. This is one of them, and the same each time.
pub(crate) async fn time(client: &Client) -> Answer<Timestamp> {
    let time = client.command::<(u64, u64)>(&client.keys.named(""), &cmd("TIME")).await;
    let (seconds, micros) = time.map_err(Trouble::into_error)?;
    Ok(Timestamp::from_micros(seconds.saturating_mul(1_000_000).saturating_add(micros)))
}
