//! The databases of the tests, and replicas whose messages are scripts for a transactional step.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Poll;
use std::time::Duration;

use einmal::{DedupStore, Run};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, MemoryConfig, MemoryStore, Message, Policy, Sender, State, Steps, handler};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::until_async;
use einmal_services::{Service, Url, address_or_skip, mariadb, server_folder};
use einmal_test_support::service::TIMEOUT;
use einmal_testkit::ManualClock;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};

use super::pools::{self, Pool, Probe, VERSIONS};

pub(super) const BOOK: &str = "INSERT INTO ledger VALUES (0)";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Sqlite,
    MySql,
    Postgres,
}

pub(super) struct Rig {
    pub(super) kind: Kind,
    pub(super) version: u8,
    pub(super) url: String,
    pub(super) pool: Arc<dyn Pool>,
}

impl Rig {
    /// Runs `case` for all versions of sqlx concurrently, each in a schema of its own.
    pub(super) async fn each(kind: Kind, case: fn(&Self) -> LocalBoxFuture<'_, ()>) {
        let (folder, mut server) = (server_folder().unwrap(), None);
        let base = match kind {
            Kind::Sqlite => Some(format!("sqlite://{}", folder.path().display())),
            Kind::MySql => mariadb::program_or_skip()
                .map(|program| server.insert(mariadb::Server::start(&program).unwrap()).address()),
            Kind::Postgres => {
                address_or_skip(Service::Postgres, std::thread::current().name().unwrap_or("steps"))
            }
        };
        let Some(base) = base else { return };
        join_all(VERSIONS.iter().map(async |&version| {
            let schema = format!("steps_{:x}", rand::random::<u64>());
            let separator = if base.contains('?') { '&' } else { '?' };
            let url = match kind {
                Kind::Sqlite => format!("{base}/{schema}?mode=rwc"),
                Kind::MySql => base.replace("/app", &format!("/{schema}")),
                Kind::Postgres => format!("{base}{separator}options[search_path]={schema}"),
            };
            if kind != Kind::Sqlite {
                pools::connect(version, &base, 1).execute(&format!("CREATE SCHEMA {schema}")).await;
            }
            let rig = Self { kind, version, pool: pools::connect(version, &url, 10), url };
            create_tables(&*rig.pool).await;
            case(&rig).await;
            if kind == Kind::Postgres {
                rig.pool.execute(&drop_schema_sql(&schema)).await;
            }
        }))
        .await;
    }

    pub(super) fn replica(&self) -> Replica {
        Replica::new(&self.pool, Policy::default())
    }

    /// Returns a pool of one connection behind a proxy, and a flag that loses the reply to the next `COMMIT`.
    pub(super) async fn proxied(&self) -> (Proxy, Arc<dyn Pool>, Arc<AtomicBool>) {
        let flag = Arc::<AtomicBool>::default();
        let is_armed = Arc::clone(&flag);
        let hook = move || LosesReply { is_armed: Arc::clone(&is_armed), has_committed: false.into() };
        let (proxy, pool) = self.behind(hook).await;
        (proxy, pool, flag)
    }

    /// Returns a pool of one connection behind a proxy, which calls `hook` for each connection.
    pub(super) async fn behind<H: Hook>(
        &self,
        hook: impl Fn() -> H + Send + Sync + 'static,
    ) -> (Proxy, Arc<dyn Pool>) {
        let (proxy, url) = self.proxy(hook).await;
        (proxy, pools::connect(self.version, &url, 1))
    }

    /// Like [`behind`](Self::behind), but returns the address.
    pub(super) async fn proxy<H: Hook>(
        &self,
        hook: impl Fn() -> H + Send + Sync + 'static,
    ) -> (Proxy, String) {
        let Url { host, port, .. } = Url::parse(&self.url).unwrap();
        let upstream = format!("{host}:{}", port.unwrap());
        let proxy = Proxy::start_with_hook(&upstream, move |_| hook()).await.unwrap();
        let url = self.url.replace(&upstream, &proxy.address().to_string());
        (proxy, url)
    }
}

pub(crate) async fn create_tables(pool: &dyn Pool) {
    pool.create_table().await;
    pool.execute(
        "CREATE TABLE ledger (payment INT); CREATE TABLE accounts (id INT PRIMARY KEY, cents INT); \
         INSERT INTO accounts VALUES (1, 0), (2, 0)",
    )
    .await;
}

struct LosesReply {
    is_armed: Arc<AtomicBool>,
    has_committed: AtomicBool,
}

impl Hook for LosesReply {
    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        let is_commit = frame.windows(6).any(|word| word == b"COMMIT") && self.is_armed.swap(false, SeqCst);
        if self.has_committed.swap(is_commit, SeqCst) { Action::Close } else { Action::Forward }
    }
}

async fn run_script(
    Json(script): Json<Vec<String>>,
    State((pool, probe)): State<(Arc<dyn Pool>, Arc<Probe>)>,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let entry = pool.step(&steps, &script, &probe).await;
    let entry = entry.inspect_err(|error| {
        *probe.last_error.lock().unwrap() = einmal::ErrorChain::new(error).to_string()
    })?;
    out.send(Message::to("receipts").json(&entry)?)?;
    Ok(())
}

pub(super) fn harness(
    store: MemoryStore,
    pool: &Arc<dyn Pool>,
    probe: &Arc<Probe>,
) -> Harness<MemoryStore, impl Run + use<>> {
    let state = (Arc::clone(pool), Arc::clone(probe));
    Harness::with_store(store, handler(run_script).with_state(state)).destination("receipts")
}

/// Hides the type of the handler, which can't be named.
trait AnyHarness {
    fn deliver<'a>(&'a self, id: &'a str, script: &'a [&str]) -> LocalBoxFuture<'a, Outcome>;
    fn sent(&self) -> LocalBoxFuture<'_, Vec<i64>>;
}

impl<R: Run> AnyHarness for Harness<MemoryStore, R> {
    fn deliver<'a>(&'a self, id: &'a str, script: &'a [&str]) -> LocalBoxFuture<'a, Outcome> {
        Box::pin(self.deliver(id, script))
    }

    fn sent(&self) -> LocalBoxFuture<'_, Vec<i64>> {
        Box::pin(self.sent("receipts"))
    }
}

/// A process with its own store. Its clock advances only between deliveries, so only the database's timeouts expire.
pub(super) struct Replica {
    harness: Box<dyn AnyHarness>,
    store: MemoryStore,
    clock: ManualClock,
    probe: Arc<Probe>,
}

impl Replica {
    pub(super) fn new(pool: &Arc<dyn Pool>, policy: Policy) -> Self {
        let (clock, probe) = (ManualClock::new(), Arc::default());
        let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
        let harness = harness(store.clone(), pool, &probe);
        Self {
            harness: Box::new(harness.settings(|settings| settings.clock(clock.shared()).policy(policy))),
            store,
            clock,
            probe,
        }
    }

    pub(super) async fn deliver(&self, id: &str, script: &[&str]) -> Outcome {
        self.clock.advance(Duration::from_secs(60));
        tokio::time::timeout(TIMEOUT, self.harness.deliver(id, script)).await.unwrap()
    }

    /// Delivers the message until it is handled, and fails if an attempt is counted.
    pub(super) async fn settle(&self, id: &str, script: &[&str]) {
        until_async("the message to be handled", TIMEOUT, async || match self.deliver(id, script).await {
            Outcome::Handled | Outcome::Duplicate => true,
            Outcome::Postponed => false,
            other => panic!("{other:?}: {}", self.last_error()),
        })
        .await;
    }

    /// Runs the script up to its pause, and returns the rest of the delivery.
    pub(super) async fn until_paused<'a>(
        &'a self,
        id: &'a str,
        script: &'a [&str],
    ) -> LocalBoxFuture<'a, Outcome> {
        let paused = self.try_until_paused(id, script).await;
        paused.unwrap_or_else(|outcome| panic!("{outcome:?}: {}", self.last_error()))
    }

    /// Like [`until_paused`](Self::until_paused), but returns the outcome if the delivery ends before the pause.
    pub(super) async fn try_until_paused<'a>(
        &'a self,
        id: &'a str,
        script: &'a [&str],
    ) -> Result<LocalBoxFuture<'a, Outcome>, Outcome> {
        self.probe.has_paused.store(false, SeqCst);
        let mut delivery = self.deliver(id, script).boxed_local();
        std::future::poll_fn(|context| match delivery.poll_unpin(context) {
            Poll::Ready(outcome) => Poll::Ready(Err(outcome)),
            Poll::Pending if self.probe.has_paused.load(SeqCst) => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        })
        .await?;
        Ok(delivery)
    }

    /// Returns the reasons of the store's health issues.
    pub(super) fn health(&self) -> String {
        self.store.local_state().unwrap().health().read().reasons.join("; ")
    }

    pub(super) async fn sent(&self) -> Vec<i64> {
        self.harness.sent().await
    }

    pub(super) fn last_error(&self) -> String {
        self.probe.last_error.lock().unwrap().clone()
    }
}
