//! An adapter for an in-memory queue with one consumer.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, Incoming, Source, Summary, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{DeadLetter, DeadLetterError, DeadLetters, Delivery, InvalidSetting, Position, Settings};
use einmal_testkit::sources::{Broker, Message, WorkerOf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Stands in for the broker's client. A message stays in the queue until it is acknowledged.
#[derive(Clone, Debug)]
struct Queue {
    state: watch::Sender<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    published: usize,
    unsettled: BTreeMap<usize, Delivery>,
    dead_letters: Vec<Vec<u8>>,
}

/// A consumer of the queue, with the number of the next message to read.
struct Consumer(Queue, usize);

#[async_trait]
impl Source for Consumer {
    type Ack = Tag;

    async fn next(&mut self) -> Option<Incoming<Tag>> {
        let Self(queue, from) = self;
        let next = |state: &QueueState| {
            state.unsettled.range(*from..).next().map(|(number, delivery)| (*number, delivery.clone()))
        };
        let (number, delivery) =
            next(&*queue.state.subscribe().wait_for(|state| next(state).is_some()).await.ok()?)?;
        *from = number + 1;
        Some(Incoming { delivery, assignment: Assignment::default(), ack: Tag(queue.clone(), number) })
    }
}

/// The acknowledgement for the message with this number.
struct Tag(Queue, usize);

impl Ack for Tag {
    fn settle(self) {
        self.0.state.send_modify(|state| drop(state.unsettled.remove(&self.1)));
    }
}

#[async_trait]
impl DeadLetters for Queue {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        let payload = dead_letter.delivery.payload().cloned().unwrap_or_default();
        self.state.send_modify(|state| state.dead_letters.push(payload.to_vec()));
        Ok(())
    }
}

impl Adapter for Queue {
    type Letters = ();
    type Worker = (Worker, Self);
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "queue"
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Self::Worker, InvalidSetting> {
        Ok((worker(chosen.settings.dead_letters(self.clone()))?, self))
    }
}

// The rest is test code, which lets the conformance suite control the broker.
impl Broker for Queue {
    type Adapter = Self;
    const LAG: Duration = Duration::ZERO;

    async fn create(_case: &str) -> Option<Self> {
        Some(Self { state: watch::Sender::default() })
    }

    async fn publish(&self, messages: &[Message]) {
        for Message { id, key, payload, .. } in messages.iter().cloned() {
            let delivery = Delivery::new(Position::in_queue("queue"), Some(payload.into()))
                .with_key(Some(key.into()))
                .with_headers(vec![("message-id".into(), id.map(Into::into))]);
            self.state.send_modify(|state| {
                state.published += 1;
                state.unsettled.insert(state.published, delivery);
            });
        }
    }

    async fn unsettled(&self) -> usize {
        self.state.borrow().unsettled.len()
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        self.state.borrow().dead_letters.clone()
    }

    fn builder(&self) -> WorkerBuilder<Self> {
        WorkerBuilder::new(self.clone(), WorkerConfig::default())
    }

    async fn run((worker, queue): &WorkerOf<Self>, shutdown: CancellationToken) {
        worker.run(Consumer(queue.clone(), 0), shutdown).await.unwrap();
    }

    fn summary((worker, _): &WorkerOf<Self>) -> Summary {
        worker.summary()
    }
}

einmal_testkit::source_conformance!(Queue);
