//! The calls with which Einmal's pull source reads and acknowledges a consumer's messages.
//!
//! Invariant: A receipt is not used once its consumer is known to be replaced.
//! Tested by `receipt_from_a_replaced_stream_does_not_acknowledge_another_message`.

mod position_guard;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_nats::HeaderMap;
use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::Deployment;
use einmal::__private::{Followed, sharing_missing_key, with_ttl};
use einmal::worker::Worker;
use einmal::worker::pull::{
    Backlog, Discards, EntryResults, PullClient, PullError, Pulled, Receipt, Subscription,
};
use einmal::{Clock, Delivery, Identify, NoId, Origin, Policy, Position, SystemClock, Timestamp};
use futures_util::StreamExt;
use serde_json::json;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::client::api::Consumer;
use crate::client::{Connector, Error, Result, Session, TIMEOUT, unreadable};
use crate::discards::Watch;
use crate::follow::NatsSampler;
use crate::message::{POSITION_HEADER, Received};
use crate::{NatsConfig, check, dead_letter};

/// Withdrawing a pull request would lose the messages that are on their way, so requests are short and expire instead.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// At `MaxAckPending`, the server ends an incomplete batch only when the request expires.
const BATCH_WAIT: Duration = Duration::from_millis(20);
/// An allowance for the subject and the reply subject, which count towards the size of a batch.
const MAX_SUBJECTS_LEN: usize = 8192;
/// After this many polls without another worker, it counts as gone.
const MAX_POLLS_ALONE: u32 = 6;
const SILENCE: Duration = Duration::from_millis(100);
const CHECK_LIFETIME: Duration = Duration::from_secs(1);
/// How long reading the final ack floor may delay a shutdown.
const LAST_FLOOR_TIMEOUT: Duration = Duration::from_secs(1);

type Batch = Vec<Received>;

pub(crate) struct Source {
    pub(crate) connector: Arc<Connector>,
    pub(crate) deployment: Deployment,
    config: NatsConfig,
    dead_letters: Option<String>,
    /// `None` for a collector of dead letters.
    policy: Option<Policy>,
    identify: Identify,
    /// Tells this worker from other replicas.
    token: u64,
    state: Mutex<State>,
    discards: tokio::sync::Mutex<Watch>,
}

#[derive(Default)]
struct State {
    consumer: Consumer,
    /// Counts the consumers of this name, and starts each receipt. If the stream was replaced, an old receipt would
    /// acknowledge another message.
    generation: u64,
    /// The session on which a reply last checked the consumer, unless a call has failed since.
    checked_on: Weak<Session>,
    /// A check expires, because a worker that is not fetching sees no failure when its consumer is replaced.
    checked_until: Duration,
    /// The session on which the consumer was last found not to be past its stream's end.
    position_checked_on: Weak<Session>,
    /// The ID of the stream, if this user may read it.
    log: Option<String>,
    reported_floor: Option<i64>,
    has_new_settings: bool,
    was_disconnected: bool,
    /// The error that has ended the last batch early. It is returned next, because the rest of that batch may be lost.
    interruption: Option<PullError>,
    last_received: u64,
    /// The earliest publish time among the received messages, and the earliest that the store is known to have.
    earliest_received: Option<Timestamp>,
    earliest_recorded: Option<Timestamp>,
    /// How many polls of the backlog in a row have found no other worker.
    polls_alone: u32,
    /// Whether the messages that an earlier worker has returned may still be waiting.
    expects_redeliveries: bool,
}

impl Source {
    pub(crate) fn new(
        config: NatsConfig,
        dead_letters: Option<String>,
        policy: Option<Policy>,
        identify: Identify,
    ) -> Self {
        let connector = Arc::new(Connector::new(config.connection.clone()));
        Self {
            connector,
            deployment: Deployment::default(),
            config,
            dead_letters,
            policy,
            identify,
            token: RandomState::new().hash_one(std::process::id()),
            state: Mutex::default(),
            discards: Watch::default().into(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read_consumer(&self, session: &Session) -> Result<Consumer, PullError> {
        let missing = || PullError::unavailable(check::missing_consumer(&self.config).to_string());
        session.consumer(&self.config).await?.ok_or_else(missing)
    }

    fn update(&self, consumer: Consumer) -> MutexGuard<'_, State> {
        self.observe_ack_floor(&consumer);
        let mut state = self.state();
        state.generation += u64::from(state.consumer.created != consumer.created);
        state.has_new_settings |= state.consumer.config != consumer.config;
        state.consumer = consumer;
        state
    }

    /// Takes the messages that are ready, or else waits for a single message unless `wait` is zero.
    async fn pull(&self, session: &Session, max: usize, wait: Duration, batch: &mut Batch) -> Result<()> {
        // If a request runs out of time or bytes, NATS 2.9 counts the next redelivery without sending it. That message
        // is then overtaken until its deadline, so such a batch gets more time, and fits even the largest messages.
        let mut max = max;
        let mut batch_wait = BATCH_WAIT;
        // The worker asks without a wait only for redeliveries.
        if wait.is_zero() || self.state().expects_redeliveries {
            max = max.min(self.max_bytes(session) / (session.client.max_payload() + MAX_SUBJECTS_LEN)).max(1);
            batch_wait = (self.state().consumer.config.deadline() / 10).clamp(BATCH_WAIT, MAX_WAIT);
        }
        self.request(session, max, batch_wait, batch).await?;
        self.state().expects_redeliveries &= batch.last().is_some_and(|last| last.count > 1);
        if batch.is_empty() && batch_wait < wait {
            self.request(session, 1, MAX_WAIT, batch).await
        } else {
            Ok(())
        }
    }

    fn max_bytes(&self, session: &Session) -> usize {
        at_most(session.client.max_payload() + (8 << 20), self.state().consumer.config.max_bytes)
    }

    /// Sends one pull request. With `no_wait` and `expires`, the server waits for the first message but not for more.
    async fn request(&self, session: &Session, max: usize, wait: Duration, batch: &mut Batch) -> Result<()> {
        let max_bytes = self.max_bytes(session);
        let expires = at_most(wait.as_nanos(), self.state().consumer.config.max_expires);
        let request = json!({ "batch": max, "max_bytes": max_bytes, "expires": expires, "no_wait": true });
        let subject = format!("{}.CONSUMER.MSG.NEXT.{}", session.api_prefix, self.config.queue);
        let no_response = || Error::NoResponse(subject.clone());
        let receive = async {
            let client = &session.client;
            let inbox = session.client.new_inbox();
            let mut expected = max;
            let mut replies = client.subscribe(inbox.clone()).await.map_err(|_| Error::lost())?;
            let sent = client.publish_with_reply(subject.clone(), inbox, request.to_string().into()).await;
            sent.map_err(|_| Error::lost())?;
            while batch.len() < expected {
                let mut next = timeout(wait + SILENCE, replies.next()).await;
                if next.is_err() {
                    // NATS 2.9 can drop an expired request silently. A round trip rules out a slow connection.
                    session.consumer(&self.config).await?.ok_or_else(no_response)?;
                    // A newer cluster holds each delivery until a quorum has recorded it.
                    let is_old = client.server_info().version.starts_with("2.9.");
                    next = timeout(if is_old { SILENCE } else { 2 * MAX_WAIT }, replies.next()).await;
                }
                let Ok(reply) = next else { break };
                let reply = reply.ok_or_else(Error::lost)?;
                let unused = reply.headers.as_ref().and_then(|headers| headers.get("Nats-Pending-Messages"));
                let unused = unused.and_then(|count| count.as_str().parse().ok()).unwrap_or(max);
                match (Received::new(&reply), reply.status.map_or(0, u16::from), reply.description) {
                    (Some(message), ..) => batch.push(message),
                    (None, 404 | 408, _) => break,
                    // The status of a full batch can overtake its messages.
                    (None, 409, _) if unused < max => expected = max - unused,
                    (None, 409, Some(text)) if text == "Leadership Change" => break,
                    (None, code, Some(text)) => return Err(Error::Api(code.into(), text)),
                    (None, _, None) => return Err(no_response()),
                }
            }
            Ok(())
        };
        session.guard(&subject, wait + TIMEOUT, receive).await
    }

    async fn find_unreadable(&self, session: &Session, max: usize) -> Batch {
        let mut found = BTreeMap::new();
        let last_received = self.state().last_received;
        let queue = self.queue();
        let search = unreadable::find(session, &self.config, last_received, &mut found);
        if let Err(error) = session.guard(&session.api_prefix, TIMEOUT, search).await {
            tracing::warn!(queue, %error, "can't check whether an unreadable message broke the connection");
        }
        found.into_values().take(max).collect()
    }

    fn pulled(&self, mut message: Received, generation: u64, origin: &Origin) -> Pulled {
        let id = format!("{}.{}.{}", self.config.stream, message.sequence, message.time);
        if self.policy.is_some() {
            message.headers.retain(|(name, _)| !name.eq_ignore_ascii_case(POSITION_HEADER));
            message.headers.push((POSITION_HEADER.into(), Some(id.clone().into())));
        } else {
            dead_letter::restore(&mut message);
        }
        let stored_at = Timestamp::from_micros(message.time / 1000);
        let ttl = message.ttl();
        let delivery = Delivery::new(Position::in_queue(self.queue()), Some(message.payload))
            .with_key(Some(message.subject))
            .with_headers(message.headers)
            .with_sent_at(Some(stored_at))
            .with_origin(origin.clone());
        let delivery = sharing_missing_key(with_ttl(delivery, stored_at, ttl));
        let mut pulled =
            Pulled::new(id, format!("{generation} {}", message.reply), delivery, Some(message.count));
        pulled.sequence = Some(message.sequence);
        pulled
    }

    fn may_have_id(&self, delivery: &Delivery) -> bool {
        matches!(self.identify.identify(delivery), Ok(_) | Err(NoId::NotNow(_)))
    }

    /// Sends one reply for each receipt. The server handles them in order, so only the last needs a confirmation.
    async fn reply(&self, entries: Vec<(&Receipt, Bytes)>) -> EntryResults {
        let session = self.connector.session().await?;
        let now = SystemClock.monotonic();
        if self.state().checked_on.as_ptr() != Arc::as_ptr(&session) || now >= self.state().checked_until {
            let mut state = self.update(self.read_consumer(&session).await?);
            (state.checked_on, state.checked_until) = (Arc::downgrade(&session), now + CHECK_LIFETIME);
        }
        let current = format!("{} ", self.state().generation);
        let mut replies = Vec::new();
        let results = entries.into_iter().map(|(receipt, body)| {
            let added = receipt.strip_prefix(&current).map(|to| replies.push((to.to_owned(), body)));
            added.ok_or_else(|| PullError::expired("the consumer was replaced"))
        });
        let results = results.collect();
        if let Some((last, last_body)) = replies.pop() {
            for (subject, body) in replies {
                session.client.publish(subject, body).await.map_err(|_| Error::lost())?;
            }
            let result = session.request(&last, (HeaderMap::new(), last_body), TIMEOUT).await;
            result.inspect_err(|_| self.state().checked_on = Weak::new())?;
        }
        Ok(results)
    }
}

/// Applies one of the consumer's limits, if it is set.
fn at_most<T: Ord + Copy + TryFrom<i64>>(wanted: T, limit: i64) -> T {
    T::try_from(limit).ok().filter(|_| limit > 0).map_or(wanted, |limit| limit.min(wanted))
}

#[async_trait]
impl PullClient for Source {
    fn broker(&self) -> &'static str {
        "nats"
    }

    fn queue(&self) -> &str {
        &self.config.queue
    }

    async fn subscribe(&self) -> Result<Subscription, PullError> {
        self.state().checked_on = Weak::new();
        let config = &self.config;
        let dead_letters = self.dead_letters.as_deref();
        let has_subscribed = self.state().generation > 0;
        let refusal_is_fatal = config.fails_on_refusal && !has_subscribed;
        let session = self.connector.session().await.map_err(|error| {
            let problem = config.connection.certificate_advice().explain(&error);
            match error {
                Error::Refused(_) if refusal_is_fatal => PullError::fatal(problem),
                _ => PullError::unavailable(problem),
            }
        })?;
        Box::pin(self.await_admission(&session)).await?;
        Box::pin(self.check_position(&session)).await?;
        if config.declares {
            session.declare(config, dead_letters, has_subscribed, &self.deployment).await?;
            // The ID of a new stream is not known yet.
            if self.state().log.is_none() {
                Box::pin(self.check_position(&session)).await?;
            }
        }
        let consumer = self.read_consumer(&session).await?;
        let settings = &consumer.config;
        let mut subscription = Subscription::new(settings.deadline());
        subscription.max_wait = MAX_WAIT;
        // The creation time would not do: replicas notice at different times that a restart has changed it.
        subscription.sequence_of = Some(format!("{} {}", config.queue, config.broker()));
        subscription.max_batch =
            [settings.max_batch, settings.max_ack_pending].into_iter().fold(256, at_most);
        subscription.max_deliveries = u32::try_from(settings.max_deliver).ok().filter(|max| *max > 0);
        subscription.findings = check::consumer(config, settings, &self.policy.unwrap_or_default());
        let policy = self.policy.unwrap_or_default();
        Box::pin(check::subscription(&session, config, &policy, &consumer, dead_letters, &mut subscription))
            .await?;
        self.state().expects_redeliveries = consumer.num_ack_pending > 0;
        self.update(consumer).has_new_settings = false;
        Ok(subscription)
    }

    async fn fetch(
        &self,
        max: usize,
        wait: Duration,
        _: &CancellationToken,
    ) -> Result<Vec<Pulled>, PullError> {
        if self.state().has_new_settings {
            return Err(PullError::unavailable("the consumer's settings have changed"));
        }
        if let Some(error) = self.state().interruption.take() {
            return Err(error);
        }
        let session = self.connector.session().await?;
        // Another call may have reconnected, after a restart of the server.
        if self.state().position_checked_on.as_ptr() != Arc::as_ptr(&session) {
            Box::pin(self.check_position(&session)).await?;
        }
        Box::pin(self.record_earliest()).await;
        let mut batch = Vec::new();
        let generation = self.state().generation;
        if std::mem::take(&mut self.state().was_disconnected) {
            batch = self.find_unreadable(&session, max).await;
        } else if let Err(error) = self.pull(&session, max, wait, &mut batch).await {
            self.state().checked_on = Weak::new();
            self.state().was_disconnected = matches!(error, Error::Unavailable(_));
            if batch.is_empty() {
                return Err(error.into());
            }
            self.state().interruption = Some(error.into());
        }
        batch.last().inspect(|last| self.state().last_received = last.sequence);
        self.observe_publish_times(&batch);
        // The creation time identifies a consumer that workers reach through different addresses.
        let origin =
            Origin::new("NATS consumer", [self.config.broker(), self.state().consumer.created.clone()])
                .with_source_prefix(format!("{}.", self.config.stream));
        let mut messages = Vec::with_capacity(batch.len());
        for message in batch {
            let marker_reply = message.is_delete_marker().then(|| message.reply.clone());
            let pulled = self.pulled(message, generation, &origin);
            match marker_reply.filter(|_| !self.may_have_id(&pulled.delivery)) {
                // If this is lost, the marker returns after its deadline.
                Some(reply) => _ = session.client.publish(reply, "+ACK".into()).await,
                None => messages.push(pulled),
            }
        }
        Ok(messages)
    }

    async fn extend(&self, receipts: &[Receipt], _: Duration) -> EntryResults {
        self.reply(receipts.iter().map(|receipt| (receipt, "+WPI".into())).collect()).await
    }

    async fn ack(&self, receipts: &[Receipt]) -> EntryResults {
        self.reply(receipts.iter().map(|receipt| (receipt, "+ACK".into())).collect()).await
    }

    async fn requeue(&self, entries: &[(Receipt, Duration)]) -> EntryResults {
        let nak = |delay: Duration| match delay.as_nanos() {
            0 => "-NAK".into(),
            nanos => format!(r#"-NAK {{"delay":{nanos}}}"#).into(),
        };
        self.reply(entries.iter().map(|(receipt, delay)| (receipt, nak(*delay))).collect()).await
    }

    async fn lag(&self) -> Result<Option<u64>, PullError> {
        Ok(self.backlog().await?.map(|backlog| backlog.ready))
    }

    async fn backlog(&self) -> Result<Option<Backlog>, PullError> {
        let consumer = self.read_consumer(&*self.connector.session().await?).await?;
        let Consumer { num_pending, num_ack_pending, num_waiting, .. } = self.update(consumer).consumer;
        // A worker has one pull request at a time, and none while it is busy.
        let mut state = self.state();
        state.polls_alone = if num_waiting > 1 { 0 } else { state.polls_alone.saturating_add(1) };
        if state.polls_alone == 0 || state.polls_alone > MAX_POLLS_ALONE {
            self.deployment.observe_other_consumers(&self.config.queue, num_waiting > 1);
        }
        Ok(Some(Backlog::new(num_pending, num_ack_pending)))
    }

    async fn discards(&self, checkpoint: Option<&str>) -> Result<Discards, PullError> {
        let session = self.connector.session().await?;
        let mut watch = self.discards.lock().await;
        let discards = watch.poll(&session, &self.config, checkpoint).await?;
        let has_gap = watch.position.finding().is_some();
        drop(watch);
        let is_unchecked = self.state().log.is_none();
        if has_gap || is_unchecked {
            // After a failure, the next fetch checks again, and reports it.
            let _ = Box::pin(self.check_position(&session)).await;
        }
        Ok(discards)
    }

    async fn close(&self) {
        let session = self.state().position_checked_on.upgrade().filter(|_| self.policy.is_some());
        if let Some(session) = session
            && let Ok(Ok(Some(consumer))) = timeout(LAST_FLOOR_TIMEOUT, session.consumer(&self.config)).await
        {
            self.observe_ack_floor(&consumer);
        }
        let _ = timeout(LAST_FLOOR_TIMEOUT, Box::pin(self.record_earliest())).await;
        self.connector.close().await;
    }

    fn __private_followed(&self, worker: &Worker) -> Result<Followed, &'static str> {
        Followed::new(worker, NatsSampler::new(&self.config))
    }
}
