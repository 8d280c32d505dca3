//! A job, and its form in the store: that of a message which is sent, with the job's key in it.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::JobError;
use crate::queue_format::{JOB_ADDRESS, entry_id};
use crate::clock::Clock;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::Fingerprint;
use crate::message::id::DedupKey;
use crate::message::origin::Origin;
use crate::outbox::{Content, MAX_DELAY};
use crate::store::queue::{Entry, QueueName};

/// The most bytes of one job, with its headers.
pub const MAX_JOB: usize = 32 << 20;

/// Work to be done later. `Debug` shows its id and its size.
#[derive(Clone)]
#[must_use]
pub struct Job {
    pub(super) id: String,
    payload: Option<Bytes>,
    headers: Vec<(String, Bytes)>,
    start: Start,
    /// Where it is not that of the payload.
    fingerprint: Option<Option<Fingerprint>>,
    /// Of the delivery that it was made of. It is not stored.
    pub(super) origin: Option<Origin>,
}

#[derive(Clone, Copy)]
enum Start {
    After(Duration),
    At(SystemTime),
}

impl Job {
    /// `id` names the work: 1 to 255 bytes without control characters. The same id again is the same job.
    pub fn new(id: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        let (id, payload) = (id.into(), Some(payload.into()));
        Self {
            id,
            payload,
            headers: Vec::new(),
            start: Start::After(Duration::ZERO),
            fingerprint: None,
            origin: None,
        }
    }

    /// With `value` as JSON.
    ///
    /// # Errors
    /// When `value` can't be written as JSON.
    pub fn json<T: Serialize + ?Sized>(id: impl Into<String>, value: &T) -> Result<Self, JobError> {
        Ok(Self::new(id, serde_json::to_vec(value).map_err(|error| JobError::Json(error.classify()))?))
    }

    /// With the payload and the headers of `delivery`.
    pub fn of_delivery(id: impl Into<String>, delivery: &Delivery) -> Self {
        let headers = delivery.headers().iter();
        let headers =
            headers.map(|(name, value)| (name.as_ref().to_owned(), value.clone().unwrap_or_default()));
        let origin = delivery.origin().cloned();
        Self { payload: delivery.payload().cloned(), headers: headers.collect(), origin, ..Self::new(id, "") }
    }

    /// With one more header, which its handler finds in the [delivery](crate::Context::delivery).
    pub fn header(mut self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        self.headers.push((name.into(), Bytes::copy_from_slice(value.as_ref())));
        self
    }

    /// It does not run before this time has passed, ten years at most.
    pub const fn after(mut self, delay: Duration) -> Self {
        self.start = Start::After(delay);
        self
    }

    /// The same as a time of this machine's clock. One that has passed means now.
    pub const fn not_before(mut self, time: SystemTime) -> Self {
        self.start = Start::At(time);
        self
    }

    /// What must be equal when its id comes again. By default the payload's bytes; with `None` nothing.
    pub const fn compared_by(mut self, fingerprint: Option<Fingerprint>) -> Self {
        self.fingerprint = Some(fingerprint);
        self
    }

    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.fingerprint.unwrap_or_else(|| Some(Fingerprint::raw(self.payload.as_deref())))
    }

    pub(super) fn delay(&self, clock: &dyn Clock) -> Result<Duration, JobError> {
        let delay = match self.start {
            Start::After(delay) => delay,
            Start::At(time) => {
                let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                since_1970.saturating_sub(Duration::from_micros(clock.wall().as_micros()))
            }
        };
        if delay > MAX_DELAY { Err(JobError::Invalid("it waits for ten years at most")) } else { Ok(delay) }
    }

    pub(super) fn content(self, key: &DedupKey) -> Content {
        let keyed = postcard::to_allocvec(&(key.encode(), self.fingerprint())).ok().map(Bytes::from);
        let headers = self.headers.into_iter().map(|(name, value)| (name.into(), value)).collect();
        Content {
            address: Some(JOB_ADDRESS.to_owned()),
            key: keyed,
            headers,
            payload: self.payload,
            ..Content::default()
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Job({:?}, {} bytes)", self.id, self.payload.as_ref().map_or(0, Bytes::len))
    }
}

pub(super) fn entry(
    queue: &QueueName,
    key: &DedupKey,
    content: &Content,
    delay: Duration,
) -> Result<Entry, JobError> {
    let body = content.encode().filter(|body| body.len() <= MAX_JOB);
    let (id, body) = (entry_id(key), body.ok_or(JobError::Invalid("it has more than 32 MiB"))?);
    Ok(Entry { queue: queue.clone(), id, order: xxh3_64(id.as_bytes()), delay, body })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::id::{MessageId, Scope};
    use crate::queue_format::DecodedEntry;

    /// What one version has stored is run by the next.
    #[test]
    fn golden_entry_of_a_job() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let (queue, job) =
            (QueueName::new("q").unwrap(), Job::new("k", "hi").header("h", "v").compared_by(None));
        let entry = entry(&queue, &key, &job.content(&key), Duration::ZERO).unwrap();
        assert_eq!(entry.id.to_string(), "444bfbc0-3557-84f4-8202-559d142bee30");
        assert_eq!(
            entry.body,
            &b"\x01\0\x01\t\x07\x01\0\x01s\0\x01k\0\0\x01\neinmal:job\0\x01\x01h\x01v\0\x01\x02hi"[..]
        );
        let DecodedEntry { delivery, keyed, .. } = DecodedEntry::read(&queue, &entry.body).unwrap();
        assert_eq!(keyed, Some((key, None)));
        assert_eq!((delivery.payload().unwrap().as_ref(), delivery.header("h").count()), (&b"hi"[..], 1));
    }
}
