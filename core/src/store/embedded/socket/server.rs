//! The server side of the store's socket: one thread accepts connections, and each connection has its own thread. The
//! threads hold a reference to the store only during a call, so an idle client never keeps the store open.

use std::io::{self, BufWriter, Write};
use std::marker::PhantomData;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use slab::Slab;

use super::file::{self, SocketFile};
use super::protocol::{
    BackupPart, CLIENT_TIMEOUT, DeadlineStream, GREETING, Greeting, MAX_FRAME, MAX_GREETING, Request,
    Response, Welcome, WireError, frame,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::logs::early::log_early;
use crate::store::embedded::backup::Backup;
use crate::store::embedded::handle::StoreHandle;
use crate::store::embedded::shared_state::closed_error;
use crate::store::embedded::{EmbeddedStore, Engine, Exported, spawn_thread};
use crate::store::system_tables::with_internal_queues;
use crate::store::{DedupStore, no_queue_error};

/// The maximum number of connections, which is enough for three clients at full concurrency. Each connection costs
/// the worker a thread and a file descriptor.
pub(super) const MAX_CONNECTIONS: usize = 96;
/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running server. It must be stopped or dropped while the database is still locked, because afterwards the socket
/// path may belong to another process.
pub(in crate::store::embedded) struct SocketServer {
    server: Arc<Server>,
    socket_file: SocketFile,
}

struct Server {
    /// Returns a handle to the store, or `None` if its last handle has been dropped.
    store: Box<dyn Fn() -> Option<Box<dyn DedupStore>> + Send + Sync>,
    handle: Weak<StoreHandle>,
    welcome: Welcome,
    /// `None` once the server has been stopped.
    open: Mutex<Option<OpenSockets>>,
}

struct OpenSockets {
    /// A duplicate of the listener's descriptor, typed as a stream because only streams have `shutdown`.
    listener: UnixStream,
    connections: Slab<Arc<UnixStream>>,
}

impl SocketServer {
    /// Starts the server for `store`, if the socket is enabled. A failure is only logged, because the store works
    /// without a socket.
    pub(in crate::store::embedded) fn begin<E: Engine>(store: &EmbeddedStore<E>) {
        let base = &store.handle.shared.base;
        file::clear(&base.path);
        if !base.socket {
            return;
        }
        match Self::new(store) {
            Ok(socket_server) => drop(store.handle.socket.set(socket_server)),
            Err(error) => log_early!(
                WARN, path = base.path.display(), error = error;
                "the store's socket could not be created, so the `einmal` command cannot access the store while it is open"
            ),
        }
    }

    fn new<E: Engine>(store: &EmbeddedStore<E>) -> io::Result<Self> {
        let base = &store.handle.shared.base;
        let weak = Arc::downgrade(&store.handle);
        let (listener, socket_file) = file::bind(&base.path)?;
        let listener_clone = listener.try_clone().inspect_err(|_| socket_file.remove())?;
        let server = Arc::new(Server {
            store: Box::new(move || {
                Some(Box::new(EmbeddedStore::<E> { handle: weak.upgrade()?, engine: PhantomData }))
            }),
            handle: Arc::downgrade(&store.handle),
            welcome: Ok((E::NAME.to_owned(), base.max_value)),
            open: Mutex::new(Some(OpenSockets {
                listener: OwnedFd::from(listener_clone).into(),
                connections: Slab::new(),
            })),
        });
        let socket_server = Self { server: Arc::clone(&server), socket_file };
        spawn_thread("einmal-socket", move || server.accept(&listener)).map_err(io::Error::other)?;
        Ok(socket_server)
    }

    /// Stops the server without waiting for its threads. Calls in flight still get their responses.
    pub(in crate::store::embedded) fn stop(&self) {
        let Some(open) = self.server.open().take() else { return };
        // On Linux, `shutdown` wakes `accept` even if the file was deleted. Other systems need a connection to wake
        // it.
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
            let detail = format!("the store's socket has reached its limit of {MAX_CONNECTIONS} connections");
            let busy: Welcome = Err(StoreError::new(StoreErrorKind::Unavailable, detail).into());
            // The response fits into the new connection's buffer, so this does not block.
            return drop(greet(&mut DeadlineStream::new(&stream, ACCEPT_RETRY_DELAY), &busy));
        };
        // The guard frees the slot even if the thread panics or cannot be started.
        let server = scopeguard::guard(Arc::clone(self), move |server| {
            server.open().as_mut().map(|open| open.connections.try_remove(slot));
        });
        // Connection errors are ignored here. The client reports them.
        let _ = spawn_thread("einmal-call", move || server.serve(&stream));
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
            if matches!(request, Request::Backup) {
                let end = self.send_backup(stream).map_err(WireError::from);
                return DeadlineStream::new(stream, CLIENT_TIMEOUT).send(&end);
            }
            let store = (self.store)().ok_or_else(closed_error);
            let response = runtime.block_on(async move { run(&*store?, request).await });
            let mut connection = DeadlineStream::new(stream, CLIENT_TIMEOUT);
            match response {
                Ok(frame) => connection.write_all(&frame)?,
                Err(error) => connection.send(&Response::<()>::Err(error.into()))?,
            }
        }
    }

    /// Sends the data of a backup, and returns its last part.
    fn send_backup(&self, stream: &UnixStream) -> Result<BackupPart, StoreError> {
        let backup = Backup::request(&*self.handle.upgrade().ok_or_else(closed_error)?)?;
        let Exported { records, user_entries, missing, .. } =
            backup.write(&mut BufWriter::with_capacity(32 << 10, BackupStream(stream)))?;
        Ok(BackupPart::End { records, user_entries, missing })
    }
}

/// Sends each write as one part of a backup.
struct BackupStream<'a>(&'a UnixStream);

impl Write for BackupStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = Response::Ok(BackupPart::Data(Bytes::copy_from_slice(bytes)));
        let sent = DeadlineStream::new(self.0, CLIENT_TIMEOUT).send(&part);
        // Nothing may follow a frame that was sent only in part.
        sent.map(|()| bytes.len()).inspect_err(|_| drop(self.0.shutdown(Shutdown::Both)))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn greet(connection: &mut DeadlineStream<'_>, welcome: &Welcome) -> io::Result<()> {
    connection.send(&GREETING)?;
    connection.send(welcome)
}

/// Executes `request` and returns the encoded response frame.
async fn run(store: &dyn DedupStore, request: Request) -> Result<Vec<u8>, StoreError> {
    let queue = store.queue().ok_or_else(no_queue_error)?;
    let steps =
        || store.steps().ok_or_else(|| StoreError::new(StoreErrorKind::Misuse, "this store has no steps"));
    match request {
        Request::Get(key) => single_response(store.get(&key).await?),
        Request::ListRecords(query) => single_response(store.list_records(query).await?),
        Request::StoreTime => single_response(store.store_time().await?),
        Request::Stats => single_response(store.stats().await?),
        Request::KeysLeft => single_response(store.stats().await?.keys_left),
        Request::Backup => Err(StoreError::new(StoreErrorKind::Misuse, "a backup has no single response")),
        Request::Unused21 | Request::Unused30 => Err(StoreError::new(
            StoreErrorKind::Misuse,
            "this command is too old: use that of the worker's release",
        )),
        Request::Forget(key) => single_response(store.forget(&key).await?),
        Request::ExpireCompleted(request) => single_response(store.expire_completed(request).await?),
        Request::Force(key, retention) => single_response(store.force(&key, retention).await?),
        Request::Claim(requests) => batch_response(store.claim_many(requests).await),
        Request::Settle(requests) => batch_response(store.settle_many(requests).await),
        Request::Accept(requests) => single_response(queue.accept(requests).await?),
        Request::EndDelay(request) => single_response(Some(queue.end_delay(request).await?)),
        Request::EraseOutcome(key, generation) => {
            single_response(Some(queue.erase_outcome(&key, generation).await?))
        }
        Request::Amend(request) => single_response(Some(queue.amend(request).await?)),
        Request::Note(id, note_request) => single_response(queue.note(id, note_request).await?),
        Request::DeadLetter(entry, reason, history) => {
            single_response(queue.bury(entry, reason, history).await?)
        }
        // The client hides the internal queues, unless its caller needs them.
        Request::QueueStats => single_response(with_internal_queues(async { queue.look().await }).await?),
        Request::List(name, list_kind, after, limit) => {
            single_response(queue.list(&name, list_kind, after, limit).await?)
        }
        Request::DeadLetterNumbers(name, from) => {
            single_response(Some(queue.dead_letter_numbers(&name, from).await?))
        }
        Request::ReadDeadLetters(name, numbers) => {
            single_response(Some(queue.read_dead_letters(&name, numbers).await?))
        }
        Request::ReadDeadLetterStarts(name, numbers) => {
            single_response(Some(queue.__private_read_dead_letter_starts(&name, numbers).await?))
        }
        Request::ListWaiting(name, after, limit) => {
            single_response(queue.list_waiting(&name, after, limit).await?)
        }
        Request::FinishPooled(name, verdicts) => single_response(queue.finish_pooled(&name, verdicts).await?),
        Request::HandOver(requests) => single_response(queue.hand_over(requests).await?),
        Request::BlockedKeys(name, after, limit) => {
            single_response(queue.blocked_keys(&name, after, limit).await?)
        }
        Request::CountBlockedKeys(name) => single_response(queue.count_blocked_keys(&name).await?),
        Request::FirstEntries(name, orders) => single_response(queue.first_entries(&name, orders).await?),
        Request::Wake(name, keys) => single_response(queue.wake(&name, keys).await?),
        Request::Resend(name, numbers) => single_response(queue.resend(&name, numbers).await?),
        Request::Discard(name, numbers) => single_response(queue.discard(&name, numbers).await?),
        Request::ReadSteps(key) => single_response(steps()?.read_steps(&key).await?),
        Request::WriteStep(claim, step) => single_response(steps()?.write_step(&claim, step).await?),
        Request::RemoveSteps(keys) => single_response(steps()?.remove_steps(keys).await?),
        Request::RemoveStep(key, name, up_to) => {
            single_response(steps()?.remove_step(&key, &name, up_to).await?)
        }
        Request::KeysWithSteps(after, limit) => {
            single_response(steps()?.keys_with_steps(after, limit).await?)
        }
    }
}

fn single_response(value: impl Serialize) -> Result<Vec<u8>, StoreError> {
    frame(&Response::Ok(value))
}

fn batch_response<T: Serialize>(responses: Vec<Result<T, StoreError>>) -> Result<Vec<u8>, StoreError> {
    single_response(
        responses.into_iter().map(|response| response.map_err(WireError::from)).collect::<Vec<_>>(),
    )
}
