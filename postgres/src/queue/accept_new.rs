//! Lets concurrent calls that accept one request each, such as those of webhooks, share one statement and one commit.
//!
//! The shared statement only accepts new keys, and waits for a lock no longer than its session allows, which is 100 ms.
//! Each caller that it leaves undecided repeats its request [alone](super::accept), where it can delay or fail no other.
//!
//! Invariant: A locked or refused request does not affect those that share its call.
//! Tested by `request_that_shares_a_call_fails_and_waits_alone`.

use std::sync::Arc;

use einmal::store::Groups;
use einmal::store::queue::{AcceptAnswer, AcceptRequest, UNTIL_OUTCOME};
use einmal::{DedupKey, StoreError};
use tokio_postgres::types::Type;

use super::attach::AttachArguments;
use crate::batch::BatchItem;
use crate::config::Names;
use crate::durability::COMMIT_LEVEL;
use crate::error::CallError;
use crate::group_commit::GroupCommit;
use crate::pool::Param;
use crate::record::{encode_fingerprint, fence, micros};
use crate::single_key::Headroom;
use crate::store::StoreInner;

/// Does what `queue_accept` does for the keys `$1` that have no record, and returns whether each had none. Like the
/// [bulk claim](crate::bulk), it inserts only until the capacity check expires at `$9`, and counts the keys last.
///
/// `$3` to `$7` are the entries, and `$8` is the retention. `queue_attach` overwrites the commit level, so it is called
/// in the argument that follows that.
const ACCEPT: &str = "WITH new AS (
    INSERT INTO @@records AS t (
        generation, fence, first_at, expires_at, look_at, until,
        failures, interruptions, crashes, attempts, state, flags, key, print
    ) SELECT
        c.at, c.at, c.at, c.at + $8, c.at + $8, c.at,
        0, 0, 0, 0, @STATE_RELEASED, 0, i.key, i.print
    FROM (SELECT (SELECT @@now())) c (at), unnest($1, $2) i (key, print)
    WHERE c.at < $9 ORDER BY i.key
    ON CONFLICT DO NOTHING RETURNING t.key, t.fence
), made AS (
    SELECT min(fence) AS fence, array_agg(key) AS keys FROM new HAVING count(*) > 0
), accepted AS (
    SELECT m.fence, ARRAY(SELECT key = ANY (m.keys) FROM unnest($1) key) AS is_new, cardinality(m.keys) AS keys FROM made m
), notes AS (
    INSERT INTO @@queue_notes SELECT i.id, false, '' FROM accepted a, unnest($4, a.is_new) i (id, is_new) WHERE i.is_new
    ON CONFLICT (id) DO UPDATE SET cancel = false, note = '' RETURNING 1
)
SELECT CASE WHEN a.fence > pg_sequence_last_value('@@barrier') THEN a.fence ELSE @@below_barrier() END, a.is_new,
    (SELECT count(*) FROM notes),
    set_config('synchronous_commit', @LEVEL, @@queue_attach($3, $4, $5, $6, $7, $10, '{}', '{}', '{}', '{}', a.is_new, true)),
    (SELECT count(nextval('@@made')) FROM generate_series(1, a.keys))
FROM accepted a";

pub(super) fn statement(names: &Names) -> String {
    names.render(&ACCEPT.replace("@LEVEL", COMMIT_LEVEL))
}

/// A request whose key is expected to be new.
pub(crate) struct NewRequest(AcceptRequest);

/// Returns `None` if the caller must make a call of its own.
pub(super) async fn accept(
    store: &Arc<StoreInner>,
    requests: &[AcceptRequest],
) -> Result<Option<AcceptAnswer>, StoreError> {
    let [request @ AcceptRequest { failed_in: None, .. }] = requests else { return Ok(None) };
    if !store.has_session_state() {
        return Ok(None);
    }
    let items = vec![NewRequest(request.clone())];
    GroupCommit::submit(store, |store| &store.new_requests, items).await.pop().unwrap_or(Ok(None))
}

impl BatchItem for NewRequest {
    type Response = Option<AcceptAnswer>;

    fn key(&self) -> &DedupKey {
        &self.0.key
    }

    /// One group that never stops keeps the entries in the order of their arrival. The statement sorts the keys itself.
    fn group(&self) -> Option<u32> {
        Some(0)
    }

    fn set_group(&mut self, _: u32) {}

    fn behind() -> Self::Response {
        None
    }

    fn observe(&self, _: &mut Groups, _: &Result<Self::Response, StoreError>) {}

    fn entry_bytes(&self) -> Option<usize> {
        Some(self.0.entry.body.len())
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<Self::Response, StoreError>>, CallError> {
        let mut responses = match insert(store, items).await {
            Ok(responses) => responses,
            Err(failure) if failure.is_refusal() => Vec::new(),
            Err(failure) => return Err(failure),
        };
        responses.resize(items.len(), None);
        Ok(responses.into_iter().map(Ok).collect())
    }

    fn on_contention(&self, _: StoreError) -> Result<Self::Response, StoreError> {
        Ok(None)
    }
}

/// Returns no responses if nothing was accepted.
async fn insert(store: &StoreInner, items: &[&NewRequest]) -> Result<Vec<Option<AcceptAnswer>>, CallError> {
    let Some(single_key) = &store.single_key else { return Ok(Vec::new()) };
    let Some(Headroom { until, by_scope: false }) = single_key.headroom(store).await? else {
        return Ok(Vec::new());
    };
    let keys = Vec::from_iter(items.iter().map(|item| item.0.key.encode()));
    let fingerprints =
        Vec::from_iter(items.iter().map(|item| item.0.fingerprint.as_ref().and_then(encode_fingerprint)));
    let mut entries = AttachArguments::default();
    (1..).zip(items).for_each(|(owner, item)| entries.add(owner, &item.0.entry));
    let [queues, ids, orders, delays, bodies, owners, ..] = entries.params();
    let params: [Param<'_>; 10] = [
        (&keys, Type::BYTEA_ARRAY),
        (&fingerprints, Type::BYTEA_ARRAY),
        queues,
        ids,
        orders,
        delays,
        bodies,
        (&micros(UNTIL_OUTCOME), Type::INT8),
        (&until, Type::INT8),
        owners,
    ];
    let rows = store.connections.query(&store.queue.accept_new, &params).await?;
    let decoded = rows.first().and_then(|row| Some((row.try_get(0).ok()?, row.try_get(1).ok()?)));
    let (generation, are_new): (i64, Vec<bool>) = decoded.unwrap_or_default();
    Ok(are_new.into_iter().map(|is_new| is_new.then(|| AcceptAnswer::Accepted(fence(generation)))).collect())
}
