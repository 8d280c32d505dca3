//! What the settings for retries are [resolved](super::resolve) from: the user's choices, the runner and the store.

use super::DurableRetries;
use crate::flow::admission::control::CircuitBreaker;
use crate::process_state::LocalState;
use crate::store::DedupStore;

/// What the user has set on a worker's builder, besides the policy. `Some(None)` turns a mechanism off.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryChoices {
    pub(crate) durable: Option<Option<DurableRetries>>,
    pub(crate) breaker: Option<Option<CircuitBreaker>>,
    pub(crate) order: AskedOrder,
    /// Whether a dead letter may leave the store, or never reach it, without an operator's decision.
    pub(crate) may_lose_dead_letters: bool,
}

/// The order that the program has asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AskedOrder {
    /// None, although its source may keep one unasked.
    #[default]
    None,
    /// The order of each key.
    Keys,
    /// A failed message must block its whole partition or queue.
    Strict,
}

/// What passes the messages to the handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Runner {
    /// The user's code or an HTTP server, without a worker's builder.
    #[default]
    Caller,
    /// The test harness, which limits the attempts as a consumer does, but stores no message.
    Harness,
    Consumer,
    /// A consumer whose broker moves ordering keys between workers without notice.
    FifoConsumer,
    /// A consumer that replies to requests, which stay at their broker until they have a result.
    ReplyingConsumer,
    OwnLoop,
    Jobs,
}

/// What a store offers to durable retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreSupport {
    pub(crate) name: &'static str,
    pub(crate) queue: QueueSupport,
    pub(crate) is_shared: bool,
    /// Whether it is sled or fjall, which may be on a device where nobody can redrive a dead letter.
    pub(crate) is_embedded: bool,
}

/// Whether a store has a queue, and how safe an acknowledged message is in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueSupport {
    None,
    Volatile,
    /// The message survives a restart of the machine, and the replacement of a container.
    Persistent,
}

impl StoreSupport {
    pub(crate) fn new(store: &dyn DedupStore) -> Self {
        let capabilities = store.capabilities();
        let local = store.local_state();
        // The acknowledgements then wait for the sync.
        let syncs_late = local.is_some_and(LocalState::syncs_late);
        let has_volume =
            local.and_then(LocalState::disk).is_none_or(|disk| disk.volatile_directory.is_none());
        let queue = match store.queue() {
            None => QueueSupport::None,
            Some(_) if (capabilities.durable || syncs_late) && has_volume => QueueSupport::Persistent,
            Some(_) => QueueSupport::Volatile,
        };
        let is_embedded = local.is_some_and(|local| local.timeline().is_some());
        Self { name: capabilities.name, queue, is_shared: capabilities.shared, is_embedded }
    }
}
