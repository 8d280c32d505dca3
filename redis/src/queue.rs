//! The queue: each method one script of `lua/queue`. A queue has 16 shards, and these keys behind `{prefix}:q:<length>:<name>:`
//!
//! | key | holds |
//! |---|---|
//! | `rows`, `bodies`, `reasons` | by an entry's number: its head and history, its message, why it is a dead letter |
//! | `ready:<shard>`, `delayed:<shard>`, `aside:<shard>`, `dead` | numbers; behind their time where delayed, and their key where aside |
//! | `waits:<shard>` | until when each ordering key is aside |
//! | `ages` | all that wait, by their times |
//! | `counts`, `shards`, `holders` | sums and the last number; the leases; who works on it |
//!
//! `{prefix}:queues` has their names, and `{prefix}:notes` the notes of accepted entries.

mod answers;

use std::time::Duration;

use async_trait::async_trait;
use bytes::{BufMut, Bytes};
use einmal::claim::{Fence, SettleAnswer, SettleRequest, Token};
use einmal::store::Groups;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, Attached, Counts, Entry, EntryId, History, Holding, MAX_BYTES, MAX_NOTE,
    Noting, Page, Place, Progress, QueueName, QueueStore, Take, Takings, Verdict, Which, accept,
};
use einmal::{DedupKey, StoreError, StoreErrorKind};

use self::answers::Answers;
use crate::client::trouble::{Cause, Trouble};
use crate::client::{Call, Client, MOST_KEYS};
use crate::record::{self, Caller, micros};
use crate::scripts::{
    ACCEPT, ACCEPT_WHEN_FULL, BURY, FINISH, HOLD, LIST, LOOK, NOTE, PUSH, RELEASE, SETTLE_WITH, Script, TAKE,
    UNBURY,
};
use crate::store::RedisStore;
use crate::verbs::{self, Answer, Item, Said, Settle};

const SHARDS: u32 = 16;

fn call<'a>(
    client: &Client,
    script: &'static Script,
    records: impl IntoIterator<Item = &'a DedupKey>,
    arguments: Vec<Bytes>,
    is_durable: bool,
) -> Call {
    let mut call = Call::new(script, is_durable);
    ["mark", "never"].into_iter().for_each(|name| call.key(client.keys.named(name)));
    records.into_iter().for_each(|key| call.put_key(|name| client.keys.put_record(key, name)));
    arguments.into_iter().for_each(|argument| call.argument(argument));
    call
}

fn text(text: impl ToString) -> Bytes {
    text.to_string().into()
}

/// Of an entry or a fence.
#[allow(clippy::cast_precision_loss, reason = "they are microseconds since 1970")]
fn number(number: u64) -> [u8; 8] {
    (number as f64).to_be_bytes()
}

fn bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

fn of_entry(entry: &Entry) -> [Bytes; 3] {
    let head =
        [&entry.id.as_bytes()[..], &entry.order.to_be_bytes(), &micros(entry.delay).to_be_bytes()].concat();
    [text(&entry.queue), head.into(), entry.body.clone()]
}

fn of_history(history: &History) -> Bytes {
    postcard::to_stdvec(history).unwrap_or_default().into()
}

impl Item for (SettleRequest, Attached) {
    type Answer = SettleAnswer;
    const BEHIND: SettleAnswer = Settle::BEHIND;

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
        let (caller, mut arguments) = (Caller::new(), Vec::new());
        for (request, _) in items {
            let mut argument = Vec::new();
            record::put_settle(request, caller, client.config.max_value, &mut argument);
            arguments.push(argument.into());
        }
        for (_, Attached { entries, done }) in items {
            arguments.extend(
                done.as_ref().map_or_else(Default::default, |(queue, place)| {
                    [text(queue), bytes(number(place.number))]
                }),
            );
            arguments.push(text(entries.len()));
            arguments.extend(entries.iter().flat_map(of_entry));
        }
        let reply = client
            .call(call(client, &SETTLE_WITH, items.iter().map(|item| item.key()), arguments, true))
            .await;
        verbs::settled(client, reply, items.iter().map(|(request, _)| request))
    }
}

impl RedisStore {
    async fn ask<T>(
        &self,
        script: &'static Script,
        arguments: Vec<Bytes>,
        is_durable: bool,
        read: impl FnOnce(Answers) -> Option<T>,
    ) -> Answer<T> {
        let reply = self
            .client
            .call(call(&self.client, script, [], arguments, is_durable))
            .await
            .map_err(Trouble::into_error)?;
        read(Answers::of(reply)).ok_or_else(|| Trouble::odd().error)
    }

    async fn unbury(&self, queue: &QueueName, numbers: Vec<u64>, is_resent: bool) -> Answer<u64> {
        let arguments = [text(queue), text(u8::from(is_resent))]
            .into_iter()
            .chain(numbers.into_iter().map(number).map(bytes));
        self.ask(&UNBURY, arguments.collect(), true, |mut answers| answers.count()).await
    }
}

#[async_trait]
impl QueueStore for RedisStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, Attached)>) -> Vec<Answer<SettleAnswer>> {
        verbs::batch(&self.client, &requests).await
    }

    async fn push(&self, entries: Vec<Entry>) -> Answer<()> {
        self.ask(&PUSH, entries.iter().flat_map(of_entry).collect(), true, |_| Some(())).await
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Answer<Vec<AcceptAnswer>> {
        let of_request = |request: &AcceptRequest| {
            let mut head = record::print(request.fingerprint.as_ref()).to_vec();
            head.put_u8(request.failed_in.is_some().into());
            head.put_u64(request.failed_in.map_or(0, Fence::get));
            [head.into()].into_iter().chain(of_entry(&request.entry))
        };
        let keys = || requests.iter().map(|request| &request.key);
        let call =
            |script| call(&self.client, script, keys(), requests.iter().flat_map(of_request).collect(), true);
        let reply = match self.client.call(call(&ACCEPT)).await {
            Err(Trouble { cause: Cause::NoMemory, .. }) => {
                Box::pin(self.client.call(call(&ACCEPT_WHEN_FULL))).await
            }
            reply => reply,
        };
        if let Err(Trouble { cause: Cause::Undecodable(at), .. }) = &reply {
            return Err(keys().nth(*at).map_or_else(|| Trouble::odd().error, verbs::undecodable));
        }
        let answer = |(request, found): (&AcceptRequest, Answer<Said>)| {
            let found = found?.found()?;
            let answer = found
                .agreed(&request.key, accept(found.record.as_ref(), request, found.now, found.fence()))?;
            if let AcceptAnswer::Accepted(generation) = answer {
                self.client.confirmed_acceptance(&request.key, generation);
            }
            Ok(answer)
        };
        requests.iter().zip(verbs::said(reply, keys())).map(answer).collect()
    }

    async fn hold(&self, holder: Token, queues: Vec<(QueueName, Duration)>) -> Answer<Vec<Holding>> {
        let leases = queues.iter().flat_map(|(queue, lease)| [text(queue), text(micros(*lease))]);
        let read = |mut answers: Answers| {
            queues.iter().map(|(queue, lease)| answers.holding(queue.clone(), *lease)).collect()
        };
        self.ask(&HOLD, [bytes(holder.as_bytes())].into_iter().chain(leases).collect(), false, read).await
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> Answer<()> {
        let mut arguments = vec![bytes(holder.as_bytes()), text(queue), text(u8::from(shards.is_none()))];
        arguments.extend(shards.unwrap_or_else(|| (0..SHARDS).collect()).iter().map(text));
        self.ask(&RELEASE, arguments, false, |_| Some(())).await
    }

    async fn take(&self, mut take: Take) -> Answer<Takings> {
        // The first can fill the answer, so none is always the first.
        let first = rand::random_range(0..take.shards.len().max(1));
        take.shards.rotate_left(first);
        let skip: Bytes = take.skip.iter().copied().flat_map(number).collect();
        let mut arguments = vec![text(&take.queue), text(take.limit.min(MOST_KEYS)), text(take.bytes), skip];
        arguments.extend(
            take.shards.iter().flat_map(|shard| [text(shard.number), bytes(number(shard.fence.get()))]),
        );
        self.ask(&TAKE, arguments, true, |answers| answers.takings(&take.shards)).await
    }

    async fn finish(&self, queue: &QueueName, verdicts: Vec<(Place, Verdict)>) -> Answer<Vec<bool>> {
        let of_verdict = |(place, verdict): &(Place, Verdict)| {
            let (kind, delay, reason, history) = match verdict {
                Verdict::Done => (0, Duration::ZERO, Bytes::new(), Bytes::new()),
                Verdict::Wait { delay, history } => (1, *delay, Bytes::new(), of_history(history)),
                Verdict::Bury { reason, history } => (2, Duration::ZERO, text(reason), of_history(history)),
            };
            let (fence, delay) = (number(place.shard.fence.get()), micros(delay).to_be_bytes());
            [
                [&[kind][..], &place.shard.number.to_be_bytes(), &fence, &number(place.number), &delay]
                    .concat()
                    .into(),
                reason,
                history,
            ]
        };
        let arguments = [text(queue)].into_iter().chain(verdicts.iter().flat_map(of_verdict)).collect();
        self.ask(&FINISH, arguments, true, |mut answers| verdicts.iter().map(|_| answers.flag()).collect())
            .await
    }

    async fn note(&self, id: EntryId, noting: Noting) -> Answer<Option<Progress>> {
        let (what, words) = match noting {
            Noting::Read => ("read", Bytes::new()),
            Noting::Cancel => ("cancel", Bytes::new()),
            Noting::Write(note) if note.len() <= MAX_NOTE => ("write", note),
            Noting::Write(note) => {
                return Err(StoreError::new(
                    StoreErrorKind::Misuse,
                    format!("a note has at most {MAX_NOTE} bytes, not {}", note.len()),
                ));
            }
        };
        self.ask(&NOTE, vec![bytes(id.as_bytes()), text(what), words], what != "read", |answers| {
            Some(answers.progress())
        })
        .await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Answer<()> {
        self.ask(
            &BURY,
            of_entry(&entry).into_iter().chain([reason.into(), of_history(&history)]).collect(),
            true,
            |_| Some(()),
        )
        .await
    }

    async fn look(&self) -> Answer<Vec<Counts>> {
        self.ask(&LOOK, Vec::new(), false, Answers::all_counts).await.map(Counts::without_origins)
    }

    async fn list(
        &self,
        queue: &QueueName,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
    ) -> Answer<Page> {
        let list = if which == Which::Dead { "dead" } else { "ages" };
        let arguments = vec![
            text(queue),
            text(list),
            after.unwrap_or_default(),
            text(limit.clamp(1, MOST_KEYS)),
            text(MAX_BYTES),
        ];
        self.ask(&LIST, arguments, false, Answers::page).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Answer<u64> {
        self.unbury(queue, numbers, true).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Answer<u64> {
        self.unbury(queue, numbers, false).await
    }
}
