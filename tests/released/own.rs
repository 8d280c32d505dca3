//! An adapter of one's own, for a broker that Einmal does not know, with what else a user can write: a place for dead
//! letters, a handler of each kind, the harness of a store's tests. `make/src/noting.rs` is a store.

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

/// The broker: what it has, and the numbers of what was settled.
#[derive(Clone, Debug, Default)]
pub struct Own {
    messages: Vec<(&'static str, &'static str)>,
    settled: Arc<Mutex<Vec<usize>>>,
}

#[derive(Debug)]
pub struct OwnAck {
    number: usize,
    settled: Arc<Mutex<Vec<usize>>>,
}

#[async_trait]
impl Ack for OwnAck {
    fn settle(self) {
        self.settled.lock().unwrap().push(self.number);
    }
}

struct OwnSource(mpsc::Receiver<Incoming<OwnAck>>);

#[async_trait]
impl Source for OwnSource {
    type Ack = OwnAck;

    async fn next(&mut self) -> Option<Incoming<OwnAck>> {
        self.0.recv().await
    }
}

struct OwnMember;

#[async_trait]
impl Member for OwnMember {
    type Error = Infallible;

    fn stop_intake(&self) {}

    async fn close(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[derive(Debug)]
pub enum OwnError {
    Worker(#[allow(dead_code, reason = "shown by its Debug")] WorkerError),
}

impl From<WorkerError> for OwnError {
    fn from(error: WorkerError) -> Self {
        Self::Worker(error)
    }
}

impl From<Infallible> for OwnError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

#[derive(Debug)]
pub struct OwnWorker {
    broker: Own,
    worker: Arc<Worker>,
}

impl OwnWorker {
    pub async fn run(&self, shutdown: CancellationToken) -> Result<Summary, OwnError> {
        let (sender, receiver) = mpsc::channel(16);
        for (number, (id, payload)) in self.broker.messages.iter().enumerate() {
            let delivery =
                Delivery::new(Position::in_queue("own"), Some(Bytes::from_static(payload.as_bytes())))
                    .with_headers(vec![("message-id".into(), Some(Bytes::from_static(id.as_bytes())))]);
            let ack = OwnAck { number, settled: Arc::clone(&self.broker.settled) };
            let incoming = Incoming { delivery, assignment: Assignment::default(), ack };
            assert!(sender.send(incoming).await.is_ok());
        }
        drop(sender);
        self.worker.run_member(OwnSource(receiver), OwnMember, shutdown).await
    }
}

impl Adapter for Own {
    type Letters = CollectedDeadLetters;
    type Worker = OwnWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "own"
    }

    fn join(
        self,
        chosen: Chosen<CollectedDeadLetters>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<OwnWorker, InvalidSetting> {
        let mut settings = chosen.settings;
        if let Some(dead_letters) = chosen.letters {
            settings = settings.dead_letters(dead_letters);
        }
        Ok(OwnWorker { broker: self, worker: Arc::new(worker(settings)?) })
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
pub struct Plain;

#[async_trait]
impl Handler for Plain {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        match context.payload() {
            b"bad" => Err(Failure::reject("no number")),
            payload => Ok(Reply::bytes(payload.to_vec())),
        }
    }
}

/// Counts in a tree of the store.
#[derive(Clone, Debug)]
pub struct InTree;

#[async_trait]
impl TxHandler<SledStore> for InTree {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let sum = tx.get("sums", b"all")?.map_or(0, |sum| sum.len());
        let sum = vec![b'+'; sum + context.json::<usize>()?];
        tx.put("sums", b"all", sum)?;
        Ok(Reply::none())
    }
}

#[derive(Debug, Default)]
pub struct OwnHarness {
    clock: ManualClock,
}

#[async_trait]
impl Harness for OwnHarness {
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
    let (broker, dead_letters) = (Own { messages, ..Own::default() }, CollectedDeadLetters::default());
    let builder = WorkerBuilder::new(broker.clone(), in_order()).policy(Policy::default());
    let worker = builder.dead_letters(Some(dead_letters.clone())).build(MemoryStore::default(), Plain).unwrap();
    let summary = worker.run(CancellationToken::new()).await.unwrap();

    let counted = [summary.received, summary.ran_ok, summary.ran_failed, summary.duplicate, summary.conflict];
    assert_eq!(counted, [5, 1, 1, 2, 1], "{summary:?}");
    assert_eq!(*broker.settled.lock().unwrap(), [0, 1, 2, 3, 4]);
    let reasons: Vec<_> = dead_letters.0.lock().unwrap().iter().map(|dead_letter| dead_letter.reason.code()).collect();
    assert_eq!(reasons, ["rejected", "conflict"]);
}

#[tokio::test]
async fn transactional_handler_writes_once_per_id() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    let broker = Own { messages: vec![("1", "5"), ("2", "2"), ("1", "5")], ..Own::default() };
    let worker = WorkerBuilder::new(broker, in_order()).build_in_tx(store.clone(), InTree).unwrap();
    worker.run(CancellationToken::new()).await.unwrap();
    assert_eq!(store.view("sums").unwrap().get(b"all").unwrap().unwrap().len(), 7);
    store.close().await.unwrap();
}
