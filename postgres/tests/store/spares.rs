//! Tests of the connections that pass from a commit to a waiting message, as they do with sqlx.

mod other_runs;
mod probe;
mod seen;
mod successors;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use einmal::__private::tx_capacity::TxSlot;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, SettleRequest, Transition};
use einmal::jobs::{Job, Jobs};
use einmal::worker::Lanes;
use einmal::{DedupStore, DedupStoreExt, Idempotent, TransactionalStore};
use einmal_postgres::{Inbox, Isolation, PostgresConfig, PostgresStore, TxPool};
use einmal_services::wait::{until, until_async, until_yielding};
use einmal_test_support::logs::Logs;
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;

use self::other_runs::*;
use self::probe::*;
use self::seen::{Note, TABLES};
use self::successors::*;
use crate::common::ledger::{MODES, Sql, run_worker, settings};
use crate::common::{Schema, WAIT_TIMEOUT, claim, connect, dedicated, request, until_row};
use crate::jobs::run_until_empty;

/// The hook `before_acquire` panics when its count has this value.
const PANICS: usize = usize::MAX;
const MESSAGES: usize = 200;
/// A pool of this size has one slot, and a connection for the application.
const ONE_SLOT: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hook {
    WithoutSql,
    ResetAfterRelease,
    ResetBeforeAcquire,
    CloseAfterRelease,
}

trait Pool: TxPool<Tx: Sql> + Clone {
    /// Opens a pool that counts how often a connection is acquired, including each new one.
    async fn open(address: &str, size: u32, hook: Hook, acquired: Arc<AtomicUsize>) -> Self;

    fn is_idle(&self) -> bool;
}

macro_rules! with_sqlx {
    ($module:ident, $feature:literal, $sqlx:ident) => {
        #[cfg(feature = $feature)]
        mod $module {
            use $sqlx::Executor;

            use super::{Arc, AtomicUsize, Hook, Ordering};

            impl super::Pool for $sqlx::PgPool {
                async fn open(address: &str, size: u32, hook: Hook, acquired: Arc<AtomicUsize>) -> Self {
                    let connected = Arc::clone(&acquired);
                    $sqlx::postgres::PgPoolOptions::new()
                        .max_connections(size)
                        .after_connect(move |connection, _| {
                            connected.fetch_add(1, Ordering::Relaxed);
                            Box::pin(async move { connection.execute("SET search_path = public").await.map(drop) })
                        })
                        .before_acquire(move |connection, _| {
                            assert_ne!(acquired.fetch_add(1, Ordering::Relaxed), super::PANICS);
                            Box::pin(async move {
                                if hook == Hook::ResetBeforeAcquire {
                                    connection.execute("RESET ROLE").await?;
                                }
                                Ok(true)
                            })
                        })
                        .after_release(move |connection, _| {
                            Box::pin(async move {
                                if hook == Hook::ResetAfterRelease {
                                    connection.execute("RESET ROLE").await?;
                                }
                                Ok(hook != Hook::CloseAfterRelease)
                            })
                        })
                        .connect(address)
                        .await
                        .unwrap()
                }

                fn is_idle(&self) -> bool {
                    self.num_idle() == self.size() as usize
                }
            }

            #[test]
            fn spare_is_dropped_with_its_runtime() {
                super::spare_is_dropped_with_its_runtime::<$sqlx::PgPool>();
            }

            with_sqlx!(
                $sqlx:
                busy_worker_reuses_connections_and_each_message_has_its_own_transaction,
                pool_whose_hooks_run_sql_gets_every_connection_back,
                pool_behind_a_pooler_gets_every_connection_back,
                pool_gets_every_connection_back_until_its_probe_has_passed,
                probe_that_could_not_connect_is_repeated,
                only_a_direct_run_takes_or_leaves_a_connection,
                commit_begins_its_successor_with_the_usual_timeouts,
                commit_succeeds_whatever_keeps_its_successor_from_beginning,
                successors_return_their_connection_within_a_second,
                busy_worker_sends_most_inserts_with_a_commit,
                waiting_message_inherits_the_transaction,
                message_that_was_not_waiting_for_the_commit_gets_a_newer_transaction,
                message_gets_a_newer_transaction_after_a_slow_commit,
                jobs_under_load_commit_nothing_on_a_fenced_primary,
                consecutive_serializable_transactions_keep_their_level,
                connection_returns_after_a_failed_commit,
                connection_returns_within_a_second,
                connection_returns_if_no_message_waits,
                only_the_next_message_of_the_lane_inherits_its_transaction,
                panic_in_a_hook_is_an_outage,
                spare_returns_if_nobody_takes_it_or_the_store_closes,
                no_connection_is_kept_once_a_handler_has_committed,
                cancelled_commit_finishes_and_returns_its_connection,
                last_free_connection_returns_to_the_pool
            );
        }
    };
    ($sqlx:ident: $($test:ident),+) => {$(
        #[tokio::test]
        async fn $test() {
            Box::pin(super::$test::<$sqlx::PgPool>()).await;
        }
    )+};
}

with_sqlx!(with_sqlx_0_8, "sqlx-0_8", sqlx);
with_sqlx!(with_sqlx_0_9, "sqlx-0_9", sqlx_0_9);

/// Creates an inbox, and returns it with the line that it logs after its probe.
async fn probed<P: Pool>(store: PostgresStore, pool: P) -> (Inbox<P>, String) {
    let logs = Logs::default();
    // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
    let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::INFO));
    let _capture = tracing::dispatcher::set_default(&first);
    let inbox = Inbox::new(store, pool).await.unwrap();
    until("the probe", WAIT_TIMEOUT, || logs.count(&["effective settings"]) == 1).await;
    (inbox, logs.lines(&["effective settings"]).remove(0))
}

/// When the next message asks for its slot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    BeforeCommit,
    DuringCommit,
}

/// How a message got its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Pool,
    Inherited,
    NewOnSameConnection,
}

/// An open transaction under an ordinary claim.
struct Running<P: Pool> {
    claim: Claim,
    tx: P::Tx,
    slot: TxSlot,
}

struct Rig<P> {
    schema: Schema,
    pool: P,
    inbox: Inbox<P>,
    acquired: Arc<AtomicUsize>,
    settings_line: String,
}

impl<P: Pool> Rig<P> {
    async fn create(size: u32) -> Option<Self> {
        let schema = Schema::create().await?;
        let rig = Self::new(&schema, schema.store().await, schema.address(), size, Hook::WithoutSql).await;
        assert!(rig.settings_line.contains("reuses_connections=true"), "{}", rig.settings_line);
        Some(rig)
    }

    async fn new(schema: &Schema, store: PostgresStore, address: &str, size: u32, hook: Hook) -> Self {
        schema.run("DROP TABLE IF EXISTS @.seen, @.commits; DROP FUNCTION IF EXISTS @.note_commit").await;
        schema.run(TABLES).await;
        let acquired = Arc::default();
        let pool = P::open(address, size, hook, Arc::clone(&acquired)).await;
        let (inbox, settings_line) = probed(store, pool.clone()).await;
        Self { schema: schema.clone(), pool, inbox, acquired, settings_line }
    }

    fn acquired(&self) -> usize {
        self.acquired.load(Ordering::Relaxed)
    }

    fn note(&self) -> Note {
        Note(self.schema.sql("@"))
    }

    /// Runs a worker on new messages, and returns how often it has acquired a connection from the pool.
    async fn work(&self, mode: einmal::InboxMode, lanes: Lanes, count: usize) -> usize {
        let before = self.acquired();
        let idempotent =
            Idempotent::in_tx(self.inbox.clone(), self.note(), settings(1).inbox_mode(mode)).unwrap();
        run_worker(&idempotent, lanes, &Vec::from_iter((0..count).map(|_| new_id())).join(" ")).await;
        self.acquired() - before
    }

    async fn assert_every_connection_returns(&self, reason: &str) {
        assert!(self.settings_line.contains("reuses_connections=false"), "{}", self.settings_line);
        assert!(self.settings_line.contains(reason), "{}", self.settings_line);
        assert!(self.work(MODES[1], Lanes::None, 20).await >= 20, "{reason}");
    }

    /// Returns a future for a slot, whose first poll asks for it.
    fn slot(&self) -> Pin<Box<impl Future<Output = TxSlot>>> {
        Box::pin(self.inbox.tx_capacity().unwrap().acquire_for_route().map(Result::unwrap))
    }

    /// Begins as a worker's direct run does.
    async fn begin(&self, claim: Claim, mut slot: TxSlot, at_commit: &str) -> Running<P> {
        slot.mark_direct();
        slot.record_run(&claim, Duration::ZERO, Duration::MAX);
        let mut tx = self.inbox.begin(&claim).await.unwrap();
        let id = claim.key.id().as_str();
        tx.run(self.schema.sql(&format!("INSERT INTO @.seen VALUES ('{id}', $${at_commit}$$)")))
            .await
            .unwrap();
        Running { claim, tx, slot }
    }

    async fn start(&self, at_commit: &str) -> Running<P> {
        self.begin(claim(&self.inbox, &new_id()).await, self.slot().await, at_commit).await
    }

    /// Commits, and returns whether that has succeeded.
    async fn commit(&self, Running { claim, tx, slot }: Running<P>, result: Option<&'static str>) -> bool {
        let committed = self.inbox.commit(tx, &claim, result.map(Into::into)).await;
        drop(slot);
        committed.is_ok()
    }

    /// Commits `first`, and begins the message that gets its slot. Also returns whether that needed the pool.
    async fn pass(
        &self,
        first: Running<P>,
        arrival: Arrival,
        result: Option<&'static str>,
    ) -> (Running<P>, bool) {
        let next = claim(&self.inbox, &new_id()).await;
        let before = self.acquired();
        let mut slot = self.slot();
        let mut commit = pin!(self.commit(first, result));
        // The first poll sends the commit. On a busy machine, it can also find the response.
        let has_ended = arrival == Arrival::DuringCommit && commit.as_mut().now_or_never().is_some();
        let granted = slot.as_mut().now_or_never();
        if !has_ended {
            commit.await;
        }
        let slot = match granted {
            Some(slot) => slot,
            None => slot.await,
        };
        let next = self.begin(next, slot, "SELECT").await;
        (next, self.acquired() > before)
    }

    /// Runs two messages, and returns how the second got its transaction.
    async fn second_of_two(&self, arrival: Arrival, result: Option<&'static str>, at_commit: &str) -> Source {
        let first = self.start(at_commit).await;
        let first_claim = first.claim.clone();
        let (second, is_from_pool) = self.pass(first, arrival, result).await;
        self.source_of(second, &first_claim, is_from_pool).await
    }

    /// Commits `second`, and returns how it got its transaction after the commit of `first`.
    async fn source_of(&self, second: Running<P>, first: &Claim, is_from_pool: bool) -> Source {
        let first_id = first.key.id().as_str();
        let second_id = second.claim.key.id().as_str().to_owned();
        assert!(self.commit(second, None).await);
        self.until_idle().await;
        let is_older = format!(
            "SELECT EXISTS (
                SELECT FROM @.seen s, @.commits c WHERE s.id = '{second_id}' AND c.id = '{first_id}' AND s.began < c.at
            )::text"
        );
        match (is_from_pool, self.schema.select_text(&is_older).await.as_str()) {
            (true, _) => Source::Pool,
            (false, "true") => Source::Inherited,
            (false, _) => Source::NewOnSameConnection,
        }
    }

    /// Repeats two messages until the second keeps the connection, which a busy machine can prevent at any time.
    async fn second_on_same_connection(&self, arrival: Arrival, at_commit: &str) -> Source {
        let mut source = Source::Pool;
        until_async("a connection that is kept", WAIT_TIMEOUT, async || {
            source = self.second_of_two(arrival, None, at_commit).await;
            source != Source::Pool
        })
        .await;
        source
    }

    /// Commits a message while another waits, which then gives up.
    async fn leave_spare(&self) {
        let first = self.start("SELECT").await;
        let mut waiter = self.slot();
        assert!(waiter.as_mut().now_or_never().is_none());
        assert!(self.commit(first, None).await);
    }

    /// Waits for an idle pool while the clock stands still, so that no spare expires.
    async fn until_idle_without_expiry(&self) {
        tokio::time::pause();
        until_yielding("an idle pool", WAIT_TIMEOUT, async || self.pool.is_idle()).await;
    }

    /// Runs a message whose commit starts the next of its lane, and begins that one or a stranger.
    async fn after_lane_commit(&self, is_next_in_lane: bool) -> Source {
        let next = ClaimRequest { started: false, ..request(&new_id()) };
        let ClaimAnswer::Acquired(next) = self.inbox.claim(next).await.unwrap() else { panic!() };
        let second = if is_next_in_lane { next.clone() } else { claim(&self.inbox, &new_id()).await };
        let Running { claim: first, tx, slot } = self.start("SELECT").await;
        let before = self.acquired();
        let requests = [(first.clone(), Transition::Complete { result: None }), (next, Transition::Started)];
        let requests = requests.map(|(claim, verb)| SettleRequest { claim, verb, group: None });
        assert!(self.inbox.commit_many(tx, requests.into()).await.unwrap());
        drop(slot);
        let second = self.begin(second, self.slot().await, "SELECT").await;
        self.source_of(second, &first, self.acquired() > before).await
    }

    async fn until_idle(&self) {
        until("an idle pool", WAIT_TIMEOUT, || self.pool.is_idle()).await;
    }
}

fn new_id() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed).to_string()
}

async fn busy_worker_reuses_connections_and_each_message_has_its_own_transaction<P: Pool>() {
    let Some(rig) = Rig::<P>::create(4).await else { return };
    for mode in MODES {
        for lanes in [Lanes::None, Lanes::Partition] {
            let acquired = rig.work(mode, lanes, MESSAGES).await;
            assert!(acquired < MESSAGES / 2, "{mode:?} {lanes:?}: {acquired}");
        }
    }
    let sql =
        "SELECT concat(count(*), ' ', count(DISTINCT tx), ' ', bool_and('0' <> ALL (timeouts))) FROM @.seen";
    assert_eq!(rig.schema.select_text(sql).await, format!("{0} {0} t", 4 * MESSAGES));
    rig.until_idle().await;
}

async fn waiting_message_inherits_the_transaction<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    for result in [None, Some("a result takes a request of its own")] {
        let inherits =
            async || rig.second_of_two(Arrival::BeforeCommit, result, "SELECT").await == Source::Inherited;
        until_async("an inherited transaction", WAIT_TIMEOUT, inherits).await;
    }
}

async fn message_that_was_not_waiting_for_the_commit_gets_a_newer_transaction<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    for _ in 0..5 {
        let source = rig.second_on_same_connection(Arrival::DuringCommit, "SELECT pg_sleep(0.005)").await;
        assert_eq!(source, Source::NewOnSameConnection);
    }
}

async fn message_gets_a_newer_transaction_after_a_slow_commit<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let source = rig.second_on_same_connection(Arrival::BeforeCommit, "SELECT pg_sleep(0.06)").await;
    assert_eq!(source, Source::NewOnSameConnection);
}

/// The reload comes between the check of a commit and the next job's first statement.
async fn jobs_under_load_commit_nothing_on_a_fenced_primary<P: Pool>() {
    let Some((_dir, primary)) = dedicated::cluster("spares") else { return };
    primary.start(&[]).unwrap();
    let (old, address) = (connect(&primary.address()).await, primary.address());
    old.batch_execute(&TABLES.replace('@', "public")).await.unwrap();
    let store = PostgresStore::migrate_and_connect(PostgresConfig::new(&address).unwrap()).await.unwrap();
    let pool = P::open(&address, ONE_SLOT, Hook::WithoutSql, Arc::default()).await;
    let (inbox, settings_line) = probed(store, pool).await;
    assert!(settings_line.contains("reuses_connections=true"), "{settings_line}");
    let jobs = Jobs::builder(inbox.clone(), "jobs").build().unwrap();
    let ids = (0..60).map(|number| if number == 10 { "reload".to_owned() } else { new_id() });
    jobs.enqueue_all(ids.map(|id| Job::new(id, ""))).await.unwrap();
    old.batch_execute("ALTER SYSTEM SET default_transaction_read_only = on").await.unwrap();

    let worker = jobs.worker().build_in_tx(inbox.clone(), Note("public".to_owned())).unwrap();
    let scenario = async {
        until_row(&old, "SELECT FROM seen WHERE id = 'reload'").await;
        let has_ended =
            "SELECT FROM seen WHERE id = 'reload' AND backend NOT IN (SELECT pid FROM pg_stat_activity)";
        until_row(&old, has_ended).await;
    };
    tokio::select! {
        ended = Box::pin(worker.run(CancellationToken::new())) => panic!("{ended:?}"),
        () = scenario => {}
    }
    let fenced = old.query("SELECT id FROM seen WHERE read_only = 'on'", &[]).await.unwrap();
    assert_eq!(fenced.len(), 0);
}

async fn consecutive_serializable_transactions_keep_their_level<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().isolation(Isolation::Serializable).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let rig = Rig::<P>::new(&schema, store, schema.address(), ONE_SLOT, Hook::WithoutSql).await;
    for mode in MODES {
        assert!(rig.work(mode, Lanes::None, 100).await < 50, "{mode:?}");
    }
    // The removal of each job lowers the level of its chain.
    let jobs = Jobs::builder(rig.inbox.clone(), "jobs").build().unwrap();
    jobs.enqueue_all((0..30).map(|_| Job::new(new_id(), ""))).await.unwrap();
    run_until_empty(&rig.inbox, jobs.worker().build_in_tx(rig.inbox.clone(), rig.note()).unwrap()).await;
    let sql = "SELECT concat(count(*), ' ', string_agg(DISTINCT level, ' ')) FROM @.seen";
    assert_eq!(schema.select_text(sql).await, "230 serializable");
}

async fn connection_returns_after_a_failed_commit<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    for result in [None, Some("a result")] {
        assert_eq!(rig.second_of_two(Arrival::BeforeCommit, result, "SELECT 1 / 0").await, Source::Pool);
    }
}

async fn connection_returns_within_a_second<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let mut running = rig.start("SELECT").await;
    let before = rig.acquired();
    for _ in 0..4 {
        running.tx.run("SELECT pg_sleep(0.25)".to_owned()).await.unwrap();
        (running, _) = rig.pass(running, Arrival::BeforeCommit, None).await;
    }
    assert!(rig.acquired() > before);
}

async fn spare_returns_if_nobody_takes_it_or_the_store_closes<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    rig.leave_spare().await;
    rig.until_idle().await;

    rig.leave_spare().await;
    rig.inbox.close_store().await.unwrap();
    rig.until_idle_without_expiry().await;
}

async fn connection_returns_if_no_message_waits<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    assert!(rig.commit(rig.start("SELECT").await, None).await);
    rig.until_idle_without_expiry().await;
}

/// The stranger takes the spare's connection instead of another, so a spare counts against the handlers' limit.
async fn only_the_next_message_of_the_lane_inherits_its_transaction<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let inherits = async || rig.after_lane_commit(true).await == Source::Inherited;
    until_async("an inherited transaction", WAIT_TIMEOUT, inherits).await;
    let is_kept = async || {
        let source = rig.after_lane_commit(false).await;
        assert_ne!(source, Source::Inherited);
        source == Source::NewOnSameConnection
    };
    until_async("a connection that is kept", WAIT_TIMEOUT, is_kept).await;
}

async fn panic_in_a_hook_is_an_outage<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let held = claim(&rig.inbox, "a").await;
    rig.until_idle().await;
    rig.acquired.store(PANICS, Ordering::Relaxed);
    let Err(error) = rig.inbox.begin(&held).await else { panic!("the hook did not run") };
    assert!(error.is_retryable() && error.to_string().contains("panicked"), "{error}");
}

/// sqlx panics if it has to drop a connection outside of a runtime.
fn spare_is_dropped_with_its_runtime<P: Pool>() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let Some(rig) = runtime.block_on(Rig::<P>::create(ONE_SLOT)) else { return };
    runtime.block_on(rig.leave_spare());
    drop(runtime);
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(rig))).is_ok());
}

async fn no_connection_is_kept_once_a_handler_has_committed<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let mut running = rig.start("SELECT").await;
    running.tx.run("COMMIT".to_owned()).await.unwrap();
    assert!(!rig.commit(running, None).await);
    for result in [None, Some("a result")] {
        assert_eq!(rig.second_of_two(Arrival::BeforeCommit, result, "SELECT").await, Source::Pool);
    }
}

async fn cancelled_commit_finishes_and_returns_its_connection<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let blocker = rig.schema.client().await;
    for result in [None, Some("a result")] {
        blocker.batch_execute(&rig.schema.sql("SELECT pg_advisory_lock(hashtext('@'))")).await.unwrap();
        let running = rig.start("SELECT pg_advisory_xact_lock(hashtext('@'))").await;
        let key = running.claim.key.clone();
        let mut waiter = rig.slot();
        assert!(waiter.as_mut().now_or_never().is_none());
        let is_blocked = "SELECT FROM pg_stat_activity WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        tokio::select! {
            _ = rig.commit(running, result) => panic!("the commit did not wait"),
            () = until_row(&blocker, is_blocked) => {}
        }
        blocker.batch_execute("SELECT pg_advisory_unlock_all()").await.unwrap();
        rig.until_idle().await;
        assert_eq!(rig.inbox.get(&key).await.unwrap().unwrap().phase_name(), "completed");
    }
}

async fn last_free_connection_returns_to_the_pool<P: Pool>() {
    let Some(pool_of_one) = Rig::<P>::create(1).await else { return };
    assert!(pool_of_one.work(MODES[1], Lanes::None, 20).await >= 20);

    // Two inboxes share a pool, and the other one holds its second connection.
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let (other, _) = probed(rig.schema.store().await, rig.pool.clone()).await;
    let held = other.begin(&claim(&other, &new_id()).await).await.unwrap();
    assert!(rig.work(MODES[1], Lanes::None, 20).await >= 20);
    drop(held);
    assert!(rig.work(MODES[1], Lanes::None, MESSAGES).await < MESSAGES / 2);
}
