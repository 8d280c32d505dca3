//! Calls that come at once go to the server together.
//!
//! A commit costs a sync of the server's disk, and a call its round trip, however many keys are in it. So while as many
//! calls are under way as may be, the next ones gather, and then go as one. Nobody is kept waiting for company.
//!
//! A caller who comes when no call is under way makes it in his own task. Dropped, it goes on in another.

use std::collections::{HashMap, HashSet, VecDeque};
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use einmal::{DedupKey, StoreError};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use crate::batch::{self, Item, MOST};
use crate::error::Trouble;
use crate::store::Inner;

type Answers<T> = Vec<Result<<T as Item>::Answer, StoreError>>;

/// What goes to the server together, and how many of it are each caller's.
type Call<T> = (Vec<T>, Vec<(usize, oneshot::Sender<Answers<T>>)>);

/// Claims, or settles, of one store.
pub(crate) struct Gather<T: Item> {
    state: Mutex<State<T>>,
    /// How many calls are under way at most.
    most: usize,
    rested: Notify,
}

struct State<T: Item> {
    waiting: VecDeque<Waiting<T>>,
    under_way: usize,
}

/// What one caller asks for.
struct Waiting<T: Item> {
    items: Vec<T>,
    answer: oneshot::Sender<Answers<T>>,
}

impl<T: Item> std::fmt::Debug for Gather<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gather").field("under_way", &self.lock().under_way).finish_non_exhaustive()
    }
}

impl<T: Item> Gather<T> {
    pub(crate) fn new(most: usize) -> Self {
        let state = State { waiting: VecDeque::new(), under_way: 0 };
        Self { state: Mutex::new(state), most, rested: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        // Nothing panics while it is held.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Which of the store's two this is, is told by `of`. What was sent goes on when the caller is gone: others may be
    /// in the same call.
    pub(crate) async fn ask(store: &Arc<Inner>, of: fn(&Inner) -> &Self, items: Vec<T>) -> Answers<T> {
        if of(store).begin_alone() {
            let inner = Arc::clone(store);
            let call = Box::pin(async move { batch::run(&inner, items).await });
            let turn = Turn { store: Arc::clone(store), of, ended: false };
            let mut own = Own { turn: Some(turn), call: Some(call) };
            let answers = match &mut own.call {
                Some(call) => call.await,
                None => Vec::new(),
            };
            own.call = None;
            return answers;
        }
        let count = items.len();
        let (answer, answers) = oneshot::channel();
        let begins = {
            let mut state = of(store).lock();
            state.waiting.push_back(Waiting { items, answer });
            let begins = state.under_way < of(store).most;
            if begins {
                state.under_way += 1;
            }
            begins
        };
        if begins {
            tokio::spawn(Self::work(Turn { store: Arc::clone(store), of, ended: false }));
        }
        let cut_off = || Err(Trouble::unavailable("the call was cut off").error);
        answers.await.unwrap_or_else(|_| std::iter::repeat_with(cut_off).take(count).collect())
    }

    /// Whether the caller makes its call itself, which spares two wakes. One at a time does, and only where others can
    /// begin beside it: nobody else knows when it is polled.
    fn begin_alone(&self) -> bool {
        let mut state = self.lock();
        let alone = state.under_way == 0 && self.most > 1;
        if alone {
            state.under_way += 1;
        }
        alone
    }

    /// Sends what waits, until nothing does.
    async fn work(mut turn: Turn<T>) {
        while let Some((items, callers)) = turn.next() {
            let mut answers = batch::run(&turn.store, items).await.into_iter();
            for (count, caller) in callers {
                // Who does not wait any more needs no answer.
                let _ = caller.send(answers.by_ref().take(count).collect());
            }
        }
    }

    /// Ends when no call is under way, also none whose caller is gone.
    pub(crate) async fn rest(&self) {
        loop {
            let rested = self.rested.notified();
            if self.lock().under_way == 0 {
                return;
            }
            rested.await;
        }
    }
}

/// One of the calls that may be under way. It ends when nothing waits, or with the runtime that it is on.
struct Turn<T: Item> {
    store: Arc<Inner>,
    of: fn(&Inner) -> &Gather<T>,
    ended: bool,
}

impl<T: Item> Turn<T> {
    fn next(&mut self) -> Option<Call<T>> {
        let next = (self.of)(&self.store).lock().take();
        self.ended = next.is_none();
        next
    }

    /// Whether it ends here, since nothing waits.
    fn ends(&mut self) -> bool {
        self.ended = (self.of)(&self.store).lock().end();
        self.ended
    }
}

impl<T: Item> Drop for Turn<T> {
    fn drop(&mut self) {
        let gather = (self.of)(&self.store);
        if !self.ended {
            let mut state = gather.lock();
            state.under_way -= 1;
            // Nobody would come for what waits: its callers are told.
            let cut_off = if state.under_way == 0 { mem::take(&mut state.waiting) } else { VecDeque::new() };
            drop(state);
            drop(cut_off);
        }
        gather.rested.notify_waiters();
    }
}

/// A call that its caller makes itself. Dropped before its end it goes on in a task; and so does what has gathered.
struct Own<T: Item> {
    turn: Option<Turn<T>>,
    call: Option<Pin<Box<dyn Future<Output = Answers<T>> + Send>>>,
}

impl<T: Item> Drop for Own<T> {
    fn drop(&mut self) {
        let (Some(mut turn), call) = (self.turn.take(), self.call.take()) else { return };
        if call.is_none() && turn.ends() {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                if let Some(call) = call {
                    call.await;
                }
                Gather::work(turn).await;
            });
        }
    }
}

impl<T: Item> State<T> {
    /// Ends a turn if nothing waits. Under the same lock as the look: whoever comes next begins a call of its own.
    fn end(&mut self) -> bool {
        let ends = self.waiting.is_empty();
        // Not `-= usize::from(ends)`: rustc 1.95 to 1.97 can lose that when it optimizes (rust-lang/rust#158206).
        if ends {
            self.under_way -= 1;
        }
        ends
    }

    /// The next call: all that waits, but no key of two callers. Each of them would have to wait for the other's answer.
    fn take(&mut self) -> Option<Call<T>> {
        if self.end() {
            return None;
        }
        let (mut items, mut callers): (Vec<T>, Vec<_>) = (Vec::new(), Vec::new());
        let mut keys: HashSet<DedupKey> = HashSet::new();
        let mut groups = 0;
        for mut one in mem::take(&mut self.waiting) {
            let too_many = !items.is_empty() && items.len() + one.items.len() > MOST;
            if too_many || one.items.iter().any(|item| keys.contains(item.key())) {
                self.waiting.push_back(one);
                continue;
            }
            // Each caller has numbered its groups for itself.
            let mut numbers: HashMap<u32, u32> = HashMap::new();
            for item in &mut one.items {
                keys.insert(item.key().clone());
                if let Some(group) = item.group() {
                    let next = numbers.len();
                    let number =
                        *numbers.entry(group).or_insert_with(|| groups + u32::try_from(next).unwrap_or(0));
                    item.set_group(number);
                }
            }
            groups += u32::try_from(numbers.len()).unwrap_or(0);
            callers.push((one.items.len(), one.answer));
            items.append(&mut one.items);
        }
        Some((items, callers))
    }
}
