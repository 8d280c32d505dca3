//! [`Job`], a unit of work for the job queue, and its conversion into a queue entry.
//!
//! Invariant: A job's retention starts at its outcome.
//! Tested by `job_does_not_expire_before_its_outcome_and_its_retention_starts_then`.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::JobError;
use crate::clock::{Clock, Timestamp};
use crate::message::delivery::Delivery;
use crate::message::expiry::{self, expiry_header};
use crate::message::fingerprint::Fingerprint;
use crate::message::format::Part;
use crate::message::id::DedupKey;
use crate::message::origin::Origin;
use crate::message::stand_in::StandInId;
use crate::outbox::{Content, MAX_DELAY};
use crate::queue_format::{JOB_ADDRESS, job_key_prefix};
use crate::store::queue::{Entry, EntryId, QueueName};

/// The maximum size of a job in bytes, including its headers.
pub const MAX_JOB: usize = 32 << 20;

/// A unit of work to run later. `Debug` shows only its ID and size.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::jobs::Job;
///
/// // Send one reminder for this invoice, in an hour.
/// let job = Job::json("remind-invoice-4711", "ada@example.com")?.after(Duration::from_secs(3600));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct Job {
    pub(super) id: String,
    payload: Payload,
    headers: Vec<(String, Bytes)>,
    part: Option<Box<Part>>,
    start: Start,
    ordering_key: Option<Bytes>,
    /// The key of the job's delivery, if that is not its ordering key.
    record_key: Option<Bytes>,
    /// Overrides the default fingerprint, which is that of the payload. `Some(None)` disables the comparison.
    fingerprint: Option<Option<Fingerprint>>,
    /// The origin of the delivery that the job was created from. It is not stored.
    pub(super) origin: Option<Origin>,
}

#[derive(Clone, Copy)]
enum Start {
    After(Duration),
    At(SystemTime),
}

impl Job {
    /// Creates a job. `id` identifies the work, and has 1 to 255 bytes without control characters. Jobs with the same
    /// ID are duplicates.
    pub fn new(id: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        let id = id.into();
        let payload = Payload { bytes: Some(payload.into()), is_json: false };
        Self {
            id,
            payload,
            headers: Vec::new(),
            part: None,
            start: Start::After(Duration::ZERO),
            ordering_key: None,
            record_key: None,
            fingerprint: None,
            origin: None,
        }
    }

    /// Creates a job whose payload is `value` as JSON. Duplicates are compared as
    /// [canonical JSON](Fingerprint::canonical_json), so the order of a map's keys does not matter. The order of an
    /// array does, so use a `BTreeSet` rather than a `HashSet`.
    ///
    /// # Errors
    /// When `value` can't be serialized.
    pub fn json<T: Serialize + ?Sized>(id: impl Into<String>, value: &T) -> Result<Self, JobError> {
        let mut job =
            Self::new(id, serde_json::to_vec(value).map_err(|error| JobError::Json(error.classify()))?);
        job.payload.is_json = true;
        Ok(job)
    }

    /// Creates a job with the payload and headers of `delivery`.
    pub fn from_delivery(id: impl Into<String>, delivery: &Delivery) -> Self {
        let headers = delivery.headers().iter();
        let headers =
            headers.map(|(name, value)| (name.as_ref().to_owned(), value.clone().unwrap_or_default()));
        let headers = headers.chain(expiry_header(delivery).map(|(name, at)| (name.into(), at.into())));
        let origin = delivery.origin().cloned();
        let payload = Payload { bytes: delivery.payload().cloned(), is_json: false };
        let part = delivery.part().cloned().map(Box::new);
        Self { payload, part, headers: headers.collect(), origin, ..Self::new(id, "") }
    }

    /// Adds a header, which the handler finds in its [delivery](crate::Context::delivery).
    pub fn header(mut self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        self.headers.push((name.into(), Bytes::copy_from_slice(value.as_ref())));
        self
    }

    /// Sets the ordering key. Jobs with the same key and [scope](super::Jobs::in_scope) run one at a time, in the order
    /// in which they were stored. While one waits for a retry, the later ones wait too. A delayed job joins the order
    /// when it is due.
    ///
    /// An empty key means no order. The handler finds the key in [`Delivery::key`].
    ///
    /// Jobs from overlapping transactions have no defined order, so lock the entity's row before you enqueue. When a
    /// job is cancelled, its key continues. A dead letter [holds its key](crate::worker::DurableRetries::dead_letter_holds_key)
    /// until it is redriven or archived.
    ///
    /// ```
    /// let job = einmal::jobs::Job::new("change-17", "premium").ordering_key("customer-42");
    /// ```
    #[doc(alias("in_order_of", "fifo", "group"))]
    pub fn ordering_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.ordering_key = Some(Bytes::copy_from_slice(key.as_ref())).filter(|key| !key.is_empty());
        self
    }

    /// Delays the job by `delay`, which can be up to ten years, and starts when the job is stored.
    pub const fn after(mut self, delay: Duration) -> Self {
        self.start = Start::After(delay);
        self
    }

    /// Delays the job until `time` on the local clock, which can be up to ten years ahead. A time in the past means now.
    ///
    /// [`Jobs::message`](super::Jobs::message) turns the time into a delay, so such a job is later by the time that
    /// passes until it is stored.
    ///
    /// # Examples
    ///
    /// This timer counts from a message's arrival at the broker, so a backlog does not extend it:
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use einmal::{Context, jobs::Job};
    /// fn after_an_hour(timer: Job, context: &Context) -> Job {
    ///     let arrival = context.delivery().sent_at().map_or_else(SystemTime::now, SystemTime::from);
    ///     timer.not_before(arrival + Duration::from_secs(3600))
    /// }
    /// ```
    pub const fn not_before(mut self, time: SystemTime) -> Self {
        self.start = Start::At(time);
        self
    }

    /// Lets the job expire at `time`. If its handler is about to start after that, even for a retry, the job is
    /// dead-lettered instead, unless the worker's policy sets another [`OnExpired`](crate::OnExpired).
    ///
    /// Neither a duplicate nor [`reschedule`](super::Jobs::reschedule) changes the expiry time.
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    ///
    /// let valid_until = SystemTime::now() + Duration::from_secs(600);
    /// let job = einmal::jobs::Job::new("login-code-17", "ada@example.com").expires_at(valid_until);
    /// ```
    #[doc(alias("ttl", "expiration", "expires_after"))]
    pub fn expires_at(self, time: SystemTime) -> Self {
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let (name, value) = expiry::header_for(Timestamp::MIN.after(since_1970));
        self.header(name, value)
    }

    /// Sets the fingerprint that a duplicate must match. By default it is that of the payload, and `None` disables
    /// the comparison.
    pub const fn compared_by(mut self, fingerprint: Option<Fingerprint>) -> Self {
        self.fingerprint = Some(fingerprint);
        self
    }

    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.fingerprint.unwrap_or_else(|| Some(self.payload.fingerprint(self.payload.is_json)))
    }

    /// Returns the payload, unless the caller has chosen the fingerprint.
    pub(super) fn compared_payload(&self) -> Option<Payload> {
        self.fingerprint.is_none().then(|| self.payload.clone())
    }

    pub(super) fn delay(&self, clock: &dyn Clock) -> Result<Duration, JobError> {
        let delay = match self.start {
            Start::After(delay) => delay,
            Start::At(time) => {
                let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                since_1970.saturating_sub(Duration::from_micros(clock.wall().as_micros()))
            }
        };
        check_delay(delay)
    }

    /// For the job of a `delivery` with a stand-in ID.
    pub(super) fn with_guard(self, id: &StandInId, delivery: &Delivery) -> Self {
        let headers = id.headers(delivery);
        headers.into_iter().fold(self, |job, (name, value)| job.header(name, value))
    }

    pub(super) fn with_record_key(self, record_key: Option<Bytes>) -> Self {
        Self { record_key, ..self }
    }

    pub(super) fn content(self, queue: &QueueName, key: &DedupKey) -> Content {
        let identity = (key.encode(), self.fingerprint());
        let key_and_fingerprint = match &self.record_key {
            Some(record_key) => postcard::to_vec(&(identity, record_key)),
            None => postcard::to_vec(&identity),
        };
        let key_and_fingerprint = key_and_fingerprint.ok().map(Bytes::from);
        let headers = self.headers.into_iter().map(|(name, value)| (name.into(), value)).collect();
        Content {
            ordering_key: self
                .ordering_key
                .map(|own| [job_key_prefix(queue, key.scope()).as_bytes(), &own].concat().into()),
            address: Some(JOB_ADDRESS.to_owned()),
            key: key_and_fingerprint,
            headers,
            payload: self.payload.bytes,
            part: self.part,
            ..Content::default()
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Job({:?}, {} bytes)", self.id, self.payload.bytes.as_ref().map_or(0, Bytes::len))
    }
}

pub(super) fn check_delay(delay: Duration) -> Result<Duration, JobError> {
    if delay > MAX_DELAY { Err(JobError::Invalid("its delay exceeds ten years")) } else { Ok(delay) }
}

/// Returns the order hash of a job without an ordering key.
pub(super) fn order(id: EntryId) -> u64 {
    xxh3_64(id.as_bytes())
}

/// A payload, and the default rule by which duplicates are compared with it.
#[derive(Clone)]
pub(super) struct Payload {
    bytes: Option<Bytes>,
    is_json: bool,
}

impl Payload {
    fn fingerprint(&self, as_json: bool) -> Fingerprint {
        let bytes = self.bytes.as_deref();
        if as_json { Fingerprint::canonical_json(bytes, &[]) } else { Fingerprint::raw(bytes) }
    }

    /// Returns whether `stored` was made by the other rule, from different content. A store does not compare such
    /// fingerprints, and existing records of JSON jobs can have the hash of the bytes too.
    pub(super) fn conflicts_by_other_rule(&self, stored: &Fingerprint) -> bool {
        // A redrive can't know the producer's rule, so the record that it creates has a rule of its own.
        let is_from_redrive = stored.is_comparable_with(Fingerprint::for_unknown_rule(None));
        if is_from_redrive {
            return *stored != Fingerprint::for_unknown_rule(self.bytes.as_deref());
        }
        let is_stored_raw = stored.is_comparable_with(Fingerprint::raw(None));
        let is_own_raw = !self.is_json;
        if is_stored_raw == is_own_raw {
            // The store has already compared whatever it can.
            return false;
        }
        let by_other_rule = self.fingerprint(!self.is_json);
        stored.conflicts_with(&by_other_rule)
    }
}

pub(super) fn entry(
    queue: &QueueName,
    id: EntryId,
    content: &Content,
    delay: Duration,
) -> Result<Entry, JobError> {
    let body = content.encode().filter(|body| body.len() <= MAX_JOB);
    let body = body.ok_or(JobError::Invalid("it is larger than 32 MiB"))?;
    let order = content.ordering_key.as_deref().map_or_else(|| order(id), xxh3_64);
    Ok(Entry { queue: queue.clone(), id, order, delay, body })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::id::{MessageId, Scope};
    use crate::queue_format::{DecodedEntry, entry_id};

    /// Jobs that one version has stored must run under the next.
    #[test]
    fn stored_job_format_is_stable() {
        let key = DedupKey::new(Scope::new("s").unwrap(), MessageId::new("k").unwrap());
        let queue = QueueName::new("q").unwrap();
        let job = Job::new("k", "hi").header("h", "v").compared_by(None);
        let entry = entry(&queue, entry_id(&key), &job.content(&queue, &key), Duration::ZERO).unwrap();
        assert_eq!(entry.id.to_string(), "444bfbc0-3557-84f4-8202-559d142bee30");
        assert_eq!(
            entry.body,
            &b"\x01\0\x01\t\x07\x01\0\x01s\0\x01k\0\0\x01\neinmal:job\0\x01\x01h\x01v\0\x01\x02hi"[..]
        );
        let DecodedEntry { delivery, key_and_fingerprint, .. } =
            DecodedEntry::read(&queue, &entry.body).unwrap();
        assert_eq!(key_and_fingerprint, Some((key, None)));
        assert_eq!((delivery.payload().unwrap().as_ref(), delivery.header("h").count()), (&b"hi"[..], 1));
    }
}
