//! Claims the keys of queue entries, and reads their cancellations in the same statement.
//!
//! An accepted entry has a released record, which the fast paths for new keys and duplicates both miss.

use std::sync::Arc;

use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::store::Groups;
use einmal::store::queue::EntryId;
use einmal::{DedupKey, StoreError};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::with_remedy;
use crate::batch::BatchItem;
use crate::claim::decode_response;
use crate::config::Names;
use crate::error::{CallError, Cause};
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::record::{COLUMNS, count_to_sql, encode_fingerprint, micros};
use crate::store::{ASYNC_COMMIT, StoreInner};

/// Claims each released record that is due, was never interrupted, and has attempts left. It begins with the columns of
/// the function `claim`, and returns no row for any other key. `= ANY` keeps the plan on the index, in the keys' order.
const CLAIM: &str = "UPDATE @@records t SET
    fence = greatest(c.at, @@gone() + 1, t.fence + 1), state = @STATE_RUNNING, flags = i.flags, token = i.token,
    until = c.at + i.lease, expires_at = c.at + i.retention, look_at = least(t.look_at, c.at + i.retention)
FROM (SELECT (SELECT @@now())@COMMIT) c (at), unnest($1, $2, $3, $4, $5, $6, $7, $8)
    WITH ORDINALITY i (key, print, token, flags, lease, retention, max_failures, entry, place)
WHERE t.key = ANY ($1) AND t.key = i.key AND t.state = @STATE_RELEASED AND t.until <= c.at AND t.expires_at > c.at
    AND t.interruptions = 0 AND t.failures < i.max_failures AND t.print IS NOT DISTINCT FROM i.print
RETURNING i.place, c.at, @COLUMNS, (SELECT n.cancel FROM @@queue_notes n WHERE n.id = i.entry) IS NOT TRUE AS is_uncancelled";

/// The response to a claim, and whether its entry is known not to be cancelled.
type Response = (ClaimAnswer, bool);

pub(super) fn statement(names: &Names, durable_claims: bool) -> String {
    let commit = if durable_claims { "" } else { ASYNC_COMMIT };
    names.render(&CLAIM.replace("@COLUMNS", COLUMNS).replace("@COMMIT", commit))
}

/// The claim of an entry's key. It is in no ordered group.
pub(crate) struct EntryClaim {
    request: ClaimRequest,
    entry: EntryId,
}

/// Returns `None` for an ordered group, which only the function `claim` can stop, and behind a pooler.
pub(crate) async fn claim(
    store: &Arc<StoreInner>,
    requests: &[ClaimRequest],
    entries: &[EntryId],
) -> Option<Vec<Result<Response, StoreError>>> {
    let has_order = requests.len() > 1 && requests.iter().any(|request| request.group.is_some());
    if has_order || !store.has_session_state() {
        return None;
    }
    let items = requests.iter().zip(entries).map(|(request, &entry)| EntryClaim {
        request: ClaimRequest { group: None, ..request.clone() },
        entry,
    });
    Some(GroupCommit::submit(store, |store| &store.entry_claims, items.collect()).await)
}

impl BatchItem for EntryClaim {
    type Response = Response;

    fn key(&self) -> &DedupKey {
        &self.request.key
    }

    fn group(&self) -> Option<u32> {
        None
    }

    fn set_group(&mut self, _: u32) {}

    fn behind() -> Response {
        (ClaimAnswer::Behind, false)
    }

    fn observe(&self, _: &mut Groups, _: &Result<Response, StoreError>) {}

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<Response, StoreError>>, CallError> {
        let claimed = claim_released(store, items).await?;
        let others = items.iter().zip(&claimed).filter(|(_, claimed)| claimed.is_none());
        let others = Vec::from_iter(others.map(|(item, _)| &item.request));
        let decided =
            if others.is_empty() { Ok(Vec::new()) } else { ClaimRequest::send(store, &others).await };
        let mut decided = match decided {
            Ok(decided) => decided.into_iter(),
            // Each item is sent again, and `claim` then recognizes the granted ones by their tokens.
            Err(failure) if failure.cause == Cause::Contended => return Err(failure),
            Err(failure) => vec![Err(failure.error); others.len()].into_iter(),
        };
        let response = |claimed: Option<Response>| match claimed {
            Some(claimed) => Some(Ok(claimed)),
            None => Some(decided.next()?.map(|response| (response, false))),
        };
        Ok(claimed.into_iter().map_while(response).collect())
    }

    fn on_contention(&self, error: StoreError) -> Result<Response, StoreError> {
        self.request.on_contention(error).map(|response| (response, false))
    }
}

/// Returns the response of each item that [`CLAIM`] has claimed.
async fn claim_released(
    store: &StoreInner,
    items: &[&EntryClaim],
) -> Result<Vec<Option<Response>>, CallError> {
    let requests = || items.iter().map(|item| &item.request);
    let keys = Vec::from_iter(requests().map(|request| request.key.encode()));
    let fingerprints =
        Vec::from_iter(requests().map(|request| request.fingerprint.as_ref().and_then(encode_fingerprint)));
    let tokens = Vec::from_iter(requests().map(|request| request.token.as_bytes().as_slice()));
    let flags = Vec::from_iter(requests().map(|request| i16::from(request.started)));
    let leases = Vec::from_iter(requests().map(|request| micros(request.rules.lease)));
    let retentions =
        Vec::from_iter(requests().map(|request| micros(request.rules.retention.max(request.rules.lease))));
    let max_failures = Vec::from_iter(requests().map(|request| count_to_sql(request.rules.max_failures)));
    let entries = Vec::from_iter(items.iter().map(|item| item.entry.as_bytes().as_slice()));
    let params: [Param<'_>; 8] = [
        (&keys, Type::BYTEA_ARRAY),
        (&fingerprints, Type::BYTEA_ARRAY),
        (&tokens, Type::BYTEA_ARRAY),
        (&flags, Type::INT2_ARRAY),
        (&leases, Type::INT8_ARRAY),
        (&retentions, Type::INT8_ARRAY),
        (&max_failures, Type::INT4_ARRAY),
        (&entries, Type::BYTEA_ARRAY),
    ];
    let rows = store.connections.query(&store.queue.claim, &params).await.map_err(with_remedy)?;
    let mut claimed = vec![None; items.len()];
    for (index, response) in rows.iter().filter_map(|row| decode(items, row)) {
        if let Some(slot) = claimed.get_mut(index) {
            *slot = Some(response);
        }
    }
    Ok(claimed)
}

fn decode(items: &[&EntryClaim], row: &Row) -> Option<(usize, Response)> {
    let index = usize::try_from(row.try_get::<_, i64>(0).ok()? - 1).ok()?;
    let acquired = decode_response(&items.get(index)?.request, 0, row)?;
    Some((index, (acquired, row.try_get("is_uncancelled").ok()?)))
}
