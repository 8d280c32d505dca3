//! A program written against version 0.1.0 that implements Einmal's traits itself: an adapter for a custom broker, a
//! dead-letter queue, plain and transactional handlers, and a conformance harness. A custom store is in
//! `make/src/recording_store.rs`.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{
    Ack, Adapter, Assignment, Chosen, Incoming, Lanes, Limits, Member, Source, Summary, Worker,
    WorkerBuilder, WorkerConfig, WorkerError,
};
use einmal::{
    Context, DeadLetter, DeadLetterError, DeadLetters, Delivery, Failure, Handler, InvalidSetting,
    MemoryConfig, MemoryStore, Policy, Position, Reply, Settings, SledConfig, SledStore, SledTx, TxHandler,
};
use einmal_testkit::ManualClock;
use einmal_testkit::conformance::{Bounds, Harness};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// An in-memory broker with a fixed list of messages. It records the indexes of the settled ones.
#[derive(Clone, Debug, Default)]
pub struct CustomBroker {
    messages: Vec<(&'static str, &'static str)>,
    settled: Arc<Mutex<Vec<usize>>>,
}

#[derive(Debug)]
pub struct CustomAck {
    number: usize,
    settled: Arc<Mutex<Vec<usize>>>,
}

#[async_trait]
impl Ack for CustomAck {
    fn settle(self) {
        self.settled.lock().unwrap().push(self.number);
    }
}

struct CustomSource(mpsc::Receiver<Incoming<CustomAck>>);

#[async_trait]
impl Source for CustomSource {
    type Ack = CustomAck;

    async fn next(&mut self) -> Option<Incoming<CustomAck>> {
        self.0.recv().await
    }
}

struct CustomMember;

#[async_trait]
impl Member for CustomMember {
    type Error = Infallible;

    fn stop_intake(&self) {}

    async fn close(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[derive(Debug)]
pub enum CustomError {
    Worker(#[allow(dead_code, reason = "only read by Debug")] WorkerError),
}

impl From<WorkerError> for CustomError {
    fn from(error: WorkerError) -> Self {
        Self::Worker(error)
    }
}

impl From<Infallible> for CustomError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

#[derive(Debug)]
pub struct CustomWorker {
    broker: CustomBroker,
    worker: Arc<Worker>,
}

impl CustomWorker {
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, CustomError> {
        let (sender, receiver) = mpsc::channel(16);
        for (number, (id, payload)) in self.broker.messages.iter().enumerate() {
            let delivery =
                Delivery::new(Position::in_queue("own"), Some(Bytes::from_static(payload.as_bytes())))
                    .with_headers(vec![("message-id".into(), Some(Bytes::from_static(id.as_bytes())))]);
            let ack = CustomAck { number, settled: Arc::clone(&self.broker.settled) };
            let incoming = Incoming { delivery, assignment: Assignment::default(), ack };
            assert!(sender.send(incoming).await.is_ok());
        }
        drop(sender);
        self.worker.run_member(CustomSource(receiver), CustomMember, shutdown).await
    }
}

impl Adapter for CustomBroker {
    type Letters = CollectedDeadLetters;
    type Worker = CustomWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "own"
    }

    fn join(
        self,
        chosen: Chosen<CollectedDeadLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<CustomWorker, InvalidSetting> {
        let mut settings = chosen.settings;
        if let Some(dead_letters) = chosen.letters {
            settings = settings.dead_letters(dead_letters);
        }
        Ok(CustomWorker { broker: self, worker: Arc::new(worker(settings)?) })
    }
}

#[derive(Clone, Debug, Default)]
pub struct CollectedDeadLetters(Arc<Mutex<Vec<DeadLetter>>>);

#[async_trait]
impl DeadLetters for CollectedDeadLetters {
    async fn publish(&self, dead_letter: DeadLetter) -> Result<(), DeadLetterError> {
        self.0.lock().unwrap().push(dead_letter);
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub struct EchoHandler;

#[async_trait]
impl Handler for EchoHandler {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        match context.payload() {
            b"bad" => Err(Failure::reject("no number")),
            payload => Ok(Reply::bytes(payload.to_vec())),
        }
    }
}

/// A transactional handler that keeps a sum in a tree of the store.
#[derive(Clone, Debug)]
pub struct SumHandler;

#[async_trait]
impl TxHandler<SledStore> for SumHandler {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let sum = tx.get("sums", b"all")?.map_or(0, |sum| sum.len());
        let sum = vec![b'+'; sum + context.json::<usize>()?];
        tx.put("sums", b"all", sum)?;
        Ok(Reply::none())
    }
}

#[derive(Debug, Default)]
pub struct CustomHarness {
    clock: ManualClock,
}

#[async_trait]
impl Harness for CustomHarness {
    type Store = MemoryStore;

    async fn open(&self, bounds: Bounds) -> MemoryStore {
        let Bounds { max_keys, max_keys_per_scope } = bounds;
        let config = MemoryConfig { max_keys, max_keys_per_scope, ..MemoryConfig::default() };
        MemoryStore::new(config, self.clock.shared())
    }

    async fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }
}

fn in_order() -> WorkerConfig {
    WorkerConfig {
        lanes: Lanes::Partition,
        limits: Limits { deliveries: 64, bytes: 1 << 20, handlers: 4, waiting: 16 },
        drain: Duration::from_secs(10),
        stalled_after: Duration::from_secs(60),
    }
}

#[tokio::test]
async fn custom_adapter_deduplicates_and_dead_letters() {
    let messages = vec![("1", "5"), ("2", "bad"), ("1", "5"), ("2", "bad"), ("1", "6")];
    let (broker, dead_letters) =
        (CustomBroker { messages, ..CustomBroker::default() }, CollectedDeadLetters::default());
    let builder = WorkerBuilder::new(broker.clone(), in_order()).policy(Policy::default());
    let worker =
        builder.dead_letters(Some(dead_letters.clone())).build(MemoryStore::default(), EchoHandler).unwrap();
    let summary = worker.run(CancellationToken::new()).await.unwrap();

    let counted = [summary.received, summary.ran_ok, summary.ran_failed, summary.duplicate, summary.conflict];
    assert_eq!(counted, [5, 1, 1, 2, 1], "{summary:?}");
    assert_eq!(*broker.settled.lock().unwrap(), [0, 1, 2, 3, 4]);
    let reasons: Vec<_> =
        dead_letters.0.lock().unwrap().iter().map(|dead_letter| dead_letter.reason.code()).collect();
    assert_eq!(reasons, ["rejected", "conflict"]);
}

#[tokio::test]
async fn transactional_handler_writes_once_per_id() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    let broker =
        CustomBroker { messages: vec![("1", "5"), ("2", "2"), ("1", "5")], ..CustomBroker::default() };
    let worker = WorkerBuilder::new(broker, in_order()).build_in_tx(store.clone(), SumHandler).unwrap();
    worker.run(CancellationToken::new()).await.unwrap();
    assert_eq!(store.view("sums").unwrap().get(b"all").unwrap().unwrap().len(), 7);
    store.close().await.unwrap();
}
