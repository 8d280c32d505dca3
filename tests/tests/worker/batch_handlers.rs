//! Handlers of many messages: each message keeps its own fate.

#![allow(clippy::panic, reason = "a handler that panics is one to be tested")]

use async_trait::async_trait;
use einmal::claim::{ClaimAnswer, ClaimRequest, SettleRequest, Token, Verb};
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answers, BatchHandler, BatchTxHandler, Context, DedupStore, DedupStoreExt, Failure, FjallConfig,
    FjallStore, FjallTx, Idempotent, Mode, Reply, Run, Settings, TransactionalStore,
};
use einmal_testkit::{Fate, Fault, ManualClock, Method};

use crate::common::inbox::{Commit, Inbox, Writes};
use crate::common::*;

const BOTH: [Lanes; 2] = [Lanes::Partition, Lanes::None];

/// Notes each batch, waits at the door of that name, and does what the ids say.
#[derive(Clone, Default)]
struct Bulk {
    journal: Journal,
    doors: Doors,
}

fn id(context: &Context) -> &str {
    context.key().id().as_str()
}

#[async_trait]
impl BatchHandler for Bulk {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        let name = batch.iter().map(id).collect::<Vec<_>>().join(" ");
        self.journal.note(&name);
        self.doors.pass(&name).await;
        let mut answers = Vec::new();
        for context in &batch {
            match (id(context), context.attempt()) {
                ("panics", 1) => panic!("the handler's fault"),
                ("breaks", 1) => return Err(Failure::retry("a bulk statement")),
                ("hangs", 1) => std::future::pending().await,
                ("skipped", 1) => {}
                ("fails", 1) => answers.push(Err(Failure::retry("a cause"))),
                ("stops", 1) => {
                    answers.push(Err(Failure::retry("a cause")));
                    break;
                }
                ("rejects", _) => answers.push(Err(Failure::reject("a reason"))),
                (id, _) => answers.push(Ok(Reply::bytes(id.to_owned()))),
            }
        }
        Ok(answers)
    }
}

#[async_trait]
impl BatchTxHandler<Inbox> for Bulk {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Vec<String>) -> Result<Answers, Failure> {
        tx.extend(batch.iter().map(|context| id(context).to_owned()));
        BatchHandler::handle(self, batch).await
    }
}

#[async_trait]
impl BatchTxHandler<FjallStore> for Bulk {
    async fn handle(&self, batch: Vec<Context>, tx: &mut FjallTx) -> Result<Answers, Failure> {
        batch.iter().try_for_each(|context| tx.append("ledger", id(context)))?;
        BatchHandler::handle(self, batch).await
    }
}

struct Setup {
    clock: ManualClock,
    store: Inbox,
    letters: Letters,
    bulk: Bulk,
}

fn push(running: &mut Running, ids: &str) {
    (0..).zip(ids.split(' ')).for_each(|(offset, id)| drop(running.hand.push(delivery(offset, id))));
}

fn begin(once: &Idempotent<impl DedupStore, impl Run>, lanes: Lanes, ids: &str) -> Running {
    let mut running = run(Worker::new(once, config(lanes)).unwrap());
    push(&mut running, ids);
    running
}

impl Setup {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self { store: Inbox::new(&clock), clock, letters: Letters::default(), bulk: Bulk::default() }
    }

    fn settings(&self) -> Settings {
        settings(&self.clock, &self.letters).policy(policy().batch(4, SECOND).shared_tx(4).build().unwrap())
    }

    fn plain(&self, lanes: Lanes, ids: &str) -> Running {
        begin(&Idempotent::batch(self.store.clone(), self.bulk.clone(), self.settings()).unwrap(), lanes, ids)
    }

    fn in_tx(&self, lanes: Lanes, ids: &str) -> Running {
        begin(
            &Idempotent::batch_in_tx(self.store.clone(), self.bulk.clone(), self.settings()).unwrap(),
            lanes,
            ids,
        )
    }

    /// The batches that ran, once all is settled.
    async fn batches(&self, running: &Running) -> Vec<String> {
        assert!(drive(&self.clock, running.hand.wait_all()).await.iter().all(|fate| *fate == Fate::Settled));
        assert_adds_up(running.worker.summary());
        self.bulk.journal.lines()
    }

    /// Failures and interruptions of each.
    async fn charged(&self, ids: &str) -> Vec<u32> {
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
    for lanes in BOTH {
        let setup = Setup::new();
        let mut running = setup.plain(lanes, "a b c");
        settle_down().await;
        assert!(setup.bulk.journal.lines().is_empty());
        push(&mut running, "d e a f");
        settle_down().await;
        assert_eq!(running.hand.settled().len(), 4);
        setup.clock.advance(SECOND);
        assert_eq!(within(running.hand.wait_all()).await, [Fate::Settled; 7]);
        assert_eq!(setup.bulk.journal.lines(), ["a b c d", "e f"], "and holds no repeat");
        assert_eq!(bench::result(&setup.store.get(&key("f")).await.unwrap().unwrap()), "f");
    }
}

#[tokio::test]
async fn batch_message_is_not_settled_before_its_outcome_is_stored() {
    for lanes in BOTH {
        let setup = Setup::new();
        setup.store.dedup.faults().at(Method::SettleMany, 1, Fault::HangBefore);
        let running = setup.plain(lanes, "a b a c");
        settle_down().await;
        assert_eq!((setup.bulk.journal.lines().len(), running.hand.settled().len()), (1, 0));
        assert_eq!(setup.batches(&running).await, ["a b c"]);
    }
}

#[tokio::test]
async fn failed_message_does_not_affect_the_rest_of_its_batch() {
    for lanes in BOTH {
        let (setup, ids) = (Setup::new(), "rejects a fails b");
        let running = setup.plain(lanes, ids);
        assert_eq!(setup.batches(&running).await, [ids, "fails"]);
        assert_eq!(setup.charged(ids).await, [0, 0, 1, 0]);
        assert_eq!((running.worker.summary().ran_ok, setup.letters.arrived().len()), (3, 1));
    }
}

#[tokio::test]
async fn batch_handler_that_stops_at_a_failure_preserves_order() {
    let (setup, ids) = (Setup::new(), "a stops b c");
    let running = setup.plain(Lanes::Partition, ids);
    assert_eq!(setup.batches(&running).await, [ids, "stops", "b c"]);
    assert_eq!((running.hand.settled(), setup.charged(ids).await), (vec![0, 1, 2, 3], vec![0, 1, 0, 0]));
}

#[tokio::test]
async fn failed_batch_is_bisected_and_only_the_failing_message_counts_an_attempt() {
    for (lanes, culprit) in
        BOTH.into_iter().flat_map(|lanes| ["panics", "breaks", "hangs", "skipped"].map(|id| (lanes, id)))
    {
        let (setup, ids) = (Setup::new(), format!("a b c {culprit}"));
        let batches = setup.batches(&setup.plain(lanes, &ids)).await;
        assert_eq!(batches, [&ids, "a b", &format!("c {culprit}"), "c", culprit, culprit]);
        assert_eq!(setup.charged(&ids).await, [0, 0, 0, 1]);
    }
}

#[tokio::test]
async fn batch_that_times_out_twice_is_split_into_single_messages() {
    let (setup, ids) = (Setup::new(), "hangs a b c d e f g");
    let settings = settings(&setup.clock, &setup.letters);
    let once = Idempotent::batch(setup.store.clone(), setup.bulk.clone(), settings).unwrap();
    assert_eq!(
        setup.batches(&begin(&once, Lanes::Partition, ids)).await,
        [ids, "hangs a b c", "hangs", "hangs", "a b c d e f g"]
    );
}

#[tokio::test]
async fn cancelled_batch_is_released_without_counting_an_attempt() {
    for lanes in BOTH {
        let (setup, ids) = (Setup::new(), "a b c hangs");
        let running = setup.in_tx(lanes, ids);
        setup.bulk.journal.wait_len(1).await;
        running.hand.lose();
        assert!(!within(running.hand.wait_all()).await.contains(&Fate::Settled));
        assert_eq!((setup.charged(ids).await, setup.store.rows().len()), (vec![0; 4], 0));
        assert_eq!(setup.store.stats().await.unwrap().claims, Some(0));
    }
}

#[tokio::test]
async fn batch_interrupted_twice_runs_each_message_in_isolation() {
    for lanes in BOTH {
        let setup = Setup::new();
        setup.bulk.doors.close("b c");
        for deaths in 1..=2 {
            let running = setup.plain(lanes, "b c b c");
            setup.bulk.journal.wait_len(deaths).await;
            running.kill().await;
            pass(&setup.clock, LEASE).await;
        }
        let batches = setup.batches(&setup.plain(lanes, "b c d e")).await;
        assert_eq!(["b", "c", "d e"].map(|batch| setup.bulk.journal.count(batch)), [1; 3], "{batches:?}");
        assert_eq!(setup.charged("b c d").await, [2, 2, 0]);
    }
}

#[tokio::test]
async fn writes_of_a_failed_message_are_not_committed_with_its_batch() {
    for lanes in BOTH {
        let (setup, ids) = (Setup::new(), "a fails rejects b");
        let running = setup.in_tx(lanes, ids);
        setup.batches(&running).await;
        setup.assert_rows("a fails b");
        assert_eq!(setup.charged(ids).await, [0, 1, 0, 0]);
        assert!(lanes == Lanes::None || running.hand.settled() == [0, 1, 2, 3]);
    }
}

#[tokio::test]
async fn failed_batch_commit_leaves_each_row_exactly_once() {
    let ids = "a b c d";
    for (commit, batches) in [
        (Commit::Conflict, &[ids, "a b", "c d"][..]),
        (Commit::ErrorAfter, &[ids]),
        (Commit::ErrorBefore, &[ids, ids]),
        (Commit::HangBefore, &[ids, ids]),
    ] {
        let setup = Setup::new();
        setup.store.plan(&[commit]);
        assert_eq!(setup.batches(&setup.in_tx(Lanes::Partition, ids)).await, batches, "{commit:?}");
        setup.assert_rows(ids);
        assert_eq!(setup.charged(ids).await, [0; 4]);
    }
}

#[tokio::test]
async fn shared_transaction_is_bisected_on_a_store_without_savepoints() {
    for lanes in BOTH {
        let (setup, ids) = (Setup::new(), "a retry panic b");
        let handler = Writes { journal: setup.bulk.journal.clone(), doors: Doors::default() };
        setup
            .batches(&begin(
                &Idempotent::in_tx(setup.store.clone(), handler, setup.settings()).unwrap(),
                lanes,
                ids,
            ))
            .await;
        setup.assert_rows(ids);
        assert_eq!((setup.charged(ids).await, setup.bulk.journal.count("run a")), (vec![0, 1, 1, 0], 3));
    }
}

#[tokio::test]
async fn observe_mode_runs_each_message_as_its_own_batch() {
    for lanes in BOTH {
        let setup = Setup::new();
        let once =
            Idempotent::batch(setup.store.clone(), setup.bulk.clone(), setup.settings().mode(Mode::Observe));
        assert_eq!(setup.batches(&begin(&once.unwrap(), lanes, "a a")).await, ["a", "a"]);
    }
}

#[tokio::test]
async fn embedded_store_commits_a_batch_atomically() {
    let (setup, folder) = (Setup::new(), tempfile::tempdir().unwrap());
    let store = FjallStore::open(FjallConfig::new(folder.path().join("store")).unwrap()).await.unwrap();
    let once = Idempotent::batch_in_tx(store.clone(), setup.bulk.clone(), setup.settings()).unwrap();
    assert_eq!(
        within(begin(&once, Lanes::Partition, "a b rejects c").hand.wait_all()).await,
        [Fate::Settled; 4]
    );

    let mut requests = Vec::new();
    for id in ["held", "lost"] {
        let (token, rules) = (Token::random(), policy().build().unwrap().rules());
        let request =
            ClaimRequest { key: key(id), token, fingerprint: None, rules, started: true, group: None };
        let Ok(ClaimAnswer::Acquired(claim)) = store.claim(request).await else { panic!() };
        requests.push(SettleRequest { claim, verb: Verb::Complete { result: None }, group: None });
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
