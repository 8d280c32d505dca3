//! From a batch as it is given to one as the server takes it.
//!
//! A call names each key once, and its keys are locked in their order, so that no two calls wait for each other. The
//! same key again goes into a later call, and what is behind it in its group too.
//!
//! Groups keep their own order. When two of those cross, one is a victim, and its items are sent one by one.

use std::collections::{HashMap, VecDeque};

use einmal::store::Groups;
use einmal::{DedupKey, StoreError};

use crate::error::{Cause, Trouble};
use crate::store::Inner;

/// The most items of one call.
pub(crate) const MOST: usize = 1000;

/// The most bytes that the items of one call send, unless it is one item.
const MOST_BYTES: usize = 32 << 20;

/// What comes in batches: claims and settles.
pub(crate) trait Item: Sized + Send + Sync + 'static {
    type Answer: Send + 'static;

    fn key(&self) -> &DedupKey;
    fn group(&self) -> Option<u32>;
    fn set_group(&mut self, group: u32);

    /// The answer to what is behind an item that stopped its group.
    fn behind() -> Self::Answer;

    /// Notes an answer in `groups`.
    fn saw(&self, groups: &mut Groups, answer: &Result<Self::Answer, StoreError>);

    /// The size of the entries that it sends, if any. Those that do are in no earlier call than others before them.
    fn sent_bytes(&self) -> Option<usize> {
        None
    }

    /// Sends these items in one call; one answer an item, in their order.
    fn send(
        store: &Inner,
        items: &[&Self],
    ) -> impl Future<Output = Result<Vec<Result<Self::Answer, StoreError>>, Trouble>> + Send;

    /// Called with the results of a call that has succeeded.
    fn sent(_store: &Inner, _items: &[&Self], _results: &[Result<Self::Answer, StoreError>]) {}

    /// The answer to an item that others were in the way of, also alone.
    fn contended(&self, error: StoreError) -> Result<Self::Answer, StoreError>;
}

pub(crate) async fn run<T: Item>(store: &Inner, items: Vec<T>) -> Vec<Result<T::Answer, StoreError>> {
    let mut answers: Vec<Option<Result<T::Answer, StoreError>>> = items.iter().map(|_| None).collect();
    let mut groups = Groups::default();
    let mut calls = calls(&items);
    while let Some(call) = calls.pop_front() {
        let mut answer = |place: usize, item: &T, answer| {
            item.saw(&mut groups, &answer);
            if let Some(slot) = answers.get_mut(place) {
                *slot = Some(answer);
            }
        };
        let (mut places, open): (Vec<usize>, Vec<&T>) =
            call.iter().filter_map(|place| Some((*place, items.get(*place)?))).unzip();
        match T::send(store, &open).await {
            Ok(given) => {
                T::sent(store, &open, &given);
                for ((place, item), given) in places.into_iter().zip(open).zip(given) {
                    answer(place, item, given);
                }
            }
            // One key was locked for long, or a group's order crossed another's. Each for itself then: so nothing that
            // one waits for is held by another.
            Err(trouble) if trouble.cause == Cause::Contended && open.len() > 1 => {
                places.sort_unstable();
                places.into_iter().rev().for_each(|place| calls.push_front(vec![place]));
            }
            Err(trouble) => {
                for (place, item) in places.into_iter().zip(open) {
                    let error = trouble.error.clone().with_key(item.key());
                    let contended = trouble.cause == Cause::Contended;
                    answer(place, item, if contended { item.contended(error) } else { Err(error) });
                }
            }
        }
        // What is behind is answered here, so that no later call looks at it.
        for call in &mut calls {
            call.retain(|place| {
                let behind = items.get(*place).is_some_and(|item| groups.is_behind(item.group()));
                if behind && let Some(slot) = answers.get_mut(*place) {
                    *slot = Some(Ok(T::behind()));
                }
                !behind
            });
        }
        calls.retain(|call| !call.is_empty());
    }
    let missing = || Err(Trouble::unavailable("PostgreSQL answered less than it was asked").error);
    answers.into_iter().map(|answer| answer.unwrap_or_else(missing)).collect()
}

/// The places of the items of each call: first those without a group, by their keys, then the groups' in their order.
fn calls<T: Item>(items: &[T]) -> VecDeque<Vec<usize>> {
    if items.len() == 1 {
        return VecDeque::from([vec![0]]);
    }
    let mut calls: Vec<Vec<usize>> = Vec::new();
    let mut of_keys: HashMap<&DedupKey, usize> = HashMap::with_capacity(items.len());
    let mut of_groups: HashMap<u32, usize> = HashMap::new();
    let mut of_senders = 0;
    for (place, item) in items.iter().enumerate() {
        let sends = item.sent_bytes().is_some();
        let after_its_key = of_keys.get(item.key()).map_or(0, |call| call + 1);
        let earliest = if sends { after_its_key.max(of_senders) } else { after_its_key };
        let call = match item.group() {
            Some(group) => {
                let with_its_group = of_groups.entry(group).or_default();
                *with_its_group = earliest.max(*with_its_group);
                *with_its_group
            }
            None => earliest,
        };
        if sends {
            of_senders = call;
        }
        of_keys.insert(item.key(), call);
        if calls.len() <= call {
            calls.resize_with(call + 1, Vec::new);
        }
        if let Some(places) = calls.get_mut(call) {
            places.push(place);
        }
    }
    let mut calls: VecDeque<_> = calls.into_iter().flat_map(|places| cut(items, places)).collect();
    for places in &mut calls {
        places.sort_by_cached_key(|place| {
            items
                .get(*place)
                .filter(|item| item.group().is_none())
                .map_or((true, None), |item| (false, Some(item.key().encode())))
        });
    }
    calls
}

/// Into parts that one call can carry, in their order.
fn cut<T: Item>(items: &[T], places: Vec<usize>) -> Vec<Vec<usize>> {
    let (mut parts, mut bytes) = (Vec::<Vec<usize>>::new(), 0);
    for place in places {
        let own = items.get(place).and_then(Item::sent_bytes).unwrap_or(0);
        bytes += own;
        match parts.last_mut() {
            Some(part) if part.len() < MOST && bytes <= MOST_BYTES => part.push(place),
            _ => {
                parts.push(vec![place]);
                bytes = own;
            }
        }
    }
    parts
}
