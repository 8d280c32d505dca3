//! The service under test, its load, and the checks that are the same on every broker.
//!
//! The service books each payment in a PostgreSQL inbox, and sends a receipt through the outbox. The payments are
//! published in rounds, each of which has the next payment of every account and some duplicates.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result};
use einmal::DedupStore;
use einmal::relay::Destination;
use einmal_app::{
    CancellationToken, Consumer, Json, Message, RunningService, Sender, Service, ServiceHandle, Source,
    SqlxStore, State, handler, store,
};
use einmal_services::wait::{Wait, until};
use einmal_tests::running::WAIT_TIMEOUT;
use serde::{Deserialize, Serialize};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgPool, PgTransaction};
use tokio::task::JoinHandle;

const ACCOUNTS: i32 = 12;
/// The pause after a round, which limits the load to 80 messages a second.
const ROUND_PAUSE: Duration = Duration::from_millis(200);

/// Starts a wait whose check costs the cluster some work.
pub(crate) fn slow_wait(description: &str) -> Wait<'_> {
    Wait::new(description, WAIT_TIMEOUT).every(Duration::from_millis(500))
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Payment {
    id: String,
    pub(crate) account: i32,
    round: i32,
}

impl Payment {
    fn new(account: i32, round: i32) -> Self {
        Self { id: format!("{account}-{round}"), account, round }
    }
}

/// An outgoing message as it arrived on the broker.
#[derive(Clone)]
pub(crate) struct Receipt {
    pub(crate) message_id: String,
    pub(crate) payload: Vec<u8>,
}

pub(crate) trait Publisher: Send + 'static {
    /// Succeeds if the cluster has confirmed all payments.
    fn publish(&mut self, payments: &[Payment]) -> impl Future<Output = Result<()>> + Send;
}

pub(crate) trait Receipts {
    /// Returns all receipts that have arrived so far. Those of one account are in the order of their arrival.
    async fn receipts(&mut self) -> Vec<Receipt>;
}

/// Holds handlers back, so that a fault is certain to hit messages in flight.
#[derive(Default)]
struct Gate {
    is_closed: AtomicBool,
    waiting: AtomicUsize,
}

async fn book(
    Json(payment): Json<Payment>,
    State(gate): State<Arc<Gate>>,
    out: Sender,
    tx: &mut PgTransaction<'static>,
) -> Result<()> {
    // The table has no unique constraint, which would hide a doubled effect.
    let insert = sqlx::query("INSERT INTO public.ledger (account, round) VALUES ($1, $2)");
    insert.bind(payment.account).bind(payment.round).execute(&mut **tx).await?;
    out.send(Message::to("receipts").in_order_of(payment.account.to_string()).json(&payment)?)?;
    if gate.is_closed.load(SeqCst) {
        gate.waiting.fetch_add(1, SeqCst);
        until("the gate to open", WAIT_TIMEOUT, || !gate.is_closed.load(SeqCst)).await;
    }
    Ok(())
}

/// Publishes rounds until `stop`. A round is repeated until it is confirmed, so each account's payments first reach the
/// cluster in order.
async fn publish_rounds(mut publisher: impl Publisher, confirmed: Arc<AtomicI32>, stop: CancellationToken) {
    loop {
        let round = confirmed.load(SeqCst);
        // The duplicates are of this round, the previous one, and two much older ones.
        let duplicates = [round, (round - 1).max(0), round / 2, 0].into_iter().zip(round..);
        let duplicates = duplicates.map(|(original, nth)| Payment::new(nth % ACCOUNTS, original));
        let payments: Vec<_> =
            duplicates.chain((0..ACCOUNTS).map(|account| Payment::new(account, round))).collect();
        match publisher.publish(&payments).await {
            Ok(()) => {
                confirmed.store(round + 1, SeqCst);
                if stop.is_cancelled() {
                    return;
                }
            }
            Err(error) => println!("round {round} is published again: {error:#}"),
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// The running service and its load.
pub(crate) struct Ledger {
    server: PgPool,
    database: String,
    pool: PgPool,
    store: SqlxStore,
    gate: Arc<Gate>,
    handle: ServiceHandle,
    service: RunningService,
    /// The number of rounds that the cluster has confirmed.
    rounds: Arc<AtomicI32>,
    stop_load: CancellationToken,
    load: Option<JoinHandle<()>>,
}

impl Ledger {
    /// Starts the service in a new database, and then the load.
    pub(crate) async fn start<K: Source>(
        postgres: &str,
        payments: Consumer<K>,
        receipts: impl Destination,
        publisher: impl Publisher,
    ) -> Result<Self> {
        let (server, database) =
            (PgPool::connect(postgres).await?, format!("cluster_{:08x}", rand::random::<u32>()));
        sqlx::raw_sql(&format!("CREATE DATABASE {database}")).execute(&server).await?;
        let options = postgres.parse::<PgConnectOptions>()?.database(&database);
        let pool = PgPoolOptions::new().max_connections(20).connect_with(options).await?;
        sqlx::raw_sql("CREATE TABLE public.ledger (position bigserial, account int, round int)")
            .execute(&pool)
            .await?;

        let (store, gate) = (store::inbox(pool.clone()).await?, Arc::<Gate>::default());
        let service = Service::builder(store.clone())
            .consume(payments.id_at("/id"), handler(book).with_state(gate.clone()))
            .destination("receipts", receipts);
        let (handle, service) = service.start().await?;
        let (rounds, stop_load) = (Arc::<AtomicI32>::default(), CancellationToken::new());
        let mut ledger =
            Self { server, database, pool, store, gate, handle, service, rounds, stop_load, load: None };
        ledger.until_healthy().await?;
        ledger.load =
            Some(tokio::spawn(publish_rounds(publisher, ledger.rounds.clone(), ledger.stop_load.clone())));
        Ok(ledger)
    }

    /// Injects `fault` while several handlers are in their transactions.
    pub(crate) async fn while_busy(&self, fault: impl FnOnce() -> Result<()>) -> Result<()> {
        self.gate.waiting.store(0, SeqCst);
        self.gate.is_closed.store(true, SeqCst);
        until("busy handlers", WAIT_TIMEOUT, || self.gate.waiting.load(SeqCst) >= 6).await;
        let result = fault();
        self.gate.is_closed.store(false, SeqCst);
        result
    }

    /// Waits until every account has receipts for payments that are published from now on.
    pub(crate) async fn until_progress(&self, cluster: &mut impl Receipts) -> Result<()> {
        self.until_receipts(cluster, self.rounds.load(SeqCst) + 5).await
    }

    async fn until_receipts(&self, cluster: &mut impl Receipts, rounds: i32) -> Result<()> {
        let mut wait = slow_wait("the receipts");
        loop {
            let arrived = rounds_by_account(distinct(&cluster.receipts().await)?);
            let last: Vec<_> = (0..ACCOUNTS).map(|account| arrived.get(&account)?.iter().max()).collect();
            if last.iter().all(|round| *round >= Some(&(rounds - 1))) {
                return Ok(());
            }
            let state =
                || format!("{rounds} rounds are expected, the last are {last:?}, {:?}", self.handle.health());
            wait.sleep().await.with_context(state)?;
        }
    }

    /// Waits until the service is ready and reports no health issue.
    pub(crate) async fn until_healthy(&self) -> Result<()> {
        let mut wait = Wait::new("all health issues to clear", WAIT_TIMEOUT);
        loop {
            let health = self.handle.health();
            if health.ready && health.reasons.is_empty() {
                return Ok(());
            }
            wait.sleep().await.with_context(|| format!("{health:?}"))?;
        }
    }

    /// Stops the load, and waits for the receipts of its last round.
    pub(crate) async fn end_load(&mut self, cluster: &mut impl Receipts) -> Result<()> {
        self.stop_load.cancel();
        let load = self.load.take().context("the load has ended already")?;
        slow_wait("the last round to be confirmed").limit(load).await??;
        self.until_receipts(cluster, self.rounds.load(SeqCst)).await
    }

    /// Stops the service, and checks that each payment has one effect and one receipt, in the order of its account.
    pub(crate) async fn check(self, cluster: &mut impl Receipts) -> Result<()> {
        self.until_healthy().await?;
        self.service.run_until(async {}).await?;

        let rounds = self.rounds.load(SeqCst);
        let rows = sqlx::query_as("SELECT account, round FROM public.ledger ORDER BY position");
        let effects = rounds_by_account(rows.fetch_all(&self.pool).await?);
        let arrived = cluster.receipts().await;
        let receipts = rounds_by_account(distinct(&arrived)?);
        let published = Vec::from_iter(0..rounds);
        for account in 0..ACCOUNTS {
            assert_eq!(effects[&account], published, "the effects of account {account}");
            assert_eq!(receipts[&account], published, "the receipts of account {account}");
        }
        let queues = self.store.queue().context("the store has no queue")?.look().await?;
        assert_eq!(queues.iter().flat_map(|counts| counts.dead.values()).sum::<u64>(), 0, "dead letters");
        println!("{} payments, {} receipts with their duplicates", rounds * ACCOUNTS, arrived.len());

        sqlx::raw_sql(&format!("DROP DATABASE {} WITH (FORCE)", self.database)).execute(&self.server).await?;
        Ok(())
    }
}

/// Deduplicates by message ID, as a receiver does, and returns the account and the round of each receipt.
fn distinct(receipts: &[Receipt]) -> Result<Vec<(i32, i32)>> {
    let mut seen = HashSet::new();
    let first = receipts.iter().filter(|receipt| seen.insert(&receipt.message_id));
    first
        .map(|receipt| {
            let payment: Payment = serde_json::from_slice(&receipt.payload)?;
            Ok((payment.account, payment.round))
        })
        .collect()
}

fn rounds_by_account(payments: Vec<(i32, i32)>) -> BTreeMap<i32, Vec<i32>> {
    let mut rounds = BTreeMap::<_, Vec<_>>::new();
    for (account, round) in payments {
        rounds.entry(account).or_default().push(round);
    }
    rounds
}
