//! Tests of batch handlers and of transactions that several messages share. Each message still succeeds or fails on
//! its own.

#![allow(clippy::panic, reason = "the tests include a handler that panics")]

mod skipped;

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleAnswer, SettleRequest, Token, Transition};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, BatchHandler, BatchTxHandler, Context, DedupStore, DedupStoreExt, Failure, FjallConfig,
    FjallStore, FjallTx, Idempotent, Mode, Reply, Run, Settings, StoreError, TransactionalStore,
};
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};

use crate::common::inbox::{CommitFault, MemoryInbox, RowWriter};
use crate::common::*;

const LANES: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// Logs each batch as its space-separated IDs, and waits at the gate of that name. The ID of each message determines
/// whether it succeeds, and how it fails.
#[derive(Clone, Default)]
struct ScriptedBatchHandler {
    journal: Journal,
    gates: Gates,
}

fn id(context: &Context) -> &str {
    context.key().id().as_str()
}

#[async_trait]
impl BatchHandler for ScriptedBatchHandler {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        let name = batch.iter().map(id).collect::<Vec<_>>().join(" ");
        self.journal.append(&name);
        self.gates.wait(&name).await;
        let mut results = Vec::new();
        for context in &batch {
            match (id(context), context.attempt()) {
                ("panics", 1) => panic!("the handler panics"),
                ("breaks", 1) => return Err(Failure::retry("a bulk statement")),
                ("hangs", 1) => std::future::pending().await,
                ("skipped", 1) => {}
                ("fails", 1) => results.push(Err(Failure::retry("a cause"))),
                ("stops", 1) => {
                    results.push(Err(Failure::retry("a cause")));
                    break;
                }
                ("rejects", _) => results.push(Err(Failure::reject("a reason"))),
                (id, _) => results.push(Ok(Reply::bytes(id.to_owned()))),
            }
        }
        Ok(results)
    }
}

#[async_trait]
impl BatchTxHandler<MemoryInbox> for ScriptedBatchHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Vec<String>) -> Result<Answers, Failure> {
        tx.extend(batch.iter().map(|context| id(context).to_owned()));
        BatchHandler::handle(self, batch).await
    }
}

#[async_trait]
impl BatchTxHandler<FjallStore> for ScriptedBatchHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut FjallTx) -> Result<Answers, Failure> {
        batch.iter().try_for_each(|context| tx.append("ledger", id(context)))?;
        BatchHandler::handle(self, batch).await
    }
}

struct Fixture {
    clock: ManualClock,
    store: MemoryInbox,
    dead_letters: MemoryDeadLetters,
    handler: ScriptedBatchHandler,
}

fn push(running: &mut RunningWorker, ids: &str) {
    (0..).zip(ids.split(' ')).for_each(|(offset, id)| drop(running.source.push(delivery(offset, id))));
}

fn start_and_push(
    idempotent: &Idempotent<impl DedupStore, impl Run>,
    lanes: Lanes,
    ids: &str,
) -> RunningWorker {
    let mut running = run(Worker::new(idempotent, config(lanes)).unwrap());
    push(&mut running, ids);
    running
}

impl Fixture {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self {
            store: MemoryInbox::new(&clock),
            clock,
            dead_letters: MemoryDeadLetters::default(),
            handler: ScriptedBatchHandler::default(),
        }
    }

    fn settings(&self) -> Settings {
        settings(&self.clock, &self.dead_letters)
            .policy(policy().batch(4, SECOND).shared_tx(4).build().unwrap())
    }

    fn start_plain(&self, lanes: Lanes, ids: &str) -> RunningWorker {
        start_and_push(
            &Idempotent::batch(self.store.clone(), self.handler.clone(), self.settings()).unwrap(),
            lanes,
            ids,
        )
    }

    fn start_in_tx(&self, lanes: Lanes, ids: &str) -> RunningWorker {
        start_and_push(
            &Idempotent::batch_in_tx(self.store.clone(), self.handler.clone(), self.settings()).unwrap(),
            lanes,
            ids,
        )
    }

    /// Waits until all deliveries are settled, and returns the batches that ran.
    async fn batches(&self, running: &RunningWorker) -> Vec<String> {
        assert!(
            drive(&self.clock, running.source.wait_all())
                .await
                .iter()
                .all(|settlement| *settlement == Settlement::Settled)
        );
        assert_counters_add_up(running.worker.summary());
        self.handler.journal.lines()
    }

    /// Returns the counted attempts (failures plus interruptions) for each of the space-separated `ids`.
    async fn attempts(&self, ids: &str) -> Vec<u32> {
        let mut all = Vec::new();
        for id in ids.split(' ') {
            all.push(self.store.get(&key(id)).await.unwrap().unwrap().counters.attempts());
        }
        all
    }

    fn assert_rows(&self, ids: &str) {
        assert_eq!(self.store.rows(), ids.split(' ').map(|id| (id.to_owned(), 1)).collect());
    }
}

#[tokio::test]
async fn batch_runs_when_it_is_full_or_its_linger_time_expires() {
    for lanes in LANES {
        let fixture = Fixture::new();
        let mut running = fixture.start_plain(lanes, "a b c");
        run_until_idle().await;
        assert!(fixture.handler.journal.lines().is_empty());
        push(&mut running, "d e a f");
        run_until_idle().await;
        assert_eq!(running.source.settled().len(), 4);
        fixture.clock.advance(SECOND);
        assert_eq!(with_timeout(running.source.wait_all()).await, [Settlement::Settled; 7]);
        assert_eq!(fixture.handler.journal.lines(), ["a b c d", "e f"], "a batch must contain no duplicate");
        assert_eq!(fixture::stored_result(&fixture.store.get(&key("f")).await.unwrap().unwrap()), "f");
    }
}

#[tokio::test]
async fn batch_message_is_not_settled_before_its_outcome_is_stored() {
    for lanes in LANES {
        let fixture = Fixture::new();
        fixture.store.dedup.faults().at(Method::SettleMany, 1, Fault::HangBefore);
        let running = fixture.start_plain(lanes, "a b a c");
        run_until_idle().await;
        assert_eq!((fixture.handler.journal.lines().len(), running.source.settled().len()), (1, 0));
        assert_eq!(fixture.batches(&running).await, ["a b c"]);
    }
}

#[tokio::test]
async fn failed_message_does_not_affect_the_rest_of_its_batch() {
    for lanes in LANES {
        let (fixture, ids) = (Fixture::new(), "rejects a fails b");
        let running = fixture.start_plain(lanes, ids);
        assert_eq!(fixture.batches(&running).await, [ids, "fails"]);
        assert_eq!(fixture.attempts(ids).await, [0, 0, 1, 0]);
        assert_eq!((running.worker.summary().ran_ok, fixture.dead_letters.published().len()), (3, 1));
    }
}

#[tokio::test]
async fn batch_handler_that_stops_at_a_failure_preserves_order() {
    let (fixture, ids) = (Fixture::new(), "a stops b c");
    let running = fixture.start_plain(Lanes::Partition, ids);
    assert_eq!(fixture.batches(&running).await, [ids, "stops", "b c"]);
    assert_eq!((running.source.settled(), fixture.attempts(ids).await), (vec![0, 1, 2, 3], vec![0, 1, 0, 0]));
}

#[tokio::test]
async fn failed_batch_is_bisected_and_only_the_failing_message_counts_an_attempt() {
    for (lanes, culprit) in
        LANES.into_iter().flat_map(|lanes| ["panics", "breaks", "hangs", "skipped"].map(|id| (lanes, id)))
    {
        let (fixture, ids) = (Fixture::new(), format!("a b c {culprit}"));
        let batches = fixture.batches(&fixture.start_plain(lanes, &ids)).await;
        assert_eq!(batches, [&ids, "a b", &format!("c {culprit}"), "c", culprit, culprit]);
        assert_eq!(fixture.attempts(&ids).await, [0, 0, 0, 1]);
    }
}

#[tokio::test]
async fn batch_that_times_out_twice_is_split_into_single_messages() {
    let (fixture, ids) = (Fixture::new(), "hangs a b c d e f g");
    let settings = settings(&fixture.clock, &fixture.dead_letters);
    let idempotent = Idempotent::batch(fixture.store.clone(), fixture.handler.clone(), settings).unwrap();
    assert_eq!(
        fixture.batches(&start_and_push(&idempotent, Lanes::Partition, ids)).await,
        [ids, "hangs a b c", "hangs", "hangs", "a b c d e f g"]
    );
}

#[tokio::test]
async fn cancelled_batch_is_released_without_counting_an_attempt() {
    for lanes in LANES {
        let (fixture, ids) = (Fixture::new(), "a b c hangs");
        let running = fixture.start_in_tx(lanes, ids);
        fixture.handler.journal.wait_len(1).await;
        running.source.lose();
        assert!(!with_timeout(running.source.wait_all()).await.contains(&Settlement::Settled));
        assert_eq!((fixture.attempts(ids).await, fixture.store.rows().len()), (vec![0; 4], 0));
        assert_eq!(fixture.store.stats().await.unwrap().claims, Some(0));
    }
}

#[tokio::test]
async fn writes_of_a_failed_message_are_not_committed_with_its_batch() {
    for lanes in LANES {
        let (fixture, ids) = (Fixture::new(), "a fails rejects b");
        let running = fixture.start_in_tx(lanes, ids);
        fixture.batches(&running).await;
        fixture.assert_rows("a fails b");
        assert_eq!(fixture.attempts(ids).await, [0, 1, 0, 0]);
        assert!(lanes == Lanes::None || running.source.settled() == [0, 1, 2, 3]);
    }
}

#[tokio::test]
async fn failed_batch_commit_leaves_each_row_exactly_once() {
    let ids = "a b c d";
    for (commit, batches) in [
        (CommitFault::Conflict, &[ids, "a b", "c d"][..]),
        (CommitFault::ErrorAfter, &[ids]),
        (CommitFault::ErrorBefore, &[ids, ids]),
        (CommitFault::HangBefore, &[ids, ids]),
    ] {
        let fixture = Fixture::new();
        fixture.store.fail_commits(&[commit]);
        assert_eq!(fixture.batches(&fixture.start_in_tx(Lanes::Partition, ids)).await, batches, "{commit:?}");
        fixture.assert_rows(ids);
        assert_eq!(fixture.attempts(ids).await, [0; 4]);
    }
}

#[tokio::test]
async fn shared_transaction_is_bisected_on_a_store_without_savepoints() {
    for lanes in LANES {
        let (fixture, ids) = (Fixture::new(), "a retry panic b");
        let handler = RowWriter { journal: fixture.handler.journal.clone(), gates: Gates::default() };
        fixture
            .batches(&start_and_push(
                &Idempotent::in_tx(fixture.store.clone(), handler, fixture.settings()).unwrap(),
                lanes,
                ids,
            ))
            .await;
        fixture.assert_rows(ids);
        assert_eq!(
            (fixture.attempts(ids).await, fixture.handler.journal.count("run a")),
            (vec![0, 1, 1, 0], 3)
        );
    }
}

#[tokio::test]
async fn observe_mode_runs_each_message_as_its_own_batch() {
    for lanes in LANES {
        let fixture = Fixture::new();
        let idempotent = Idempotent::batch(
            fixture.store.clone(),
            fixture.handler.clone(),
            fixture.settings().mode(Mode::Observe),
        );
        assert_eq!(fixture.batches(&start_and_push(&idempotent.unwrap(), lanes, "a a")).await, ["a", "a"]);
    }
}

#[tokio::test]
async fn embedded_store_commits_a_batch_atomically() {
    let (fixture, folder) = (Fixture::new(), tempfile::tempdir().unwrap());
    let store = FjallStore::open(FjallConfig::new(folder.path().join("store")).unwrap()).await.unwrap();
    let idempotent =
        Idempotent::batch_in_tx(store.clone(), fixture.handler.clone(), fixture.settings()).unwrap();
    assert_eq!(
        with_timeout(start_and_push(&idempotent, Lanes::Partition, "a b rejects c").source.wait_all()).await,
        [Settlement::Settled; 4]
    );

    let mut requests = Vec::new();
    for id in ["held", "lost"] {
        let (token, rules) = (Token::random(), policy().build().unwrap().rules());
        let request =
            ClaimRequest { key: key(id), token, fingerprint: None, rules, started: true, group: None };
        let Ok(ClaimAnswer::Acquired(claim)) = store.claim(request).await else { panic!() };
        requests.push(SettleRequest { claim, verb: Transition::Complete { result: None }, group: None });
    }
    store.release(&requests.last().unwrap().claim, SECOND).await.unwrap();
    for is_committed in [false, true] {
        let mut tx = store.begin(&requests.first().unwrap().claim).await.unwrap();
        tx.append("ledger", is_committed.to_string()).unwrap();
        assert_eq!(store.commit_many(tx, requests.clone()).await.unwrap(), is_committed);
        requests.pop();
    }
    let rows = store.view("ledger").unwrap().scan(None, 10).unwrap();
    assert_eq!(rows.into_iter().map(|(_, row)| row).collect::<Vec<_>>(), ["a", "b", "c", "true"]);
}

/// A store that responds to no write until it has received four.
#[derive(Clone, Debug)]
struct AwaitsFourWrites(TestStore, tokio::sync::watch::Sender<usize>);

#[async_trait]
impl Hooks for AwaitsFourWrites {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    async fn settle_many(&self, requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer, StoreError>> {
        self.1.send_modify(|writes| *writes += requests.len());
        let _ = self.1.subscribe().wait_for(|writes| *writes >= 4).await.unwrap();
        self.0.settle_many(requests).await
    }
}

#[tokio::test]
async fn shutdown_during_a_bisection_releases_the_claims_together() {
    let fixture = Fixture::new();
    let (handler, hooks) = (&fixture.handler, AwaitsFourWrites(store(&fixture.clock), Default::default()));
    let idempotent = Idempotent::batch(Hooked(hooks.clone()), handler.clone(), fixture.settings()).unwrap();
    handler.gates.close("breaks b");
    let running = start_and_push(&idempotent, Lanes::None, "breaks b c d");
    handler.journal.wait_count("breaks b", 1).await;
    running.shutdown.cancel();
    run_until_idle().await;
    handler.gates.open("breaks b");
    run_until_idle().await;
    assert_eq!(*hooks.1.borrow(), 4, "each release waits for the previous one");
    assert_counters_add_up(running.ended().await.unwrap());
    assert_eq!(handler.journal.lines(), ["breaks b c d", "breaks b"]);
}
