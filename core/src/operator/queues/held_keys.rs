//! Finds a blocked ordering key, by its value or by the message that holds it, and lists the messages of that key.

use std::collections::{HashMap, HashSet};
use std::slice;

use super::blocked::BlockedScan;
use super::{QueueEntry, StoredEntry, user_queue};
use crate::error::StoreError;
use crate::message::id::{DedupKey, Scope};
use crate::operator::{ContentFilter, Key, Operator, Result, join_calls};
use crate::store::State;
use crate::store::queue::QueueName;
use crate::store::system_tables::{is_consumer_queue, is_job_queue, is_queue_of};

/// The most held messages of one key that are listed.
const MAX_LISTED: usize = 20;
/// The most matches in one queue. The same key can be blocked in several topics or scopes.
const MAX_KEYS: usize = 5;

/// An ordering key that a retry or a dead letter holds.
#[derive(Debug)]
pub struct HeldKey {
    /// The name of its queue.
    pub queue: String,
    /// The entry that holds the key.
    pub holder: QueueEntry,
    /// Some of the messages that wait behind the holder.
    pub held: Vec<QueueEntry>,
    /// The number of all messages that wait behind the holder.
    pub count: u64,
    /// Whether the queue was too long to count all of them.
    pub is_minimum: bool,
}

/// Finds what holds `ordering_key`, among the first 10,000 blocked keys of each queue.
///
/// # Errors
/// When the store fails.
pub async fn find_held_keys(
    operator: &Operator,
    scope: Option<&Scope>,
    ordering_key: &str,
) -> Result<Vec<HeldKey>> {
    let mut found = Vec::new();
    if !operator.has_queue() {
        return Ok(found);
    }
    let matching = operator.matching(ContentFilter::default().record_key(ordering_key));
    for queue in operator.queues_with_entries().await? {
        // Only a queue of jobs has the entries of several scopes.
        if is_consumer_queue(&queue) && scope.is_some_and(|scope| !is_queue_of(queue.as_str(), scope)) {
            continue;
        }
        let is_wanted = |first: &StoredEntry| {
            let has_scope = |scope: &Scope| {
                is_queue_of(queue.as_str(), scope)
                    || first.key.as_ref().is_some_and(|key| key.scope() == scope)
            };
            scope.is_none_or(has_scope) && matching.matches_entry(&queue, &first.listed.body)
        };
        let keys = operator.held_keys(&queue, MAX_KEYS, is_wanted).await?;
        found.extend(keys);
    }
    Ok(found)
}

/// Finds the messages of `queue` that the message or dead letter with `key` holds.
///
/// # Errors
/// When the store fails.
pub async fn find_held_by(operator: &Operator, queue: &str, key: &DedupKey) -> Result<Vec<HeldKey>> {
    let Ok(queue) = user_queue(queue) else { return Ok(Vec::new()) };
    let is_wanted = |first: &StoredEntry| {
        first.claimed_key.as_ref() == Some(key) || first.lookup_key(&queue).as_ref() == Some(key)
    };
    let mut found = operator.held_keys(&queue, 1, is_wanted).await?;
    found.retain(|held_key| held_key.count > 0);
    Ok(found)
}

/// Returns whether the message of `key` waits in one of the store's queues, which then decides when it runs.
#[must_use]
pub fn waits_in_store(key: &Key) -> bool {
    key.state == State::Released && key.expires_at.is_none()
}

/// Returns the holder of each of `keys` that is held. It reads at most 10,000 entries of each queue.
///
/// # Errors
/// When the store fails.
pub async fn find_holders(operator: &Operator, keys: &[Key]) -> Result<HashMap<DedupKey, DedupKey>> {
    let wanted: HashSet<_> = keys.iter().filter(|key| waits_in_store(key)).map(|key| &key.key).collect();
    let mut holders = HashMap::new();
    if wanted.is_empty() {
        return Ok(holders);
    }
    for queue in operator.queues_with_entries().await? {
        if !is_job_queue(&queue) && !wanted.iter().any(|key| is_queue_of(queue.as_str(), key.scope())) {
            continue;
        }
        let mut heads = Vec::new();
        let mut scan = BlockedScan::for_query(operator, &queue, None);
        while let Some(mut page) = scan.next().await? {
            heads.append(&mut page);
        }
        let by_order: HashMap<_, _> =
            heads.iter().filter_map(|head| Some((head.order(), head.lookup_key(&queue)?))).collect();
        let add = |follower: StoredEntry| {
            let holder = by_order.get(&follower.order()).cloned();
            holders.extend(follower.key.filter(|key| wanted.contains(key)).zip(holder));
        };
        operator.read_followers(&queue, &heads, add).await?;
    }
    Ok(holders)
}

impl Operator {
    async fn held_keys(
        &self,
        queue: &QueueName,
        max: usize,
        is_wanted: impl Fn(&StoredEntry) -> bool + Send,
    ) -> Result<Vec<HeldKey>, StoreError> {
        let mut heads = Vec::new();
        let mut scan = BlockedScan::for_query(self, queue, None);
        while heads.len() < max
            && let Some(mut page) = scan.next().await?
        {
            page.retain(&is_wanted);
            heads.append(&mut page);
        }
        heads.truncate(max);
        let mut found = Vec::new();
        for head in heads {
            found.push(self.held_key(queue, head).await?);
        }
        Ok(found)
    }

    async fn held_key(&self, queue: &QueueName, head: StoredEntry) -> Result<HeldKey, StoreError> {
        let mut listed = Vec::new();
        let list = |stored: StoredEntry| {
            if listed.len() < MAX_LISTED {
                listed.push(stored);
            }
        };
        let followers = self.read_followers(queue, slice::from_ref(&head), list).await?;
        let store_time = self.call(self.store.store_time()).await?;
        let in_flight = HashSet::new();
        let mut holder = self.inspect_entry(queue, head, store_time, &in_flight).await?.entry;
        self.describe_placeholders(slice::from_mut(&mut holder)).await?;
        let calls = listed
            .into_iter()
            .map(|stored| self.inspect_entry(queue, stored, store_time, &in_flight))
            .collect();
        let held = join_calls(calls).await?.into_iter().map(|inspected| inspected.entry).collect();
        Ok(HeldKey {
            queue: queue.to_string(),
            holder,
            held,
            count: followers.count,
            is_minimum: followers.is_minimum,
        })
    }
}
