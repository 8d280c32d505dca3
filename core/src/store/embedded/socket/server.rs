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

use super::file::{self, SocketFile};
use super::protocol::{
    Response, Request, WireError, GREETING, Greeting, MAX_FRAME, MAX_GREETING, CLIENT_TIMEOUT, DeadlineStream, Welcome, frame,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::store::embedded::shared_state::closed;
use crate::store::embedded::{EmbeddedStore, Engine, thread};
use crate::store::{DedupStore, no_queue};

/// Three clients at their busiest. Each costs the worker a thread and a file descriptor.
pub(super) const MAX_CONNECTIONS: usize = 96;
/// After `accept` has failed, as it does while the process has no descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens until it is stopped or dropped. Either must come while the database is locked: afterwards the socket's name is
/// the next process's.
pub(in crate::store::embedded) struct SocketServer {
    server: Arc<Server>,
    socket_file: SocketFile,
}

struct Server {
    store: Box<dyn Fn() -> Option<Box<dyn DedupStore>> + Send + Sync>,
    welcome: Welcome,
    /// `None` once it is stopped.
    open: Mutex<Option<OpenSockets>>,
}

struct OpenSockets {
    /// The listener once more, as the type that has `shutdown`.
    listener: UnixStream,
    connections: Slab<Arc<UnixStream>>,
}

impl SocketServer {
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
        let (listener, socket_file) = file::bind(&base.path)?;
        let again = listener.try_clone().inspect_err(|_| socket_file.remove())?;
        let server = Arc::new(Server {
            store: Box::new(move || {
                Some(Box::new(EmbeddedStore::<E> { handle: weak.upgrade()?, engine: PhantomData }))
            }),
            welcome: Ok((E::NAME.to_owned(), base.max_value)),
            open: Mutex::new(Some(OpenSockets { listener: OwnedFd::from(again).into(), connections: Slab::new() })),
        });
        let listening = Self { server: Arc::clone(&server), socket_file };
        thread("einmal-socket", move || server.accept(&listener)).map_err(io::Error::other)?;
        Ok(listening)
    }

    /// Waits for nobody. A call that is under way still gets its answer.
    pub(in crate::store::embedded) fn stop(&self) {
        let Some(open) = self.server.open().take() else { return };
        // On Linux that wakes `accept`, also when the file is gone. Elsewhere it takes a connection.
        if open.listener.shutdown(Shutdown::Both).is_err() {
            let _ = file::connect(&self.socket_file.directory);
        }
        self.socket_file.remove();
        for (_, connection) in open.connections {
            let _ = connection.shutdown(Shutdown::Read);
        }
    }
}

impl Drop for SocketServer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Server {
    fn open(&self) -> MutexGuard<'_, Option<OpenSockets>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accept(self: Arc<Self>, listener: &UnixListener) {
        while self.open().is_some() {
            match listener.accept() {
                Ok((stream, _)) => self.admit(Arc::new(stream)),
                Err(_) if self.open().is_some() => std::thread::sleep(ACCEPT_RETRY_DELAY),
                Err(_) => {}
            }
        }
    }

    fn admit(self: &Arc<Self>, stream: Arc<UnixStream>) {
        let slot = match &mut *self.open() {
            Some(OpenSockets { connections, .. }) if connections.len() < MAX_CONNECTIONS => {
                Some(connections.insert(Arc::clone(&stream)))
            }
            Some(_) => None,
            None => return,
        };
        let Some(slot) = slot else {
            let detail = format!("the store's socket has {MAX_CONNECTIONS} connections, and takes no more");
            let busy: Welcome = Err(StoreError::new(StoreErrorKind::Unavailable, detail).into());
            // It fits into the new connection's buffer, so that this thread does not wait.
            return drop(greet(&mut DeadlineStream::new(&stream, ACCEPT_RETRY_DELAY), &busy));
        };
        // Also after a panic, and when there is no thread to be had.
        let server = scopeguard::guard(Arc::clone(self), move |server| {
            server.open().as_mut().map(|open| open.connections.try_remove(slot));
        });
        // However a connection ends, that is its client's matter.
        let _ = thread("einmal-call", move || server.serve(&stream));
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        let mut connection = DeadlineStream::new(stream, CLIENT_TIMEOUT);
        greet(&mut connection, &self.welcome)?;
        if connection.receive::<Greeting>(MAX_GREETING)? != GREETING {
            return Ok(());
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        loop {
            let request = DeadlineStream::new(stream, CLIENT_TIMEOUT).receive(MAX_FRAME)?;
            let store = (self.store)().ok_or_else(closed);
            let response = runtime.block_on(async move { run(&*store?, request).await });
            let mut connection = DeadlineStream::new(stream, CLIENT_TIMEOUT);
            match response {
                Ok(frame) => connection.write_all(&frame)?,
                Err(error) => connection.send(&Response::<()>::Err(error.into()))?,
            }
        }
    }
}

fn greet(connection: &mut DeadlineStream<'_>, welcome: &Welcome) -> io::Result<()> {
    connection.send(&GREETING)?;
    connection.send(welcome)
}

/// The frame that answers `request`.
async fn run(store: &dyn DedupStore, request: Request) -> Result<Vec<u8>, StoreError> {
    let queue = store.queue().ok_or_else(no_queue)?;
    match request {
        Request::Get(key) => single_response(store.get(&key).await?),
        Request::ListRecords(query) => single_response(store.list_records(query).await?),
        Request::StoreTime => single_response(store.store_time().await?),
        Request::Stats => single_response(store.stats().await?),
        Request::Forget(key) => single_response(store.forget(&key).await?),
        Request::Force(key, retention) => single_response(store.force(&key, retention).await?),
        Request::Claim(requests) => batch_response(store.claim_many(requests).await),
        Request::Settle(requests) => batch_response(store.settle_many(requests).await),
        Request::Accept(requests) => single_response(queue.accept(requests).await?),
        Request::Note(id, noting) => single_response(queue.note(id, noting).await?),
        Request::DeadLetter(entry, reason, history) => single_response(queue.bury(entry, reason, history).await?),
        Request::QueueStats => single_response(queue.look().await?),
        Request::List(name, which, after, limit) => single_response(queue.list(&name, which, after, limit).await?),
        Request::Resend(name, numbers) => single_response(queue.resend(&name, numbers).await?),
        Request::Discard(name, numbers) => single_response(queue.discard(&name, numbers).await?),
    }
}

fn single_response(value: impl Serialize) -> Result<Vec<u8>, StoreError> {
    frame(&Response::Ok(value))
}

fn batch_response<T: Serialize>(responses: Vec<Result<T, StoreError>>) -> Result<Vec<u8>, StoreError> {
    single_response(responses.into_iter().map(|response| response.map_err(WireError::from)).collect::<Vec<_>>())
}
