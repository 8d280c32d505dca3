//! Tests of the protocol of transactional steps, on an in-memory database. `tests/clients` has the real databases.

use std::time::Duration;

use async_trait::async_trait;
use einmal::operator::{Actor, Decided, Decision, Operator};
use einmal::worker::Worker;
use einmal::{Answers, BatchHandler, Reply, StepError};
use einmal_test_support::step_database::{Fault, MemoryDatabase};

use super::*;

/// The retention in these tests.
const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone)]
struct Shop {
    test: Fixture,
    database: MemoryDatabase,
}

impl Shop {
    fn new() -> Self {
        let [test, _] = fixtures();
        Self { test, database: MemoryDatabase::default() }
    }

    fn lose_store(&mut self) {
        self.test.store = outbox::store(&self.test.clock);
    }

    fn inject(&self, fault: Fault) {
        self.database.state().fault = Some(fault);
    }

    async fn book(&self, steps: Steps, id: &str) -> Result<String, StepError> {
        let step = steps.transaction(&self.database, "book", |tx| {
            tx.writes.push(id.to_owned());
            Box::pin(self.test.effect(id))
        });
        step.await
    }

    /// Starts a worker whose handler wrongly takes any error for a refusal.
    fn start(&self) -> RunningWorker {
        let shop = self.clone();
        self.test.start(move |context, _| {
            let shop = shop.clone();
            async move {
                let entry = shop.book(context.steps(), "a").await;
                context.send(outbox::message(entry.as_deref().unwrap_or("refused")))?;
                Ok(())
            }
        })
    }

    async fn handle(&self) {
        self.test.deliver(self.start(), delivery(0, "a")).await;
    }

    /// Makes one attempt without a worker, and returns whether it succeeded.
    async fn run<E, F: Future<Output = Result<String, E>>>(
        &self,
        id: &str,
        work: impl FnOnce(Steps) -> F,
    ) -> bool {
        let once = Idempotent::without_handler(self.test.store.clone(), self.test.settings()).unwrap();
        once.run_with_steps(&key(id), None, work).await.is_ok()
    }

    async fn fail_once(&self, fault: Fault) {
        self.inject(fault);
        assert!(!self.run("a", |steps| self.book(steps, "a")).await);
    }

    /// Lets `time` pass, and books 200 other messages, some of which purge.
    async fn trade_after(&self, time: Duration) {
        self.test.clock.advance(time);
        let first = self.database.state().ledger.len();
        for id in (first..first + 200).map(|number| number.to_string()) {
            assert!(self.run(&id, |steps| self.book(steps, &id)).await);
        }
    }

    async fn purge_everything(&self) {
        self.trade_after(3 * DAY).await;
        self.trade_after(DAY).await;
        assert!(!self.database.state().rows.contains_key(&key("a").downstream_key("book", 32).unwrap()));
    }

    async fn decide(&self, decision: Decision) {
        let operator = Operator::new(self.test.store.clone());
        assert_eq!(
            operator.decide(&key("a"), decision, &Actor::new("ada", "")).await.unwrap(),
            Decided::Done
        );
    }

    async fn assert_effects(&self, rows: usize, sent: &[&str]) {
        let mut texts = outbox::waiting_texts(&self.test.store).await;
        texts.sort();
        assert_eq!(texts, sent, "{:?}", self.test.dead_letters);
        assert_eq!(self.database.count("a"), rows);
    }
}

#[tokio::test]
async fn database_fault_counts_no_attempt_and_leaves_one_row_and_one_message() {
    use Fault::*;
    for fault in [BeginFails, BeginHangs, CommitIsLost, ReplyIsLost, ReplyHangs] {
        let shop = Shop::new();
        shop.inject(fault);
        shop.handle().await;
        shop.assert_effects(1, &[if fault == CommitIsLost { "a #2" } else { "a #1" }]).await;
        assert_eq!(shop.test.state().await, ("completed", Counters::default()), "{fault:?}");
        assert_eq!(shop.database.state().fault, None);
    }
}

#[tokio::test]
async fn step_costs_the_store_one_read_two_writes_and_a_removal() {
    let (plain, shop) = (Shop::new(), Shop::new());
    assert!(plain.run("a", |_| plain.test.effect("a")).await);
    assert!(shop.run("a", |steps| shop.book(steps, "a")).await);
    run_until_idle().await;
    let added = [Method::Get, Method::SettleMany, Method::Forget]
        .map(|method| shop.test.store.faults().calls(method) - plain.test.store.faults().calls(method));
    assert_eq!(added, [1, 2, 1]);
}

#[tokio::test]
async fn row_is_dated_by_the_stores_clock_when_its_step_starts() {
    for is_retry in [false, true] {
        let shop = &Shop::new();
        if is_retry {
            shop.fail_once(Fault::BeginFails).await;
            shop.test.clock.advance(DAY / 2);
        }
        let late = async |steps: Steps| {
            shop.test.clock.advance(2 * SECOND);
            shop.book(steps, "a").await
        };
        assert!(shop.run("a", late).await);
        // A row outlives the retention by a day.
        let end = shop.test.store.store_time().await.unwrap().after(2 * DAY).as_micros() / 1_000_000;
        let id = key("a").downstream_key("book", 32).unwrap();
        assert_eq!(shop.database.state().rows[&id].keep_until, end.cast_signed(), "{is_retry}");
    }
}

#[tokio::test]
async fn broken_connection_counts_from_its_second_occurrence_even_after_an_outage() {
    let shop = Shop::new();
    let (database, runs) = (shop.database.clone(), std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0)));
    shop.test
        .handle(move |context, _| {
            let (database, run) = (database.clone(), runs.fetch_add(1, std::sync::atomic::Ordering::SeqCst));
            async move {
                database.state().fault = match run {
                    0 | 2 => Some(Fault::RollbackFails),
                    1 => Some(Fault::BeginFails),
                    _ => None,
                };
                let steps = context.steps();
                let step = steps.transaction(&database, "book", |tx| {
                    tx.writes.push("a".into());
                    Box::pin(async move { if run < 3 { Err(Failure::retry("no reply")) } else { Ok(()) } })
                });
                // The error must count even if the handler drops it.
                drop(step.await);
                Ok(())
            }
        })
        .await;
    assert_eq!(shop.test.state().await, ("completed", Counters { failures: 1, ..Counters::default() }));
    assert_eq!(shop.database.count("a"), 1);
}

#[tokio::test]
async fn steps_purge_only_expired_rows_without_a_worker() {
    let shop = Shop::new();
    shop.inject(Fault::PurgeFails);
    for rows in [200, 400, 600, 800, 800, 800] {
        shop.trade_after(DAY).await;
        assert_eq!(shop.database.state().rows.len(), rows + 1);
    }
    assert_eq!(shop.database.state().fault, None);
}

#[tokio::test]
async fn interrupted_commit_is_parked_once_its_row_may_be_purged() {
    for (fault, rows) in [(Fault::ReplyIsLost, 1), (Fault::CommitIsLost, 0)] {
        let shop = Shop::new();
        shop.fail_once(fault).await;
        // A try that can't reach the database must not withdraw the earlier start.
        shop.fail_once(Fault::BeginFails).await;
        shop.purge_everything().await;
        shop.handle().await;
        shop.assert_effects(rows, &[]).await;
        assert!(
            shop.test.dead_letters.published()[0].reason.detail().unwrap().contains("may have been purged")
        );
        shop.decide(Decision::Force(DAY)).await;
        shop.handle().await;
        shop.assert_effects(rows + 1, &["a #2"]).await;
    }
}

#[tokio::test]
async fn step_with_a_known_end_needs_no_operator_after_a_purge() {
    for fault in [None, Some(Fault::BeginFails)] {
        let shop = Shop::new();
        shop.database.state().fault = fault;
        assert!(!shop.run("a", |steps| shop.book(steps, "a").map(|_| Err("a later failure"))).await);
        shop.purge_everything().await;
        shop.handle().await;
        shop.assert_effects(1, &["a #1"]).await;
    }
}

#[tokio::test]
async fn interrupted_commit_finds_its_row_after_a_long_downtime() {
    let shop = Shop::new();
    shop.trade_after(DAY).await;
    shop.fail_once(Fault::ReplyIsLost).await;
    shop.trade_after(30 * DAY).await;
    shop.handle().await;
    shop.assert_effects(1, &["a #1"]).await;
}

#[tokio::test]
async fn force_forget_and_expiry_each_write_once_more() {
    for fault in [Fault::ReplyIsLost, Fault::CommitIsLost] {
        for decision in [Some(Decision::Force(DAY)), Some(Decision::Forget), None] {
            let shop = Shop::new();
            shop.handle().await;
            match decision {
                Some(decision) => shop.decide(decision).await,
                None => shop.test.clock.advance(DAY + SECOND),
            }
            shop.inject(fault);
            shop.handle().await;
            shop.assert_effects(2, &["a #1", if fault == Fault::ReplyIsLost { "a #2" } else { "a #3" }])
                .await;
        }
    }
}

#[tokio::test]
async fn force_of_an_unfinished_message_does_not_repeat_its_commit() {
    let shop = Shop::new();
    shop.fail_once(Fault::ReplyIsLost).await;
    shop.decide(Decision::Force(3 * DAY)).await;
    shop.test.clock.advance(2 * DAY);
    shop.handle().await;
    shop.assert_effects(1, &["a #1"]).await;
}

#[tokio::test]
async fn force_without_a_record_applies_to_earlier_rows_of_its_id() {
    for (id, age, rows) in [("a", SECOND, 2), ("b", SECOND, 1), ("a", Duration::ZERO, 1)] {
        let (mut shop, clock) = (Shop::new(), ManualClock::new());
        shop.test.clock.advance(SECOND);
        shop.handle().await;
        shop.test.store = outbox::store(&clock);
        clock.advance(2 * age);
        let operator = Operator::new(shop.test.store.clone());
        operator.decide(&key(id), Decision::Force(DAY), &Actor::new("ada", "")).await.unwrap();
        shop.handle().await;
        assert_eq!(shop.database.count("a"), rows, "{id} {age:?}");
    }
}

#[tokio::test]
async fn time_limit_during_a_hanging_commit_counts_no_attempt() {
    let shop = Shop::new();
    shop.inject(Fault::ReplyHangs);
    let test = shop.test.clone();
    test.handle(move |context, test| {
        let shop = shop.clone();
        async move {
            test.clock.sleep(policy().build().unwrap().time_limit() - SECOND).await;
            Ok(shop.book(context.steps(), "a").await.map(drop)?)
        }
    })
    .await;
    test.assert_completed(&["a"]);
    assert_eq!(test.state().await, ("completed", Counters::default()));
}

#[tokio::test]
async fn lost_store_doubles_no_row_and_is_logged() {
    let (mut shop, capture) = (Shop::new(), TraceCapture::start());
    shop.handle().await;
    shop.lose_store();
    shop.handle().await;
    shop.assert_effects(1, &["a #1"]).await;
    assert_eq!(capture.messages("replicas share it").len(), 1);
}

#[tokio::test]
async fn row_of_other_content_parks_the_message_until_it_is_forgotten() {
    let mut shop = Shop::new();
    shop.handle().await;
    shop.lose_store();
    let other = delivery(0, "other").with_headers(vec![header("message-id", "a")]);
    shop.test.deliver(shop.start(), other.clone()).await;
    shop.test.assert_parked(&["different content"], &["a"]);
    shop.decide(Decision::Forget).await;
    shop.test.deliver(shop.start(), other).await;
    shop.assert_effects(2, &["a #2"]).await;
}

#[tokio::test]
async fn replicas_on_one_store_send_one_message() {
    let shop = Shop::new();
    shop.inject(Fault::ReplyIsLost);
    let mut replicas = [shop.start(), shop.start()];
    for handle in replicas.each_mut().map(|replica| replica.source.push(delivery(0, "a"))) {
        assert_eq!(drive(&shop.test.clock, handle.wait()).await, Settlement::Settled);
    }
    shop.assert_effects(1, &["a #1"]).await;
}

#[tokio::test]
async fn former_owner_does_not_commit() {
    let shop = &Shop::new();
    let suspended = async |steps: Steps| {
        let step = steps.transaction(&shop.database, "book", |tx| {
            tx.writes.push("a".into());
            shop.test.clock.advance(2 * LEASE);
            Box::pin(async { Ok::<_, Failure>(String::new()) })
        });
        step.await
    };
    assert!(!shop.run("a", suspended).await);
    shop.assert_effects(0, &[]).await;
}

#[tokio::test]
async fn broken_rule_rolls_back_and_parks() {
    for rule in ["inside a transactional step", "while a step", "larger than 256 KiB"] {
        let Shop { test, database } = Shop::new();
        let shared = database.clone();
        test.handle(move |context, test| {
            let (database, steps) = (shared.clone(), context.steps());
            let work = async move {
                match rule {
                    "inside a transactional step" => drop(test.step(context.steps(), "inner").await),
                    "while a step" => drop(context.send(outbox::message("early"))),
                    _ => return Ok("x".repeat(256 << 10)),
                }
                Ok::<_, Failure>(String::new())
            };
            async move {
                let step = steps.transaction(&database, "book", |tx| {
                    tx.writes.push("a".into());
                    Box::pin(work)
                });
                Ok(step.await.map(drop)?)
            }
        })
        .await;
        test.assert_parked(&[rule], &[]);
        assert_eq!(database.count("a"), 0);
    }
}

#[tokio::test]
async fn at_most_once_start_parks_a_step_that_has_become_transactional() {
    let shop = Shop::new();
    let old = async |steps: Steps| steps.run_at_most_once("book", async |_| Err("a timeout")).await;
    assert!(!shop.run("a", old).await);
    shop.handle().await;
    shop.test.assert_parked(&["must not repeat"], &[]);
}

#[tokio::test]
async fn duplicates_write_again_outside_enforce() {
    for mode in [Mode::Observe, Mode::Off] {
        let mut shop = Shop::new();
        shop.test.mode = mode;
        shop.handle().await;
        shop.handle().await;
        assert_eq!(shop.database.count("a"), 2);
    }
}

#[async_trait]
impl BatchHandler for Shop {
    async fn handle(&self, batch: Vec<Context>) -> Result<Answers, Failure> {
        for context in &batch {
            let id = context.key().id().as_str();
            context.send(outbox::message(&self.book(context.steps(), id).await?))?;
            if id == "breaks" {
                fail_first_attempt(context)?;
            }
        }
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

#[tokio::test]
async fn bisected_batch_with_a_lost_reply_doubles_no_row() {
    let shop = Shop::new();
    shop.inject(Fault::ReplyIsLost);
    let settings = shop.test.settings().policy(policy().batch(3, SECOND).build().unwrap());
    let idempotent = Idempotent::batch(shop.test.store.clone(), shop.clone(), settings).unwrap();
    let mut running = run(Worker::new(&idempotent, config(shop.test.lanes)).unwrap());
    for handle in [(0, "a"), (1, "breaks"), (2, "z")].map(|(at, id)| running.source.push(delivery(at, id))) {
        assert_eq!(drive(&shop.test.clock, handle.wait()).await, Settlement::Settled);
    }
    assert_eq!(shop.database.state().ledger, ["a", "breaks", "z"]);
    shop.assert_effects(1, &["a #1", "breaks #1", "z #1"]).await;
}
