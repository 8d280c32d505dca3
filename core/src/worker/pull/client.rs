//! [`PullClient`], the calls that an adapter makes to its broker, with their arguments and errors.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;

use super::Discards;
use crate::check::{Finding, Severity};
use crate::clock::{Clock, timeout};
use crate::error::InvalidSetting;
use crate::logs::escape::escaped;
use crate::message::delivery::Delivery;
use crate::policy::{Backoff, Policy};
use crate::worker::Worker;
use crate::worker::follow::Followed;

/// How long the broker may take to respond.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
/// At shutdown, the time for the last acknowledgements and backups, and again for the requeues. With the default drain
/// period, both fit into the 30 s that orchestrators usually allow.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The wait of a fetch whose end something else may have to wait for.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(1);
pub(super) const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));
const MIN_DEADLINE: Duration = Duration::from_millis(100);
/// The crashes that use a delivery without counting towards `max_crashes`: two before the message runs in isolation,
/// and one that leaves no record in a single-write inbox.
const UNCOUNTED_CRASHES: u32 = 3;

/// The broker's handle for one delivery of a message, such as a receipt handle or a reply subject.
pub type Receipt = Arc<str>;

/// One result for each entry of a call, in order, or the error of the whole call.
pub type EntryResults = Result<Vec<Result<(), PullError>>, PullError>;

/// The client of one queue at a broker with acknowledgement deadlines.
///
/// Each method makes one attempt. The caller applies timeouts, retries, and reports errors. Calls are concurrent, and
/// have from one to [`Subscription::max_batch`] entries.
#[async_trait]
pub trait PullClient: Send + Sync + 'static {
    /// Returns the kind of broker, such as `nats`, as a metric label.
    fn broker(&self) -> &'static str;

    /// Returns the queue's name, for metrics and logs.
    fn queue(&self) -> &str;

    /// Connects if necessary, and reads and checks the queue's settings. It is called first, and again after a fetch
    /// has failed. Earlier receipts stay in use.
    async fn subscribe(&self) -> Result<Subscription, PullError>;

    /// Returns up to `max` messages in the broker's order as soon as there are any, or none after `wait`.
    ///
    /// A message that the broker has delivered must be returned, even if an error follows, and no request may stay open
    /// at the broker. `stop` is cancelled when the worker pauses or shuts down. Ignore it unless the request can be
    /// withdrawn.
    async fn fetch(
        &self,
        max: usize,
        wait: Duration,
        stop: &CancellationToken,
    ) -> Result<Vec<Pulled>, PullError>;

    /// Restarts the deadlines of these deliveries. `deadline` is the [`Subscription::deadline`].
    async fn extend(&self, receipts: &[Receipt], deadline: Duration) -> EntryResults;

    /// Acknowledges these deliveries, and waits until the broker has received that.
    async fn ack(&self, receipts: &[Receipt]) -> EntryResults;

    /// Hands these deliveries back in order, each to be redelivered after at least its delay.
    async fn requeue(&self, entries: &[(Receipt, Duration)]) -> EntryResults;

    /// Returns the number of messages that wait for a consumer, or `None` if this client may not read it.
    async fn lag(&self) -> Result<Option<u64>, PullError>;

    /// Like [`lag`](Self::lag), but also counts the messages that were delivered and are not acknowledged. The default
    /// implementation reports none of those.
    async fn backlog(&self) -> Result<Option<Backlog>, PullError> {
        Ok(self.lag().await?.map(|ready| Backlog::new(ready, 0)))
    }

    /// Counts the messages that the broker has removed without delivering them. If [`Subscription::reports_discards`]
    /// is set, it is called before the first fetch, and then as often as the lag is read. The first call gets the last
    /// [`Discards::checkpoint`] of an earlier worker. The default implementation finds none.
    async fn discards(&self, _checkpoint: Option<&str>) -> Result<Discards, PullError> {
        Ok(Discards::default())
    }

    /// Disconnects after the last call. The default implementation does nothing.
    async fn close(&self) {}

    /// Returns what a job queue needs to follow `worker`, which reads through this client. It must not connect.
    ///
    /// # Errors
    /// Returns the reason why the consumer can't be followed.
    #[doc(hidden)]
    fn __private_followed(&self, _worker: &Worker) -> Result<Followed, &'static str> {
        Err("its source can't tell which messages have yet to be handled")
    }
}

/// The unfinished messages of a queue. The sum of both counts is the consumer lag.
///
/// ```
/// assert_eq!(einmal::worker::pull::Backlog::new(0, 200).unacknowledged, 200);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The messages that wait for a consumer.
    pub ready: u64,
    /// The messages that any worker holds, or that wait for their redelivery.
    pub unacknowledged: u64,
}

impl Backlog {
    /// Creates a backlog with these counts.
    #[must_use]
    pub const fn new(ready: u64, unacknowledged: u64) -> Self {
        Self { ready, unacknowledged }
    }
}

/// A fetched message.
///
/// # Examples
///
/// ```
/// use einmal::worker::pull::Pulled;
/// use einmal::{Delivery, Position};
///
/// let delivery = Delivery::new(Position::in_queue("orders"), Some("100".into()));
/// let pulled = Pulled::new("message-7", "receipt-9", delivery, Some(2));
/// assert_eq!(pulled.delivery.redelivered(), Some(true));
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct Pulled {
    /// Identifies the message at the broker. Its redeliveries have the same value. No other message may ever have it,
    /// because that message would be acknowledged without being processed.
    pub broker_id: Arc<str>,
    /// The handle of this delivery.
    pub receipt: Receipt,
    /// The message.
    pub delivery: Delivery,
    /// The message's position in the queue. Set it if the broker redelivers before it delivers new messages, but in any
    /// order. An ordered worker then fetches all waiting redeliveries, within its limits, and sorts them.
    pub sequence: Option<u64>,
}

impl Pulled {
    /// Creates a message that the broker has delivered `delivery_count` times, including this time.
    #[must_use]
    pub fn new(
        broker_id: impl Into<Arc<str>>,
        receipt: impl Into<Receipt>,
        delivery: Delivery,
        delivery_count: Option<u32>,
    ) -> Self {
        let delivery = delivery.with_attempt_hint(delivery_count).with_redelivered(delivery_count != Some(1));
        let broker_id: Arc<str> = broker_id.into();
        Self { delivery: delivery.known_as(&broker_id), broker_id, receipt: receipt.into(), sequence: None }
    }
}

/// The settings of a queue and the limits of its broker.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::worker::pull::Subscription;
///
/// let mut subscription = Subscription::new(Duration::from_secs(30));
/// subscription.max_batch = 10;
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Subscription {
    /// How long after a delivery or an extension the broker redelivers a message. It must be at least 100 ms.
    pub deadline: Duration,
    /// The time after a delivery that no extension or requeue delay may exceed. By default there is no limit.
    pub max_hold: Option<Duration>,
    /// The number of deliveries after which the broker stops delivering a message. By default there is no limit.
    ///
    /// The worker backs up the last two deliveries of a redelivered message among the store's dead letters, and starts
    /// to fetch only when its store is available.
    pub max_deliveries: Option<u32>,
    /// Whether the broker moves a message to a dead-letter queue at `max_deliveries`. The worker then backs up only the
    /// last deliveries that it holds at shutdown. The default is `false`.
    pub has_dead_letter_queue: bool,
    /// The maximum number of entries in a call. The default is 256.
    pub max_batch: usize,
    /// The maximum number of concurrent fetches. The default is 1. Raise it only if that can't reorder a key.
    pub max_fetches: usize,
    /// The wait of an idle worker's fetch, unless its drain period is shorter. The default is 20 s. Other fetches
    /// wait for at most 1 s.
    pub max_wait: Duration,
    /// How often the lag is read. The default is 5 s.
    pub lag_interval: Duration,
    /// Whether the client can count [discarded messages](PullClient::discards). The default is `false`.
    pub reports_discards: bool,
    /// The results of the adapter's checks, which are logged once. A [failed](Severity::Failed) check stops the worker.
    pub findings: Vec<Finding>,
    /// Identifies the queue and its broker, if that broker lets new messages pass unacknowledged ones of their key. An
    /// ordered worker then is the only reader, and waits for the unacknowledged messages of its predecessor. The value
    /// must be the same in every subscription.
    #[doc(hidden)]
    pub sequence_of: Option<String>,
}

impl Subscription {
    /// Creates a subscription with this deadline and the default limits.
    #[must_use]
    pub const fn new(deadline: Duration) -> Self {
        Self {
            deadline,
            max_hold: None,
            max_deliveries: None,
            has_dead_letter_queue: false,
            max_batch: 256,
            max_fetches: 1,
            max_wait: Duration::from_secs(20),
            lag_interval: Duration::from_secs(5),
            reports_discards: false,
            findings: Vec::new(),
            sequence_of: None,
        }
    }

    /// Turns a failed check into an error.
    pub(super) fn checked(self) -> Result<Self, PullError> {
        match self
            .findings
            .iter()
            .filter(|finding| finding.is_failure())
            .min_by_key(|finding| finding.severity)
        {
            Some(finding) if finding.severity == Severity::Failed => {
                Err(PullError::fatal(finding.to_string()))
            }
            Some(finding) => Err(PullError::unavailable(finding.to_string())),
            None if self.deadline < MIN_DEADLINE => Err(PullError::fatal(format!(
                "the acknowledgement deadline of {:?} is too short to be extended in time; set it to about 30 s",
                self.deadline
            ))),
            None => {
                Ok(Self { max_batch: self.max_batch.max(1), max_fetches: self.max_fetches.max(1), ..self })
            }
        }
    }
}

/// Returns the number of deliveries that a broker should allow, so that it does not stop delivering a message before
/// `policy` dead-letters it. At worst, a message fails all attempts but one, then crashes its worker until that limit
/// is reached, and is delivered once more. Restarts use further deliveries.
///
/// ```
/// assert_eq!(einmal::worker::pull::deliveries_needed(&einmal::Policy::default()), 13);
/// ```
#[must_use]
pub const fn deliveries_needed(policy: &Policy) -> u32 {
    policy.rules().max_failures.saturating_add(policy.rules().max_crashes).saturating_add(UNCOUNTED_CRASHES)
}

/// What the worker does about a [`PullError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PullErrorKind {
    /// The call may succeed later.
    Unavailable,
    /// The receipt is no longer valid, so its message is not extended or requeued again.
    Expired,
    /// Waiting does not help. The worker stops if it can't subscribe or fetch for this reason.
    Fatal,
}

/// The error of a call to the broker, or of one of its entries. Its message should name the cause and the fix.
///
/// # Examples
///
/// ```
/// use einmal::worker::pull::{PullError, PullErrorKind};
///
/// let error = PullError::unavailable("the connection was refused; check the broker's address");
/// assert_eq!(error.kind(), PullErrorKind::Unavailable);
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", escaped(.message))]
pub struct PullError {
    kind: PullErrorKind,
    message: String,
}

impl PullError {
    /// Creates an error of the kind [`Unavailable`](PullErrorKind::Unavailable).
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { kind: PullErrorKind::Unavailable, message: message.into() }
    }

    /// Creates an error of the kind [`Expired`](PullErrorKind::Expired).
    pub fn expired(message: impl Into<String>) -> Self {
        Self { kind: PullErrorKind::Expired, message: message.into() }
    }

    /// Creates an error of the kind [`Fatal`](PullErrorKind::Fatal).
    pub fn fatal(message: impl Into<String>) -> Self {
        Self { kind: PullErrorKind::Fatal, message: message.into() }
    }

    /// Returns the kind of this error.
    #[must_use]
    pub const fn kind(&self) -> PullErrorKind {
        self.kind
    }

    /// Returns this error as the result of the check `connection`.
    pub fn finding(&self) -> Finding {
        match self.kind {
            PullErrorKind::Fatal => Finding::failed("connection", &self.message, ""),
            _ => Finding::unreachable(&self.message, ""),
        }
    }
}

impl From<InvalidSetting> for PullError {
    fn from(error: InvalidSetting) -> Self {
        Self::fatal(error.to_string())
    }
}

pub(super) async fn with_timeout<T>(
    clock: &dyn Clock,
    limit: Duration,
    call: impl Future<Output = Result<T, PullError>>,
) -> Result<T, PullError> {
    let timed_out = || Err(PullError::unavailable(format!("the broker did not respond within {limit:.0?}")));
    timeout(clock, limit, call).await.unwrap_or_else(timed_out)
}

/// Returns exactly `count` results. An entry without a result has failed.
pub(super) fn per_entry(results: EntryResults, count: usize) -> Vec<Result<(), PullError>> {
    let mut results = results.unwrap_or_else(|error| vec![Err(error); count]);
    results.resize_with(count, || Err(PullError::unavailable("the broker's response omits this message")));
    results
}
