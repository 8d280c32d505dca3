//! Tests the source suite with an adapter for an in-memory queue. The correct adapter passes, and adapters with
//! deliberate bugs fail.

#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, Incoming, Source, Summary, Worker, WorkerBuilder, WorkerConfig,
};
use einmal::{DeadLetter, DeadLetterError, DeadLetters, Delivery, InvalidSetting, Position, Settings};
use einmal_testkit::conformance::block_on;
use einmal_testkit::sources::{Broker, Message, WorkerOf, cases};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// An in-memory broker. `bug` is the case name, which the negative tests use to select a bug.
#[derive(Clone, Debug)]
struct Queue {
    state: watch::Sender<QueueState>,
    bug: Arc<str>,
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
        if &*queue.bug == "acknowledges on receipt" {
            Tag(queue.clone(), number).settle();
        }
        Some(Incoming { delivery, assignment: Assignment::default(), ack: Tag(queue.clone(), number) })
    }
}

/// The acknowledgement for the message with this number.
struct Tag(Queue, usize);

impl Ack for Tag {
    fn settle(self) {
        if &*self.0.bug != "never acknowledges" {
            self.0.state.send_modify(|state| drop(state.unsettled.remove(&self.1)));
        }
    }
}

#[async_trait]
impl DeadLetters for Queue {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        if &*self.bug != "loses dead letters" {
            self.state.send_modify(|state| {
                state.dead_letters.push(dead_letter.delivery.payload().unwrap().to_vec())
            });
        }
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

impl Broker for Queue {
    type Adapter = Self;
    const LAG: Duration = Duration::ZERO;

    async fn create(case: &str) -> Option<Self> {
        Some(Self { state: watch::Sender::default(), bug: case.into() })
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

#[test]
#[should_panic(expected = "unsettled at the broker")]
fn adapter_that_acknowledges_on_receipt_fails_the_suite() {
    block_on(cases::nothing_is_settled_while_outcomes_cannot_be_stored::<Queue>("acknowledges on receipt"));
}

#[test]
#[should_panic(expected = "unsettled at the broker")]
fn adapter_that_never_acknowledges_fails_the_suite() {
    block_on(cases::duplicates_run_once_and_are_all_settled::<Queue>("never acknowledges"));
}

#[test]
#[should_panic(expected = "dead letters")]
fn adapter_that_loses_dead_letters_fails_the_suite() {
    block_on(cases::rejected_payload_is_dead_lettered_unchanged::<Queue>("loses dead letters"));
}
