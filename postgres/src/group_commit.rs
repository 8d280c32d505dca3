//! Group commit: concurrent calls share one statement, with no linger time.
//!
//! A call costs one round trip and one disk sync on the server, however many keys it has. So while the maximum number
//! of calls is in flight, further requests queue up, and are then sent as one call.
//!
//! A caller that arrives when no call is in flight makes the call in its own task. If that caller is dropped, the
//! call continues in a spawned task.
//!
//! A caller's [`required_server`] goes with its items into whichever task sends them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use einmal::__private::{ServerId, on_server, required_server};
use einmal::{DedupKey, StoreError};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use crate::batch::{self, BatchItem, MAX_ITEMS};
use crate::error::CallError;
use crate::store::StoreInner;

type Responses<T> = Vec<Result<<T as BatchItem>::Response, StoreError>>;

struct Call<T: BatchItem> {
    items: Vec<T>,
    server: Option<ServerId>,
    /// Each caller's item count and response channel.
    callers: Vec<(usize, oneshot::Sender<Responses<T>>)>,
}

/// Batches one kind of request, such as claims, for one store.
pub(crate) struct GroupCommit<T: BatchItem> {
    state: Mutex<CallQueue<T>>,
    /// The maximum number of concurrent calls.
    max_in_flight: usize,
    call_finished: Notify,
}

struct CallQueue<T: BatchItem> {
    waiting: VecDeque<WaitingCaller<T>>,
    in_flight: usize,
}

/// The items of one caller that have not been sent yet.
struct WaitingCaller<T: BatchItem> {
    items: Vec<T>,
    server: Option<ServerId>,
    response: oneshot::Sender<Responses<T>>,
}

impl<T: BatchItem> std::fmt::Debug for GroupCommit<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupCommit").field("in_flight", &self.lock().in_flight).finish_non_exhaustive()
    }
}

impl<T: BatchItem> GroupCommit<T> {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        let state = CallQueue { waiting: VecDeque::new(), in_flight: 0 };
        Self { state: Mutex::new(state), max_in_flight, call_finished: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, CallQueue<T>> {
        // Nothing panics while the lock is held.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `items` through the `GroupCommit` that `select` picks from the store, and returns one response per item.
    ///
    /// A call continues if its caller is dropped, because it may include other callers' items.
    pub(crate) async fn submit(
        store: &Arc<StoreInner>,
        select: fn(&StoreInner) -> &Self,
        items: Vec<T>,
    ) -> Responses<T> {
        let server = required_server();
        if select(store).try_begin_inline() {
            let inner = Arc::clone(store);
            let call = Box::pin(async move { on_server(server, batch::run(&inner, items)).await });
            let slot = CallSlot { store: Arc::clone(store), select, released: false };
            let mut inline = InlineCall { slot: Some(slot), call: Some(call) };
            let responses = match &mut inline.call {
                Some(call) => call.await,
                None => Vec::new(),
            };
            inline.call = None;
            return responses;
        }
        let count = items.len();
        let (response, responses) = oneshot::channel();
        let starts_call = {
            let mut state = select(store).lock();
            state.waiting.push_back(WaitingCaller { items, server, response });
            let starts_call = state.in_flight < select(store).max_in_flight;
            if starts_call {
                state.in_flight += 1;
            }
            starts_call
        };
        if starts_call {
            tokio::spawn(Self::send_waiting(CallSlot { store: Arc::clone(store), select, released: false }));
        }
        let interrupted = || Err(CallError::unavailable("the call to PostgreSQL was interrupted").error);
        responses.await.unwrap_or_else(|_| std::iter::repeat_with(interrupted).take(count).collect())
    }

    /// Returns whether the caller should make the call in its own task, which saves two wake-ups.
    ///
    /// Only one caller at a time does so, and only if other calls can start beside it, because nothing guarantees
    /// that the caller's future is polled promptly.
    fn try_begin_inline(&self) -> bool {
        let mut state = self.lock();
        let is_inline = state.in_flight == 0 && self.max_in_flight > 1;
        if is_inline {
            state.in_flight += 1;
        }
        is_inline
    }

    /// Sends the waiting items until none are left.
    async fn send_waiting(mut slot: CallSlot<T>) {
        while let Some(Call { items, server, callers }) = slot.next() {
            let mut responses = on_server(server, batch::run(&slot.store, items)).await.into_iter();
            for (count, caller) in callers {
                // A caller that was dropped needs no response.
                let _ = caller.send(responses.by_ref().take(count).collect());
            }
        }
    }

    /// Waits until no call is in flight, including calls whose callers were dropped.
    pub(crate) async fn wait_idle(&self) {
        loop {
            let call_finished = self.call_finished.notified();
            if self.lock().in_flight == 0 {
                return;
            }
            call_finished.await;
        }
    }
}

/// A permit for one call in flight. It is released when no items are waiting, or when its runtime shuts down.
struct CallSlot<T: BatchItem> {
    store: Arc<StoreInner>,
    select: fn(&StoreInner) -> &GroupCommit<T>,
    released: bool,
}

impl<T: BatchItem> CallSlot<T> {
    fn next(&mut self) -> Option<Call<T>> {
        let next = (self.select)(&self.store).lock().take();
        self.released = next.is_none();
        next
    }

    /// Releases the slot if no items are waiting, and returns whether it did.
    fn release_if_idle(&mut self) -> bool {
        self.released = (self.select)(&self.store).lock().release_if_empty();
        self.released
    }
}

impl<T: BatchItem> Drop for CallSlot<T> {
    fn drop(&mut self) {
        let group_commit = (self.select)(&self.store);
        if !self.released {
            let mut state = group_commit.lock();
            state.in_flight -= 1;
            // Without a call in flight, nothing would send the waiting items. Dropping them gives their callers an
            // error.
            let interrupted =
                if state.in_flight == 0 { mem::take(&mut state.waiting) } else { VecDeque::new() };
            drop(state);
            drop(interrupted);
        }
        group_commit.call_finished.notify_waiters();
    }
}

/// A call that runs in its caller's task. On drop, an unfinished call and any waiting items move to a spawned task.
struct InlineCall<T: BatchItem> {
    slot: Option<CallSlot<T>>,
    call: Option<Pin<Box<dyn Future<Output = Responses<T>> + Send>>>,
}

impl<T: BatchItem> Drop for InlineCall<T> {
    fn drop(&mut self) {
        let (Some(mut slot), call) = (self.slot.take(), self.call.take()) else { return };
        if call.is_none() && slot.release_if_idle() {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                if let Some(call) = call {
                    call.await;
                }
                GroupCommit::send_waiting(slot).await;
            });
        }
    }
}

impl<T: BatchItem> CallQueue<T> {
    /// Releases a slot if no items are waiting. The check and the release happen under one lock, so the next caller
    /// starts its own call.
    fn release_if_empty(&mut self) -> bool {
        let is_empty = self.waiting.is_empty();
        if is_empty {
            self.in_flight -= 1;
        }
        is_empty
    }

    /// Takes the waiting items for the next call. Two callers with the same key never share a call, because each
    /// would have to wait for the other's response. Neither do callers that require different servers.
    fn take(&mut self) -> Option<Call<T>> {
        if self.release_if_empty() {
            return None;
        }
        let server = self.waiting.front().and_then(|first| first.server);
        let mut items: Vec<T> = Vec::new();
        let mut callers: Vec<_> = Vec::new();
        let mut keys: HashSet<DedupKey> = HashSet::new();
        let mut groups = 0;
        for mut caller in mem::take(&mut self.waiting) {
            let too_many = !items.is_empty() && items.len() + caller.items.len() > MAX_ITEMS;
            if too_many
                || caller.server != server
                || caller.items.iter().any(|item| keys.contains(item.key()))
            {
                self.waiting.push_back(caller);
                continue;
            }
            // Group numbers are only unique per caller, so they are renumbered.
            let mut numbers: HashMap<u32, u32> = HashMap::new();
            for item in &mut caller.items {
                keys.insert(item.key().clone());
                if let Some(group) = item.group() {
                    let next = numbers.len();
                    let number =
                        *numbers.entry(group).or_insert_with(|| groups + u32::try_from(next).unwrap_or(0));
                    item.set_group(number);
                }
            }
            groups += u32::try_from(numbers.len()).unwrap_or(0);
            callers.push((caller.items.len(), caller.response));
            items.append(&mut caller.items);
        }
        Some(Call { items, server, callers })
    }
}
