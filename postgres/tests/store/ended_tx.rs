//! Handlers that end their transaction themselves, as a helper function with `BEGIN … COMMIT` does.

use async_trait::async_trait;
use einmal::outbox::{Message, Outbox};
use einmal::store::queue::{ListKind, QueueName};
use einmal::worker::Lanes;
use einmal::{
    Answers, BatchTxHandler, Context, DedupStore, Failure, Idempotent, InboxMode, Reply, Settings,
    TransactionalStore, TxHandler,
};
use einmal_postgres::PostgresStore;
use einmal_services::wait::until;
use einmal_test_support::logs::Logs;
use einmal_testkit::MemoryDeadLetters;

use crate::common::drivers::{Driver, test_every_driver};
use crate::common::ledger::{Sql, run_worker, settings};
use crate::common::pooler::Pooler;
use crate::common::proxy::cut_after;
use crate::common::{Schema, WAIT_TIMEOUT};

test_every_driver!(
    failure_after_a_commit_is_logged_with_its_id,
    rolled_back_writes_after_a_commit_are_logged_with_their_id,
    lost_response_to_a_correct_commit_logs_no_error,
    commit_on_a_retry_behind_a_pooler_is_not_repeated,
    commit_under_an_ordinary_claim_is_not_repeated,
    rollback_under_an_ordinary_claim_fails_the_attempt,
    single_write_sends_after_a_commit_but_not_after_a_rollback,
    commit_in_a_shared_transaction_loses_and_doubles_nothing,
    unnoticed_end_of_a_shared_transaction_names_each_doubled_message,
);

/// Books each message, and then does what the start of its ID says.
struct Helper(Schema);

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Helper {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let (id, mut run) = (context.key().id().as_str(), async |sql: &str| tx.run(self.0.sql(sql)).await);
        run(&format!("INSERT INTO @.booked VALUES ('{id}', {})", context.attempt())).await?;
        if id.starts_with("retried-") && context.attempt() == 1 {
            return Err(Failure::retry("the first attempt fails"));
        }
        match id.trim_start_matches("retried-").trim_end_matches(char::is_numeric) {
            "restarts" => {
                run("COMMIT").await.and(run("BEGIN").await)?;
                run("INSERT INTO @.booked VALUES ('later', 0)").await?;
            }
            "commits" => run("BEGIN").await.and(run("COMMIT").await)?,
            "rejects" => run("COMMIT").await.map_err(|_| Failure::reject("the helper failed"))?,
            "panics" => run("COMMIT").await.unwrap(),
            "sends" => {
                run("COMMIT").await.and(context.send(Message::to("out")).map(drop).map_err(Failure::from))?
            }
            "chains" => {
                run("COMMIT AND CHAIN").await?;
                context.send(Message::to("out"))?;
            }
            "swallows" => drop(run("COMMIT").await),
            "rolls-back" if context.attempt() == 1 => run("ROLLBACK").await?,
            "sends-and-rolls-back" => {
                for _ in 0..id.trim_start_matches(|c: char| !c.is_numeric()).parse().unwrap() {
                    context.send(Message::to("out"))?;
                }
                run(if context.attempt() == 1 { "ROLLBACK" } else { "SELECT" }).await?
            }
            "fails" => return run("COMMIT").await.and(Err(Failure::retry("a later step failed"))),
            "deadlocks" => {
                run("COMMIT").await.and(run("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").await)?
            }
            _ => {}
        }
        Ok(Reply::none())
    }
}

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> BatchTxHandler<S> for Helper {
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure> {
        let mut results = Vec::new();
        for context in batch {
            results.push(Ok(TxHandler::<S>::handle(self, context, tx).await?));
        }
        Ok(results)
    }
}

struct Rig<S> {
    schema: Schema,
    store: S,
    dead_letters: MemoryDeadLetters,
    logs: Logs,
    _capture: (tracing::dispatcher::DefaultGuard, tracing::Dispatch),
}

async fn rig<D: Driver>() -> Option<Rig<D::Store>> {
    let schema = Schema::create().await?;
    Some(Rig::new(D::wrap(schema.store().await, schema.address()).await, schema).await)
}

impl<S: TransactionalStore<Tx: Sql> + Clone> Rig<S> {
    async fn new(store: S, schema: Schema) -> Self {
        schema.run("CREATE TABLE @.booked (id text, attempt int)").await;
        let logs = Logs::default();
        // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
        let [first, second] = [(); 2].map(|()| logs.subscriber(tracing::Level::WARN));
        let _capture = (tracing::dispatcher::set_default(&first), second);
        Self { schema, store, dead_letters: MemoryDeadLetters::new(), logs, _capture }
    }

    fn settings(&self, shared_tx: usize, mode: InboxMode) -> Settings {
        let settings = settings(shared_tx).inbox_mode(mode).outbox(Outbox::new(["out"]));
        settings.dead_letters(self.dead_letters.clone())
    }

    /// Returns the sorted rows, each as its ID and attempt.
    async fn run(&self, shared_tx: usize, mode: InboxMode, lanes: Lanes, ids: &str) -> String {
        self.schema.run("TRUNCATE @.booked").await;
        let (handler, settings) = (Helper(self.schema.clone()), self.settings(shared_tx, mode));
        run_worker(&Idempotent::in_tx(self.store.clone(), handler, settings).unwrap(), lanes, ids).await;
        self.booked().await
    }

    /// Like `run`, with a batch handler.
    async fn run_batch(&self, ids: &str) -> String {
        self.schema.run("TRUNCATE @.booked").await;
        let (handler, settings) = (Helper(self.schema.clone()), self.settings(1, InboxMode::SingleWrite));
        let idempotent = Idempotent::batch_in_tx(self.store.clone(), handler, settings).unwrap();
        run_worker(&idempotent, Lanes::Partition, ids).await;
        self.booked().await
    }

    async fn booked(&self) -> String {
        let sql = "SELECT string_agg(id || '/' || attempt, ' ' ORDER BY id, attempt) FROM @.booked";
        self.schema.select_text(sql).await
    }

    /// Returns the IDs of the messages that were parked because their writes may have been committed.
    fn parked(&self) -> String {
        let mut parked = self.dead_letters.published();
        parked.retain(|letter| letter.reason.code() == "parked");
        assert!(parked.iter().all(|letter| letter.reason.detail().unwrap().contains("a redrive repeats")));
        Vec::from_iter(parked.iter().map(|letter| letter.key.as_ref().unwrap().id().as_str())).join(" ")
    }

    async fn check_refused_commits(&self) {
        for (n, lanes, first) in [
            (1, Lanes::Partition, "commits"),
            (2, Lanes::None, "commits"),
            (3, Lanes::None, "rejects"),
            (4, Lanes::Partition, "panics"),
        ] {
            let ids = format!("{first}{n} s{n} t{n}");
            let booked = self.run(32, InboxMode::SingleWrite, lanes, &format!("{ids} commits0{n}")).await;
            assert_eq!(booked, format!("commits0{n}/1 {first}{n}/1 s{n}/1 t{n}/1"));
            assert_eq!(self.logs.count(&["`shared_tx` is off"]), n, "{}", self.logs.text());
            // A handler that hides the refusal may have written after it.
            let errors = self.logs.count(&["ERROR"]) - self.logs.count(&["ERROR", "was rolled back"]);
            assert_eq!(errors, n.saturating_sub(2), "{}", self.logs.text());
        }
    }

    async fn check_unnoticed_ends(&self) {
        for (n, culprit) in [(6, "swallows"), (5, "rolls-back")] {
            let ids = format!("{culprit}{n} x{n} y{n}");
            let booked = self.run(32, InboxMode::SingleWrite, Lanes::Partition, &ids).await;
            let is_named = |id: &str| self.logs.count(&["ERROR", "happened twice", &format!("{id:?}")]) == 1;
            assert!(is_named(&format!("{culprit}{n}")), "{}", self.logs.text());
            for id in ids.split(' ') {
                let rows = booked.matches(id).count();
                assert!(rows == 1 || rows == 2 && is_named(id), "{booked}: {}", self.logs.text());
            }
        }
    }
}

async fn failure_after_a_commit_is_logged_with_its_id<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    assert_eq!(rig.run(1, InboxMode::SingleWrite, Lanes::None, "a commits").await, "a/1 commits/1");
    assert_eq!(rig.logs.lines(&["ERROR"]), rig.logs.lines(&["was rolled back", "[\"commits\"]"]));
    for id in ["fails", "deadlocks"] {
        assert_eq!(rig.run(1, InboxMode::SingleWrite, Lanes::Partition, id).await, format!("{id}/1"));
        let parts = ["ERROR", "after it had sent COMMIT", "force", &format!("scope/{id}")];
        until("the error", WAIT_TIMEOUT, || rig.logs.count(&parts) == 1).await;
    }
}

async fn rolled_back_writes_after_a_commit_are_logged_with_their_id<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    let errors = |id: &str| rig.logs.count(&["ERROR", "was rolled back", &format!("{id:?}")]);
    for (n, lanes) in [(1, Lanes::None), (2, Lanes::Partition)] {
        let booked = rig.run(1, InboxMode::SingleWrite, lanes, &format!("a{n} restarts{n} x{n}")).await;
        assert_eq!(booked, format!("a{n}/1 restarts{n}/1 x{n}/1"));
        assert_eq!(errors(&format!("restarts{n}")), 1, "{}", rig.logs.text());
        assert_eq!(rig.logs.count(&["ERROR"]), n, "{}", rig.logs.text());
    }
    let booked = rig.run_batch("restarts3 x3").await;
    assert_eq!(errors("restarts3"), 1, "{}", rig.logs.text());
    assert_eq!(errors("x3"), usize::from(!booked.contains("x3")), "{booked}: {}", rig.logs.text());
}

async fn lost_response_to_a_correct_commit_logs_no_error<D: Driver>() {
    let Some(schema) = Schema::create().await else { return };
    let chained = cut_after(schema.address(), b"COMMIT AND CHAIN").await;
    // The first byte ends the length of a request that has only this statement.
    let proxy = cut_after(&chained.address, b"\x0bCOMMIT\0").await;
    let store = PostgresStore::connect(schema.config_at(&proxy.address).build().unwrap()).await.unwrap();
    let rig = Rig::new(D::wrap(store, &proxy.address).await, schema).await;
    for (id, mode) in [("a", InboxMode::SingleWrite), ("b", InboxMode::ClaimFirst)] {
        assert_eq!(rig.run(1, mode, Lanes::None, id).await, format!("{id}/1"));
    }
    assert_eq!(rig.logs.count(&["ERROR"]), 0, "{}", rig.logs.text());
}

async fn commit_on_a_retry_behind_a_pooler_is_not_repeated<D: Driver>() {
    // The prepared statements of these clients need the session mode of an older PgBouncer.
    let mode = "pool_mode = session\ndefault_pool_size = 30\nignore_startup_parameters = extra_float_digits";
    let Some(pooler) = Pooler::start("commit_on_a_retry_behind_a_pooler", mode).await else { return };
    let Some(schema) = Schema::create().await else { return };
    let store = PostgresStore::connect(schema.config_at(&pooler.address).build().unwrap()).await.unwrap();
    let rig = Rig::new(D::wrap(store, &pooler.address).await, schema).await;
    let run = async |mode, id| rig.run(1, mode, Lanes::None, id).await;
    for id in ["retried-commits", "retried-sends"] {
        assert_eq!(run(InboxMode::SingleWrite, id).await, format!("{id}/2"));
    }
    assert_eq!(rig.run_batch("retried-commits1").await, "retried-commits1/2");
    assert_eq!(run(InboxMode::SingleWrite, "commits").await, "commits/1");
    // A `PostgresTx` stores the outcome after the handler's commit.
    if !std::any::type_name::<D::Store>().contains("Inbox") {
        return assert_eq!(rig.parked(), "");
    }
    // Neither a first attempt nor a failed one is parked.
    assert_eq!(run(InboxMode::ClaimFirst, "rolls-back").await, "rolls-back/2");
    assert!(run(InboxMode::ClaimFirst, "fails").await.contains("fails/3"));
    assert_eq!(rig.parked(), "retried-commits retried-sends retried-commits1");

    // With session state, the attempt after the refused one stores the outcome.
    let Some(direct) = self::rig::<D>().await else { return };
    direct.run(1, InboxMode::SingleWrite, Lanes::None, "retried-commits").await;
    assert!(direct.dead_letters.published().is_empty());
}

async fn commit_under_an_ordinary_claim_is_not_repeated<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    let booked = rig.run(32, InboxMode::ClaimFirst, Lanes::None, "commits1 commits2 sends x").await;
    assert_eq!(booked, "commits1/1 commits2/1 sends/1 x/1");
    let queues = rig.store.queue().unwrap();
    let sent = queues.list(&QueueName::new("out").unwrap(), ListKind::Waiting, None, 10).await.unwrap();
    assert_eq!(sent.entries.len(), 1);
    // The connections still have the tokens of those commits.
    if std::any::type_name::<D::Store>().contains("Inbox") {
        assert_eq!(rig.run(1, InboxMode::ClaimFirst, Lanes::None, "rolls-back").await, "rolls-back/2");
        let mut tx = rig.store.begin(&crate::common::claim(&rig.store, "own").await).await.unwrap();
        tx.run("ROLLBACK".to_owned()).await.unwrap();
        rig.store.attach(&mut tx, vec![crate::queue::entry(1, "e")].into()).await.unwrap_err();
    }
}

async fn rollback_under_an_ordinary_claim_fails_the_attempt<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    // In a lane, the previous commit on the same connection has begun the transaction.
    let ids = "a rolls-back1 b sends-and-rolls-back1 sends-and-rolls-back2 rolls-back2";
    assert_eq!(
        rig.run(1, InboxMode::ClaimFirst, Lanes::Partition, ids).await,
        "a/1 b/1 rolls-back1/2 rolls-back2/2 sends-and-rolls-back1/2 sends-and-rolls-back2/2"
    );
    let (queues, out) = (rig.store.queue().unwrap(), QueueName::new("out").unwrap());
    assert_eq!(queues.list(&out, ListKind::Waiting, None, 10).await.unwrap().entries.len(), 3);
    assert!(rig.logs.count(&["einmal.the_transaction_ended_in_its_handler"]) > 0, "{}", rig.logs.text());
}

async fn single_write_sends_after_a_commit_but_not_after_a_rollback<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    let booked =
        rig.run(1, InboxMode::SingleWrite, Lanes::None, "sends-and-rolls-back1 sends-and-rolls-back2").await;
    assert_eq!(booked, "sends-and-rolls-back1/2 sends-and-rolls-back2/2");
    let (queues, out) = (rig.store.queue().unwrap(), QueueName::new("out").unwrap());
    let count_sent = async || queues.list(&out, ListKind::Waiting, None, 10).await.unwrap().entries.len();
    assert_eq!(count_sent().await, 3);
    // A handler that commits has stored its outcome, and never runs again.
    assert_eq!(rig.run(1, InboxMode::SingleWrite, Lanes::None, "sends").await, "sends/1");
    assert_eq!(count_sent().await, 4);
    assert_eq!(rig.run(1, InboxMode::SingleWrite, Lanes::None, "chains").await, "chains/1");
    assert_eq!(count_sent().await, 5);
}

async fn commit_in_a_shared_transaction_loses_and_doubles_nothing<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    rig.check_refused_commits().await;
}

async fn unnoticed_end_of_a_shared_transaction_names_each_doubled_message<D: Driver>() {
    let Some(rig) = rig::<D>().await else { return };
    rig.check_unnoticed_ends().await;
}

#[tokio::test]
async fn own_client_stops_before_the_handler_after_a_swallowed_refusal() {
    let Some(rig) = rig::<crate::common::drivers::TokioPostgres>().await else { return };
    for (n, mode) in [(1, InboxMode::SingleWrite), (2, InboxMode::ClaimFirst)] {
        let booked = rig.run(32, mode, Lanes::None, &format!("a{n} swallows{n} x{n}")).await;
        assert_eq!(booked, format!("a{n}/1 swallows{n}/1 x{n}/1"));
    }
}

#[tokio::test]
async fn guard_works_through_a_pooler() {
    let Some(pooler) = Pooler::start("guard_works_through_a_pooler", "").await else { return };
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config_at(&pooler.address).pooler(true).build().unwrap();
    let rig = Rig::new(PostgresStore::connect(config).await.unwrap(), schema).await;
    rig.check_refused_commits().await;
    rig.check_unnoticed_ends().await;
}
