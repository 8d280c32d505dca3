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
use crate::scripts::{ENSURE_DURABLE, GET, SETTLE, Script};

pub(crate) type StoreResult<T> = Result<T, StoreError>;

// The statuses of a key in a script's reply, as `formats.lua` defines them.
const UNCHANGED: i64 = 0;
const WRITTEN: i64 = 1;
const BEHIND: i64 = 2;
const FULL: i64 = 3;
const COMPLETED_ON_FAST_PATH: i64 = 4;

/// The record that a script found at a key, and whether the script replaced it.
pub(crate) struct Observed {
    pub(crate) record: Option<Record>,
    pub(crate) is_written: bool,
    pub(crate) now: Timestamp,
    /// Everything that the server wrote before this time, in microseconds, is known to be durable.
    durable_before: u64,
}

/// An outcome or an accepted job that may not be durable yet.
struct Unconfirmed {
    is_outcome: bool,
    generation: Fence,
}

impl Observed {
    /// Returns the lowest fencing token that the script could have assigned.
    pub(crate) const fn fence(&self) -> Fence {
        Fence::new(self.now.as_micros())
    }

    /// Returns the response that `einmal::claim::state` computed, provided that the script agreed on whether to
    /// write.
    pub(crate) fn verify_change<T>(&self, key: &DedupKey, (change, response): (Change, T)) -> StoreResult<T> {
        let should_write = change != Change::Keep;
        if should_write != self.is_written {
            let problem = "the script in Redis made a decision that contradicts Einmal's state machine";
            return Err(StoreError::new(StoreErrorKind::Misuse, problem).with_key(key));
        }
        Ok(response)
    }

    fn unconfirmed(&self) -> Option<Unconfirmed> {
        let record = self.record.as_ref()?;
        let written_at = match &record.phase {
            Phase::Completed(outcome) => outcome.at,
            Phase::Failed(failed) => failed.at,
            // An accepted record has no write time, so it is computed from the expiry.
            _ if record.is_accepted() => {
                let written = record.expires_at.since(Timestamp::MIN.after(UNTIL_OUTCOME));
                Timestamp::MIN.after(written)
            }
            _ => return None,
        };
        if written_at.as_micros() < self.durable_before {
            return None;
        }
        let is_outcome = matches!(record.phase, Phase::Completed(_) | Phase::Failed(_));
        Some(Unconfirmed { is_outcome, generation: record.generation })
    }

    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed().is_some()
    }

    /// Waits until the record is durable. No caller may learn of an outcome or an acceptance before that.
    pub(crate) async fn ensure_durable(&self, client: &Client, key: &DedupKey) -> StoreResult<()> {
        let Some(Unconfirmed { is_outcome, generation }) = self.unconfirmed() else { return Ok(()) };
        let argument =
            [&record::NO_GROUP[..], &[is_outcome.into()], &generation.get().to_be_bytes()].concat();
        let found = write_one(client, &ENSURE_DURABLE, key, argument).await?;
        if !found.is_written {
            let problem = "the record was lost before it was durable";
            return Err(StoreError::new(StoreErrorKind::Unavailable, problem).with_key(key));
        }
        Ok(())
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
    mut reply: Result<Reply, CallError>,
    keys: impl Iterator<Item = &'a DedupKey>,
) -> impl Iterator<Item = StoreResult<KeyResult>> {
    let mut values = match &mut reply {
        Ok(reply) => std::mem::take(&mut reply.values).into_iter(),
        Err(_) => Vec::new().into_iter(),
    };
    keys.map(move |key| {
        let reply = reply.as_ref().map_err(|failure| failure.error.clone())?;
        let value = values.next().ok_or_else(|| CallError::unexpected_reply().error)?;
        key_result(reply, key, &value)
    })
}

fn key_result(reply: &Reply, key: &DedupKey, value: &Value) -> StoreResult<KeyResult> {
    let read = |value: &Value| match value {
        Value::BulkString(bytes) => record::read(bytes).ok_or_else(|| undecodable(key)),
        _ => Err(CallError::unexpected_reply().error),
    };
    let now = Timestamp::from_micros(reply.now);
    let absent = Observed { record: None, is_written: false, now, durable_before: reply.durable_before };
    let observed = match value {
        Value::Nil | Value::Int(UNCHANGED) => absent,
        Value::Int(WRITTEN) => Observed { is_written: true, ..absent },
        Value::Int(BEHIND) => return Ok(KeyResult::Behind),
        Value::Int(FULL) => {
            let problem = "Redis has reached its `maxmemory` and accepts no new keys";
            return Err(StoreError::new(StoreErrorKind::Full, problem).with_key(key));
        }
        Value::Int(COMPLETED_ON_FAST_PATH) => return Ok(KeyResult::CompletedOnFastPath),
        Value::Array(replaced) => {
            let record = read(replaced.first().unwrap_or(&Value::Nil))?;
            Observed { record: Some(record), is_written: true, ..absent }
        }
        unchanged => Observed { record: Some(read(unchanged)?), ..absent },
    };
    Ok(KeyResult::Observed(observed))
}

pub(crate) fn undecodable(key: &DedupKey) -> StoreError {
    StoreError::new(StoreErrorKind::Undecodable, "the record can't be read").with_key(key)
}

/// Reads the record of a single key.
pub(crate) async fn read_one(client: &Client, key: &DedupKey) -> StoreResult<Observed> {
    call_one(client, Call::new(&GET, /* is_durable */ false), key, Vec::new()).await
}

/// Runs `script` for a single key, and waits until its writes are durable.
pub(crate) async fn write_one(
    client: &Client,
    script: &'static Script,
    key: &DedupKey,
    argument: Vec<u8>,
) -> StoreResult<Observed> {
    call_one(client, Call::new(script, /* is_durable */ true), key, argument).await
}

async fn call_one(
    client: &Client,
    mut call: Call,
    key: &DedupKey,
    argument: Vec<u8>,
) -> StoreResult<Observed> {
    call.put_key(|name| client.keys.put_record(key, name));
    call.argument(argument);
    let reply = client.call(call).await;
    match key_results(reply, [key].into_iter()).next() {
        Some(result) => result?.into_observed(),
        None => Err(CallError::unexpected_reply().error),
    }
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
    let slot_of = |item: &T| if client.is_cluster { client.slot(&client.keys.record(item.key())) } else { 0 };
    let mut unsent: Vec<_> =
        items.iter().enumerate().map(|(index, item)| Unsent { index, slot: slot_of(item), item }).collect();
    let mut groups = Groups::default();
    let mut responses: Vec<_> = items.iter().map(|_| Ok(T::BEHIND)).collect();
    while !unsent.is_empty() {
        // The items of a group that could not proceed keep the response `BEHIND`.
        unsent.retain(|unsent| !groups.is_behind(unsent.item.group()));
        let mut round = Round::new();
        unsent.retain(|unsent| !round.try_add(unsent));
        round.calls.retain(|_, call| !call.items.is_empty());
        let replies = join_all(round.calls.values().map(|call| T::send(client, &call.items))).await;
        for (call, reply) in round.calls.values().zip(replies) {
            for ((index, item), response) in call.indexes.iter().zip(&call.items).zip(reply) {
                T::observe(&mut groups, item.group(), &response);
                if let Some(target) = responses.get_mut(*index) {
                    *target = response;
                }
            }
        }
    }
    responses
}

struct Unsent<'a, T> {
    /// The index of its response.
    index: usize,
    slot: u16,
    item: &'a T,
}

/// The calls that are sent concurrently, at most one for each slot.
struct Round<'a, T> {
    calls: BTreeMap<u16, SlotCall<'a, T>>,
    /// The slot in which each group continues, or `None` once one of its items has to wait for the next round.
    slot_by_group: HashMap<u32, Option<u16>>,
    /// The keys of the items that wait for the next round although their call has capacity. Later items with these
    /// keys must not overtake them.
    waiting_keys: Vec<&'a DedupKey>,
}

struct SlotCall<'a, T> {
    items: Vec<&'a T>,
    /// The index of each item's response.
    indexes: Vec<usize>,
}

impl<'a, T: BatchItem> Round<'a, T> {
    fn new() -> Self {
        Self { calls: BTreeMap::new(), slot_by_group: HashMap::new(), waiting_keys: Vec::new() }
    }

    /// Adds an item to the call of its slot. Returns `false` if it has to wait for the next round.
    fn try_add(&mut self, &Unsent { index, slot, item }: &Unsent<'a, T>) -> bool {
        let call =
            self.calls.entry(slot).or_insert_with(|| SlotCall { items: Vec::new(), indexes: Vec::new() });
        let has_capacity = call.items.len() < MAX_KEYS;
        let follows_its_group = match item.group() {
            Some(group) => *self.slot_by_group.entry(group).or_insert(Some(slot)) == Some(slot),
            None => true,
        };
        if follows_its_group && has_capacity && !self.waiting_keys.contains(&item.key()) {
            call.items.push(item);
            call.indexes.push(index);
            return true;
        }
        if let Some(group) = item.group() {
            self.slot_by_group.insert(group, None);
        }
        if has_capacity {
            self.waiting_keys.push(item.key());
        }
        false
    }
}

/// A write to a claimed key.
pub(crate) struct Settle {
    pub(crate) request: SettleRequest,
    /// Whether the response waits until the write is durable.
    pub(crate) is_durable: bool,
}

impl BatchItem for Settle {
    type Response = SettleAnswer;
    const BEHIND: SettleAnswer = SettleAnswer::Refused(Refusal::Behind);

    fn key(&self) -> &DedupKey {
        &self.request.claim.key
    }

    fn group(&self) -> Option<u32> {
        self.request.group
    }

    fn observe(groups: &mut Groups, group: Option<u32>, response: &StoreResult<SettleAnswer>) {
        groups.saw_settle(group, response);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<StoreResult<SettleAnswer>> {
        let is_durable = items.iter().any(|item| item.is_durable);
        let mut call = Call::new(&SETTLE, is_durable);
        let call_id = CallId::new();
        for item in items {
            call.put_key(|name| client.keys.put_record(item.key(), name));
            call.put_argument(|bytes| {
                record::put_settle(&item.request, call_id, client.config.max_value, bytes)
            });
        }
        let reply = client.call(call).await;
        settle_responses(client, reply, items.iter().map(|item| &item.request))
    }
}

pub(crate) fn settle_responses<'a>(
    client: &Client,
    reply: Result<Reply, CallError>,
    requests: impl Iterator<Item = &'a SettleRequest> + Clone,
) -> Vec<StoreResult<SettleAnswer>> {
    let keys = requests.clone().map(|request| &request.claim.key);
    let results = requests.clone().zip(key_results(reply, keys));
    let responses: Vec<_> =
        results.map(|(request, result)| settle_response(client, request, result?)).collect();
    let is_outcome = |response: &StoreResult<SettleAnswer>| {
        matches!(response, Ok(SettleAnswer::Applied(Standing::Completed | Standing::DeadLettered)))
    };
    let outcomes = requests.zip(&responses).filter(|(_, response)| is_outcome(response));
    if let Some((request, _)) = outcomes.last() {
        client.remember_outcome(&request.claim);
    }
    responses
}

fn settle_response(client: &Client, request: &SettleRequest, result: KeyResult) -> StoreResult<SettleAnswer> {
    let SettleRequest { claim, verb: transition, .. } = request;
    match result {
        KeyResult::Observed(found) => {
            let expected =
                state::settle(found.record.as_ref(), claim, transition, found.now, client.config.max_value);
            found.verify_change(&claim.key, expected)
        }
        KeyResult::Behind => Ok(Settle::BEHIND),
        KeyResult::CompletedOnFastPath => Ok(SettleAnswer::Applied(Standing::Completed)),
    }
}
