//! The types for consuming a queue: leasing shards, taking entries, and reporting the result for each entry.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Counts, EntryId, History, QueueName};
use crate::claim::Fence;

/// The maximum number of entries of one blocked key that a `take` returns.
pub const MAX_RUN: usize = 32;

/// A partition of a queue, together with the fencing token of its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Shard {
    /// The index of the shard within its queue.
    pub number: u32,
    /// The fencing token. It changes only when the holder changes, so it survives an expired lease that no other
    /// holder took over.
    pub fence: Fence,
}

/// A holder's lease on a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLease {
    /// The shard and its fencing token.
    pub shard: Shard,
    /// The remaining duration of the lease. The holder measures it from before it sent the request.
    pub left: Duration,
    /// Whether the shard exceeds the holder's fair share. The holder should [release](super::QueueStore::release) it
    /// once none of its entries are in flight.
    pub surplus: bool,
}

/// A holder's shard assignment for one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardAssignment {
    /// The leases on the shards that the holder has.
    pub leases: Vec<ShardLease>,
    /// Whether a `take` on these shards would return or move any entry. A store that is unsure returns `true`, unless
    /// the queue is empty.
    pub due: bool,
    /// The statistics of the whole queue.
    pub counts: Counts,
}

/// A request for the next entries of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Take {
    /// The queue to read.
    pub queue: QueueName,
    /// The shards to read. Busy shards must not starve the others.
    pub shards: Vec<Shard>,
    /// The numbers of the entries that the caller already has, in ascending order.
    pub skip: Vec<u64>,
    /// The maximum number of entries to return.
    pub limit: usize,
    /// The maximum total size of the returned bodies, in bytes. The last entry may exceed it.
    pub bytes: usize,
}

/// The response to a [`Take`] request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TakenBatch {
    /// The entries. Entries with the same ordering key are in queue order.
    pub entries: Vec<Taken>,
    /// Whether the call stopped at a limit, so that an immediate next call may return more. This can be `true` even
    /// if `entries` is empty.
    pub more: bool,
}

/// The location of an entry in its queue, and the fencing token under which it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EntryLocation {
    /// The shard that contains the entry.
    pub shard: Shard,
    /// The entry's sequence number, which is never reused within the queue. It does not change when the entry is
    /// blocked. Only after a failover can the new server give the numbers of lost entries to others, so Einmal uses a
    /// number only on the server from which it has read the entry.
    pub number: u64,
    /// See [`Entry::order`](super::Entry::order).
    pub order: u64,
}

/// An entry that was taken from a queue for delivery.
#[derive(Clone, PartialEq, Eq)]
pub struct Taken {
    /// The entry's location, to pass to [`finish`](super::QueueStore::finish).
    pub place: EntryLocation,
    /// The ID of the entry.
    pub id: EntryId,
    /// The encoded message.
    pub body: Bytes,
    /// The time since the entry was stored or, if it was delayed, since it became due.
    pub age: Duration,
    /// The history that the last [`Verdict`] for this entry stored.
    pub history: History,
}

/// Omits the body.
impl fmt::Debug for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Taken({} at {:?}, {} bytes)", self.id, self.place, self.body.len())
    }
}

/// The disposition ("verdict") of an entry after a delivery attempt.
#[doc(alias = "Disposition")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The destination confirmed the entry, so it is removed.
    Done,
    /// The entry is retried after a delay, and its ordering key is blocked until then. This is valid only for the
    /// first entry of a key or, in a [run](super::InOrderQueue::take_in_order), the first that is unfinished.
    Wait {
        /// How long the key is blocked.
        delay: Duration,
        /// The new history of the entry.
        history: History,
    },
    /// The entry is dead-lettered ("buried"), and the later entries of its key continue.
    #[doc(alias = "DeadLetter")]
    Bury {
        /// A short reason code, by which the statistics group dead letters.
        reason: String,
        /// The new history of the entry.
        history: History,
    },
}
