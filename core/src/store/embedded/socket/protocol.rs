//! What is said: frames of postcard, each behind its length in four bytes.
//!
//! The worker sends a [`Greeting`] and a [`Welcome`], the client a `Greeting`. Then each [`Request`] has one [`Response`].

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::claim::{ClaimRequest, SettleRequest};
use crate::clock::{Clock, SystemClock};
use crate::error::{StoreError, StoreErrorKind};
use crate::message::id::DedupKey;
use crate::store::RecordQuery;
use crate::store::queue::{AcceptRequest, Entry, EntryId, History, Noting, QueueName, Which};

/// postcard names no fields: raise this with any change of a type that is in a call or an answer.
pub(super) const VERSION: u32 = 1;
/// Room for a full page of entries that ends with the longest job.
pub(super) const MAX_FRAME: usize = 256 << 20;
/// Of the frames before the first call.
pub(super) const MAX_GREETING: usize = 8 << 10;
/// How long the worker waits for a whole call, or for its answer to be read.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The same in every version.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) magic: [u8; 6],
    pub(super) version: u32,
}

pub(super) const GREETING: Greeting = Greeting { magic: *b"einmal", version: VERSION };

/// The database's name and the longest result, or why the connection is not served.
pub(super) type Welcome = Response<(String, usize)>;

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
    Note(EntryId, Noting),
    DeadLetter(Entry, String, History),
    QueueStats,
    List(QueueName, Which, Option<Bytes>, usize),
    Resend(QueueName, Vec<u64>),
    Discard(QueueName, Vec<u64>),
}

/// Of what the call's method returns. A [`WireError`] reads the same whatever that is.
pub(super) type Response<T> = Result<T, WireError>;

/// A [`StoreError`] on its way.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WireError(StoreErrorKind, String);

impl From<StoreError> for WireError {
    fn from(error: StoreError) -> Self {
        match error.kind() {
            // Closed for good is only the worker's handle. The client reaches the next one.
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

/// `value` as a frame.
pub(super) fn frame(value: &impl Serialize) -> Result<Vec<u8>, StoreError> {
    let too_long = || {
        let detail =
            format!("the store's socket carries at most {} MiB at once: ask for less", MAX_FRAME >> 20);
        StoreError::new(StoreErrorKind::Misuse, detail)
    };
    let mut frame = postcard::to_extend(value, vec![0; 4]).map_err(|error| too_long().with_source(error))?;
    let (head, body) = frame
        .split_first_chunk_mut::<4>()
        .filter(|(_, body)| body.len() <= MAX_FRAME)
        .ok_or_else(too_long)?;
    *head = u32::try_from(body.len()).map_err(|_| too_long())?.to_be_bytes();
    Ok(frame)
}

/// A stream with one time limit for all that is done with it, so that a byte now and then does not keep it waiting.
pub(super) struct DeadlineStream<'a> {
    stream: &'a UnixStream,
    until: Duration,
}

impl<'a> DeadlineStream<'a> {
    pub(super) fn new(stream: &'a UnixStream, limit: Duration) -> Self {
        Self { stream, until: SystemClock.monotonic().saturating_add(limit) }
    }

    fn left(&self) -> io::Result<Duration> {
        let left = self.until.saturating_sub(SystemClock.monotonic());
        if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
    }

    pub(super) fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.write_all(&frame(value).map_err(io::Error::other)?)
    }

    /// [`InvalidData`](io::ErrorKind::InvalidData) for what is longer than `max_len`, or no `T`.
    pub(super) fn receive<T: DeserializeOwned>(&mut self, max_len: usize) -> io::Result<T> {
        let mut head = [0; 4];
        self.read_exact(&mut head)?;
        let len = u64::from(u32::from_be_bytes(head));
        if len > max_len as u64 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        // It grows with what comes, not with what is announced.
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

// macOS refuses a time limit once the other end has gone. What that has sent can still be read, and nothing blocks.
impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let _ = self.stream.set_read_timeout(Some(self.left()?));
        self.stream.read(buffer)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = self.stream.set_write_timeout(Some(self.left()?));
        // In parts: the system's limit begins anew whenever a little is read.
        self.stream.write(bytes.get(..32 << 10).unwrap_or(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
