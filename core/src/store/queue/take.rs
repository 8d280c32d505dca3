//! Holding shards, taking their entries, and saying what came of these.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{Counts, EntryId, History, QueueName};
use crate::claim::Fence;

/// How many entries of a key that is aside are given out at a time.
pub const MAX_RUN: usize = 32;

/// A part of a queue, under one holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Shard {
    /// Which part.
    pub number: u32,
    /// It stays while the holder does, also past a lease that nobody took over.
    pub fence: Fence,
}

/// A shard that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLease {
    /// Which, and under what fence.
    pub shard: Shard,
    /// For how long. Its holder counts that from before it asked.
    pub left: Duration,
    /// It is beyond the holder's share, and is to be [released](super::QueueStore::release) once nothing of it is under way.
    pub surplus: bool,
}

/// What a holder has of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// Its shards.
    pub leases: Vec<ShardLease>,
    /// Whether a `take` of these would give or move anything. In doubt it is `true`, but not for an empty queue.
    pub due: bool,
    /// Of the whole queue.
    pub counts: Counts,
}

/// Asks for entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Take {
    /// Of which queue.
    pub queue: QueueName,
    /// Of which shards. None of them is passed over for ever because others have more.
    pub shards: Vec<Shard>,
    /// The numbers of entries that the caller has already, in rising order.
    pub skip: Vec<u64>,
    /// The most entries.
    pub limit: usize,
    /// The most bytes of bodies; passed by at most one entry.
    pub bytes: usize,
}

/// Answers a [`Take`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Takings {
    /// Those of one key in their order.
    pub entries: Vec<Taken>,
    /// It stopped at a bound, and the next call may find more at once. It can do so without having given any.
    pub more: bool,
}

/// Where an entry is, and under which fence it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// Its shard.
    pub shard: Shard,
    /// No other entry of its queue ever has it. It stays when the entry goes aside.
    pub number: u64,
    /// See [`Entry::order`](super::Entry::order).
    pub order: u64,
}

/// An entry that is to be delivered.
#[derive(Clone, PartialEq, Eq)]
pub struct Taken {
    /// For the verdict.
    pub place: Place,
    /// Its id.
    pub id: EntryId,
    /// The message.
    pub body: Bytes,
    /// Since it was stored; since it was due, if it was delayed.
    pub age: Duration,
    /// As the last verdict left it.
    pub history: History,
}

/// Shows no body.
impl fmt::Debug for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Taken({} at {:?}, {} bytes)", self.id, self.place, self.body.len())
    }
}

/// What came of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Its destination has confirmed it: it is removed.
    Done,
    /// It goes aside, and nothing of its key is given out for a time. Only for the first entry of a key.
    Wait {
        /// For how long.
        delay: Duration,
        /// Replaces the entry's.
        history: History,
    },
    /// It becomes a dead letter, and its key goes on.
    Bury {
        /// A short code, by which dead letters are counted.
        reason: String,
        /// Replaces the entry's.
        history: History,
    },
}
