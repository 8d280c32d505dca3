//! [`JobIntake`], with which an adapter stores its broker's messages as jobs before it acknowledges them.

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use super::decode::{JobDecoder, TOO_LARGE_FOR_STORE};
use super::{Enqueued, Job, JobError, JobLetters, JobWorker, Jobs, Write};
use crate::cancellation::Stop;
use crate::dead_letter::hook;
use crate::error::{InvalidSetting, StoreError, StoreErrorKind};
use crate::flow::claim::NoLease;
use crate::flow::claim::conflicts::matching_fingerprint;
use crate::flow::disposition::{Disposition, Unsettled};
use crate::flow::ordering::{Lanes, OrderingKey};
use crate::flow::{self, Flow, LoadedMessage, Message};
use crate::health::IssueKind;
use crate::message::delivery::{Delivery, Position};
use crate::message::format::{View, whole_message};
use crate::message::id::Scope;
use crate::mode::Mode;
use crate::outbox::Bound;
use crate::process_state::LocalState;
use crate::process_state::origins::{Arrival, StoredFeeds};
use crate::settings::Settings;
use crate::store::queue::QueueName;
use crate::store::system_tables::find;
use crate::worker::reports::missing_keys::MissingKeys;
use crate::worker::{Chosen, FinalResult, Worker};

/// The most decoded data that one call retains for its dead letters.
const MAX_RETAINED_BYTES: usize = 32 << 20;
/// A payload above one of this many parts of `max_bytes` may not fit into the queue of an empty store.
const PARTS_FOR_QUEUE: u64 = 5;
/// A payload above one of this many parts of `max_bytes` is discarded if it has no space as a dead letter.
const PARTS_FOR_DEAD_LETTER: u64 = 2;
/// A smaller dead letter can't take an embedded store far beyond its limit.
const LARGE_DEAD_LETTER: u64 = 1 << 20;
const NO_SPACE: &str = "there is no space for a new dead letter";

/// Stores a broker's messages as jobs, ordered by their [key](Delivery::key) or by a field. Use it in an
/// [`Adapter`](crate::worker::Adapter) for a broker that drops messages if they are not acknowledged quickly.
///
/// The builder's scope, format, ID sources and fingerprint apply, as they do to other consumers.
///
/// # Examples
///
/// ```
/// # async fn example(intake: einmal::jobs::JobIntake, received: Vec<einmal::Delivery>) {
/// if intake.accept(&received).await.is_ok() {
///     println!("{} messages can be acknowledged", received.len());
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct JobIntake {
    worker: JobWorker,
    /// All topics of a subscription count as this one origin, because there can be one for each device.
    position: Position,
    missing_keys: MissingKeys,
}

/// A decoded event of a delivery, with its identity.
struct Event {
    message: Message,
    delivery: Delivery,
}

impl Event {
    const fn loaded(&self) -> LoadedMessage<'_> {
        self.message.with(&self.delivery)
    }
}

impl JobIntake {
    /// Implements [`Adapter::join`](crate::worker::Adapter::join). The queue's name is `prefix` followed by the scope,
    /// and `bound` limits what may wait in it.
    ///
    /// # Errors
    /// When a setting is invalid, or the store has no queue.
    pub fn join(
        prefix: &str,
        bound: Bound,
        chosen: Chosen<JobLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Self, InvalidSetting> {
        let invalid = || InvalidSetting::new("scope", "is too long for the name of its queue");
        let scope = chosen.settings.scope.clone().ok_or_else(invalid)?;
        let name = Scope::with_prefix(prefix, scope.as_str()).map_err(|_| invalid())?;
        let queue = QueueName::new(name.as_str()).map_err(|_| invalid())?;
        let worker = super::worker::build(&queue, chosen, Settings::store_dead_letters, worker)?;
        let flow = worker.flow();
        let store = worker.store().inner();
        flow.identify_jobs_with(flow.identifier.identify.clone());
        if !store.capabilities().durable {
            tracing::warn!(%scope, "the store is not durable, but holds the only copy of each acknowledged message");
        }
        let jobs = Jobs::builder(store, scope.as_str()).prefix(prefix).bound(bound);
        let jobs = jobs.clock(flow.clock.clone()).without_origin_tracking().build()?.in_scope(scope);
        let field = flow.identifier.order_field.clone();
        let missing_keys = MissingKeys::new(worker.health(), field.is_some(), field);
        let position = Position::in_queue(queue.as_str());
        Ok(Self { worker: JobWorker::new(worker, jobs), position, missing_keys })
    }

    /// Returns the worker, which the adapter must run.
    pub const fn worker(&self) -> &JobWorker {
        &self.worker
    }

    fn flow(&self) -> &Flow {
        self.worker.worker.flow()
    }

    /// Returns whether the store remembers that this queue has received messages, which it does for the retention.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn has_history(&self) -> Result<bool, StoreError> {
        Ok(StoredFeeds::read(&self.worker.jobs().shared.store).await?.has_source(self.position.source()))
    }

    /// Stores `deliveries`, of at most 32 MiB together. Duplicates are dropped, and messages with a missing or reused ID
    /// are dead-lettered, as are those that are too large for the store's queue. After `Ok`, all may be acknowledged.
    ///
    /// # Errors
    /// When the store is full or has failed. Unless the error is [fatal](Unsettled::is_fatal), repeat the call before
    /// you pass later messages.
    ///
    /// # Cancel safety
    /// If the future is dropped, the messages may or may not be stored. It is safe to repeat the call.
    pub async fn accept(&self, deliveries: &[Delivery]) -> Result<(), Unsettled> {
        match (self.accept_whole(deliveries).await, deliveries) {
            (Err(Unsettled::Store(error)), [delivery]) if self.exceeds_store(delivery, &error) => {
                self.reject_without_payload(delivery).await
            }
            (result, _) => result,
        }
    }

    /// Returns whether `delivery` has no space as a dead letter, and would not fit into the queue of an empty store.
    fn exceeds_store(&self, delivery: &Delivery, refusal: &StoreError) -> bool {
        matches!(refusal.max_write(), Some((_, false)))
            && self
                .max_bytes()
                .zip(delivery.payload())
                .is_some_and(|(max_bytes, payload)| payload.len() as u64 > max_bytes / PARTS_FOR_DEAD_LETTER)
    }

    /// Returns `None` unless the store is an embedded one.
    fn max_bytes(&self) -> Option<u64> {
        self.worker.jobs().shared.store.local_state().and_then(LocalState::disk).map(|disk| disk.max_bytes)
    }

    async fn accept_whole(&self, deliveries: &[Delivery]) -> Result<(), Unsettled> {
        let flow = self.flow();
        let never = CancellationToken::new();
        let mut identified = Vec::new();
        let mut unusable = Vec::new();
        let mut bytes = 0;
        let mut duplicates = 0;
        let mut oversized = Vec::new();
        let mut retained = 0;
        for delivery in deliveries {
            let scope = &flow.identifier.scope;
            let origin = delivery.origin();
            flow.origins.observe(&Arrival { scope, position: &self.position, origin, id_has_source: false });
            for event in flow::admission::decode::events(flow, delivery).await.map_err(Unsettled::NoIdNow)? {
                bytes += JobDecoder::write_size(&event);
                self.missing_keys.observe(
                    scope.as_str(),
                    event.ordering_key().is_some(),
                    /* shares_key */ false,
                );
                let order = flow.order_rule.apply(Lanes::Key, &event);
                let mut message = Message::new(order).without_origin_tracking();
                flow::identify(flow, Mode::Enforce, &mut message, &event, Stop(&never, None)).await?;
                let job = job(message.with(&event));
                // The views of all messages together could be large.
                let mut delivery = event.without_view();
                retained += delivery.part().map_or(0, |part| part.data.len());
                if retained > MAX_RETAINED_BYTES {
                    delivery = delivery.with_part(None);
                }
                let event = Event { message, delivery };
                match job {
                    Some(job) => identified.push((job, event)),
                    None => unusable.push((event, NoLease::StoreNotCalled)),
                }
                if bytes >= JobDecoder::WRITE_BYTES {
                    duplicates +=
                        self.store(std::mem::take(&mut identified), &mut unusable, &mut oversized).await?;
                    bytes = 0;
                }
            }
        }
        duplicates += self.store(identified, &mut unusable, &mut oversized).await?;
        // These come last, because a repeated call would store them again.
        self.reject_oversized(oversized).await?;
        self.dispose(unusable).await?;
        (0..duplicates).for_each(|_| self.worker.worker.count(FinalResult::Duplicate));
        Ok(())
    }

    /// Enqueues the jobs, collects those that must be dead-lettered, and returns the number of duplicates.
    async fn store(
        &self,
        identified: Vec<(Job, Event)>,
        unusable: &mut Vec<(Event, NoLease)>,
        oversized: &mut Vec<Event>,
    ) -> Result<usize, Unsettled> {
        let (jobs, events): (Vec<_>, Vec<_>) = identified.into_iter().unzip();
        let mut duplicates = 0;
        let results = self.enqueue(jobs.clone()).await?;
        for ((event, job), mut enqueued) in events.into_iter().zip(jobs).zip(results) {
            // Another consumer of the scope may have stored the same message with its type or address.
            if matches!(enqueued, Some(Err(JobError::Conflict(_))))
                && let Some(stored) =
                    matching_fingerprint(self.flow(), &event.message).await.map_err(Unsettled::Store)?
            {
                enqueued = self.enqueue(vec![job.compared_by(Some(stored))]).await?.pop().flatten();
            }
            match enqueued {
                None => oversized.push(event),
                Some(Ok(Enqueued::New)) => {}
                Some(Ok(Enqueued::Known(_))) => duplicates += 1,
                Some(Err(JobError::Conflict(_))) => unusable.push((event, NoLease::Conflict)),
                Some(Err(_)) => {
                    let problem = "another consumer of the scope is handling a message with the same ID";
                    return Err(store_error(StoreErrorKind::Unavailable, problem));
                }
            }
        }
        Ok(duplicates)
    }

    /// A message with several events becomes one dead letter, as it does at the limits of a format.
    async fn reject_oversized(&self, events: Vec<Event>) -> Result<(), Unsettled> {
        let flow = self.flow();
        let mut previous = None;
        for event in &events {
            let Some(whole) = whole_message(&event.delivery) else {
                self.dead_letter(flow::reject(flow, event.loaded(), TOO_LARGE_FOR_STORE)).await?;
                continue;
            };
            let content = (whole.payload().cloned(), whole.key().cloned(), whole.headers().to_vec());
            if previous.replace(content.clone()) != Some(content) {
                let whole = whole.with_view(View::Unreadable(TOO_LARGE_FOR_STORE.to_owned()));
                // Without an order, it gets no stand-in ID, under which it could not wait in the store.
                let mut message = Message::new(OrderingKey::default()).without_origin_tracking();
                message.identify(flow, &whole).await.map_err(Unsettled::NoIdNow)?;
                self.dispose(vec![(Event { message, delivery: whole }, NoLease::StoreNotCalled)]).await?;
            }
        }
        Ok(())
    }

    async fn dispose(&self, unusable: Vec<(Event, NoLease)>) -> Result<(), Unsettled> {
        let flow = self.flow();
        let mut writes = Vec::new();
        let mut bytes = 0;
        for (event, why) in unusable {
            bytes += event.delivery.size();
            writes.push(self.dead_letter(async move { flow::dispose(flow, event.loaded(), why).await }));
            if bytes >= JobDecoder::WRITE_BYTES {
                join_all(std::mem::take(&mut writes)).await.into_iter().collect::<Result<(), _>>()?;
                bytes = 0;
            }
        }
        join_all(writes).await.into_iter().collect()
    }

    /// Dead-letters a message that the adapter can't accept. `problem` completes "rejected because".
    ///
    /// A large payload is discarded if the dead letters would then take more than half of an embedded store's `max_bytes`.
    ///
    /// # Errors
    /// The same as for [`accept`](Self::accept).
    pub async fn reject(&self, delivery: Delivery, problem: &str) -> Result<(), Unsettled> {
        let bytes = delivery.payload().map_or(0, |payload| payload.len() as u64);
        if let Some(max_bytes) = self.max_bytes().filter(|_| bytes > LARGE_DEAD_LETTER) {
            let store = &self.worker.jobs().shared.store;
            let counts = store.all_counts().await.map_err(Unsettled::Store)?;
            // Dead letters don't drain, so waiting for their space would block all later messages permanently.
            let retained = find(&counts, &self.flow().queue).map_or(0, |counts| counts.dead_bytes);
            if retained.saturating_add(bytes) > max_bytes / PARTS_FOR_DEAD_LETTER {
                return self.reject_without_payload(&delivery).await;
            }
            let stats = store.call(store.stats()).await.map_err(Unsettled::Store)?;
            if stats.bytes_left.is_some_and(|left| bytes >= left) {
                return Err(store_error(StoreErrorKind::Full, NO_SPACE));
            }
        }
        self.reject_undecoded(&delivery, problem).await
    }

    async fn reject_undecoded(&self, delivery: &Delivery, problem: &str) -> Result<(), Unsettled> {
        let message = Message::new(OrderingKey::default());
        self.dead_letter(flow::reject(self.flow(), message.with(delivery), problem)).await
    }

    async fn reject_without_payload(&self, delivery: &Delivery) -> Result<(), Unsettled> {
        let problem = format!(
            "its {} bytes are too large for the store, so its payload was discarded: raise `max_bytes`",
            delivery.size()
        );
        let mut headers = delivery.headers().to_vec();
        if self.flow().dead_letter_hook.is_some() {
            // The hash gives each of these messages its own job.
            let hash = xxh3_64(delivery.payload().map(AsRef::as_ref).unwrap_or_default());
            headers.push((hook::PAYLOAD_OMITTED.into(), Some(format!("{hash:016x}").into())));
        }
        let delivery = delivery.clone().with_payload(Some(bytes::Bytes::new())).with_headers(headers);
        self.reject_undecoded(&delivery, &problem).await
    }

    async fn enqueue(&self, jobs: Vec<Job>) -> Result<Vec<Option<Result<Enqueued, JobError>>>, Unsettled> {
        if jobs.is_empty() {
            return Ok(Vec::new());
        }
        self.worker.jobs().write(jobs, Write::Divided).await.map_err(|error| match error {
            JobError::Store(error) => Unsettled::Store(error),
            invalid => store_error(StoreErrorKind::Misuse, &invalid.to_string()),
        })
    }

    async fn dead_letter(&self, publish: impl Future<Output = Disposition>) -> Result<(), Unsettled> {
        // A store never refuses a dead letter, so these could use up the space that it needs to drain.
        if self.worker.health().issue(IssueKind::Disk).is_reported() {
            return Err(store_error(StoreErrorKind::Full, NO_SPACE));
        }
        match publish.await {
            Disposition::Settle(settled) => self.worker.worker.count(FinalResult::from_settled(&settled)),
            Disposition::Unsettled(unsettled) => return Err(unsettled),
            Disposition::Later { .. } => return Err(Unsettled::Cancelled),
        }
        Ok(())
    }
}

/// For an adapter that discards dead letters by itself: keeps the outbox's dead letters from holding their keys in this
/// process, because no operator would release them.
pub fn declare_unattended(intake: &JobIntake) {
    intake.worker.jobs().shared.store.local_state().into_iter().for_each(LocalState::set_unattended);
}

/// For an adapter with the setting `max_payload`: warns if that admits messages which are too large for the store.
pub fn warn_if_store_is_too_small(intake: &JobIntake, max_payload: usize) {
    let (Some(max_bytes), max_payload) = (intake.max_bytes(), max_payload as u64) else { return };
    let fits = max_bytes / PARTS_FOR_QUEUE;
    let retained = max_bytes / PARTS_FOR_DEAD_LETTER;
    if max_payload <= fits {
        return;
    }
    let loss = match max_payload > retained {
        true => format!(
            " One above {retained} bytes can be dead-lettered without its payload, which is then lost."
        ),
        false => String::new(),
    };
    tracing::warn!(
        scope = %intake.flow().identifier.scope,
        "`max_payload` ({max_payload} bytes) is too large for the store's `max_bytes` ({max_bytes}). A message above \
         {fits} bytes can be dead-lettered, or block all later messages.{loss} To avoid that, lower `max_payload` to \
         {fits}, or raise `max_bytes` to {}",
        max_payload.saturating_mul(PARTS_FOR_QUEUE)
    );
}

/// Returns `None` if the message has no ID.
fn job(message: LoadedMessage<'_>) -> Option<Job> {
    let identity = message.identity()?;
    let delivery = message.delivery;
    let job = Job::from_delivery(identity.key.id().as_str(), delivery).compared_by(identity.fingerprint);
    let job = match message.stand_in_id() {
        Some(id) => job.with_guard(&id, delivery),
        None => job,
    };
    if delivery.is_ordered_by_field() {
        let job = job.with_record_key(delivery.key().cloned());
        return Some(delivery.ordering_key().into_iter().fold(job, Job::ordering_key));
    }
    // The message's own key comes first, because the jobs that are stored already are ordered by it.
    Some(delivery.key().or(delivery.ordering_key()).into_iter().fold(job, Job::ordering_key))
}

fn store_error(kind: StoreErrorKind, problem: &str) -> Unsettled {
    Unsettled::Store(StoreError::new(kind, problem.to_owned()).without_advice())
}
