//! A model of a broker with acknowledgement deadlines. It combines the stricter rules of NATS JetStream and SQS, and
//! records each call that a correct worker would not make.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use async_trait::async_trait;
use einmal::worker::pull::{Backlog, EntryResults, PullAdapter, PullClient, Pulled, Receipt, Subscription};
use einmal::worker::{Adapter, Chosen};
use einmal::{
    DeadLetter, DeadLetterError, DeadLetters, Delivery, InvalidSetting, Position, Settings, SystemClock,
};
use einmal_testkit::sources::{Broker, Message};
use tokio::sync::Notify;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Subscribe,
    Fetch,
    Extend,
    Ack,
    Requeue,
}

#[derive(Debug)]
pub(super) struct Stored {
    delivery: Delivery,
    deliveries: u32,
    delivered_at: Duration,
    /// The position of its latest requeue in the log.
    requeued: Option<usize>,
    pub(super) visible_at: Duration,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) subscription: Subscription,
    /// The unacknowledged messages, numbered from 0.
    pub(super) messages: BTreeMap<usize, Stored>,
    published: usize,
    /// Each delivery and each entry that a call has presented, with the message's number.
    pub(super) log: Vec<(Call, usize)>,
    pub(super) calls: BTreeMap<Call, usize>,
    pub(super) violations: Vec<String>,
    pub(super) failing: BTreeSet<Call>,
    pub(super) latency: BTreeMap<Call, Duration>,
    /// Each of these entries fails once.
    pub(super) entry_errors: BTreeMap<(Call, usize), PullError>,
    /// Whether fetches return nothing, as at a limit of unacknowledged messages.
    pub(super) is_blocked: bool,
    /// The numbers of the fetches that return nothing although messages are ready, counted from 1.
    pub(super) empty_fetches: BTreeSet<usize>,
    /// Whether requeued messages return in the order of their requeues, as in NATS.
    pub(super) has_redelivery_queue: bool,
    /// Whether a long poll can't be withdrawn, as in SQS.
    pub(super) ignores_stop: bool,
    pub(super) refuses_dead_letters: bool,
    dead_letters: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

impl Model {
    pub(super) fn new(clock: Arc<dyn Clock>, deadline: Duration) -> Self {
        let mut subscription = Subscription::new(deadline);
        (subscription.max_batch, subscription.max_fetches) = (10, 4);
        let state = State {
            subscription,
            messages: BTreeMap::new(),
            published: 0,
            log: Vec::new(),
            calls: BTreeMap::new(),
            violations: Vec::new(),
            failing: BTreeSet::new(),
            latency: BTreeMap::new(),
            entry_errors: BTreeMap::new(),
            is_blocked: false,
            empty_fetches: BTreeSet::new(),
            has_redelivery_queue: false,
            ignores_stop: false,
            refuses_dead_letters: false,
            dead_letters: Vec::new(),
        };
        Self { clock, state: Arc::new(Mutex::new(state)), changed: Arc::default() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn push(&self, id: Option<&str>, key: &str, payload: &[u8]) {
        let delivery = Delivery::new(Position::in_queue(SCOPE), Some(payload.to_vec().into()))
            .with_key(Some(key.to_owned().into()))
            .with_headers(id.iter().map(|id| header("message-id", id)).collect());
        let state = &mut *self.state();
        let stored = Stored {
            delivery,
            deliveries: 0,
            requeued: None,
            delivered_at: Duration::ZERO,
            visible_at: Duration::ZERO,
        };
        state.messages.insert(state.published, stored);
        state.published += 1;
        self.changed.notify_waiters();
    }

    async fn begin(&self, call: Call, count: usize) -> Result<(), PullError> {
        assert!((1..=self.state().subscription.max_batch).contains(&count));
        *self.state().calls.entry(call).or_default() += 1;
        let latency = self.state().latency.get(&call).copied();
        if let Some(latency) = latency {
            self.clock.sleep(latency).await;
        }
        if self.state().failing.contains(&call) { Err(PullError::unavailable("refused")) } else { Ok(()) }
    }

    fn take(&self, max: usize) -> Vec<Pulled> {
        let (now, State { messages, log, subscription, is_blocked, has_redelivery_queue, .. }) =
            (self.clock.monotonic(), &mut *self.state());
        let limit = if *is_blocked { 0 } else { subscription.max_deliveries.unwrap_or(u32::MAX) };
        let visible =
            messages.iter_mut().filter(|(_, stored)| stored.visible_at <= now && stored.deliveries < limit);
        let mut visible = Vec::from_iter(visible);
        if *has_redelivery_queue {
            visible.sort_by_key(|(_, stored)| stored.requeued.unwrap_or(usize::MAX));
        }
        let deliver = |(number, stored): (&usize, &mut Stored)| {
            stored.deliveries += 1;
            (stored.delivered_at, stored.visible_at) = (now, now + subscription.deadline);
            log.push((Call::Fetch, *number));
            let receipt = format!("{number}/{}", stored.deliveries);
            let mut pulled =
                Pulled::new(number.to_string(), receipt, stored.delivery.clone(), Some(stored.deliveries));
            pulled.sequence = has_redelivery_queue.then_some(*number as u64);
            pulled
        };
        visible.into_iter().take(max).map(deliver).collect()
    }

    fn apply(&self, call: Call, receipt: &str, delay: Duration) -> Result<(), PullError> {
        let (now, state) = (self.clock.monotonic(), &mut *self.state());
        let (number, delivery) = receipt.split_once('/').unwrap();
        let number = number.parse().unwrap();
        state.log.push((call, number));
        state.entry_errors.remove(&(call, number)).map_or(Ok(()), Err)?;
        let Some(stored) = state.messages.get_mut(&number) else { return Ok(()) };
        let is_newest = delivery == stored.deliveries.to_string();
        if call == Call::Ack {
            // An older receipt succeeds and deletes nothing.
            if is_newest {
                state.messages.remove(&number);
            }
        } else if !is_newest || stored.visible_at <= now {
            state.violations.push(format!("{call:?} with the expired receipt {receipt}"));
        } else if state.subscription.max_hold.is_some_and(|max| now + delay > stored.delivered_at + max) {
            state.violations.push(format!("{call:?} of {receipt} beyond the maximum hold"));
        } else {
            stored.visible_at = now + delay;
            stored.requeued = (call == Call::Requeue).then_some(state.log.len());
            self.changed.notify_waiters();
        }
        Ok(())
    }
}

#[async_trait]
impl PullClient for Model {
    fn broker(&self) -> &'static str {
        "model"
    }

    fn queue(&self) -> &str {
        SCOPE
    }

    async fn subscribe(&self) -> Result<Subscription, PullError> {
        self.begin(Call::Subscribe, 1).await?;
        Ok(self.state().subscription.clone())
    }

    /// Only a long poll can be withdrawn, so a short one would take back what its worker requeues too early.
    async fn fetch(
        &self,
        max: usize,
        wait: Duration,
        stop: &CancellationToken,
    ) -> Result<Vec<Pulled>, PullError> {
        self.begin(Call::Fetch, max).await?;
        let number = self.state().calls[&Call::Fetch];
        if self.state().empty_fetches.contains(&number) {
            return Ok(Vec::new());
        }
        let can_withdraw = wait > SECOND && !self.state().ignores_stop;
        let mut waited = self.clock.sleep(wait);
        loop {
            let (changed, messages) = (self.changed.notified(), self.take(max));
            if !messages.is_empty() {
                return Ok(messages);
            }
            tokio::select! {
                biased;
                () = stop.cancelled(), if can_withdraw => return Ok(messages),
                () = &mut waited => return Ok(messages),
                () = changed => {}
                () = self.clock.sleep(SECOND) => {}
            }
        }
    }

    async fn extend(&self, receipts: &[Receipt], deadline: Duration) -> EntryResults {
        self.begin(Call::Extend, receipts.len()).await?;
        Ok(receipts.iter().map(|receipt| self.apply(Call::Extend, receipt, deadline)).collect())
    }

    async fn ack(&self, receipts: &[Receipt]) -> EntryResults {
        self.begin(Call::Ack, receipts.len()).await?;
        Ok(receipts.iter().map(|receipt| self.apply(Call::Ack, receipt, Duration::ZERO)).collect())
    }

    async fn requeue(&self, entries: &[(Receipt, Duration)]) -> EntryResults {
        self.begin(Call::Requeue, entries.len()).await?;
        Ok(entries.iter().map(|(receipt, delay)| self.apply(Call::Requeue, receipt, *delay)).collect())
    }

    async fn lag(&self) -> Result<Option<u64>, PullError> {
        let now = self.clock.monotonic();
        Ok(Some(self.state().messages.values().filter(|stored| stored.visible_at <= now).count() as u64))
    }

    async fn backlog(&self) -> Result<Option<Backlog>, PullError> {
        let all = self.state().messages.len() as u64;
        Ok(self.lag().await?.map(|ready| Backlog::new(ready, all.saturating_sub(ready))))
    }
}

#[async_trait]
impl DeadLetters for Model {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        if self.state().refuses_dead_letters {
            return Err(DeadLetterError::too_large("its headers exceed the limit"));
        }
        self.state().dead_letters.push(dead_letter.delivery.payload().unwrap().to_vec());
        Ok(())
    }
}

impl PullAdapter for Model {}

impl Adapter for Model {
    type Letters = ();
    type Worker = PullWorker<Self>;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<einmal::worker::Worker, InvalidSetting>,
    ) -> Result<Self::Worker, InvalidSetting> {
        let settings = chosen.settings.clock(Arc::clone(&self.clock)).dead_letters(self.clone());
        Ok(PullWorker::new(worker(settings)?, Arc::new(self)))
    }
}

impl Broker for Model {
    type Adapter = Self;
    const LAG: Duration = Duration::ZERO;

    async fn create(case: &str) -> Option<Self> {
        let model =
            Self::new(Arc::new(SystemClock), if case.contains("deadline") { SECOND } else { 10 * MINUTE });
        model.state().subscription.max_wait = SECOND / 20;
        Some(model)
    }

    async fn publish(&self, messages: &[Message]) {
        messages.iter().for_each(|message| self.push(message.id.as_deref(), &message.key, &message.payload));
    }

    async fn unsettled(&self) -> usize {
        self.state().messages.len()
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        self.state().dead_letters.clone()
    }

    fn builder(&self) -> WorkerBuilder<Self> {
        PullWorker::builder(self.clone())
    }

    async fn run(worker: &PullWorker<Self>, shutdown: CancellationToken) {
        worker.run(shutdown).await.unwrap();
    }

    fn summary(worker: &PullWorker<Self>) -> Summary {
        worker.summary()
    }
}

einmal_testkit::source_conformance!(Model);
einmal_testkit::source_conformance!(Model; handler_that_outlasts_the_deadline_is_delivered_once);
