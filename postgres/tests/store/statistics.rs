//! Checks that PostgreSQL counts the rows of a busy inbox, because autovacuum and analysis depend on these counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{Context, Delivery, Failure, Idempotent, InboxMode, Position, Reply, TxHandler};
use einmal_postgres::{PostgresStore, PostgresTx};
use einmal_testkit::manual_source;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::common::ledger::Style;
use crate::common::{Schema, until_row};

/// With the handler's delay, this backlog lasts for at least 20 seconds.
const BACKLOG: usize = 800;

/// Inserts one row for each message.
struct Insert {
    sql: String,
    runs: Arc<AtomicUsize>,
}

#[async_trait]
impl TxHandler<PostgresStore> for Insert {
    async fn handle(&self, _: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        self.runs.fetch_add(1, Ordering::SeqCst);
        tx.execute(&self.sql, &[]).await?;
        Ok(Reply::none())
    }
}

/// Returns how many messages of a backlog had run when the server had counted the first of their rows.
async fn runs_until_counted(mode: InboxMode, lanes: Lanes) -> Option<usize> {
    let schema = Schema::create().await?;
    schema.run("CREATE TABLE @.busy (delay text)").await;
    let store = schema.store().await;
    let runs = Arc::<AtomicUsize>::default();
    let handler =
        Insert { sql: schema.sql("INSERT INTO @.busy SELECT pg_sleep(0.2)::text"), runs: Arc::clone(&runs) };
    let idempotent = Idempotent::in_tx(store, handler, Style::Single.settings(mode)).unwrap();
    let (mut controller, source) = manual_source();
    for offset in 0..BACKLOG {
        let headers = vec![("message-id".into(), Some(offset.to_string().into()))];
        let position = Position::in_log("backlog", 0, offset.try_into().unwrap());
        controller.push(
            Delivery::new(position, None).with_headers(headers).with_key(Some(offset.to_string().into())),
        );
    }

    let worker = Worker::new(&idempotent, WorkerConfig { lanes, ..WorkerConfig::default() }).unwrap();
    let shutdown = CancellationToken::new();
    let counted = async {
        let _shut_down = shutdown.clone().drop_guard();
        let sql = "SELECT FROM pg_stat_user_tables WHERE relid = '@.busy'::regclass AND n_tup_ins >= 20";
        until_row(&schema.client().await, &schema.sql(sql)).await;
        runs.load(Ordering::SeqCst)
    };
    let (result, runs) = tokio::join!(worker.run(source, shutdown.clone()), counted);
    result.unwrap();
    Some(runs)
}

#[tokio::test]
async fn rows_are_counted_while_a_backlog_lasts() {
    let case = async |mode, lanes| {
        let Some(runs) = Box::pin(runs_until_counted(mode, lanes)).await else { return };
        assert!(
            runs < BACKLOG / 2,
            "{mode:?}, {lanes:?}: no rows were counted until {runs} messages had run"
        );
    };
    let modes = [InboxMode::SingleWrite, InboxMode::ClaimFirst];
    join_all(modes.into_iter().flat_map(|mode| [case(mode, Lanes::Key), case(mode, Lanes::None)])).await;
}
