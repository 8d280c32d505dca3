//! The deliveries of one partition that the worker has [offloaded](einmal::worker::Ack::offload). They are unsettled,
//! but use none of the worker's capacity. Their content comes back from a cache, or else from the broker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use einmal::__private::quota::Amount;
use einmal::Delivery;
use tokio::sync::oneshot::Sender;

/// Each offset of `all` is in at most one of the maps.
#[derive(Debug, Default)]
pub(crate) struct Offloaded {
    all: BTreeSet<i64>,
    /// The content that the worker has not asked for yet.
    cached: BTreeMap<i64, Delivery>,
    cached_bytes: usize,
    cache_limit: usize,
    /// Whether the last message that was read again fitted into the cache, so that reading on may save a seek.
    reads_ahead: bool,
    /// The worker's requests that wait for the broker.
    wanted: BTreeMap<i64, Sender<Delivery>>,
    /// The worker's requests that wait for capacity.
    ready: BTreeMap<i64, (Delivery, Sender<Delivery>)>,
    ready_bytes: usize,
}

impl Offloaded {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn ready(&self) -> Amount {
        Amount { messages: self.ready.len(), bytes: self.ready_bytes }
    }

    /// Adds a delivery, or cancels the request for one that is offloaded already.
    pub(crate) fn insert(&mut self, offset: i64, content: Option<Delivery>) {
        if let Some(delivery) = self.take_content(offset).or(content) {
            self.cache(offset, delivery);
        }
        self.all.insert(offset);
    }

    /// Forgets a delivery, and returns whether it was offloaded.
    pub(crate) fn remove(&mut self, offset: i64) -> bool {
        self.take_content(offset);
        self.all.remove(&offset)
    }

    fn take_content(&mut self, offset: i64) -> Option<Delivery> {
        self.wanted.remove(&offset);
        if let Some((delivery, _)) = self.ready.remove(&offset) {
            self.ready_bytes -= delivery.size();
            return Some(delivery);
        }
        self.cached.remove(&offset).inspect(|delivery| self.cached_bytes -= delivery.size())
    }

    fn cache(&mut self, offset: i64, delivery: Delivery) {
        self.cached_bytes += delivery.size();
        self.cached.insert(offset, delivery);
        self.limit_cache(self.cache_limit);
    }

    /// Sets the size of the cache. The highest offsets are evicted, because they are needed last.
    pub(crate) fn limit_cache(&mut self, bytes: usize) {
        self.cache_limit = bytes;
        while self.cached_bytes > bytes
            && let Some((_, delivery)) = self.cached.pop_last()
        {
            self.cached_bytes -= delivery.size();
        }
    }

    /// Records that the worker needs the content again.
    pub(crate) fn request(&mut self, offset: i64, reply: Sender<Delivery>) {
        let content = self.take_content(offset);
        self.wanted.insert(offset, reply);
        if let Some(delivery) = content {
            self.fulfil(offset, &delivery);
        }
    }

    /// Completes the request for `offset`, and returns whether there was one.
    fn fulfil(&mut self, offset: i64, delivery: &Delivery) -> bool {
        let Some(reply) = self.wanted.remove(&offset) else { return false };
        self.ready_bytes += delivery.size();
        self.ready.insert(offset, (delivery.clone(), reply));
        true
    }

    /// Takes a message that the client has read again, if its content is missing.
    pub(crate) fn receive(&mut self, offset: i64, delivery: Delivery) {
        if self.fulfil(offset, &delivery) {
            self.reads_ahead = true;
        } else if self.all.contains(&offset)
            && !self.ready.contains_key(&offset)
            && !self.cached.contains_key(&offset)
        {
            self.cache(offset, delivery);
            self.reads_ahead = self.cached.contains_key(&offset);
        }
    }

    /// Fails the requests for `offsets`, which the log no longer contains. Returns the first of them.
    pub(crate) fn fail(&mut self, offsets: impl RangeBounds<i64> + Clone) -> Option<i64> {
        let first = self.first_wanted(offsets.clone())?;
        self.wanted.retain(|offset, _| !offsets.contains(offset));
        Some(first)
    }

    /// Returns the first of `offsets` that must be read again.
    pub(crate) fn first_wanted(&self, offsets: impl RangeBounds<i64>) -> Option<i64> {
        self.wanted.range(offsets).next().map(|(offset, _)| *offset)
    }

    /// Returns whether a client that is at `position` should read on.
    pub(crate) fn needs_fetch(&self, position: i64) -> bool {
        self.first_wanted(position..).is_some() || (self.reads_ahead && self.all.last() >= Some(&position))
    }

    /// Sends the first ready delivery to the worker, and returns it with its offset.
    pub(crate) fn restore(&mut self) -> Option<(i64, Delivery)> {
        let (offset, (delivery, reply)) = self.ready.pop_first()?;
        self.ready_bytes -= delivery.size();
        self.all.remove(&offset);
        // If nobody receives it, a command follows that drops or offloads the delivery.
        let _ = reply.send(delivery.clone());
        Some((offset, delivery))
    }
}
