//! Calls for records: as few calls as their slots and groups allow, and what core makes of the answers.

use std::collections::{BTreeMap, HashMap};

use einmal::claim::state::{self, Change};
use einmal::claim::{Fence, Phase, Record, Refusal, SettleAnswer, SettleRequest, Standing};
use einmal::store::Groups;
use einmal::store::queue::UNTIL_OUTCOME;
use einmal::{DedupKey, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::join_all;
use redis::Value;

use crate::client::trouble::Trouble;
use crate::client::{Call, Client, MOST_KEYS, Reply};
use crate::record::{self, Caller};
use crate::scripts::{SETTLE, Script, VOUCH};

pub(crate) type Answer<T> = Result<T, StoreError>;

/// What a script has found at a key, and whether it has written another record there.
pub(crate) struct Found {
    pub(crate) record: Option<Record>,
    pub(crate) is_written: bool,
    pub(crate) now: Timestamp,
    vouched: u64,
}

impl Found {
    /// The lowest fence that a script gives.
    pub(crate) const fn fence(&self) -> Fence {
        Fence::new(self.now.as_micros())
    }

    /// Core's answer holds only if the script has done what core would have.
    pub(crate) fn agreed<T>(&self, key: &DedupKey, (change, answer): (Change, T)) -> Answer<T> {
        match (change != Change::Keep) == self.is_written {
            true => Ok(answer),
            false => Err(StoreError::new(
                StoreErrorKind::Misuse,
                "the script in Redis has decided otherwise than Einmal's rules",
            )
            .with_key(key)),
        }
    }

    /// Whether it has ended, and its generation, if it is something that the server has not vouched for yet.
    fn young(&self) -> Option<(bool, Fence)> {
        let record = self.record.as_ref()?;
        let (at, has_ended) = match &record.phase {
            Phase::Completed(outcome) => (outcome.at, true),
            Phase::Failed(failed) => (failed.at, true),
            // It can have begun long before it was accepted. This is when it was last written.
            _ if record.is_accepted() => {
                let written = record.expires_at.since(Timestamp::MIN.after(UNTIL_OUTCOME));
                (Timestamp::MIN.after(written), false)
            }
            _ => return None,
        };
        (at.as_micros() >= self.vouched).then_some((has_ended, record.generation))
    }

    pub(crate) fn is_young(&self) -> bool {
        self.young().is_some()
    }

    /// Nobody is told of an outcome, or that work is accepted, before that is durable.
    pub(crate) async fn vouch(&self, client: &Client, key: &DedupKey) -> Answer<()> {
        let Some((has_ended, generation)) = self.young() else { return Ok(()) };
        let argument = [&record::NO_GROUP[..], &[has_ended.into()], &generation.get().to_be_bytes()].concat();
        match one(client, &VOUCH, key, argument, true).await?.is_written {
            true => Ok(()),
            false => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "the record was lost before it was durable")
                    .with_key(key))
            }
        }
    }
}

/// What a script says of a key.
pub(crate) enum Said {
    Found(Found),
    /// Another of its group.
    Behind,
    CompletedAsAsked,
}

impl Said {
    /// For a script that says nothing else.
    pub(crate) fn found(self) -> Answer<Found> {
        if let Self::Found(found) = self { Ok(found) } else { Err(Trouble::odd().error) }
    }
}

/// One for each of `keys`, as `found` of `record.lua` writes it, or `MGET`.
pub(crate) fn said<'a>(
    reply: Result<Reply, Trouble>,
    keys: impl Iterator<Item = &'a DedupKey>,
) -> impl Iterator<Item = Answer<Said>> {
    let mut reply = reply.map(|Reply { now, vouched, values }| (now, vouched, values.into_iter()));
    keys.map(move |key| {
        let (now, vouched, values) = reply.as_mut().map_err(|trouble| trouble.error.clone())?;
        let read = |value: &Value| match value {
            Value::BulkString(bytes) => record::read(bytes).map(Some).ok_or_else(|| undecodable(key)),
            _ => Err(Trouble::odd().error),
        };
        let (record, is_written) = match &values.next().ok_or_else(|| Trouble::odd().error)? {
            Value::Nil | Value::Int(0) => (None, false),
            Value::Int(1) => (None, true),
            Value::Int(2) => return Ok(Said::Behind),
            Value::Int(3) => {
                let problem = "Redis has reached its `maxmemory`, and takes no new key";
                return Err(StoreError::new(StoreErrorKind::Full, problem).with_key(key));
            }
            Value::Int(4) => return Ok(Said::CompletedAsAsked),
            Value::Array(replaced) => (read(replaced.first().unwrap_or(&Value::Nil))?, true),
            kept => (read(kept)?, false),
        };
        Ok(Said::Found(Found { record, is_written, now: Timestamp::from_micros(*now), vouched: *vouched }))
    })
}

pub(crate) fn undecodable(key: &DedupKey) -> StoreError {
    StoreError::new(StoreErrorKind::Undecodable, "the record can't be read").with_key(key)
}

pub(crate) async fn one(
    client: &Client,
    script: &'static Script,
    key: &DedupKey,
    argument: Vec<u8>,
    is_durable: bool,
) -> Answer<Found> {
    let mut call = Call::new(script, is_durable);
    call.put_key(|name| client.keys.put_record(key, name));
    call.argument(argument);
    said(client.call(call).await, [key].into_iter()).next().ok_or_else(|| Trouble::odd().error)??.found()
}

/// What is asked of a key.
pub(crate) trait Item: Send + Sync {
    type Answer: Send;
    const BEHIND: Self::Answer;

    fn key(&self) -> &DedupKey;
    fn group(&self) -> Option<u32>;
    fn saw(groups: &mut Groups, group: Option<u32>, answer: &Answer<Self::Answer>);
    /// `items` have one slot.
    fn send(client: &Client, items: &[&Self]) -> impl Future<Output = Vec<Answer<Self::Answer>>> + Send;
}

/// Sends all at once that can go. What follows another of its group or key, and can't be in the same call, waits for its answer.
pub(crate) async fn batch<T: Item>(client: &Client, items: &[T]) -> Vec<Answer<T::Answer>> {
    match items {
        [only] => T::send(client, &[only]).await,
        // In a box: else the future of a key that comes alone would have room for it.
        _ => Box::pin(several(client, items)).await,
    }
}

async fn several<T: Item>(client: &Client, items: &[T]) -> Vec<Answer<T::Answer>> {
    let slot = |item: &T| if client.is_cluster { client.slot(&client.keys.record(item.key())) } else { 0 };
    let (mut left, mut groups): (Vec<_>, _) =
        (items.iter().enumerate().map(|(at, item)| (at, slot(item), item)).collect(), Groups::default());
    let mut answers: Vec<_> = items.iter().map(|_| Ok(T::BEHIND)).collect();
    while !left.is_empty() {
        let mut calls = BTreeMap::<u16, (Vec<usize>, Vec<&T>)>::new();
        // The slot in which a group goes on; `None` once one of it waits.
        let (mut open, mut waiting) = (HashMap::new(), Vec::new());
        left.retain(|&(at, slot, item)| {
            if groups.is_behind(item.group()) {
                return false;
            }
            let (places, call) = calls.entry(slot).or_default();
            let follows =
                item.group().is_none_or(|group| *open.entry(group).or_insert(Some(slot)) == Some(slot));
            if follows && call.len() < MOST_KEYS && !waiting.contains(&item.key()) {
                places.push(at);
                call.push(item);
                return false;
            }
            open.extend(item.group().map(|group| (group, None)));
            waiting.extend((call.len() < MOST_KEYS).then_some(item.key()));
            true
        });
        calls.retain(|_, (places, _)| !places.is_empty());
        let answered = join_all(calls.values().map(|(_, call)| T::send(client, call))).await;
        for ((places, call), answered) in calls.values().zip(answered) {
            for ((at, item), answer) in places.iter().zip(call).zip(answered) {
                T::saw(&mut groups, item.group(), &answer);
                answers.get_mut(*at).into_iter().zip([answer]).for_each(|(place, answer)| *place = answer);
            }
        }
    }
    answers
}

/// A settle, and whether it waits for the disk.
pub(crate) struct Settle(pub(crate) SettleRequest, pub(crate) bool);

impl Item for Settle {
    type Answer = SettleAnswer;
    const BEHIND: SettleAnswer = SettleAnswer::Refused(Refusal::Behind);

    fn key(&self) -> &DedupKey {
        &self.0.claim.key
    }

    fn group(&self) -> Option<u32> {
        self.0.group
    }

    fn saw(groups: &mut Groups, group: Option<u32>, answer: &Answer<SettleAnswer>) {
        groups.saw_settle(group, answer);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<Answer<SettleAnswer>> {
        let (mut call, caller) = (Call::new(&SETTLE, items.iter().any(|item| item.1)), Caller::new());
        for item in items {
            call.put_key(|name| client.keys.put_record(item.key(), name));
            call.put_argument(|bytes| record::put_settle(&item.0, caller, client.config.max_value, bytes));
        }
        settled(client, client.call(call).await, items.iter().map(|item| &item.0))
    }
}

pub(crate) fn settled<'a>(
    client: &Client,
    reply: Result<Reply, Trouble>,
    requests: impl Iterator<Item = &'a SettleRequest> + Clone,
) -> Vec<Answer<SettleAnswer>> {
    let answer = |(SettleRequest { claim, verb, .. }, said): (&SettleRequest, Answer<Said>)| match said? {
        Said::Found(found) => found.agreed(
            &claim.key,
            state::settle(found.record.as_ref(), claim, verb, found.now, client.config.max_value),
        ),
        Said::Behind => Ok(Settle::BEHIND),
        Said::CompletedAsAsked => Ok(SettleAnswer::Applied(Standing::Completed)),
    };
    let keys = requests.clone().map(|request| &request.claim.key);
    let answers: Vec<_> = requests.clone().zip(said(reply, keys)).map(answer).collect();
    let is_outcome = |answer: &Answer<SettleAnswer>| {
        matches!(answer, Ok(SettleAnswer::Applied(Standing::Completed | Standing::DeadLettered)))
    };
    if let Some((request, _)) = requests.zip(&answers).filter(|(_, answer)| is_outcome(answer)).last() {
        client.confirmed_outcome(&request.claim);
    }
    answers
}
