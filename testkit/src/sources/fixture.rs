//! The fixture of the source suite: a broker, a store, and a handler whose behaviour is selected by the message ID.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::claim::Record;
use einmal::worker::{Lanes, Summary, WorkerConfig};
use einmal::{
    Backoff, Context, DedupKey, DedupStore, Failure, MemoryStore, MessageId, Policy, PolicyBuilder, Reply,
    Scope,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Broker, Message};
use crate::FaultyStore;

pub(super) const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SCOPE: &str = "conformance";

pub(super) struct Fixture<B> {
    pub(super) broker: B,
    pub(super) store: FaultyStore<MemoryStore>,
    pub(super) policy: PolicyBuilder,
    pub(super) config: WorkerConfig,
    /// Cancelling this token lets the handler of the message `stuck` finish.
    pub(super) unblock_stuck: CancellationToken,
    runs: Arc<Mutex<Vec<String>>>,
}

pub(super) fn message(id: impl Into<String>) -> Message {
    let id = id.into();
    Message { id: Some(id.clone()), key: id, payload: b"first".to_vec() }
}

pub(super) async fn until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(POLL_INTERVAL).await;
        }
    };
    assert!(timeout(120 * SECOND, wait).await.is_ok(), "timed out waiting for {description}");
}

impl<B: Broker> Fixture<B> {
    pub(super) async fn new(
        case: &str,
        lanes: Lanes,
        ids: impl IntoIterator<Item: Into<String>>,
    ) -> Option<Self> {
        let broker = B::create(case).await?;
        broker.publish(&ids.into_iter().map(message).collect::<Vec<_>>()).await;
        let backoff = Backoff { initial: Duration::from_millis(2), ..Backoff::default() };
        Some(Self {
            broker,
            store: FaultyStore::new(MemoryStore::default()),
            policy: Policy::builder().max_attempts(3).backoff(backoff),
            config: WorkerConfig { lanes, ..WorkerConfig::default() },
            unblock_stuck: CancellationToken::new(),
            runs: Arc::default(),
        })
    }

    /// Returns the message ID of each handler run, in start order.
    pub(super) fn runs(&self) -> Vec<String> {
        self.runs.lock().unwrap().clone()
    }

    pub(super) async fn record(&self, id: &str) -> Record {
        let key = DedupKey::new(Scope::new(SCOPE).unwrap(), MessageId::new(id).unwrap());
        self.store.inner().get(&key).await.unwrap().unwrap()
    }

    /// Runs a new worker until `while_running` completes, and shuts it down gracefully. Then asserts the number of
    /// unsettled messages at the broker.
    pub(super) async fn run_worker(
        &self,
        expected_unsettled: usize,
        while_running: impl AsyncFnOnce(&dyn Fn() -> Summary),
    ) -> Summary {
        let runs = Arc::clone(&self.runs);
        let unblock_stuck = self.unblock_stuck.clone();
        let handler = move |context: Context| {
            runs.lock().unwrap().push(context.key().id().as_str().to_owned());
            scripted_handler(context, unblock_stuck.clone())
        };
        let builder = self.broker.builder().scope(Scope::new(SCOPE).unwrap()).worker(self.config);
        // The cases count deliveries, so a failing message must stay at the broker, and must delay no other lane.
        let builder = builder.lanes(self.config.lanes).durable_retries(None).circuit_breaker(None);
        let worker = builder.policy(self.policy.build().unwrap()).build(self.store.clone(), handler).unwrap();
        let shutdown = CancellationToken::new();
        let summary = || B::summary(&worker);
        tokio::join!(B::run(&worker, shutdown.clone()), async {
            while_running(&summary).await;
            shutdown.cancel();
        });
        let mut waited = Duration::ZERO;
        while self.broker.unsettled().await != expected_unsettled && waited < B::LAG {
            sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
        assert_eq!(
            self.broker.unsettled().await,
            expected_unsettled,
            "unsettled at the broker, after {:?}",
            summary()
        );
        assert_eq!(summary().in_flight, 0);
        summary()
    }

    /// Runs a new worker, and asserts that it receives and settles exactly `count` deliveries.
    pub(super) async fn process_all(&self, count: u64) -> Summary {
        let summary = self
            .run_worker(0, async |summary| {
                until("all deliveries to finish", || finished_count(summary()) >= count).await
            })
            .await;
        assert_eq!((summary.received, summary.unsettled), (count, 0), "{summary:?}");
        summary
    }
}

pub(super) const fn finished_count(summary: Summary) -> u64 {
    summary.received - summary.in_flight
}

async fn scripted_handler(context: Context, unblock_stuck: CancellationToken) -> Result<Reply, Failure> {
    match (context.key().id().as_str().trim_end_matches(char::is_numeric), context.attempt()) {
        ("rejected", _) => return Err(Failure::reject("no")),
        ("parked", _) => return Err(Failure::park("needs review")),
        ("ignored", _) => return Err(Failure::ignore()),
        ("failing", _) | ("flaky" | "later", 1) => return Err(Failure::retry("again")),
        ("later", 2) => return Err(Failure::retry_after(3 * SECOND)),
        ("small", _) => return Ok(Reply::bytes(vec![7; 8 * 1024])),
        ("large", _) => return Ok(Reply::bytes(vec![7; 8 * 1024 + 1])),
        ("slow", _) => sleep(3 * SECOND).await,
        ("stuck", _) => unblock_stuck.cancelled().await,
        _ => {}
    }
    Ok(Reply::none())
}
