//! The entries of the queues of jobs, the outbox and consumers: what they are, and listing them.

mod blocked;
mod change;
pub(crate) mod content;
pub(crate) mod counts;
pub(crate) mod deliveries;
mod detach;
mod erase;
pub(crate) mod followers;
pub(crate) mod held_jobs;
pub(crate) mod held_keys;
pub(crate) mod holder_wakes;
pub(crate) mod holders;
mod inspect;
pub(crate) mod locate;
pub(crate) mod outbox_holds;
pub(crate) mod release;
pub(crate) mod retire;
pub(crate) mod retries;
mod retry_actions;
pub(crate) mod stranded;
pub(crate) mod subscriptions;
pub(crate) mod waits;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use self::blocked::Block;
pub use self::counts::RetryCounts;
use self::inspect::{Inspected, Kind};
pub use self::locate::StoredMessage;
pub use self::retries::{Retries, RetryGroup};
pub use self::retry_actions::{ChangedRetries, RetryAction};
use super::{Operator, OperatorError, Result, join_calls};
use crate::claim::Fence;
use crate::clock::Timestamp;
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::flow::outcome::retries::placeholder;
use crate::message::id::{DedupKey, MessageId, Scope};
use crate::queue_format::{DecodedEntry, order_hash};
use crate::store::queue::{EntryLocation, Listed, QueueName, Shard};
use crate::store::system_tables::{is_consumer_queue, is_internal, is_job_queue};

/// The dead-letter reason of an outbox message that an operator has cancelled.
pub(crate) const CANCELLED: &str = "cancelled";

const PLACEHOLDER: &str = "it is a dead letter that holds its key; redrive or archive it";
const UNSTOPPABLE: &str = "the job is running, and a job that was sent through the outbox can't be stopped";

/// The most pages that one call reads from the store while it searches for entries in a given state.
const MAX_PAGES: usize = 40;
const MAX_PAGE_SIZE: usize = 512;

/// The state of an entry in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryState {
    /// The entry is due, and waits for a worker, a relay or an earlier message of its ordering key.
    Waiting,
    /// The entry is delayed, or waits for a retry.
    Scheduled,
    /// A handler is running the job, or a relay [reports](Operator::watch_deliveries) that it is delivering the message.
    Running,
    /// The entry stands for a dead letter that [holds its key](crate::worker::DurableRetries::dead_letter_holds_key). It
    /// never becomes due.
    Holding,
}

impl EntryState {
    /// Returns the state's name in lower case.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Scheduled => "scheduled",
            Self::Running => "running",
            Self::Holding => "holding",
        }
    }
}

/// A job, an outbox message or a consumer's message in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct QueueEntry {
    /// The ID of the job or message.
    pub id: String,
    /// An opaque, URL-safe name by which the entry is found faster than by its ID.
    pub handle: String,
    /// The key, unless this is an outbox message.
    pub key: Option<DedupKey>,
    /// The state.
    pub state: EntryState,
    /// When the entry first became due.
    pub since: Option<Timestamp>,
    /// When a scheduled entry is due.
    pub due_at: Option<Timestamp>,
    /// The number of failed attempts. For a holding dead letter, this and the error are those of the dead letter.
    pub failed_attempts: u32,
    /// The error of the last attempt, if it is stored.
    pub last_error: Option<String>,
    /// The stored size.
    pub bytes: usize,
    /// Whether the job has been asked to stop.
    pub cancel_requested: bool,
    /// Whether [`Operator::cancel_entry`] applies.
    pub can_cancel: bool,
    /// Whether [`Operator::run_entry_now`] applies.
    pub can_run_now: bool,
    /// Whether [`Operator::dead_letter_entry`] applies.
    pub can_dead_letter: bool,
    /// Whether a worker will dead-letter the entry instead of running it.
    pub dead_letter_pending: bool,
    /// The ID of the first message of its ordering key, if it is held behind that message.
    pub held_by: Option<String>,
    /// The key of its dead letter, if it is a placeholder.
    #[serde(skip)]
    holder_key: Option<DedupKey>,
    /// The scope and ID of the message that `held_by` names.
    #[serde(skip)]
    held_by_key: Option<DedupKey>,
}

/// Returns the scope and ID of the message by which `entry` [is held](QueueEntry::held_by).
#[must_use]
pub const fn held_by_key(entry: &QueueEntry) -> Option<&DedupKey> {
    entry.held_by_key.as_ref()
}

/// Returns the scope and ID of the dead letter that `entry` stands for, if its state is [`EntryState::Holding`].
#[must_use]
pub const fn holding_dead_letter_key(entry: &QueueEntry) -> Option<&DedupKey> {
    entry.holder_key.as_ref()
}

/// One page of a queue's entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct EntryPage {
    /// The entries, in the store's order. Einmal's stores list delayed entries by their due time.
    pub entries: Vec<QueueEntry>,
    /// The URL-safe cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// The result of cancelling an entry or running it early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryChange {
    /// The change is stored.
    Applied,
    /// The work may still complete. A job was asked to stop, and its handler
    /// [decides for itself](crate::Context::cancel_requested). An outbox message is a dead letter now and is not
    /// retried, but a relay may already be delivering it.
    Requested,
    /// The entry is not in the queue.
    NotFound,
    /// Nothing was changed, for this reason.
    Refused(&'static str),
}

/// An entry as the store lists it.
struct StoredEntry {
    listed: Listed,
    delay: Duration,
    /// The entry's ID and the cursor of its page, or `k` and the order hash for the first entry of a blocked key.
    handle: String,
    /// The key that is stored in the entry.
    key: Option<DedupKey>,
    /// The key under which a worker claims it. That is `key`, unless a plain outbox message was sent to a job queue.
    /// Such a message is claimed in its worker's scope, so only a record confirms this key. It is `None` for a
    /// destination's message, which is never claimed.
    claimed_key: Option<DedupKey>,
    is_redriven: bool,
    /// The topic or queue whose consumer must run it.
    source: Option<Arc<str>>,
    /// Present if it is known to be the first entry of a blocked key.
    block: Option<Block>,
    carried_names: Vec<String>,
}

impl StoredEntry {
    fn new(queue: &QueueName, listed: Listed, hint: &str) -> Self {
        let decoded = DecodedEntry::read(queue, &listed.body);
        let is_redriven = |decoded: &DecodedEntry| decoded.metadata.is_some() && !decoded.is_stored_message();
        let key = decoded.as_ref().and_then(|decoded| Some(decoded.key_and_fingerprint.as_ref()?.0.clone()));
        let derived_key = || is_job_queue(queue).then(|| key_in_queue(queue, &listed))?;
        Self {
            delay: Duration::ZERO,
            handle: format!("{}.{hint}", listed.id),
            is_redriven: decoded.as_ref().is_some_and(is_redriven),
            source: decoded
                .as_ref()
                .filter(|decoded| decoded.is_stored_message())
                .map(|decoded| Arc::clone(decoded.delivery.position().source())),
            carried_names: super::grouping::carried_names(
                listed.history.last_error.as_deref(),
                decoded.as_ref().map(|decoded| &decoded.delivery),
            ),
            claimed_key: key.clone().or_else(derived_key),
            key,
            block: None,
            listed,
        }
    }

    fn id(&self) -> String {
        self.key.as_ref().map_or_else(|| self.listed.id.to_string(), |key| key.id().as_str().to_owned())
    }

    /// Derives the order hash in the same way as the entry's producer.
    fn order(&self) -> u64 {
        if let Some(block) = self.block {
            return block.order;
        }
        order_hash(self.listed.id, &self.listed.body).unwrap_or_else(|| xxh3_64(self.listed.id.as_bytes()))
    }

    fn is_placeholder(&self) -> bool {
        placeholder::is_marked(&self.listed.history)
    }

    fn is_outbox_placeholder(&self) -> bool {
        self.is_placeholder() && self.is_for_destination()
    }

    const fn is_for_destination(&self) -> bool {
        self.claimed_key.is_none()
    }
}

/// Returns the location of `stored` for the store call that checks no fencing token.
fn unfenced_location(stored: &StoredEntry) -> EntryLocation {
    let shard = Shard { number: 0, fence: Fence::default() };
    EntryLocation { shard, number: stored.listed.number, order: stored.order() }
}

/// Returns the key that names an entry without a stored key: its queue as the scope, and its own ID.
pub(super) fn key_in_queue(queue: &QueueName, listed: &Listed) -> Option<DedupKey> {
    Some(DedupKey::new(Scope::stored(queue.as_str())?, MessageId::new(listed.id.to_string()).ok()?))
}

/// The consequence of cancelling an entry that [is the only copy](is_only_copy) of its message.
pub const ONLY_COPY_WARNING: &str = "The store has the only copy of this message, because its sender was told that it \
     has arrived. Cancelling destroys it, and leaves no dead letter.";

/// Returns whether `entry` is an accepted webhook, an accepted request or an MQTT message.
#[must_use]
pub fn is_only_copy(queue: &str, entry: &QueueEntry) -> bool {
    entry.key.is_some() && is_intake_queue(queue)
}

fn is_intake_queue(queue: &str) -> bool {
    ["webhook:", "http:", "mqtt:"].iter().any(|prefix| queue.starts_with(prefix))
}

/// Returns whether `queue` holds jobs or outbox messages, which the program has created and not received.
pub(super) fn is_own_work(queue: &QueueName) -> bool {
    !is_internal(queue) && !is_consumer_queue(queue) && !is_intake_queue(queue.as_str())
}

/// Returns whether the waiting messages of `queue` are for an outbox destination. It is `false` for an empty queue.
///
/// # Errors
/// When the store fails, or the queue's name is invalid.
pub async fn is_destination(operator: &Operator, queue: &str) -> Result<bool> {
    let first = operator.read_entries(&user_queue(queue)?, &mut None, 1).await?;
    Ok(first.iter().any(StoredEntry::is_for_destination))
}

impl Operator {
    /// Returns up to `limit` entries of a [queue](super::Queue), starting at the cursor `after`.
    ///
    /// A call reads a limited part of the queue. With a `state`, a page can therefore be short or empty although more
    /// pages follow.
    ///
    /// # Examples
    ///
    /// ```
    /// use einmal::operator::{Actor, EntryState, Operator, OperatorError};
    ///
    /// # async fn hurry(operator: Operator, actor: Actor) -> Result<(), OperatorError> {
    /// for entry in operator.entries("jobs:emails", Some(EntryState::Scheduled), None, 50).await?.entries {
    ///     operator.run_entry_now("jobs:emails", &entry.handle, &actor).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the store fails, or the queue's name or the cursor is invalid.
    pub async fn entries(
        &self,
        queue: &str,
        state: Option<EntryState>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<EntryPage> {
        let mut cursor = after.map(|after| from_hex(after).ok_or_else(invalid_cursor)).transpose()?;
        let queue = user_queue(queue)?;
        let limit = limit.max(1);
        let mut entries = Vec::new();
        let store_time = self.call(self.store.store_time()).await?;
        let in_flight = self.deliveries_in_flight(&queue).await?;
        for index in 0..MAX_PAGES {
            let page = match self.read_entries(&queue, &mut cursor, limit - entries.len()).await {
                Err(error) if index == 0 && after.is_some() => {
                    return Err(blame_cursor(error, self.read_entries(&queue, &mut None, 1)).await);
                }
                page => page?,
            };
            let calls = page
                .into_iter()
                .filter(|stored| self.matches_entry(&queue, &stored.listed.body))
                .map(|stored| self.inspect_entry(&queue, stored, store_time, &in_flight))
                .collect();
            let page = join_calls(calls).await?.into_iter().map(|inspected| inspected.entry);
            entries.extend(page.filter(|entry| state.is_none_or(|state| state == entry.state)));
            if cursor.is_none() || entries.len() >= limit {
                break;
            }
        }
        // Some stores return a cursor with their last entry.
        let mut ahead = cursor.clone();
        if ahead.is_some() && self.read_entries(&queue, &mut ahead, 1).await?.is_empty() {
            cursor = ahead;
        }
        self.describe_placeholders(&mut entries).await?;
        Ok(EntryPage { entries, next: cursor.as_deref().map(hex::encode) })
    }

    /// Returns one entry by its [handle](QueueEntry::handle), or by its ID, which may read the whole queue.
    ///
    /// # Errors
    /// When the store fails, the queue's name is invalid, or jobs of several scopes have this ID.
    pub async fn entry(&self, queue: &str, entry: &str) -> Result<Option<QueueEntry>> {
        let mut found = self.find_entry(&user_queue(queue)?, entry).await?.map(|inspected| inspected.entry);
        self.describe_placeholders(found.as_mut_slice()).await?;
        Ok(found)
    }

    /// Reads one page, and advances `cursor`, which is `None` at the start and at the end.
    async fn read_entries(
        &self,
        queue: &QueueName,
        cursor: &mut Option<Bytes>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let start = hex::encode(cursor.as_deref().unwrap_or_default());
        let (page, delays) =
            self.call(self.queue()?.list_waiting(queue, cursor.take(), limit.min(MAX_PAGE_SIZE))).await?;
        *cursor = page.next;
        let decode = |(index, listed): (usize, Listed)| StoredEntry {
            delay: delays.get(index).copied().unwrap_or_default(),
            ..StoredEntry::new(queue, listed, &start)
        };
        Ok(page.entries.into_iter().enumerate().map(decode).collect())
    }
}

fn user_queue(name: &str) -> Result<QueueName, InvalidSetting> {
    let queue = QueueName::new(name).ok().filter(|queue| !is_internal(queue));
    queue.ok_or_else(|| {
        InvalidSetting::new(
            "queue",
            "must be the name of a job queue or an outbox destination, or consumer:SCOPE",
        )
    })
}

/// Quotes the name of a queue or scope for a command that an operator copies.
#[must_use]
pub fn shell_word(name: &str) -> String {
    if name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c)) {
        name.to_owned()
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    }
}

fn invalid_cursor() -> InvalidSetting {
    InvalidSetting::new("after", "must be the `next` value of the previous page")
}

/// Returns the error for a page that the store has refused. A store reports an invalid cursor as it does a missing
/// privilege, so only `first_page` tells them apart.
pub(super) async fn blame_cursor<T>(
    error: StoreError,
    first_page: impl Future<Output = Result<T, StoreError>>,
) -> OperatorError {
    let is_invalid = error.kind() == StoreErrorKind::Misuse && Box::pin(first_page).await.is_ok();
    if is_invalid { invalid_cursor().into() } else { error.into() }
}

fn from_hex(text: &str) -> Option<Bytes> {
    hex::decode(text).ok().map(Bytes::from)
}
