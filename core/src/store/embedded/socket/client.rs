//! The client side of the store's socket. Each call in flight uses its own connection, and idle connections are
//! reused.

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use super::file;
use super::protocol::{
    BackupPart, CLIENT_TIMEOUT, DeadlineStream, GREETING, Greeting, MAX_FRAME, MAX_GREETING, Request,
    Response, VERSION, Welcome, frame,
};
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, Refusal, SettleAnswer,
    SettleRequest, Token,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::embedded::offline::{Exported, write_error};
use crate::store::embedded::open::SOCKET;
use crate::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, FirstEntry, Handover, HandoverResponse, History, InOrderQueue, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict, Wake,
};
use crate::store::steps::{StepPage, StepStore, StepWrite, StoredStep};
use crate::store::{
    Capabilities, DedupStore, ExpireRequest, ExpiredPage, Purged, RecordPage, RecordQuery, Stats,
    missing_response,
};

type Result<T> = std::result::Result<T, StoreError>;

/// The maximum number of calls in flight. The worker syncs the writes of concurrent calls together.
const MAX_CALLS: usize = 32;
/// The timeout for a call, including the time it waits for a permit.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A client for an [`EmbeddedStore`](crate::store::embedded::EmbeddedStore) that a worker has open. It connects
/// through the socket in the store's directory. It is meant for operator tools, so methods that only workers and
/// relays need return [`Misuse`](StoreErrorKind::Misuse).
///
/// Up to 32 calls run concurrently, across all clones. A call returns [`Unavailable`](StoreErrorKind::Unavailable)
/// after 30 seconds without a response, or if no worker has the store open. The client reconnects automatically when
/// a worker opens the store again.
#[derive(Clone)]
pub struct SocketStore {
    pool: Arc<ConnectionPool>,
    capabilities: Capabilities,
}

// Tokio's types lose these traits under its feature `parking_lot`, which actix-web enables.
impl std::panic::UnwindSafe for SocketStore {}
impl std::panic::RefUnwindSafe for SocketStore {}

struct ConnectionPool {
    directory: PathBuf,
    timeout: Duration,
    permits: Arc<Semaphore>,
    /// The idle connections, each with the time of its last use.
    idle: Mutex<Vec<(UnixStream, Duration)>>,
}

impl fmt::Debug for SocketStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SocketStore");
        debug
            .field("engine", &self.capabilities.name)
            .field("path", &self.pool.directory)
            .finish_non_exhaustive()
    }
}

impl SocketStore {
    /// Connects to the worker that has the store in `directory` open. Returns `None` if no worker is listening. This
    /// requires a Tokio runtime with timers enabled.
    ///
    /// # Errors
    /// - [`Misuse`](StoreErrorKind::Misuse) if the current user lacks permission for the socket, or the worker uses a
    ///   different protocol version.
    /// - [`Unavailable`](StoreErrorKind::Unavailable) if the worker does not respond.
    pub async fn connect(directory: &Path) -> Result<Option<Self>> {
        Self::connect_with_timeout(directory, CALL_TIMEOUT).await
    }

    /// Asks the worker that has the store in `directory` open for a
    /// [backup](crate::store::embedded::EmbeddedStore::backup), and writes it to `to`. Returns `None`, and writes
    /// nothing, if no worker is listening. This function blocks, and needs no runtime.
    ///
    /// # Errors
    /// Fails like [`connect`](Self::connect) and like the backup, and if `to` blocks for a minute.
    pub fn backup_to_writer(directory: &Path, mut to: impl Write) -> Result<Option<Exported>> {
        let pool = ConnectionPool::new(directory, CLIENT_TIMEOUT);
        let Some((stream, _)) = pool.open_connection()? else { return Ok(None) };
        let connection = || DeadlineStream::new(&stream, pool.timeout);
        connection().send(&Request::Backup).map_err(|error| pool.connection_error(error))?;
        loop {
            let part: Response<BackupPart> = match connection().receive(MAX_FRAME) {
                Err(error) if is_disconnect(&error) => {
                    let detail =
                        "its worker stopped during the backup, or the destination blocked; try again";
                    return Err(pool.error(StoreErrorKind::Unavailable, detail).without_advice());
                }
                part => part.map_err(|error| pool.connection_error(error))?,
            };
            match part? {
                BackupPart::Data(bytes) => to.write_all(&bytes).map_err(write_error)?,
                BackupPart::End { records, user_entries, missing } => {
                    to.flush().map_err(write_error)?;
                    return Ok(Some(Exported { records, user_entries, missing, mended: 0 }));
                }
            }
        }
    }

    pub(super) async fn connect_with_timeout(directory: &Path, timeout: Duration) -> Result<Option<Self>> {
        let pool = Arc::new(ConnectionPool::new(directory, timeout));
        let handshake = |pool: &ConnectionPool| {
            let Some((stream, capabilities)) = pool.open_connection()? else { return Ok(None) };
            pool.put_idle(stream);
            Ok(Some(capabilities))
        };
        Ok(pool.run_blocking(handshake).await?.map(|capabilities| Self { pool, capabilities }))
    }

    async fn request<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Result<T> {
        self.pool.run_blocking(move |pool| pool.exchange(&frame(&request)?)).await
    }

    /// Sends a request whose response the protocol wraps in an `Option`, which is never `None`.
    async fn request_wrapped<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Result<T> {
        self.request::<Option<T>>(request).await?.ok_or_else(missing_response)
    }

    /// Sends a batch request with this number of `items`. If the whole request fails, each item gets the error.
    async fn request_many<T: DeserializeOwned + Send + 'static>(
        &self,
        items: usize,
        request: Request,
    ) -> Vec<Result<T>> {
        match self.request::<Vec<Response<T>>>(request).await {
            Ok(responses) => responses.into_iter().map(|response| Ok(response?)).collect(),
            Err(error) => (0..items).map(|_| Err(error.clone())).collect(),
        }
    }

    fn refuse<T>(&self, request: &str) -> Result<T> {
        let detail = format!(
            "`{request}` is only available to the worker that has the store open, not through its socket"
        );
        Err(self.pool.error(StoreErrorKind::Misuse, &detail))
    }
}

impl ConnectionPool {
    fn new(directory: &Path, timeout: Duration) -> Self {
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        Self { directory, timeout, permits: Arc::new(Semaphore::new(MAX_CALLS)), idle: Mutex::default() }
    }

    /// Waits for a permit, then runs `work` on a blocking thread.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let pool = Arc::clone(self);
        let result = async {
            let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(io::Error::other)?;
            // The permit moves into the task, because the task keeps running if the caller is cancelled.
            let work = move || (work(&pool), permit).0;
            tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
        };
        let result = tokio::time::timeout(self.timeout, result).await.map_err(io::Error::from).flatten();
        result.map_err(|error| self.connection_error(error))?
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(UnixStream, Duration)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put_idle(&self, stream: UnixStream) {
        self.idle().push((stream, SystemClock.monotonic()));
    }

    /// Takes an idle connection. Connections that are close to the worker's idle timeout are discarded.
    fn take_idle(&self) -> Option<UnixStream> {
        let now = SystemClock.monotonic();
        let mut idle = self.idle();
        idle.retain(|(_, used)| now.saturating_sub(*used) < CLIENT_TIMEOUT / 2);
        idle.pop().map(|(stream, _)| stream)
    }

    fn exchange<T: DeserializeOwned>(&self, request: &[u8]) -> Result<T> {
        let no_worker = || self.error(StoreErrorKind::Unavailable, "no worker currently has it open");
        loop {
            let (stream, was_reused) = match self.take_idle() {
                Some(stream) => (stream, true),
                None => (self.open_connection()?.ok_or_else(no_worker)?.0, false),
            };
            let mut connection = DeadlineStream::new(&stream, self.timeout);
            match connection.write_all(request) {
                // The idle connection belonged to a worker that has exited. Retrying is safe only because no worker
                // received the complete request.
                Err(error) if was_reused && is_disconnect(&error) => continue,
                sent => sent.map_err(|error| self.connection_error(error))?,
            }
            let response: Response<T> =
                connection.receive(MAX_FRAME).map_err(|error| self.connection_error(error))?;
            self.put_idle(stream);
            return Ok(response?);
        }
    }

    /// Connects and performs the handshake. Returns `None` if no worker is listening.
    fn open_connection(&self) -> Result<Option<(UnixStream, Capabilities)>> {
        let stream = match file::connect(&self.directory) {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::ConnectionRefused => {
                    return Ok(None);
                }
                _ => return Err(self.connection_error(error)),
            },
        };
        let mut connection = DeadlineStream::new(&stream, self.timeout);
        let greeting: Greeting = match connection.receive(MAX_GREETING) {
            // The worker was just closing the store.
            Err(error) if is_disconnect(&error) && !self.directory.join(SOCKET).exists() => return Ok(None),
            greeting => greeting.map_err(|error| self.connection_error(error))?,
        };
        if greeting.magic != GREETING.magic {
            return Err(self.connection_error(ErrorKind::InvalidData.into()));
        }
        if greeting.version != VERSION {
            let detail = format!(
                "its worker uses version {} of the socket protocol, but this program uses version {VERSION}: use a program from the same release as the worker",
                greeting.version
            );
            return Err(self.error(StoreErrorKind::Misuse, &detail));
        }
        let (engine, max_value) =
            connection.receive::<Welcome>(MAX_GREETING).map_err(|error| self.connection_error(error))??;
        connection.send(&GREETING).map_err(|error| self.connection_error(error))?;
        let name = ["sled", "fjall"].into_iter().find(|name| *name == engine).unwrap_or("embedded");
        Ok(Some((stream, Capabilities::new(name, max_value).durable(true))))
    }

    fn connection_error(&self, error: io::Error) -> StoreError {
        use StoreErrorKind::{Misuse, Unavailable};
        let (kind, detail) = match error.kind() {
            ErrorKind::PermissionDenied => (
                Misuse,
                format!("permission denied for {SOCKET}: run this program as the same user as the worker"),
            ),
            ErrorKind::InvalidData => {
                (Misuse, format!("this program cannot decode the response from {SOCKET}"))
            }
            ErrorKind::TimedOut | ErrorKind::WouldBlock => {
                (Unavailable, format!("its worker did not respond within {:?}", self.timeout))
            }
            _ if is_disconnect(&error) => {
                (Unavailable, "its worker closed the connection without responding".to_owned())
            }
            _ => (Unavailable, format!("its worker cannot be reached ({error})")),
        };
        self.error(kind, &detail).with_source(error)
    }

    fn error(&self, kind: StoreErrorKind, detail: &str) -> StoreError {
        StoreError::new(kind, format!("the store {}: {detail}", self.directory.display()))
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

#[async_trait]
impl DedupStore for SocketStore {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        Some(self)
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        Some(self)
    }

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        self.request_many(requests.len(), Request::Claim(requests)).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>> {
        self.request_many(requests.len(), Request::Settle(requests)).await
    }

    async fn sync_starts(&self, _: &[Claim]) -> Result<()> {
        self.refuse("sync_starts")
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>> {
        self.request(Request::Get(key.clone())).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage> {
        self.request(Request::ListRecords(query)).await
    }

    async fn store_time(&self) -> Result<Timestamp> {
        self.request(Request::StoreTime).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer> {
        self.request(Request::Forget(key.clone())).await
    }

    async fn expire_completed(&self, request: ExpireRequest) -> Result<ExpiredPage> {
        self.request(Request::ExpireCompleted(request)).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer> {
        self.request(Request::Force(key.clone(), retention)).await
    }

    async fn expired_claims(&self, _: usize) -> Result<Vec<(DedupKey, Record)>> {
        self.refuse("expired_claims")
    }

    async fn purge_expired(&self, _: usize) -> Result<Purged> {
        self.refuse("purge_expired")
    }

    async fn stats(&self) -> Result<Stats> {
        let stats: Stats = self.request(Request::Stats).await?;
        Ok(Stats { keys_left: self.request(Request::KeysLeft).await?, ..stats })
    }
}

#[async_trait]
impl QueueStore for SocketStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>> {
        requests.iter().map(|_| self.refuse("settle_with")).collect()
    }

    async fn push(&self, _: Vec<Entry>) -> Result<()> {
        self.refuse("push")
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.request(Request::Accept(requests)).await
    }

    async fn hold(&self, _: Token, _: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>> {
        self.refuse("hold")
    }

    async fn release(&self, _: Token, _: &QueueName, _: Option<Vec<u32>>) -> Result<()> {
        self.refuse("release")
    }

    async fn take(&self, _: Take) -> Result<TakenBatch> {
        self.refuse("take")
    }

    async fn finish(&self, _: &QueueName, _: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>> {
        self.refuse("finish")
    }

    async fn note(&self, id: EntryId, note_request: NoteRequest) -> Result<Option<Progress>> {
        self.request(Request::Note(id, note_request)).await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.request(Request::DeadLetter(entry, reason, history)).await
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.request(Request::QueueStats).await.map(Counts::without_internal)
    }

    async fn list(
        &self,
        queue: &QueueName,
        list_kind: ListKind,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.request(Request::List(queue.clone(), list_kind, after, limit)).await
    }

    async fn dead_letter_numbers(&self, queue: &QueueName, from: u64) -> Result<Vec<u64>> {
        self.request_wrapped(Request::DeadLetterNumbers(queue.clone(), from)).await
    }

    async fn read_dead_letters(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>> {
        self.request_wrapped(Request::ReadDeadLetters(queue.clone(), numbers)).await
    }

    async fn __private_read_dead_letter_starts(
        &self,
        queue: &QueueName,
        numbers: Vec<u64>,
    ) -> Result<Vec<Option<Listed>>> {
        self.request_wrapped(Request::ReadDeadLetterStarts(queue.clone(), numbers)).await
    }

    async fn list_waiting(
        &self,
        queue: &QueueName,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<(Page, Vec<Duration>)> {
        self.request(Request::ListWaiting(queue.clone(), after, limit)).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.request(Request::Resend(queue.clone(), numbers)).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.request(Request::Discard(queue.clone(), numbers)).await
    }

    async fn join_pool(&self, _: Token, _: &QueueName, _: Duration) -> Result<Counts> {
        self.refuse("join_pool")
    }

    async fn finish_pooled(&self, queue: &QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()> {
        self.request(Request::FinishPooled(queue.clone(), verdicts)).await
    }

    async fn end_delay(&self, request: EndDelayRequest) -> Result<bool> {
        self.request_wrapped(Request::EndDelay(request)).await
    }

    async fn erase_outcome(&self, key: &DedupKey, generation: Fence) -> Result<bool> {
        self.request_wrapped(Request::EraseOutcome(key.clone(), generation)).await
    }

    async fn amend(&self, request: AmendRequest) -> Result<bool> {
        self.request_wrapped(Request::Amend(request)).await
    }
}

#[async_trait]
impl StepStore for SocketStore {
    async fn read_steps(&self, key: &DedupKey) -> Result<Vec<StoredStep>> {
        self.request(Request::ReadSteps(key.clone())).await
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> Result<std::result::Result<(), Refusal>> {
        self.request(Request::WriteStep(Box::new(claim.clone()), step)).await
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> Result<()> {
        self.request(Request::RemoveSteps(keys)).await
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> Result<()> {
        self.request(Request::RemoveStep(key.clone(), name.to_owned(), up_to)).await
    }

    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> Result<StepPage> {
        self.request(Request::KeysWithSteps(after, limit)).await
    }
}

#[async_trait]
impl InOrderQueue for SocketStore {
    async fn hand_over(&self, requests: Vec<Handover>) -> Result<Vec<HandoverResponse>> {
        self.request(Request::HandOver(requests)).await
    }

    async fn take_in_order(&self, _: Token, _: Take) -> Result<TakenBatch> {
        self.refuse("take_in_order")
    }

    async fn blocked_keys(
        &self,
        queue: &QueueName,
        after: Option<u64>,
        limit: usize,
    ) -> Result<BlockedKeysPage> {
        self.request(Request::BlockedKeys(queue.clone(), after, limit)).await
    }

    async fn first_entries(&self, queue: &QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>> {
        self.request(Request::FirstEntries(queue.clone(), orders)).await
    }

    async fn count_blocked_keys(&self, queue: &QueueName) -> Result<u64> {
        self.request(Request::CountBlockedKeys(queue.clone())).await
    }

    async fn wake(&self, queue: &QueueName, keys: Wake) -> Result<u64> {
        self.request(Request::Wake(queue.clone(), keys)).await
    }

    /// The protocol has no such request, so the keys stay in the order in which they became due.
    async fn prioritize(&self, _: &QueueName, _: Vec<u64>) -> Result<()> {
        Ok(())
    }
}
