//! Tests a worker that has more handlers than its pool has connections, with every client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::jobs::{Job, Jobs};
use einmal::worker::PauseSwitch;
use einmal::{Context, Failure, Reply, TransactionalStore, TxHandler};
use einmal_postgres::PostgresStore;
use einmal_services::wait::until;
use tokio_util::sync::CancellationToken;

use crate::common::Schema;
use crate::common::drivers::{Driver, POOL_SIZE, test_every_driver};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A handler that holds its connection until it is released.
#[derive(Clone, Default)]
struct Slow {
    starts: Arc<AtomicUsize>,
    release: CancellationToken,
}

#[async_trait]
impl<S: TransactionalStore> TxHandler<S> for Slow {
    async fn handle(&self, _: Context, _: &mut S::Tx) -> Result<Reply, Failure> {
        self.starts.fetch_add(1, Ordering::Relaxed);
        self.release.cancelled().await;
        Ok(Reply::none())
    }
}

async fn backlog_behind_a_full_pool_is_no_outage_and_obeys_a_pause<D: Driver>() {
    let Some(schema) = Schema::create().await else { return };
    let pool_timeout = Duration::from_secs(3);
    let config = schema.config().tx_connections(POOL_SIZE).timeout(pool_timeout).build().unwrap();
    let store = D::wrap(PostgresStore::connect(config).await.unwrap(), schema.address()).await;
    let jobs = Jobs::builder(store.clone(), "backlog").build().unwrap();
    jobs.enqueue_all((0..30).map(|id| Job::new(id.to_string(), ""))).await.unwrap();
    let (slow, pause, stop) = (Slow::default(), PauseSwitch::default(), CancellationToken::new());
    let worker = jobs.worker().pause_switch(pause.clone()).build_in_tx(store, slow.clone()).unwrap();
    let (starts, issues) =
        (|| slow.starts.load(Ordering::Relaxed), || worker.health().read_with_details().reasons.join("; "));
    let scenario = async {
        until("a backlog", TIMEOUT, || starts() == D::USABLE_CONNECTIONS && worker.summary().in_flight == 30)
            .await;
        for _ in 0..330 {
            tokio::time::sleep(pool_timeout / 300).await;
            assert!(worker.health().read().ready && !issues().contains("connection"), "{}", issues());
        }
        pause.pause();
        slow.release.cancel();
        until("the pause", TIMEOUT, || {
            issues().contains("paused") && worker.summary().ran_ok >= D::USABLE_CONNECTIONS as u64
        })
        .await;
        assert_eq!(starts(), D::USABLE_CONNECTIONS);
        pause.resume();
        until("all jobs", TIMEOUT, || worker.summary().ran_ok == 30).await;
        stop.cancel();
    };
    Box::pin(async { tokio::join!(worker.run(stop.clone()), scenario).0 }).await.unwrap();
    assert_eq!(starts(), 30);
}

test_every_driver!(backlog_behind_a_full_pool_is_no_outage_and_obeys_a_pause);

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn error_of_a_handler_that_finds_its_own_pool_exhausted_names_the_cause() {
    let Some(schema) = Schema::create().await else { return };
    let pool = sqlx::PgPool::connect(schema.address()).await.unwrap();
    let inbox = einmal_postgres::Inbox::new(schema.store().await, pool).await.unwrap();
    let claim = crate::common::claim(&inbox, "m").await;
    let error = inbox.handler_error(&claim, &sqlx::Error::PoolTimedOut).unwrap().to_string();
    assert!(error.contains("also uses the pool") && !error.contains("idle"), "{error}");
}
