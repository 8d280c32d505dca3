//! One service for each kind of transaction, set up as in the guides to the inbox and to steps.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use diesel::QueryDsl;
use diesel_async::AsyncPgConnection;
use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool};
use einmal::store::embedded::EmbeddedView;
use einmal::{DedupStore, FjallTx, SledTx};
use einmal_app::extract::Attempt;
use einmal_app::{
    Consumer, IntoHandler, Json, Message, Policy, RunningService, Sender, Service, ServiceHandle, State,
    Steps, handler, store,
};
use einmal_postgres::{
    DieselPool, DieselTx, Inbox, PostgresConfig, PostgresConfigBuilder, PostgresStore, PostgresTx, inbox_with,
};
use einmal_test_support::service::Collect;
use einmal_testkit::{SourceController, manual_source};
use sea_orm::{ConnectionTrait, DatabaseTransaction, DbBackend, Statement};
use serde::{Deserialize, Serialize};

use crate::inbox::tx_pool::{AppPool, AppTx};
use crate::steps::pools::{self, HOLD, Pool, Probe};
use crate::steps::rig::Kind;

/// The line of a script that every client prepares and caches.
pub(super) const READ: &str = "$SELECT cents FROM accounts";
const POOL_SIZE: u32 = 10;

#[derive(Clone, Copy)]
pub(super) enum Transaction {
    BuiltIn,
    Sqlx08,
    #[cfg(feature = "sqlx-0_9")]
    Sqlx09,
    SeaOrm1,
    Diesel,
    /// The `TxPool` that the manual offers for copying.
    Deadpool,
    Sled,
    Fjall,
    /// A transactional step with this minor version of sqlx. Einmal's own store is sled.
    Step(Kind, u8),
}

impl Transaction {
    /// Returns the SQL database that handlers write to.
    pub(super) fn database(self) -> Option<Kind> {
        match self {
            Self::Sled | Self::Fjall => None,
            Self::Step(kind, _) => Some(kind),
            _ => Some(Kind::Postgres),
        }
    }
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Payment {
    pub(super) id: String,
    pub(super) number: i32,
    pub(super) tenant: Option<String>,
    /// The statements that book the payment, in the form of [`Pool::step`].
    pub(super) script: Vec<String>,
}

/// The number of a payment, and the result of its step or zero.
pub(super) type Receipt = (i32, i64);

/// What the handlers of a service share with their test.
#[derive(Default)]
pub(super) struct Handlers {
    pub(super) probe: Probe,
    pub(super) runs: AtomicUsize,
    pub(super) max_attempt: AtomicU32,
    /// Replaces the default timeouts.
    pub(super) timeout: Option<Duration>,
}

impl Handlers {
    fn record_run(&self, Attempt(attempt): Attempt) {
        self.runs.fetch_add(1, SeqCst);
        self.max_attempt.fetch_max(attempt, SeqCst);
    }
}

fn send_receipt(out: &Sender, receipt: Receipt) -> anyhow::Result<()> {
    out.send(Message::to("receipts").json(&receipt)?)?;
    Ok(())
}

/// Defines an inbox handler, from an expression that runs one statement.
macro_rules! inbox_handler {
    ($name:ident, |$tx:ident: $type:ty, $payment:ident, $sql:ident| $run:expr) => {
        async fn $name(
            Json($payment): Json<Payment>,
            State(handlers): State<Arc<Handlers>>,
            attempt: Attempt,
            out: Sender,
            $tx: &mut $type,
        ) -> anyhow::Result<()> {
            handlers.record_run(attempt);
            for line in &$payment.script {
                match line.trim_start_matches('$') {
                    HOLD => handlers.probe.hold().await,
                    $sql => $run.map(drop)?,
                }
            }
            send_receipt(&out, ($payment.number, 0))
        }
    };
}

diesel::table! {
    accounts (id) {
        id -> Integer,
        cents -> Integer,
    }
}

/// diesel caches only the statements of its query builder.
async fn run_on_diesel(tx: &mut AsyncPgConnection, sql: &str) -> diesel::QueryResult<usize> {
    use diesel_async::RunQueryDsl;
    if READ.ends_with(sql) {
        accounts::table.select(accounts::cents).execute(tx).await
    } else {
        diesel::sql_query(sql).execute(tx).await
    }
}

/// On an embedded store, the insert becomes an entry in the tenant's tree, and the other statements are skipped.
macro_rules! append {
    ($tx:ident, $payment:ident, $sql:ident) => {
        match $sql.starts_with("INSERT") {
            true => $tx.append($payment.tenant.as_deref().unwrap_or("ledger"), $payment.number.to_be_bytes()),
            false => Ok(()),
        }
    };
}

inbox_handler!(on_built_in, |tx: PostgresTx, payment, sql| tx.execute(sql, &[]).await);
inbox_handler!(on_sqlx_0_8, |tx: sqlx::PgTransaction<'static>, payment, sql| {
    sqlx::query(sql).execute(&mut **tx).await
});
#[cfg(feature = "sqlx-0_9")]
inbox_handler!(on_sqlx_0_9, |tx: sqlx_0_9::PgTransaction<'static>, payment, sql| {
    sqlx_0_9::query(sqlx_0_9::AssertSqlSafe(sql)).execute(&mut **tx).await
});
inbox_handler!(on_sea_orm, |tx: DatabaseTransaction, payment, sql| {
    tx.execute(Statement::from_string(DbBackend::Postgres, sql)).await
});
inbox_handler!(on_diesel, |tx: DieselTx, payment, sql| run_on_diesel(tx, sql).await);
inbox_handler!(on_deadpool, |tx: AppTx, payment, sql| {
    let statement = tx.client.prepare_cached(sql).await?;
    tx.client.execute(&statement, &[]).await
});
inbox_handler!(on_sled, |tx: SledTx, payment, sql| append!(tx, payment, sql));
inbox_handler!(on_fjall, |tx: FjallTx, payment, sql| append!(tx, payment, sql));

async fn in_step(
    Json(payment): Json<Payment>,
    State((handlers, pool)): State<(Arc<Handlers>, Arc<dyn Pool>)>,
    attempt: Attempt,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    handlers.record_run(attempt);
    let entry = pool.step(&steps, &payment.script, &handlers.probe).await?;
    send_receipt(&out, (payment.number, entry))
}

type OpenTree = Box<dyn Fn(&str) -> EmbeddedView>;

/// A running service, with the two ends of its broker.
pub(super) struct App {
    pub(super) broker: SourceController,
    pub(super) receipts: Collect,
    pub(super) handle: ServiceHandle,
    pub(super) running: RunningService,
    /// Set for the inboxes of the embedded stores.
    pub(super) open_tree: Option<OpenTree>,
}

impl App {
    /// An embedded store is created in `folder`.
    pub(super) async fn start(
        transaction: Transaction,
        url: &str,
        folder: &Path,
        handlers: &Arc<Handlers>,
    ) -> anyhow::Result<Self> {
        let (state, timeout) = (Arc::clone(handlers), handlers.timeout);
        let configure = |config| timeout.into_iter().fold(config, PostgresConfigBuilder::timeout);
        let postgres = || async move {
            anyhow::Ok(
                PostgresStore::migrate_and_connect(configure(PostgresConfig::builder(url)).build()?).await?,
            )
        };
        match transaction {
            Transaction::BuiltIn => {
                Self::with(postgres().await?, handler(on_built_in).with_state(state), timeout).await
            }
            Transaction::Sqlx08 => {
                let store = inbox_with(sqlx::PgPool::connect(url).await?, configure).await?;
                Self::with(store, handler(on_sqlx_0_8).with_state(state), timeout).await
            }
            #[cfg(feature = "sqlx-0_9")]
            Transaction::Sqlx09 => {
                let store = inbox_with(sqlx_0_9::PgPool::connect(url).await?, configure).await?;
                Self::with(store, handler(on_sqlx_0_9).with_state(state), timeout).await
            }
            Transaction::SeaOrm1 => {
                let store = inbox_with(sea_orm::Database::connect(url).await?, configure).await?;
                Self::with(store, handler(on_sea_orm).with_state(state), timeout).await
            }
            Transaction::Diesel => {
                let (manager, size) = (AsyncDieselConnectionManager::new(url), POOL_SIZE as usize);
                let pool = deadpool::Pool::<AsyncPgConnection>::builder(manager).max_size(size).build()?;
                let pool = DieselPool::new(pool, async |pool| pool.get().await).max_size(size);
                let store = Inbox::new(postgres().await?, pool).await?;
                Self::with(store, handler(on_diesel).with_state(state), timeout).await
            }
            Transaction::Deadpool => {
                let pool = crate::inbox::deadpool::verified_pool(url, POOL_SIZE as usize);
                let store = Inbox::new(postgres().await?, AppPool(pool)).await?;
                Self::with(store, handler(on_deadpool).with_state(state), timeout).await
            }
            Transaction::Sled => {
                let store = store::sled(folder).await?;
                let app = Self::with(store.clone(), handler(on_sled).with_state(state), timeout).await?;
                Ok(Self { open_tree: Some(Box::new(move |tree| store.view(tree).unwrap())), ..app })
            }
            Transaction::Fjall => {
                let store = store::fjall(folder).await?;
                let app = Self::with(store.clone(), handler(on_fjall).with_state(state), timeout).await?;
                Ok(Self { open_tree: Some(Box::new(move |tree| store.view(tree).unwrap())), ..app })
            }
            Transaction::Step(_, version) => {
                let state = (state, pools::connect(version, url, POOL_SIZE));
                Self::with(store::sled(folder).await?, handler(in_step).with_state(state), timeout).await
            }
        }
    }

    async fn with<S: DedupStore + Clone>(
        store: S,
        handler: impl IntoHandler<S>,
        timeout: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let ((broker, source), receipts) = (manual_source(), Collect::default());
        let mut consumer = Consumer::from_source(source, "ledger").id_at("/id").order_by_key();
        if let Some(timeout) = timeout {
            consumer = consumer.policy(Policy::builder().lease(timeout).time_limit(timeout * 2).build()?);
        }
        let service =
            Service::builder(store).consume(consumer, handler).destination("receipts", receipts.clone());
        let (handle, running) = service.start().await?;
        Ok(Self { broker, receipts, handle, running, open_tree: None })
    }
}
