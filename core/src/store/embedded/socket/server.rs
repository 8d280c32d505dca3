//! The worker's end: a thread that sleeps in `accept`, and one for each connection. They hold the store only during a call,
//! never while they wait for a client.

use std::io::{self, Write};
use std::marker::PhantomData;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use slab::Slab;

use super::file::{self, Bound};
use super::wire::{
    Answer, Call, Fault, GREETING, Greeting, MAX_FRAME, MAX_GREETING, PATIENCE, Timed, Welcome, frame,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::shared::closed;
use crate::store::embedded::{EmbeddedStore, Engine, thread};
use crate::store::{DedupStore, no_queue};

/// Three clients at their busiest. Each costs the worker a thread and a file descriptor.
pub(super) const MAX_CONNECTIONS: usize = 96;
/// After `accept` has failed, as it does while the process has no descriptor left.
const PAUSE: Duration = Duration::from_millis(100);

/// Listens until it is stopped or dropped. Either must come while the database is locked: afterwards the socket's name is
/// the next process's.
pub(in crate::store::embedded) struct Listening {
    server: Arc<Server>,
    bound: Bound,
}

struct Server {
    store: Box<dyn Fn() -> Option<Box<dyn DedupStore>> + Send + Sync>,
    welcome: Welcome,
    /// `None` once it is stopped.
    open: Mutex<Option<Open>>,
}

struct Open {
    /// The listener once more, as the type that has `shutdown`.
    listener: UnixStream,
    connections: Slab<Arc<UnixStream>>,
}

impl Listening {
    /// Makes `store` listen, if it is to. A store is of use without, so a failure is only said.
    pub(in crate::store::embedded) fn begin<E: Engine>(store: &EmbeddedStore<E>) {
        let base = &store.handle.shared.base;
        file::clear(&base.path);
        if !base.socket {
            return;
        }
        match Self::new(store) {
            Ok(listening) => drop(store.handle.socket.set(listening)),
            Err(error) => tracing::warn!(
                path = %base.path.display(),
                %error,
                "the store has no socket: the program `einmal` can't reach it while it is open"
            ),
        }
    }

    fn new<E: Engine>(store: &EmbeddedStore<E>) -> io::Result<Self> {
        let (base, weak) = (&store.handle.shared.base, Arc::downgrade(&store.handle));
        let (listener, bound) = file::bind(&base.path)?;
        let again = listener.try_clone().inspect_err(|_| bound.remove())?;
        let server = Arc::new(Server {
            store: Box::new(move || {
                Some(Box::new(EmbeddedStore::<E> { handle: weak.upgrade()?, engine: PhantomData }))
            }),
            welcome: Ok((E::NAME.to_owned(), base.max_value)),
            open: Mutex::new(Some(Open { listener: OwnedFd::from(again).into(), connections: Slab::new() })),
        });
        let listening = Self { server: Arc::clone(&server), bound };
        thread("einmal-socket", move || server.accept(&listener)).map_err(io::Error::other)?;
        Ok(listening)
    }

    /// Waits for nobody. A call that is under way still gets its answer.
    pub(in crate::store::embedded) fn stop(&self) {
        let Some(open) = self.server.open().take() else { return };
        // On Linux that wakes `accept`, also when the file is gone. Elsewhere it takes a connection.
        if open.listener.shutdown(Shutdown::Both).is_err() {
            let _ = file::connect(&self.bound.directory);
        }
        self.bound.remove();
        for (_, connection) in open.connections {
            let _ = connection.shutdown(Shutdown::Read);
        }
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Server {
    fn open(&self) -> MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(self: Arc<Self>, listener: &UnixListener) {
        while self.open().is_some() {
            match listener.accept() {
                Ok((stream, _)) => self.admit(Arc::new(stream)),
                Err(_) if self.open().is_some() => std::thread::sleep(PAUSE),
                Err(_) => {}
            }
        }
    }

    fn admit(self: &Arc<Self>, stream: Arc<UnixStream>) {
        let slot = match &mut *self.open() {
            Some(Open { connections, .. }) if connections.len() < MAX_CONNECTIONS => {
                Some(connections.insert(Arc::clone(&stream)))
            }
            Some(_) => None,
            None => return,
        };
        let Some(slot) = slot else {
            let what = format!("the store's socket has {MAX_CONNECTIONS} connections, and takes no more");
            let busy: Welcome = Err(StoreError::new(StoreErrorKind::Unavailable, what).into());
            // It fits into the new connection's buffer, so that this thread does not wait.
            return drop(greet(&mut Timed::new(&stream, PAUSE), &busy));
        };
        // Also after a panic, and when there is no thread to be had.
        let server = scopeguard::guard(Arc::clone(self), move |server| {
            server.open().as_mut().map(|open| open.connections.try_remove(slot));
        });
        // However a connection ends, that is its client's matter.
        let _ = thread("einmal-call", move || server.serve(&stream));
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        let mut timed = Timed::new(stream, PATIENCE);
        greet(&mut timed, &self.welcome)?;
        if timed.receive::<Greeting>(MAX_GREETING)? != GREETING {
            return Ok(());
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        loop {
            let call = Timed::new(stream, PATIENCE).receive(MAX_FRAME)?;
            let store = (self.store)().ok_or_else(closed);
            let answer = runtime.block_on(async move { run(&*store?, call).await });
            let mut timed = Timed::new(stream, PATIENCE);
            match answer {
                Ok(frame) => timed.write_all(&frame)?,
                Err(error) => timed.send(&Answer::<()>::Err(error.into()))?,
            }
        }
    }
}

fn greet(timed: &mut Timed<'_>, welcome: &Welcome) -> io::Result<()> {
    timed.send(&GREETING)?;
    timed.send(welcome)
}

/// The frame that answers `call`.
async fn run(store: &dyn DedupStore, call: Call) -> Result<Vec<u8>, StoreError> {
    let queue = store.queue().ok_or_else(no_queue)?;
    match call {
        Call::Get(key) => one(store.get(&key).await?),
        Call::ListRecords(query) => one(store.list_records(query).await?),
        Call::StoreTime => one(store.store_time().await?),
        Call::Stats => one(store.stats().await?),
        Call::Forget(key) => one(store.forget(&key).await?),
        Call::Force(key, retention) => one(store.force(&key, retention).await?),
        Call::Claim(requests) => each(store.claim_many(requests).await),
        Call::Settle(requests) => each(store.settle_many(requests).await),
        Call::Accept(requests) => one(queue.accept(requests).await?),
        Call::Note(id, noting) => one(queue.note(id, noting).await?),
        Call::Bury(entry, reason, history) => one(queue.bury(entry, reason, history).await?),
        Call::Look => one(queue.look().await?),
        Call::List(name, which, after, limit) => one(queue.list(&name, which, after, limit).await?),
        Call::Resend(name, numbers) => one(queue.resend(&name, numbers).await?),
        Call::Discard(name, numbers) => one(queue.discard(&name, numbers).await?),
    }
}

fn one(value: impl Serialize) -> Result<Vec<u8>, StoreError> {
    frame(&Answer::Ok(value))
}

fn each<T: Serialize>(answers: Vec<Result<T, StoreError>>) -> Result<Vec<u8>, StoreError> {
    one(answers.into_iter().map(|answer| answer.map_err(Fault::from)).collect::<Vec<_>>())
}
