//! Claims and settles: as few calls as their slots and groups allow, and what core makes of the answers.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use einmal::claim::state::{self, Change};
use einmal::claim::{ClaimAnswer, ClaimRequest, Fence, Phase, Record, Refusal, SettleAnswer, SettleRequest};
use einmal::store::Groups;
use einmal::store::queue::UNTIL_OUTCOME;
use einmal::{DedupKey, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::join_all;
use redis::Value;

use crate::client::trouble::{Cause, Trouble};
use crate::client::{Call, Client, MOST_KEYS, Reply};
use crate::record;
use crate::scripts::{CLAIM, CLAIM_WHEN_FULL, SETTLE, Script, VOUCH};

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

    /// Nobody is told of an outcome, or that work is accepted, before that is durable.
    pub(crate) async fn vouch(&self, client: &Client, key: &DedupKey) -> Answer<()> {
        let Some(record) = &self.record else { return Ok(()) };
        let (at, has_ended) = match &record.phase {
            Phase::Completed(outcome) => (outcome.at, true),
            Phase::Failed(failed) => (failed.at, true),
            // It can have begun long before it was accepted. This is when it was last written.
            _ if record.is_accepted() => {
                let written = record.expires_at.since(Timestamp::MIN.after(UNTIL_OUTCOME));
                (Timestamp::MIN.after(written), false)
            }
            _ => return Ok(()),
        };
        if at.as_micros() < self.vouched {
            return Ok(());
        }
        let mut argument = record::argument(None);
        argument.push(has_ended.into());
        argument.extend(record.generation.get().to_be_bytes());
        match Box::pin(one(client, &VOUCH, key, argument, true)).await?.is_written {
            true => Ok(()),
            false => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "the record was lost before it was durable")
                    .with_key(key))
            }
        }
    }
}

/// One for each of `keys`; `None` where it is behind another of its group.
pub(crate) fn found<'a>(
    reply: Result<Reply, Trouble>,
    keys: impl Iterator<Item = &'a DedupKey>,
) -> Vec<Answer<Option<Found>>> {
    let Reply { now, vouched, values } = match reply {
        Ok(reply) => reply,
        Err(trouble) => return keys.map(|_| Err(trouble.error.clone())).collect(),
    };
    let mut values = values.into_iter();
    let of_key = |key| {
        let (Some(Value::Int(status)), Some(value)) = (values.next(), values.next()) else {
            return Err(Trouble::odd().error);
        };
        let record = match (status, value) {
            (2, _) => return Ok(None),
            (4, _) => {
                return Err(StoreError::new(
                    StoreErrorKind::Full,
                    "Redis has reached its `maxmemory`, and takes no new key",
                )
                .with_key(key));
            }
            (_, Value::BulkString(bytes)) => Some(record::read(&bytes).ok_or_else(|| undecodable(key))?),
            _ => None,
        };
        Ok(Some(Found { record, is_written: status == 1, now: Timestamp::from_micros(now), vouched }))
    };
    keys.map(of_key).collect()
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
    let call =
        Call { script, keys: vec![client.keys.record(key)], arguments: vec![argument.into()], is_durable };
    found(client.call(call).await, [key].into_iter())
        .pop()
        .transpose()?
        .flatten()
        .ok_or_else(|| Trouble::odd().error)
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
    if let [only] = items {
        return T::send(client, &[only]).await;
    }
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

/// The arguments of one call, whose first says so.
pub(crate) fn arguments(each: impl Iterator<Item = Vec<u8>>) -> Vec<Bytes> {
    let marked = |(at, mut bytes): (usize, Vec<u8>)| {
        bytes.iter_mut().take(1).for_each(|first| *first = u8::from(at == 0));
        bytes.into()
    };
    each.enumerate().map(marked).collect()
}

impl Item for ClaimRequest {
    type Answer = ClaimAnswer;
    const BEHIND: ClaimAnswer = ClaimAnswer::Behind;

    fn key(&self) -> &DedupKey {
        &self.key
    }

    fn group(&self) -> Option<u32> {
        self.group
    }

    fn saw(groups: &mut Groups, group: Option<u32>, answer: &Answer<ClaimAnswer>) {
        groups.saw_claim(group, answer);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<Answer<ClaimAnswer>> {
        let call = |script| Call {
            script,
            keys: items.iter().map(|item| client.keys.record(&item.key)).collect(),
            arguments: arguments(items.iter().map(|item| record::of_claim(item))),
            is_durable: false,
        };
        let reply = match client.call(call(&CLAIM)).await {
            Err(Trouble { cause: Cause::NoMemory, .. }) => {
                Box::pin(client.call(call(&CLAIM_WHEN_FULL))).await
            }
            reply => reply,
        };
        let answer = async |(item, found): (&&Self, Answer<Option<Found>>)| {
            let Some(found) = found? else { return Ok(ClaimAnswer::Behind) };
            let answer = found
                .agreed(&item.key, state::claim(found.record.as_ref(), item, found.now, found.fence()))?;
            if matches!(answer, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)) {
                found.vouch(client, &item.key).await?;
            }
            Ok(answer)
        };
        join_all(items.iter().zip(found(reply, items.iter().map(|item| &item.key))).map(answer)).await
    }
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
        let call = Call {
            script: &SETTLE,
            keys: items.iter().map(|item| client.keys.record(item.key())).collect(),
            arguments: arguments(
                items.iter().map(|item| record::of_settle(&item.0, client.config.max_value)),
            ),
            is_durable: items.iter().any(|item| item.1),
        };
        settled(client, client.call(call).await, items.iter().map(|item| &item.0))
    }
}

pub(crate) fn settled<'a>(
    client: &Client,
    reply: Result<Reply, Trouble>,
    requests: impl Iterator<Item = &'a SettleRequest> + Clone,
) -> Vec<Answer<SettleAnswer>> {
    let answer =
        |(SettleRequest { claim, verb, .. }, found): (&SettleRequest, Answer<Option<Found>>)| match found? {
            Some(found) => found.agreed(
                &claim.key,
                state::settle(found.record.as_ref(), claim, verb, found.now, client.config.max_value),
            ),
            None => Ok(Settle::BEHIND),
        };
    requests.clone().zip(found(reply, requests.map(|request| &request.claim.key))).map(answer).collect()
}
