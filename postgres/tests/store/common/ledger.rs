//! A test handler that books each message into a ledger table, through any client, and a helper that runs a worker.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::outbox::{Message, Outbox};
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Answers, Backoff, BatchTxHandler, Context, DedupStore, Delivery, Failure, Idempotent, InboxMode, Policy,
    Position, Reply, Run, Scope, Settings, TransactionalStore, TxHandler,
};
use einmal_postgres::PostgresTx;
use einmal_testkit::{ManualClock, Settlement, manual_source};
use tokio_util::sync::CancellationToken;

use super::{Schema, request};

/// A transaction of any supported client, which can run SQL.
#[async_trait]
pub(crate) trait Sql: Send {
    async fn run(&mut self, sql: String) -> Result<(), Failure>;

    /// Reads the table `items` with a statement that the client caches.
    async fn select_items(&mut self) -> Result<(), Failure> {
        self.run("SELECT * FROM items".to_owned()).await
    }
}

#[async_trait]
impl Sql for PostgresTx {
    async fn run(&mut self, sql: String) -> Result<(), Failure> {
        Ok(self.execute(&sql, &[]).await.map(drop)?)
    }
}

/// A handler that books each message, and then simulates the fault that the message's ID names.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub(crate) schema: Schema,
    runs: Arc<Mutex<Vec<String>>>,
    clock: ManualClock,
}

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Ledger {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.runs.lock().unwrap().push(id.to_owned());
        let mut run = async |sql: &str| tx.run(self.schema.sql(sql)).await;
        run(&format!("INSERT INTO @.ledger VALUES ('{id}')")).await?;
        match (id, context.attempt(), self.runs(id)) {
            ("fails", 1, _) => run("SELECT 1 / 0").await?,
            ("swallows", 1, _) => drop(run("SELECT 1 / 0").await),
            ("deferred", 1, _) => run("INSERT INTO @.deferred VALUES (1), (1)").await?,
            ("deadlock", _, 1 | 2) => run("DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$").await?,
            ("cut", _, 1) => run("SELECT pg_terminate_backend(pg_backend_pid())").await?,
            ("sends", ..) => drop(context.send(Message::to("out"))?),
            // These append the input to their row, and another transaction then changes the input.
            ("skewed" | "stale", ..) => {
                run(&format!("UPDATE @.ledger SET id = id || (TABLE @.inputs) WHERE id = '{id}'")).await?;
                self.change_input(id).await;
                if id == "stale" {
                    run("UPDATE @.inputs SET value = value").await?;
                }
            }
            ("long", ..) => {
                for _ in 0..50 {
                    run("SELECT pg_sleep(0.1)").await?;
                }
            }
            ("ignores", ..) => return Err(Failure::ignore()),
            ("slow", ..) => self.clock.advance(Duration::from_secs(1)),
            _ => {}
        }
        Ok(Reply::bytes(id.to_owned()))
    }
}

/// As a batch handler, it continues after a failed statement, although the server then refuses all further
/// statements.
#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> BatchTxHandler<S> for Ledger {
    async fn handle(&self, batch: Vec<Context>, tx: &mut S::Tx) -> Result<Answers, Failure> {
        let mut responses = Vec::new();
        for context in batch {
            responses.push(TxHandler::<S>::handle(self, context, tx).await);
        }
        Ok(responses)
    }
}

/// Returns settings without a retry delay, in which up to `shared_tx` messages share a transaction.
pub(crate) fn settings(shared_tx: usize) -> Settings {
    let backoff = Backoff { initial: Duration::ZERO, ..Backoff::default() };
    let policy = Policy::builder().backoff(backoff).shared_tx(shared_tx).batch(100, Duration::ZERO);
    // `run_worker` uses a new topic each time.
    let identify = einmal::Identify::default().shared_across_origins();
    Settings::new(Scope::new("scope").unwrap()).identify(identify).policy(policy.build().unwrap())
}

/// Runs a worker on the space-separated `ids` until all messages are settled.
pub(crate) async fn run_worker(idempotent: &Idempotent<impl DedupStore, impl Run>, lanes: Lanes, ids: &str) {
    // Each run has its own topic, because offsets that an earlier worker has seen are suspects.
    static TOPICS: AtomicU32 = AtomicU32::new(0);
    let topic = format!("t{}", TOPICS.fetch_add(1, Ordering::Relaxed));
    let (mut controller, source) = manual_source();
    for (offset, id) in (0..).zip(ids.split(' ')) {
        let headers = vec![("message-id".into(), Some(id.to_owned().into()))];
        controller.push(Delivery::new(Position::in_log(&*topic, 0, offset), None).with_headers(headers));
    }
    controller.end();
    let worker = Worker::new(idempotent, WorkerConfig { lanes, ..WorkerConfig::default() }).unwrap();
    let run = worker.run(source, CancellationToken::new());
    tokio::time::timeout(Duration::from_secs(120), run).await.unwrap().unwrap();
    assert!(controller.wait_all().await.iter().all(|settlement| *settlement == Settlement::Settled));
}

pub(crate) const MODES: [InboxMode; 2] = [InboxMode::ClaimFirst, InboxMode::SingleWrite];

/// How messages are grouped into transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    Single,
    Shared,
    Batch,
}

impl Style {
    /// Returns every style, with and without ordering.
    pub(crate) fn with_lanes() -> impl Iterator<Item = (Self, Lanes)> {
        let styles = |lanes| [Self::Single, Self::Shared, Self::Batch].map(|style| (style, lanes));
        [Lanes::Partition, Lanes::None].into_iter().flat_map(styles)
    }

    pub(crate) fn settings(self, mode: InboxMode) -> Settings {
        settings(if self == Self::Shared { 32 } else { 1 }).inbox_mode(mode).outbox(Outbox::new(["out"]))
    }
}

impl Ledger {
    /// Runs a worker with this handler. See [`run_worker`].
    pub(crate) async fn run<S: TransactionalStore<Tx: Sql> + Clone>(
        &self,
        store: &S,
        (style, lanes): (Style, Lanes),
        settings: Settings,
        ids: &str,
    ) {
        let (store, handler) = (store.clone(), self.clone());
        match style {
            Style::Batch => {
                run_worker(&Idempotent::batch_in_tx(store, handler, settings).unwrap(), lanes, ids).await
            }
            _ => run_worker(&Idempotent::in_tx(store, handler, settings).unwrap(), lanes, ids).await,
        }
    }

    /// Forgets all messages.
    pub(crate) async fn clear(&self) {
        self.schema.run("DELETE FROM @.ledger; DELETE FROM @.records; DELETE FROM @.counts; SELECT setval('@.made', 0)").await;
        self.runs.lock().unwrap().clear();
    }

    /// Returns the booked IDs in their order, or sorted if `lanes` promises no order.
    pub(crate) async fn booked(&self, lanes: Lanes) -> String {
        let commits = self.commits().await.join(" ");
        let mut ids = Vec::from_iter(commits.split(' '));
        if lanes == Lanes::None {
            ids.sort_unstable();
        }
        ids.join(" ")
    }

    /// Commits a serializable transaction that changes the input of `id`, because it finds `id` not yet booked.
    async fn change_input(&self, id: &str) {
        let update = format!(
            "BEGIN ISOLATION LEVEL SERIALIZABLE;
            UPDATE @.inputs SET value = '+' WHERE value = '' AND NOT EXISTS (SELECT FROM @.ledger WHERE id = '{id}');
            COMMIT"
        );
        self.schema.run(&update).await;
    }

    pub(crate) async fn create() -> Option<Self> {
        Some(Self::in_schema(Schema::create().await?).await)
    }

    pub(crate) async fn in_schema(schema: Schema) -> Self {
        let tables = "CREATE TABLE @.ledger (id text, number serial, tx int8 DEFAULT txid_current());
            CREATE TABLE @.inputs AS SELECT '' AS value;
            CREATE TABLE @.deferred (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)";
        schema.run(tables).await;
        Self { schema, runs: Arc::default(), clock: ManualClock::new() }
    }

    pub(crate) fn runs(&self, id: &str) -> usize {
        self.runs.lock().unwrap().iter().filter(|ran| *ran == id).count()
    }

    /// Adds a clock that only the message `slow` advances.
    pub(crate) fn with_manual_clock(&self, settings: Settings) -> Settings {
        settings.clock(self.clock.shared())
    }

    /// Returns the IDs that each transaction booked.
    pub(crate) async fn commits(&self) -> Vec<String> {
        let sql = self
            .schema
            .sql("SELECT string_agg(id, ' ' ORDER BY number) FROM @.ledger GROUP BY tx ORDER BY min(number)");
        self.schema.client().await.query(&sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    }

    /// Checks every kind of handler against every kind of fault. Each row must be booked once and in order, and only
    /// messages that are at fault may have an attempt counted.
    pub(crate) async fn assert_each_message_is_booked_once<S: TransactionalStore<Tx: Sql> + Clone>(
        &self,
        store: S,
        mode: InboxMode,
    ) {
        let ids = "a fails b a swallows c deferred ignores deadlock cut d b";
        for (style, lanes) in Style::with_lanes() {
            self.clear().await;
            self.run(&store, (style, lanes), style.settings(mode), ids).await;
            let mut wanted = Vec::from_iter("a fails b swallows c deferred deadlock cut d".split(' '));
            if lanes == Lanes::None {
                wanted.sort_unstable();
            }
            assert_eq!(self.booked(lanes).await, wanted.join(" "), "{mode:?} {style:?} {lanes:?}");
            for id in wanted {
                let record = store.get(&request(id).key).await.unwrap().unwrap();
                let is_at_fault = ["fails", "swallows", "deferred"].contains(&id);
                assert_eq!(
                    (record.phase_name(), record.counters.attempts()),
                    ("completed", is_at_fault.into()),
                    "{mode:?} {style:?} {lanes:?} {id}"
                );
            }
        }
    }
}
