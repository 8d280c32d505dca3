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

    pub(super) fn storing(&self) -> Storing {
        if self.at_broker().is_none() {
            Storing::Always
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
