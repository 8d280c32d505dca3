//! A fixture that runs a worker in a given `Mode`, with a handler whose result depends on the message ID.

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Phase, Record, Token};
use einmal::worker::{Lanes, Summary};
use einmal::{Context, DedupStore, DedupStoreExt, Failure, Mode, ModeSwitch, Observed, Reply};
use einmal_testkit::{Handle, ManualClock, Settlement};
use futures_util::future::BoxFuture;

use super::*;

/// A running worker, together with its clock, store and dead-letter queue.
pub struct Fixture {
    pub clock: ManualClock,
    pub store: TestStore,
    pub dead_letters: MemoryDeadLetters,
    pub journal: Journal,
    pub gates: Gates,
    pub mode: ModeSwitch,
    pub running: RunningWorker,
    pub offset: i64,
}

impl Fixture {
    pub fn new(lanes: Lanes, mode: Mode) -> Self {
        let (journal, gates) = (Journal::default(), Gates::default());
        let handler = counting_handler(&journal, &gates);
        let (clock, dead_letters, mode) =
            (ManualClock::new(), MemoryDeadLetters::default(), ModeSwitch::new(mode));
        let store = store(&clock);
        let settings = settings(&clock, &dead_letters).mode(mode.clone());
        let running = start(store.clone(), handler, settings, config(lanes));
        Self { clock, store, dead_letters, journal, gates, mode, running, offset: 0 }
    }

    /// Pushes a message that uses `id` as its message ID, payload and record key.
    pub fn push_to(&mut self, partition: i32, id: &str) -> Handle {
        self.offset += 1;
        let key = Bytes::copy_from_slice(id.as_bytes());
        self.running.source.push(delivery_from(partition, self.offset, id).with_key(Some(key)))
    }

    pub fn push(&mut self, id: &str) -> Handle {
        self.push_to(0, id)
    }

    /// Pushes a message, and waits until it is settled.
    pub async fn push_and_settle(&mut self, id: &str) {
        let handle = self.push(id);
        assert_eq!(drive(&self.clock, handle.wait()).await, Settlement::Settled, "{id}");
    }

    pub fn summary(&self) -> Summary {
        let summary = self.running.worker.summary();
        assert_counters_add_up(summary);
        summary
    }

    pub fn observed(&self) -> Observed {
        self.summary().observed
    }

    pub async fn record(&self, id: &str) -> Record {
        self.store.inner().get(&key(id)).await.unwrap().unwrap()
    }

    /// Claims `id` directly in the store, as another process would.
    pub async fn claim(&self, id: &str) -> Claim {
        let request = ClaimRequest {
            key: key(id),
            token: Token::random(),
            fingerprint: None,
            rules: policy().build().unwrap().rules(),
            started: true,
            group: None,
        };
        let ClaimAnswer::Acquired(claim) = self.store.inner().claim(request).await.unwrap() else { panic!() };
        claim
    }
}

/// Returns a handler that logs each run and waits at the gate named after the message ID.
///
/// The IDs "fails", "waits", "rejects", "parks", "panics" and "ignores" end as their names say. Any other ID
/// succeeds, with the number of its runs as the result.
pub fn counting_handler(
    journal: &Journal,
    gates: &Gates,
) -> impl Fn(Context) -> BoxFuture<'static, Result<Reply, Failure>> + Send + Sync + use<> {
    let (journal, gates) = (journal.clone(), gates.clone());
    move |context: Context| {
        let (journal, gates) = (journal.clone(), gates.clone());
        Box::pin(async move {
            let id = context.key().id().as_str().to_owned();
            journal.append(&id);
            let run = journal.count(&id);
            gates.wait(&id).await;
            match id.as_str() {
                "fails" => Err(Failure::retry("a cause")),
                "waits" => Err(Failure::retry_after(30 * SECOND)),
                "rejects" => Err(Failure::reject("a reason")),
                "parks" => Err(Failure::park("a reason")),
                "panics" => panic!("the handler panics"),
                "ignores" => Err(Failure::ignore()),
                _ => Ok(Reply::bytes(format!("run {run}"))),
            }
        })
    }
}

pub fn stored_result(record: &Record) -> &Bytes {
    let Phase::Completed(outcome) = &record.phase else { panic!("{record:?}") };
    outcome.result.bytes().unwrap()
}
