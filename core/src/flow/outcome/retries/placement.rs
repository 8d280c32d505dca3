//! Decides whether a broker's messages wait in the store or at their broker.
//!
//! They wait in the store unless a rule keeps them at the broker. Each rule is independent of the others, and if
//! several apply, their order only decides which of them is reported.

use super::DurableRetries;
use super::inputs::{AskedOrder, QueueSupport, RetryChoices, Runner, StoreSupport};

/// When a broker's message that must wait moves into the store. Otherwise it stays at its broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storing {
    Always,
    /// Only behind a dead letter that holds its key.
    BehindHolders,
    /// Only if the broker may soon stop delivering it.
    NearLimit,
    Never,
}

/// Why a message that must wait stays at its broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtBroker {
    StrictOrder,
    Fifo,
    Reply,
    NoQueue,
    VolatileStore,
}

impl AtBroker {
    const ALL: [Self; 5] = [Self::StrictOrder, Self::Fifo, Self::Reply, Self::NoQueue, Self::VolatileStore];

    /// Completes "the message stays at its broker, because", and says what would avoid that.
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::StrictOrder => {
                "its partition or queue has a strict order (with `order_by_key()` instead, a message delays only its own \
                 key)"
            }
            Self::Fifo => {
                "it comes from a FIFO queue (it would wait in sled or fjall on a persistent volume, and in any store \
                 with `DurableRetries::overtake`, which gives up the order)"
            }
            Self::Reply => {
                "it must stay at its broker for its reply (with `unordered()`, it would delay no other message)"
            }
            Self::NoQueue => "the store has no queue (a Redis Cluster needs `Placement::OneNode` for one)",
            Self::VolatileStore => {
                "the store is not durable (it would wait in PostgreSQL, in sled or fjall on a persistent volume, or in a \
                 Redis with `appendfsync always` or `everysec`, `wait_for_disk` and the commands `INFO` and `CONFIG GET`)"
            }
        }
    }
}

/// Everything that the placement depends on.
pub(super) struct Placement<'a> {
    pub(super) choices: &'a RetryChoices,
    pub(super) runner: Runner,
    pub(super) store: &'a StoreSupport,
}

impl Placement<'_> {
    /// Returns why messages stay at their broker, or `None` if they wait in the store.
    pub(super) fn at_broker(&self) -> Option<AtBroker> {
        // A job has no broker.
        AtBroker::ALL.into_iter().find(|rule| self.runner != Runner::Jobs && self.applies(*rule))
    }

    /// Returns whether a dead letter's placeholder and its followers can wait in the store. Those of a FIFO queue can,
    /// because each of its workers looks up the key of each message.
    pub(super) fn can_hold_keys(&self) -> bool {
        match self.at_broker() {
            None => true,
            Some(AtBroker::Fifo) => self.store.queue == QueueSupport::Persistent,
            Some(_) => false,
        }
    }

    /// Returns why the store keeps a broker's dead letters from holding their keys, unless it is in memory.
    pub(super) fn store_obstacle(&self) -> Option<AtBroker> {
        let has_broker = matches!(self.runner, Runner::Consumer | Runner::FifoConsumer | Runner::OwnLoop);
        let outlives_process = self.store.is_shared || self.store.is_embedded;
        match self.store.queue {
            _ if !has_broker || !outlives_process || self.can_hold_keys() => None,
            QueueSupport::None => Some(AtBroker::NoQueue),
            QueueSupport::Volatile => Some(AtBroker::VolatileStore),
            QueueSupport::Persistent => None,
        }
    }

    pub(super) fn storing(&self, holds_keys: bool) -> Storing {
        if self.at_broker().is_none() {
            Storing::Always
        } else if holds_keys && self.can_hold_keys() {
            Storing::BehindHolders
        } else if self.has_lasting_queue() && !self.applies(AtBroker::Fifo) {
            Storing::NearLimit
        } else {
            Storing::Never
        }
    }

    fn applies(&self, rule: AtBroker) -> bool {
        let chosen = self.choices.durable.flatten();
        // The last three rules are only defaults.
        let asks_for_store = chosen.is_some_and(DurableRetries::asks_for_store);
        match rule {
            AtBroker::StrictOrder => self.choices.order == AskedOrder::Strict,
            AtBroker::Fifo => {
                let overtakes = chosen.is_some_and(DurableRetries::overtakes);
                self.runner == Runner::FifoConsumer && !overtakes && !self.knows_all_held_keys()
            }
            AtBroker::Reply => !asks_for_store && self.runner == Runner::ReplyingConsumer,
            AtBroker::NoQueue => !asks_for_store && self.store.queue == QueueSupport::None,
            AtBroker::VolatileStore => !asks_for_store && self.store.queue == QueueSupport::Volatile,
        }
    }

    /// On a FIFO queue, another worker or the next one could get the later messages of a key that this one holds.
    fn knows_all_held_keys(&self) -> bool {
        self.store.queue == QueueSupport::Persistent && !self.store.is_shared
    }

    /// The restarts that use up a message's deliveries would also empty a queue that ends with its process or container.
    const fn has_lasting_queue(&self) -> bool {
        match self.store.queue {
            QueueSupport::None => false,
            QueueSupport::Volatile => self.store.is_shared,
            QueueSupport::Persistent => true,
        }
    }
}
