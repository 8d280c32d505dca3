//! The [`QueueStore`] implementation. Each method runs one script from `lua/queue`.
//!
//! A queue has 16 shards, and uses these keys under `{prefix}:q:<length>:<name>:`
//!
//! | key | contents |
//! |---|---|
//! | `rows`, `bodies`, `reasons` | Header and history, message, and dead-letter reason, by entry number |
//! | `ready:<shard>`, `dead` | The numbers of ready entries, and of dead letters |
//! | `delayed:<shard>` | The numbers of delayed entries, each prefixed with its due time |
//! | `aside:<shard>` | The numbers of blocked entries, each prefixed with its ordering key |
//! | `waits:<shard>` | The time until which each ordering key is blocked |
//! | `ages` | All waiting entries, sorted by time |
//! | `ids` | The numbers of the waiting jobs that were stored with an outcome, each prefixed with its entry's ID |
//! | `counts`, `shards`, `holders` | The totals and the last entry number, the shard leases, and the active holders |
//! | `members`, `reserved` | The members of the pool by lease expiry, and the entry numbers that each has reserved |
//!
//! `{prefix}:queues` holds the names of all queues, and `{prefix}:notes` holds the notes of accepted entries.

mod in_order;
mod reply;

use std::time::Duration;

use async_trait::async_trait;
use bytes::{BufMut, Bytes};
use einmal::claim::{Fence, Phase, SettleAnswer, SettleRequest, Token, state};
use einmal::store::Groups;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, Amendment, Counts, DelayEnd, EndDelayRequest, Entry, EntryId,
    EntryLocation, History, ListKind, Listed, MAX_BYTES, MAX_NOTE, NoteRequest, Page, Progress, QueueChanges,
    QueueName, QueueStore, ShardAssignment, Take, TakenBatch, Verdict, accept,
};
use einmal::{DedupKey, FailReason, StoreError, StoreErrorKind};

use self::reply::ReplyReader;
use crate::batch::{self, BatchItem, KeyResult, Settle, StoreResult};
use crate::client::error::{CallError, Cause};
use crate::client::{Call, Client, MAX_KEYS, Reply};
use crate::record::{self, CallId, micros};
use crate::scripts::{
    ACCEPT, ACCEPT_WHEN_FULL, AMEND, DEAD_LETTER, DEAD_LETTER_NUMBERS, END_DELAY, ERASE, FINISH,
    FINISH_POOLED, HOLD, JOIN_POOL, LIST, NOTE, PUSH, READ_DEAD_LETTERS, RELEASE, REMOVE_DEAD_LETTERS,
    SETTLE_WITH, STATS, Script, TAKE,
};
use crate::store::RedisStore;

const SHARDS: u32 = 16;

/// Builds a call of a queue script. Its first two keys are described in `lua/queue/common.lua`.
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

/// Encodes an entry number or a fencing token as the scripts store it.
///
/// They are stored as big-endian doubles, whose bytes sort in numeric order.
#[allow(clippy::cast_precision_loss, reason = "they are microseconds since 1970")]
fn number(number: u64) -> [u8; 8] {
    (number as f64).to_be_bytes()
}

fn bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

fn entry_arguments(entry: &Entry) -> [Bytes; 3] {
    let head =
        [&entry.id.as_bytes()[..], &entry.order.to_be_bytes(), &micros(entry.delay).to_be_bytes()].concat();
    [text(&entry.queue), head.into(), entry.body.clone()]
}

fn accept_argument(request: &AcceptRequest) -> Bytes {
    let mut argument = record::encode_fingerprint(request.fingerprint.as_ref()).to_vec();
    argument.put_u8(request.failed_in.is_some().into());
    argument.put_u64(request.failed_in.map_or(0, Fence::get));
    argument.into()
}

fn encode_history(history: &History) -> Bytes {
    postcard::to_vec(history).unwrap_or_default().into()
}

fn finish_arguments(queue: &QueueName, verdicts: &[(EntryLocation, Verdict)]) -> Vec<Bytes> {
    let encode = |(location, verdict): &(EntryLocation, Verdict)| {
        let (kind, delay, reason, history) = match verdict {
            Verdict::Done => (0, Duration::ZERO, Bytes::new(), Bytes::new()),
            Verdict::Wait { delay, history } => (1, *delay, Bytes::new(), encode_history(history)),
            Verdict::Bury { reason, history } => (2, Duration::ZERO, text(reason), encode_history(history)),
        };
        let fence = number(location.shard.fence.get());
        let delay = micros(delay).to_be_bytes();
        [
            [&[kind][..], &location.shard.number.to_be_bytes(), &fence, &number(location.number), &delay]
                .concat()
                .into(),
            reason,
            history,
        ]
    };
    [text(queue)].into_iter().chain(verdicts.iter().flat_map(encode)).collect()
}

fn take_arguments(take: &Take) -> [Bytes; 4] {
    let skip = take.skip.iter().copied().flat_map(number).collect();
    [text(&take.queue), text(take.limit.min(MAX_KEYS)), text(take.bytes), skip]
}

impl BatchItem for (SettleRequest, QueueChanges) {
    type Response = SettleAnswer;
    const BEHIND: SettleAnswer = Settle::BEHIND;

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
        let call_id = CallId::new();
        let mut arguments = Vec::new();
        for (request, _) in items {
            let mut argument = Vec::new();
            record::put_settle(request, call_id, client.config.max_value, &mut argument);
            arguments.push(argument.into());
        }
        for (_, QueueChanges { entries, done }) in items {
            arguments.extend(done.as_ref().map_or_else(Default::default, |(queue, location)| {
                [text(queue), bytes(number(location.number))]
            }));
            arguments.push(text(entries.len()));
            arguments.extend(entries.iter().flat_map(entry_arguments));
        }
        let reply = client
            .call(call(client, &SETTLE_WITH, items.iter().map(|item| item.key()), arguments, true))
            .await;
        batch::settle_responses(client, reply, items.iter().map(|(request, _)| request))
    }
}

impl RedisStore {
    async fn run_script<T>(
        &self,
        script: &'static Script,
        arguments: Vec<Bytes>,
        is_durable: bool,
        read: impl FnOnce(ReplyReader) -> Option<T>,
    ) -> StoreResult<T> {
        let reply = self
            .client
            .call(call(&self.client, script, [], arguments, is_durable))
            .await
            .map_err(CallError::into_error)?;
        read(ReplyReader::new(reply)).ok_or_else(|| CallError::unexpected_reply().error)
    }

    /// Runs a script that accepts `keys`, or its variant for a server that is out of memory.
    async fn run_accepting(
        &self,
        [script, when_full]: [&'static Script; 2],
        keys: &[&DedupKey],
        arguments: Vec<Bytes>,
    ) -> StoreResult<Reply> {
        let call = |script| call(&self.client, script, keys.iter().copied(), arguments.clone(), true);
        let reply = match self.client.call(call(script)).await {
            Err(CallError { cause: Cause::NoMemory, .. }) => {
                Box::pin(self.client.call(call(when_full))).await
            }
            reply => reply,
        };
        reply.map_err(|failure| match failure.cause {
            Cause::Undecodable(index) => keys
                .get(index)
                .copied()
                .map_or_else(|| CallError::unexpected_reply().error, batch::undecodable),
            _ => failure.error,
        })
    }

    /// Removes dead letters, and returns how many. They go back into the queue if `resend` is set, and are otherwise
    /// discarded.
    async fn remove_dead_letters(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
        resend: bool,
    ) -> StoreResult<u64> {
        let arguments = [text(queue), text(u8::from(resend))]
            .into_iter()
            .chain(numbers.into_iter().map(number).map(bytes));
        self.run_script(&REMOVE_DEAD_LETTERS, arguments.collect(), true, |mut reader| reader.count()).await
    }
}

fn list_arguments(queue: &QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Vec<Bytes> {
    let list = if kind == ListKind::Dead { "dead" } else { "ages" };
    vec![text(queue), text(list), after.unwrap_or_default(), text(limit.clamp(1, MAX_KEYS)), text(MAX_BYTES)]
}

#[async_trait]
impl QueueStore for RedisStore {
    async fn settle_with(
        &self,
        requests: Vec<(SettleRequest, QueueChanges)>,
    ) -> Vec<StoreResult<SettleAnswer>> {
        batch::send_all(&self.client, &requests).await
    }

    async fn push(&self, entries: Vec<Entry>) -> StoreResult<()> {
        self.run_script(&PUSH, entries.iter().flat_map(entry_arguments).collect(), true, |_| Some(())).await
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> StoreResult<Vec<AcceptAnswer>> {
        let request_arguments = |request: &AcceptRequest| {
            [accept_argument(request)].into_iter().chain(entry_arguments(&request.entry))
        };
        let keys: Vec<_> = requests.iter().map(|request| &request.key).collect();
        let arguments = requests.iter().flat_map(request_arguments).collect();
        let reply = self.run_accepting([&ACCEPT, &ACCEPT_WHEN_FULL], &keys, arguments).await?;
        let response = |(request, found): (&AcceptRequest, StoreResult<KeyResult>)| {
            let found = found?.into_observed()?;
            let response = found.verify_change(
                &request.key,
                accept(found.record.as_ref(), request, found.now, found.fence()),
            )?;
            if let AcceptAnswer::Accepted(generation) = response {
                self.client.remember_acceptance(&request.key, generation);
            }
            Ok(response)
        };
        requests.iter().zip(batch::key_results(Ok(reply), keys.into_iter())).map(response).collect()
    }

    async fn hold(
        &self,
        holder: Token,
        queues: Vec<(QueueName, Duration)>,
    ) -> StoreResult<Vec<ShardAssignment>> {
        let leases = queues.iter().flat_map(|(queue, lease)| [text(queue), text(micros(*lease))]);
        let read = |mut reader: ReplyReader| {
            queues.iter().map(|(queue, lease)| reader.shard_assignment(queue.clone(), *lease)).collect()
        };
        self.run_script(&HOLD, [bytes(holder.as_bytes())].into_iter().chain(leases).collect(), false, read)
            .await
    }

    async fn release(&self, holder: Token, queue: &QueueName, shards: Option<Vec<u32>>) -> StoreResult<()> {
        let mut arguments = vec![bytes(holder.as_bytes()), text(queue), text(u8::from(shards.is_none()))];
        arguments.extend(shards.unwrap_or_else(|| (0..SHARDS).collect()).iter().map(text));
        self.run_script(&RELEASE, arguments, false, |_| Some(())).await
    }

    async fn take(&self, mut take: Take) -> StoreResult<TakenBatch> {
        // The first shard can fill the whole reply, so start at a random one.
        let first = rand::random_range(0..take.shards.len().max(1));
        take.shards.rotate_left(first);
        let mut arguments = Vec::from(take_arguments(&take));
        arguments.extend(
            take.shards.iter().flat_map(|shard| [text(shard.number), bytes(number(shard.fence.get()))]),
        );
        let find_shard = |number| take.shards.iter().copied().find(|shard| shard.number == number);
        self.run_script(&TAKE, arguments, true, |reader| reader.taken_batch(find_shard)).await
    }

    async fn finish(
        &self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> StoreResult<Vec<bool>> {
        self.run_script(&FINISH, finish_arguments(queue, &verdicts), true, |mut reader| {
            verdicts.iter().map(|_| reader.flag()).collect()
        })
        .await
    }

    async fn note(&self, id: EntryId, request: NoteRequest) -> StoreResult<Option<Progress>> {
        let (action, payload) = match request {
            NoteRequest::Read => ("read", Bytes::new()),
            NoteRequest::Cancel => ("cancel", Bytes::new()),
            NoteRequest::Write(note) if note.len() <= MAX_NOTE => ("write", note),
            NoteRequest::Write(note) => {
                return Err(StoreError::new(
                    StoreErrorKind::Misuse,
                    format!("a note may have at most {MAX_NOTE} bytes, but this one has {}", note.len()),
                ));
            }
        };
        self.run_script(
            &NOTE,
            vec![bytes(id.as_bytes()), text(action), payload],
            action != "read",
            |reader| Some(reader.progress()),
        )
        .await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> StoreResult<()> {
        self.run_script(
            &DEAD_LETTER,
            entry_arguments(&entry).into_iter().chain([reason.into(), encode_history(&history)]).collect(),
            true,
            |_| Some(()),
        )
        .await
    }

    async fn look(&self) -> StoreResult<Vec<Counts>> {
        self.run_script(&STATS, Vec::new(), false, ReplyReader::all_counts)
            .await
            .map(Counts::without_internal)
    }

    async fn list(
        &self,
        queue: &QueueName,
        kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> StoreResult<Page> {
        self.run_script(&LIST, list_arguments(queue, kind, after, limit), false, ReplyReader::page).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> StoreResult<(Page, Vec<Duration>)> {
        let arguments = list_arguments(queue, ListKind::Waiting, after, limit);
        self.run_script(&LIST, arguments, false, ReplyReader::page_with_delays).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> StoreResult<Vec<u64>> {
        let arguments = vec![text(queue), bytes(number(from))];
        self.run_script(&DEAD_LETTER_NUMBERS, arguments, false, ReplyReader::numbers).await
    }

    async fn read_dead_letters(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
    ) -> StoreResult<Vec<Option<Listed>>> {
        let mut arguments = vec![text(queue), text(MAX_BYTES)];
        arguments.extend(numbers.iter().copied().map(number).map(bytes));
        self.run_script(&READ_DEAD_LETTERS, arguments, false, |reader| reader.dead_letters(numbers)).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> StoreResult<u64> {
        self.remove_dead_letters(queue, numbers, true).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> StoreResult<u64> {
        self.remove_dead_letters(queue, numbers, false).await
    }

    async fn join_pool(&self, worker: Token, queue: &QueueName, lease: Duration) -> StoreResult<Counts> {
        let arguments = vec![bytes(worker.as_bytes()), text(queue), text(micros(lease))];
        self.run_script(&JOIN_POOL, arguments, false, |mut reader| reader.counts(queue.clone())).await
    }

    async fn finish_pooled(
        &self,
        queue: &QueueName,
        verdicts: Vec<(EntryLocation, Verdict)>,
    ) -> StoreResult<()> {
        self.run_script(&FINISH_POOLED, finish_arguments(queue, &verdicts), true, |_| Some(())).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> StoreResult<bool> {
        let (end, reason) = match &request.end {
            DelayEnd::Due => ("due", ""),
            DelayEnd::Remove => ("remove", ""),
            DelayEnd::DeadLetter(reason) => ("dead", reason.as_str()),
        };
        let arguments = vec![text(&request.queue), bytes(number(request.number)), text(end), text(reason)];
        self.run_script(&END_DELAY, arguments, true, |mut reader| reader.flag()).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> StoreResult<bool> {
        let erased =
            match state::erase_outcome(einmal::DedupStore::get(self, key).await?.as_ref(), generation) {
                (state::Change::Put(erased), _) => erased,
                (_, response) => return Ok(response),
            };
        let tail = match &erased.phase {
            Phase::Completed(outcome) => postcard::to_vec(&outcome.result).ok(),
            Phase::Failed(failed) => postcard::to_vec(&failed.reason).ok(),
            _ => None,
        };
        let tail = tail.ok_or_else(|| batch::undecodable(key))?;
        let argument = [&record::NO_GROUP[..], &generation.get().to_be_bytes(), &tail].concat();
        let found = batch::write_one(&self.client, &ERASE, key, argument).await?;
        found.verify_change(key, state::erase_outcome(found.record.as_ref(), generation))
    }

    async fn amend(&self, request: AmendRequest) -> StoreResult<bool> {
        let AmendRequest { key, queue, id, order, amendment } = request;
        let (duration, reason) = match amendment {
            Amendment::Cancel { retention } => {
                (retention, postcard::to_vec(&FailReason::cancelled()).unwrap_or_default())
            }
            Amendment::Reschedule { delay } => (delay, Vec::new()),
        };
        let head = [&id.as_bytes()[..], &order.to_be_bytes(), &micros(duration).to_be_bytes()].concat();
        let arguments = vec![text(queue), head.into(), reason.into()];
        match self.client.call(call(&self.client, &AMEND, [&key], arguments, true)).await {
            Ok(reply) => ReplyReader::new(reply).flag().ok_or_else(|| CallError::unexpected_reply().error),
            Err(CallError { cause: Cause::Undecodable(_), .. }) => Err(batch::undecodable(&key)),
            Err(failure) => Err(failure.into_error()),
        }
    }
}
