//! The tool's end: a connection for each call that is under way, kept for the next one.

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
use super::wire::{
    Answer, Call, GREETING, Greeting, MAX_FRAME, MAX_GREETING, PATIENCE, Timed, VERSION, Welcome, frame,
};
use crate::claim::{
    Claim, ClaimAnswer, ClaimRequest, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest, Token,
};
use crate::clock::{Clock, SystemClock, Timestamp};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::embedded::open::SOCKET;
use crate::store::queue::{
    AcceptAnswer, AcceptRequest, Attached, Counts, Entry, EntryId, History, Holding, Noting, Page, Place,
    Progress, QueueName, QueueStore, Take, Takings, Verdict, Which,
};
use crate::store::{Capabilities, DedupStore, Purged, RecordPage, RecordQuery, Stats};

type Result<T> = std::result::Result<T, StoreError>;

/// The most calls under way. The worker syncs those together that come together.
const MAX_CALLS: usize = 32;
/// For a call, with its wait for a turn.
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// An [`EmbeddedStore`](crate::store::embedded::EmbeddedStore) that a worker has open, reached through the socket in its
/// directory. For operators' tools: what only workers and relays do is refused with [`Misuse`](StoreErrorKind::Misuse).
///
/// Up to 32 calls run at once, of all clones together. A call is [`Unavailable`](StoreErrorKind::Unavailable) after 30
/// seconds without an answer, and while no worker has the store open. The next worker is found by itself.
#[derive(Clone)]
pub struct SocketStore {
    line: Arc<Line>,
    capabilities: Capabilities,
}

struct Line {
    directory: PathBuf,
    limit: Duration,
    turns: Arc<Semaphore>,
    /// Each with the time of its last use.
    idle: Mutex<Vec<(UnixStream, Duration)>>,
}

impl fmt::Debug for SocketStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("SocketStore");
        debug
            .field("engine", &self.capabilities.name)
            .field("path", &self.line.directory)
            .finish_non_exhaustive()
    }
}

impl SocketStore {
    /// Reaches the worker that has the store in `directory` open. `None` when nobody listens there. Needs a runtime with
    /// timers.
    ///
    /// # Errors
    /// [`Misuse`](StoreErrorKind::Misuse) when this user has no right to the socket, or the worker speaks another version;
    /// [`Unavailable`](StoreErrorKind::Unavailable) when it does not answer.
    pub async fn connect(directory: &Path) -> Result<Option<Self>> {
        Self::connect_within(directory, TIME_LIMIT).await
    }

    pub(super) async fn connect_within(directory: &Path, limit: Duration) -> Result<Option<Self>> {
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let turns = Arc::new(Semaphore::new(MAX_CALLS));
        let line = Arc::new(Line { directory, limit, turns, idle: Mutex::default() });
        let first = |line: &Line| {
            let Some((stream, capabilities)) = line.dial()? else { return Ok(None) };
            line.keep(stream);
            Ok(Some(capabilities))
        };
        Ok(line.in_turn(first).await?.map(|capabilities| Self { line, capabilities }))
    }

    async fn call<T: DeserializeOwned + Send + 'static>(&self, call: Call) -> Result<T> {
        self.line.in_turn(move |line| line.exchange(&frame(&call)?)).await
    }

    async fn call_many<T: DeserializeOwned + Send + 'static>(
        &self,
        items: usize,
        call: Call,
    ) -> Vec<Result<T>> {
        match self.call::<Vec<Answer<T>>>(call).await {
            Ok(answers) => answers.into_iter().map(|answer| Ok(answer?)).collect(),
            Err(error) => (0..items).map(|_| Err(error.clone())).collect(),
        }
    }

    fn refuse<T>(&self, call: &str) -> Result<T> {
        let what = format!("`{call}` is for the worker that has it open, and does not go through its socket");
        Err(self.line.error(StoreErrorKind::Misuse, &what))
    }
}

impl Line {
    /// Runs `work` where it may block.
    async fn in_turn<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let line = Arc::clone(self);
        let done = async {
            let turn = Arc::clone(&self.turns).acquire_owned().await.map_err(io::Error::other)?;
            // The turn goes with the work, which a caller that gives up can't stop.
            let work = move || (work(&line), turn).0;
            tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
        };
        let done = tokio::time::timeout(self.limit, done).await.map_err(io::Error::from).flatten();
        done.map_err(|error| self.failed(error))?
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(UnixStream, Duration)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep(&self, stream: UnixStream) {
        self.idle().push((stream, SystemClock.monotonic()));
    }

    /// One that the worker is not about to end for its silence.
    fn kept(&self) -> Option<UnixStream> {
        let (now, mut idle) = (SystemClock.monotonic(), self.idle());
        idle.retain(|(_, used)| now.saturating_sub(*used) < PATIENCE / 2);
        idle.pop().map(|(stream, _)| stream)
    }

    fn exchange<T: DeserializeOwned>(&self, call: &[u8]) -> Result<T> {
        let nobody = || self.error(StoreErrorKind::Unavailable, "no worker has it open now");
        loop {
            let (stream, was_kept) = match self.kept() {
                Some(stream) => (stream, true),
                None => (self.dial()?.ok_or_else(nobody)?.0, false),
            };
            let mut timed = Timed::new(&stream, self.limit);
            match timed.write_all(call) {
                // It was of a worker that has gone. Only a call that nobody got whole is sent again unasked.
                Err(error) if was_kept && is_cut(&error) => continue,
                sent => sent.map_err(|error| self.failed(error))?,
            }
            let answer: Answer<T> = timed.receive(MAX_FRAME).map_err(|error| self.failed(error))?;
            self.keep(stream);
            return Ok(answer?);
        }
    }

    /// `None` when nobody listens.
    fn dial(&self) -> Result<Option<(UnixStream, Capabilities)>> {
        let stream = match file::connect(&self.directory) {
            Ok(stream) => stream,
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::ConnectionRefused => {
                    return Ok(None);
                }
                _ => return Err(self.failed(error)),
            },
        };
        let mut timed = Timed::new(&stream, self.limit);
        let greeting: Greeting = match timed.receive(MAX_GREETING) {
            // It was just closing.
            Err(error) if is_cut(&error) && !self.directory.join(SOCKET).exists() => return Ok(None),
            greeting => greeting.map_err(|error| self.failed(error))?,
        };
        if greeting.magic != GREETING.magic {
            return Err(self.failed(ErrorKind::InvalidData.into()));
        }
        if greeting.version != VERSION {
            let what = format!(
                "its worker speaks version {} of the socket's protocol, and this program version {VERSION}: use a program of the worker's release",
                greeting.version
            );
            return Err(self.error(StoreErrorKind::Misuse, &what));
        }
        let (engine, max_value) =
            timed.receive::<Welcome>(MAX_GREETING).map_err(|error| self.failed(error))??;
        timed.send(&GREETING).map_err(|error| self.failed(error))?;
        let name = ["sled", "fjall"].into_iter().find(|name| *name == engine).unwrap_or("embedded");
        Ok(Some((stream, Capabilities::new(name, max_value).durable(true))))
    }

    fn failed(&self, error: io::Error) -> StoreError {
        use StoreErrorKind::{Misuse, Unavailable};
        let (kind, what) = match error.kind() {
            ErrorKind::PermissionDenied => (
                Misuse,
                format!("this user has no right to {SOCKET}: run as the user that the worker runs as"),
            ),
            ErrorKind::InvalidData => {
                (Misuse, format!("what {SOCKET} says is not understood by this program"))
            }
            ErrorKind::TimedOut | ErrorKind::WouldBlock => {
                (Unavailable, format!("its worker has not answered within {:?}", self.limit))
            }
            _ if is_cut(&error) => (Unavailable, "its worker went away without an answer".to_owned()),
            _ => (Unavailable, format!("its worker can't be reached ({error})")),
        };
        self.error(kind, &what).with_source(error)
    }

    fn error(&self, kind: StoreErrorKind, what: &str) -> StoreError {
        StoreError::new(kind, format!("the store {}: {what}", self.directory.display()))
    }
}

fn is_cut(error: &io::Error) -> bool {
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

    async fn claim_many(&self, requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>> {
        self.call_many(requests.len(), Call::Claim(requests)).await
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>> {
        self.call_many(requests.len(), Call::Settle(requests)).await
    }

    async fn sync_starts(&self, _: &[Claim]) -> Result<()> {
        self.refuse("sync_starts")
    }

    async fn get(&self, key: &DedupKey) -> Result<Option<Record>> {
        self.call(Call::Get(key.clone())).await
    }

    async fn list_records(&self, query: RecordQuery) -> Result<RecordPage> {
        self.call(Call::ListRecords(query)).await
    }

    async fn store_time(&self) -> Result<Timestamp> {
        self.call(Call::StoreTime).await
    }

    async fn forget(&self, key: &DedupKey) -> Result<ForgetAnswer> {
        self.call(Call::Forget(key.clone())).await
    }

    async fn force(&self, key: &DedupKey, retention: Duration) -> Result<ForceAnswer> {
        self.call(Call::Force(key.clone(), retention)).await
    }

    async fn expired_claims(&self, _: usize) -> Result<Vec<(DedupKey, Record)>> {
        self.refuse("expired_claims")
    }

    async fn purge_expired(&self, _: usize) -> Result<Purged> {
        self.refuse("purge_expired")
    }

    async fn stats(&self) -> Result<Stats> {
        self.call(Call::Stats).await
    }
}

#[async_trait]
impl QueueStore for SocketStore {
    async fn settle_with(&self, requests: Vec<(SettleRequest, Attached)>) -> Vec<Result<SettleAnswer>> {
        requests.iter().map(|_| self.refuse("settle_with")).collect()
    }

    async fn push(&self, _: Vec<Entry>) -> Result<()> {
        self.refuse("push")
    }

    async fn accept(&self, requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>> {
        self.call(Call::Accept(requests)).await
    }

    async fn hold(&self, _: Token, _: Vec<(QueueName, Duration)>) -> Result<Vec<Holding>> {
        self.refuse("hold")
    }

    async fn release(&self, _: Token, _: &QueueName, _: Option<Vec<u32>>) -> Result<()> {
        self.refuse("release")
    }

    async fn take(&self, _: Take) -> Result<Takings> {
        self.refuse("take")
    }

    async fn finish(&self, _: &QueueName, _: Vec<(Place, Verdict)>) -> Result<Vec<bool>> {
        self.refuse("finish")
    }

    async fn note(&self, id: EntryId, noting: Noting) -> Result<Option<Progress>> {
        self.call(Call::Note(id, noting)).await
    }

    async fn bury(&self, entry: Entry, reason: String, history: History) -> Result<()> {
        self.call(Call::Bury(entry, reason, history)).await
    }

    async fn look(&self) -> Result<Vec<Counts>> {
        self.call(Call::Look).await
    }

    async fn list(
        &self,
        queue: &QueueName,
        which: Which,
        after: Option<Bytes>,
        limit: usize,
    ) -> Result<Page> {
        self.call(Call::List(queue.clone(), which, after, limit)).await
    }

    async fn resend(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.call(Call::Resend(queue.clone(), numbers)).await
    }

    async fn discard(&self, queue: &QueueName, numbers: Vec<u64>) -> Result<u64> {
        self.call(Call::Discard(queue.clone(), numbers)).await
    }
}
