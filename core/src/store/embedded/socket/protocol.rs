//! The protocol on the store's socket. Each frame is a four-byte length followed by postcard data.
//!
//! In the handshake, the worker sends a [`Greeting`] and a [`Welcome`], and the client replies with a `Greeting`.
//! After that, each [`Request`] gets one [`Response`], except for a backup.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::claim::{Claim, ClaimRequest, Fence, SettleRequest};
use crate::clock::{Clock, SystemClock};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::RecordQuery;
use crate::store::queue::{
    AcceptRequest, AmendRequest, EndDelayRequest, Entry, EntryId, EntryLocation, Handover, History, ListKind,
    NoteRequest, QueueName, Verdict, Wake,
};
use crate::store::steps::StepWrite;

/// The protocol version. postcard is not self-describing, so increment this whenever a type in a request or response
/// changes.
pub(super) const VERSION: u32 = 1;
/// The maximum frame size. It fits a full page of entries whose last entry is the largest possible job.
pub(super) const MAX_FRAME: usize = 256 << 20;
/// The maximum size of a handshake frame.
pub(super) const MAX_GREETING: usize = 8 << 10;
/// How long the worker waits for a client to send a complete request, or to read a response.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The first frame from each side. Its format must be the same in every protocol version.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) magic: [u8; 6],
    pub(super) version: u32,
}

pub(super) const GREETING: Greeting = Greeting { magic: *b"einmal", version: VERSION };

/// The engine's name and the store's `max_value`, or the reason why the connection is refused.
pub(super) type Welcome = Response<(String, usize)>;

/// New variants go last and unused ones stay, because a variant is encoded as its position.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Get(DedupKey),
    ListRecords(RecordQuery),
    StoreTime,
    Stats,
    Forget(DedupKey),
    Force(DedupKey, Duration),
    Claim(Vec<ClaimRequest>),
    Settle(Vec<SettleRequest>),
    Accept(Vec<AcceptRequest>),
    Note(EntryId, NoteRequest),
    DeadLetter(Entry, String, History),
    QueueStats,
    List(QueueName, ListKind, Option<Bytes>, usize),
    Resend(QueueName, Vec<u64>),
    Discard(QueueName, Vec<u64>),
    Amend(AmendRequest),
    DeadLetterNumbers(QueueName, u64),
    ReadDeadLetters(QueueName, Vec<u64>),
    ListWaiting(QueueName, Option<Bytes>, usize),
    FinishPooled(QueueName, Vec<(EntryLocation, Verdict)>),
    EndDelay(EndDelayRequest),
    Unused21,
    HandOver(Vec<Handover>),
    BlockedKeys(QueueName, Option<u64>, usize),
    CountBlockedKeys(QueueName),
    Wake(QueueName, Wake),
    FirstEntries(QueueName, Vec<u64>),
    ExpireCompleted(crate::store::ExpireRequest),
    KeysLeft,
    Backup,
    Unused30,
    ReadSteps(DedupKey),
    WriteStep(Box<Claim>, StepWrite),
    RemoveSteps(Vec<(DedupKey, Fence)>),
    RemoveStep(DedupKey, String, Fence),
    KeysWithSteps(Option<Bytes>, usize),
    EraseOutcome(DedupKey, Fence),
    ReadDeadLetterStarts(QueueName, Vec<u64>),
}

/// One of the responses to [`Request::Backup`]. They continue until `End` or an error.
#[derive(Serialize, Deserialize)]
pub(super) enum BackupPart {
    Data(Bytes),
    End { records: u64, user_entries: u64, missing: Vec<String> },
}

/// The return value of the requested method. A [`WireError`] has the same encoding for every `T`.
pub(super) type Response<T> = Result<T, WireError>;

/// The serialized form of a [`StoreError`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WireError(StoreErrorKind, String);

impl From<StoreError> for WireError {
    fn from(error: StoreError) -> Self {
        match error.kind() {
            // Only this worker's handle is closed permanently. The client can retry with the next worker.
            StoreErrorKind::Closed => Self(StoreErrorKind::Unavailable, format!("{error}; try again")),
            kind => Self(kind, error.to_string()),
        }
    }
}

impl From<WireError> for StoreError {
    fn from(WireError(kind, text): WireError) -> Self {
        Self::new(kind, text).without_advice()
    }
}

/// Encodes `value` as a frame.
pub(super) fn frame(value: &impl Serialize) -> Result<Vec<u8>, StoreError> {
    let too_long = || {
        let detail = format!(
            "a message on the store's socket is limited to {} MiB: request less data",
            MAX_FRAME >> 20
        );
        StoreError::new(StoreErrorKind::Misuse, detail)
    };
    let mut frame = vec![0; 4];
    postcard::to_extend(value, &mut frame).map_err(|error| too_long().with_source(error))?;
    let (head, body) = frame
        .split_first_chunk_mut::<4>()
        .filter(|(_, body)| body.len() <= MAX_FRAME)
        .ok_or_else(too_long)?;
    *head = u32::try_from(body.len()).map_err(|_| too_long())?.to_be_bytes();
    Ok(frame)
}

/// A stream with a single deadline for all reads and writes, so that a peer cannot hold it by trickling bytes.
pub(super) struct DeadlineStream<'a> {
    stream: &'a UnixStream,
    deadline: Duration,
}

impl<'a> DeadlineStream<'a> {
    pub(super) fn new(stream: &'a UnixStream, timeout: Duration) -> Self {
        Self { stream, deadline: SystemClock.monotonic().saturating_add(timeout) }
    }

    fn time_left(&self) -> io::Result<Duration> {
        let time_left = self.deadline.saturating_sub(SystemClock.monotonic());
        if time_left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(time_left) }
    }

    pub(super) fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.write_all(&frame(value).map_err(io::Error::other)?)
    }

    /// Reads and decodes one frame. Returns [`InvalidData`](io::ErrorKind::InvalidData) if the frame is longer than
    /// `max_len` or is not a valid `T`.
    pub(super) fn receive<T: DeserializeOwned>(&mut self, max_len: usize) -> io::Result<T> {
        let mut head = [0; 4];
        self.read_exact(&mut head)?;
        let len = u64::from(u32::from_be_bytes(head));
        if len > max_len as u64 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        // Allocate as data arrives, instead of trusting the announced length.
        let mut body = Vec::new();
        if self.take(len).read_to_end(&mut body)? as u64 != len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match postcard::take_from_bytes(&body) {
            Ok((value, [])) => Ok(value),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

// Errors from setting a timeout are ignored, because macOS refuses the call once the peer has disconnected. Buffered
// data can still be read then, and nothing blocks.
impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let _ = self.stream.set_read_timeout(Some(self.time_left()?));
        self.stream.read(buffer)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.stream.set_write_timeout(Some(self.time_left()?));
        // Write at most 32 KiB per call, because the system's timeout restarts whenever the peer reads a little.
        self.stream.write(bytes.get(..32 << 10).unwrap_or(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
