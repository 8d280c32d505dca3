//! Splits a batch of claims or writes into calls that the server can run without deadlocks.
//!
//! A call contains each key once, and locks its keys in sorted order, so that two calls cannot deadlock. A second
//! item with the same key moves to a later call.
//!
//! A group is a series of items that must be processed in order, such as the messages of one partition: see
//! [`Groups`]. Grouped items are not sorted, and an item that moves to a later call takes the rest of its group with
//! it. If two groups lock keys in opposite orders, the server aborts one call, and its items are then sent one at a
//! time.

use std::collections::{HashMap, VecDeque};

use einmal::store::Groups;
use einmal::{DedupKey, StoreError};

use crate::error::{CallError, Cause};
use crate::store::StoreInner;

/// The maximum number of items in one call.
pub(crate) const MAX_ITEMS: usize = 1000;

/// The maximum size of the queue entries in one call. A single item may exceed it.
const MAX_BYTES: usize = 32 << 20;

/// A request that is sent in batches: a claim, or a write to a claimed key, such as a renewal or a completion.
pub(crate) trait BatchItem: Sized + Send + Sync + 'static {
    type Response: Send + 'static;

    fn key(&self) -> &DedupKey;
    fn group(&self) -> Option<u32>;
    fn set_group(&mut self, group: u32);

    /// Returns the response for an item that is skipped because an earlier item of its group could not proceed.
    fn behind() -> Self::Response;

    /// Records this item's response in `groups`.
    fn observe(&self, groups: &mut Groups, response: &Result<Self::Response, StoreError>);

    /// Returns the size in bytes of the queue entries that this item adds, if it adds any. An item with entries is
    /// never sent before an earlier item that also has entries.
    fn entry_bytes(&self) -> Option<usize> {
        None
    }

    /// Sends `items` in one call, and returns one response per item, in the same order.
    fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> impl Future<Output = Result<Vec<Result<Self::Response, StoreError>>, CallError>> + Send;

    /// Runs after a successful call, with its results.
    fn after_send(_store: &StoreInner, _items: &[&Self], _results: &[Result<Self::Response, StoreError>]) {}

    /// Returns the response for an item that hit lock contention even when it was sent on its own.
    fn on_contention(&self, error: StoreError) -> Result<Self::Response, StoreError>;
}

/// Sends `items` in as many calls as needed, and returns one response per item, in the same order.
pub(crate) async fn run<T: BatchItem>(
    store: &StoreInner,
    items: Vec<T>,
) -> Vec<Result<T::Response, StoreError>> {
    let mut responses: Vec<Option<Result<T::Response, StoreError>>> = items.iter().map(|_| None).collect();
    let mut groups = Groups::default();
    let mut calls = calls(&items);
    while let Some(call) = calls.pop_front() {
        let mut record = |index: usize, item: &T, response| {
            item.observe(&mut groups, &response);
            if let Some(slot) = responses.get_mut(index) {
                *slot = Some(response);
            }
        };
        let (mut indexes, pending): (Vec<usize>, Vec<&T>) =
            call.iter().filter_map(|index| Some((*index, items.get(*index)?))).unzip();
        match T::send(store, &pending).await {
            Ok(results) => {
                T::after_send(store, &pending, &results);
                for ((index, item), results) in indexes.into_iter().zip(pending).zip(results) {
                    record(index, item, results);
                }
            }
            // A key stayed locked for too long, or two groups deadlocked. Send the items one at a time, so that no
            // call holds one lock while it waits for another.
            Err(failure) if failure.cause == Cause::Contended && pending.len() > 1 => {
                indexes.sort_unstable();
                indexes.into_iter().rev().for_each(|index| calls.push_front(vec![index]));
            }
            Err(failure) => {
                for (index, item) in indexes.into_iter().zip(pending) {
                    let error = failure.error.clone().with_key(item.key());
                    let contended = failure.cause == Cause::Contended;
                    record(index, item, if contended { item.on_contention(error) } else { Err(error) });
                }
            }
        }
        // Respond to the items of stopped groups now, so that no later call includes them.
        for call in &mut calls {
            call.retain(|index| {
                let behind = items.get(*index).is_some_and(|item| groups.is_behind(item.group()));
                if behind && let Some(slot) = responses.get_mut(*index) {
                    *slot = Some(Ok(T::behind()));
                }
                !behind
            });
        }
        calls.retain(|call| !call.is_empty());
    }
    let missing_response =
        || Err(CallError::unavailable("PostgreSQL returned fewer results than the call had requests").error);
    responses.into_iter().map(|response| response.unwrap_or_else(missing_response)).collect()
}

/// Returns the item indexes of each call. Items without a group come first, sorted by key. Grouped items follow in
/// their original order.
fn calls<T: BatchItem>(items: &[T]) -> VecDeque<Vec<usize>> {
    if items.len() == 1 {
        return VecDeque::from([vec![0]]);
    }
    let mut calls: Vec<Vec<usize>> = Vec::new();
    let mut last_call_by_key: HashMap<&DedupKey, usize> = HashMap::with_capacity(items.len());
    let mut last_call_by_group: HashMap<u32, usize> = HashMap::new();
    let mut last_call_with_entries = 0;
    for (index, item) in items.iter().enumerate() {
        let adds_entries = item.entry_bytes().is_some();
        let after_its_key = last_call_by_key.get(item.key()).map_or(0, |call| call + 1);
        let earliest = if adds_entries { after_its_key.max(last_call_with_entries) } else { after_its_key };
        let call = match item.group() {
            Some(group) => {
                let with_its_group = last_call_by_group.entry(group).or_default();
                *with_its_group = earliest.max(*with_its_group);
                *with_its_group
            }
            None => earliest,
        };
        if adds_entries {
            last_call_with_entries = call;
        }
        last_call_by_key.insert(item.key(), call);
        if calls.len() <= call {
            calls.resize_with(call + 1, Vec::new);
        }
        if let Some(indexes) = calls.get_mut(call) {
            indexes.push(index);
        }
    }
    let mut calls: VecDeque<_> =
        calls.into_iter().flat_map(|indexes| split_by_size(items, indexes)).collect();
    for indexes in &mut calls {
        indexes.sort_by_cached_key(|index| {
            items
                .get(*index)
                .filter(|item| item.group().is_none())
                .map_or((true, None), |item| (false, Some(item.key().encode())))
        });
    }
    calls
}

/// Splits `indexes` into parts that fit into one call each, preserving their order.
fn split_by_size<T: BatchItem>(items: &[T], indexes: Vec<usize>) -> Vec<Vec<usize>> {
    let mut parts = Vec::<Vec<usize>>::new();
    let mut bytes = 0;
    for index in indexes {
        let item_bytes = items.get(index).and_then(BatchItem::entry_bytes).unwrap_or(0);
        bytes += item_bytes;
        match parts.last_mut() {
            Some(part) if part.len() < MAX_ITEMS && bytes <= MAX_BYTES => part.push(index),
            _ => {
                parts.push(vec![index]);
                bytes = item_bytes;
            }
        }
    }
    parts
}
