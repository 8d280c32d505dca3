//! Sends claims and writes in as few calls as possible, and interprets the replies.
//!
//! The keys of one call must be in the same Cluster hash slot. Items in the same group, such as the messages of one
//! partition, must be processed in order: see [`Groups`].
//!
//! A script returns the record that it found. The response is then computed from that record by
//! `einmal::claim::state`.

use std::collections::{BTreeMap, HashMap};

use einmal::claim::state::{self, Change};
use einmal::claim::{Fence, Phase, Record, Refusal, SettleAnswer, SettleRequest, Standing};
use einmal::store::Groups;
use einmal::store::queue::UNTIL_OUTCOME;
use einmal::{DedupKey, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::join_all;
use redis::Value;

use crate::client::error::CallError;
use crate::client::{Call, Client, MAX_KEYS, Reply};
use crate::record::{self, CallId};
use crate::scripts::{ENSURE_DURABLE, SETTLE, Script};

pub(crate) type StoreResult<T> = Result<T, StoreError>;

/// The record that a script found at a key, and whether the script replaced it.
pub(crate) struct Observed {
    pub(crate) record: Option<Record>,
    pub(crate) is_written: bool,
    pub(crate) now: Timestamp,
    /// Everything that the server wrote before this time, in microseconds, is known to be durable.
    durable_before: u64,
}

impl Observed {
    /// Returns the lowest fencing token that the script could have assigned.
    pub(crate) const fn fence(&self) -> Fence {
        Fence::new(self.now.as_micros())
    }

    /// Returns the response that `einmal::claim::state` computed, provided that the script agreed on whether to
    /// write.
    pub(crate) fn verify_change<T>(&self, key: &DedupKey, (change, response): (Change, T)) -> StoreResult<T> {
        match (change != Change::Keep) == self.is_written {
            true => Ok(response),
            false => Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the script in Redis made a decision that contradicts Einmal's state machine",
            )
            .with_key(key)),
        }
    }

    /// Returns `(is_outcome, generation)` if the record is an outcome or an accepted job that may not be durable yet.
    fn unconfirmed(&self) -> Option<(bool, Fence)> {
        let record = self.record.as_ref()?;
        let (written_at, is_outcome) = match &record.phase {
            Phase::Completed(outcome) => (outcome.at, true),
            Phase::Failed(failed) => (failed.at, true),
            // An accepted record has no write time, so it is computed from the expiry.
            _ if record.is_accepted() => {
                let written = record.expires_at.since(Timestamp::MIN.after(UNTIL_OUTCOME));
                (Timestamp::MIN.after(written), false)
            }
            _ => return None,
        };
        (written_at.as_micros() >= self.durable_before).then_some((is_outcome, record.generation))
    }

    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed().is_some()
    }

    /// Waits until the record is durable. No caller may learn of an outcome or an acceptance before that.
    pub(crate) async fn ensure_durable(&self, client: &Client, key: &DedupKey) -> StoreResult<()> {
        let Some((is_outcome, generation)) = self.unconfirmed() else { return Ok(()) };
        let argument =
            [&record::NO_GROUP[..], &[is_outcome.into()], &generation.get().to_be_bytes()].concat();
        match call_one(client, &ENSURE_DURABLE, key, argument, true).await?.is_written {
            true => Ok(()),
            false => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "the record was lost before it was durable")
                    .with_key(key))
            }
        }
    }
}

/// A script's result for one key.
pub(crate) enum KeyResult {
    Observed(Observed),
    /// The key was skipped, because an earlier key of its group could not proceed.
    Behind,
    /// The record was completed on the fast path, so the script returned no previous record.
    CompletedOnFastPath,
}

impl KeyResult {
    /// Returns the observed record, for a script that has no other kind of result.
    pub(crate) fn into_observed(self) -> StoreResult<Observed> {
        if let Self::Observed(found) = self { Ok(found) } else { Err(CallError::unexpected_reply().error) }
    }
}

/// Decodes one result per key, from the format of `key_result` in `record.lua` or from an `MGET`.
pub(crate) fn key_results<'a>(
    reply: Result<Reply, CallError>,
    keys: impl Iterator<Item = &'a DedupKey>,
) -> impl Iterator<Item = StoreResult<KeyResult>> {
    let mut reply =
        reply.map(|Reply { now, durable_before, values }| (now, durable_before, values.into_iter()));
    keys.map(move |key| {
        let (now, durable_before, values) = reply.as_mut().map_err(|failure| failure.error.clone())?;
        let read = |value: &Value| match value {
            Value::BulkString(bytes) => record::read(bytes).map(Some).ok_or_else(|| undecodable(key)),
            _ => Err(CallError::unexpected_reply().error),
        };
        // The integers are the statuses in `formats.lua`: unchanged, written, behind, full, and completed on the fast
        // path.
        let (record, is_written) = match &values.next().ok_or_else(|| CallError::unexpected_reply().error)? {
            Value::Nil | Value::Int(0) => (None, false),
            Value::Int(1) => (None, true),
            Value::Int(2) => return Ok(KeyResult::Behind),
            Value::Int(3) => {
                let problem = "Redis has reached its `maxmemory` and accepts no new keys";
                return Err(StoreError::new(StoreErrorKind::Full, problem).with_key(key));
            }
            Value::Int(4) => return Ok(KeyResult::CompletedOnFastPath),
            Value::Array(replaced) => (read(replaced.first().unwrap_or(&Value::Nil))?, true),
            unchanged => (read(unchanged)?, false),
        };
        Ok(KeyResult::Observed(Observed {
            record,
            is_written,
            now: Timestamp::from_micros(*now),
            durable_before: *durable_before,
        }))
    })
}

pub(crate) fn undecodable(key: &DedupKey) -> StoreError {
    StoreError::new(StoreErrorKind::Undecodable, "the record can't be read").with_key(key)
}

/// Runs `script` for a single key. If `is_durable` is set, the reply waits until the script's writes are durable.
pub(crate) async fn call_one(
    client: &Client,
    script: &'static Script,
    key: &DedupKey,
    argument: Vec<u8>,
    is_durable: bool,
) -> StoreResult<Observed> {
    let mut call = Call::new(script, is_durable);
    call.put_key(|name| client.keys.put_record(key, name));
    call.argument(argument);
    key_results(client.call(call).await, [key].into_iter())
        .next()
        .ok_or_else(|| CallError::unexpected_reply().error)??
        .into_observed()
}

/// A request for one key that is sent in batches: a claim, or a write to a claimed key.
pub(crate) trait BatchItem: Send + Sync {
    type Response: Send;
    /// The response for an item that is skipped because an earlier item of its group could not proceed.
    const BEHIND: Self::Response;

    fn key(&self) -> &DedupKey;
    fn group(&self) -> Option<u32>;
    fn observe(groups: &mut Groups, group: Option<u32>, response: &StoreResult<Self::Response>);
    /// Sends `items`, which must all be in the same slot, in one call.
    fn send(
        client: &Client,
        items: &[&Self],
    ) -> impl Future<Output = Vec<StoreResult<Self::Response>>> + Send;
}

/// Sends `items` with as much concurrency as possible. An item that follows another item of its group or key, and
/// cannot share its call, waits for that item's response.
pub(crate) async fn send_all<T: BatchItem>(client: &Client, items: &[T]) -> Vec<StoreResult<T::Response>> {
    match items {
        [only] => T::send(client, &[only]).await,
        // Boxed, so that the general case does not enlarge the future of a single-key call.
        _ => Box::pin(send_in_rounds(client, items)).await,
    }
}

async fn send_in_rounds<T: BatchItem>(client: &Client, items: &[T]) -> Vec<StoreResult<T::Response>> {
    let slot = |item: &T| if client.is_cluster { client.slot(&client.keys.record(item.key())) } else { 0 };
    let mut remaining: Vec<_> =
        items.iter().enumerate().map(|(index, item)| (index, slot(item), item)).collect();
    let mut groups = Groups::default();
    let mut responses: Vec<_> = items.iter().map(|_| Ok(T::BEHIND)).collect();
    while !remaining.is_empty() {
        let mut calls = BTreeMap::<u16, (Vec<usize>, Vec<&T>)>::new();
        // `slot_by_group` holds the slot in which each group continues, or `None` once one of its items has to wait
        // for the next round.
        let mut slot_by_group = HashMap::new();
        let mut waiting = Vec::new();
        remaining.retain(|&(index, slot, item)| {
            if groups.is_behind(item.group()) {
                return false;
            }
            let (indexes, call) = calls.entry(slot).or_default();
            let can_join_call = item
                .group()
                .is_none_or(|group| *slot_by_group.entry(group).or_insert(Some(slot)) == Some(slot));
            if can_join_call && call.len() < MAX_KEYS && !waiting.contains(&item.key()) {
                indexes.push(index);
                call.push(item);
                return false;
            }
            slot_by_group.extend(item.group().map(|group| (group, None)));
            waiting.extend((call.len() < MAX_KEYS).then_some(item.key()));
            true
        });
        calls.retain(|_, (indexes, _)| !indexes.is_empty());
        let replies = join_all(calls.values().map(|(_, call)| T::send(client, call))).await;
        for ((indexes, call), replies) in calls.values().zip(replies) {
            for ((index, item), response) in indexes.iter().zip(call).zip(replies) {
                T::observe(&mut groups, item.group(), &response);
                responses
                    .get_mut(*index)
                    .into_iter()
                    .zip([response])
                    .for_each(|(target, response)| *target = response);
            }
        }
    }
    responses
}

/// A write, and whether it waits for durability.
pub(crate) struct Settle(pub(crate) SettleRequest, pub(crate) bool);

impl BatchItem for Settle {
    type Response = SettleAnswer;
    const BEHIND: SettleAnswer = SettleAnswer::Refused(Refusal::Behind);

    fn key(&self) -> &DedupKey {
        &self.0.claim.key
    }

    fn group(&self) -> Option<u32> {
        self.0.group
    }

    fn observe(groups: &mut Groups, group: Option<u32>, response: &StoreResult<SettleAnswer>) {
        groups.saw_settle(group, response);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<StoreResult<SettleAnswer>> {
        let mut call = Call::new(&SETTLE, items.iter().any(|item| item.1));
        let call_id = CallId::new();
        for item in items {
            call.put_key(|name| client.keys.put_record(item.key(), name));
            call.put_argument(|bytes| record::put_settle(&item.0, call_id, client.config.max_value, bytes));
        }
        settle_responses(client, client.call(call).await, items.iter().map(|item| &item.0))
    }
}

pub(crate) fn settle_responses<'a>(
    client: &Client,
    reply: Result<Reply, CallError>,
    requests: impl Iterator<Item = &'a SettleRequest> + Clone,
) -> Vec<StoreResult<SettleAnswer>> {
    let response = |(SettleRequest { claim, verb: transition, .. }, result): (
        &SettleRequest,
        StoreResult<KeyResult>,
    )| match result? {
        KeyResult::Observed(found) => found.verify_change(
            &claim.key,
            state::settle(found.record.as_ref(), claim, transition, found.now, client.config.max_value),
        ),
        KeyResult::Behind => Ok(Settle::BEHIND),
        KeyResult::CompletedOnFastPath => Ok(SettleAnswer::Applied(Standing::Completed)),
    };
    let keys = requests.clone().map(|request| &request.claim.key);
    let responses: Vec<_> = requests.clone().zip(key_results(reply, keys)).map(response).collect();
    let is_outcome = |response: &StoreResult<SettleAnswer>| {
        matches!(response, Ok(SettleAnswer::Applied(Standing::Completed | Standing::DeadLettered)))
    };
    if let Some((request, _)) = requests.zip(&responses).filter(|(_, response)| is_outcome(response)).last() {
        client.remember_outcome(&request.claim);
    }
    responses
}
