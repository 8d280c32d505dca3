//! A chaos run on a broker with acknowledgement deadlines: NATS JetStream or SQS. Three worker processes write a queue
//! into a PostgreSQL inbox, while they are killed, frozen, restarted and disconnected.
//!
//! Each fault is aimed at a gated message, whose handler has written its row and waits for a lock that the run holds.
//! That message has no duplicate to hide its loss. The producer's other messages meet the fault at random points.

mod faults;
pub mod nats;
mod report;
pub mod sqs;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use futures_util::future::try_join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::faults::Injector;
pub use self::report::Report;
use super::run::Settings;
use crate::inbox_worker::{Source, create_tables};
use crate::log_broker::id_of;
use crate::running::{POLL_INTERVAL, Progress};

/// The acknowledgement deadline, and the workers' lease.
const DEADLINE: Duration = Duration::from_secs(2);
const GROUPS: usize = 16;
const BURSTS_PER_SECOND: u8 = 5;
/// The producer pauses at a backlog of this many seconds, so that a slow machine does not fall ever further behind.
const MAX_BACKLOG_SECONDS: usize = 5;

/// A message to publish.
#[derive(Clone, Debug)]
pub struct Message {
    id: String,
    group: String,
}

/// A queue under test. Its methods connect directly, and only the workers use the proxy.
#[async_trait]
pub trait Queue: Sync {
    /// Returns the name in the report, which is also the workers' scope and schema.
    fn name(&self) -> &'static str;
    /// Returns the proxy in front of the server.
    fn proxy(&self) -> &Proxy;
    /// Returns the workers' settings.
    fn source(&self) -> Source;
    /// Returns whether each group's order must hold despite faults.
    fn is_fifo(&self) -> bool {
        false
    }
    /// Returns the server, if its messages survive a kill.
    fn server(&self) -> Option<std::sync::MutexGuard<'_, einmal_services::nats::Server>> {
        None
    }
    /// Publishes the messages in order, and waits until the server has stored them.
    async fn publish(&self, messages: &[Message]) -> Result<()>;
    /// Returns the number of messages that are not acknowledged, whether they were delivered or not.
    async fn unsettled(&self) -> Result<usize>;
}

/// Tests the queues concurrently, each with its own workers. Returns `None` if PostgreSQL is not installed.
///
/// # Errors
/// If a worker stalls or exits, or something else fails that the injected faults don't explain.
pub async fn run(
    settings: Settings,
    queues: &[impl Queue],
) -> Result<Option<BTreeMap<&'static str, Report>>> {
    let folder = einmal_services::server_folder()?;
    let Some(postgres) = Cluster::make(folder.path())? else { return Ok(None) };
    postgres.start(&[])?;
    let runs = queues.iter().map(|queue| async {
        let report = Box::pin(run_queue(&settings, queue, &postgres.address())).await;
        report.map(|report| (queue.name(), report)).context(queue.name())
    });
    Ok(Some(try_join_all(runs).await?.into_iter().collect()))
}

async fn run_queue(settings: &Settings, queue: &dyn Queue, postgres: &str) -> Result<Report> {
    let ledger = create_tables(postgres, queue.name()).await?;
    let columns = "ALTER TABLE ledger ADD position bigserial,
        ADD worker text DEFAULT current_setting('application_name'); CREATE INDEX ON ledger (id)";
    ledger.batch_execute(columns).await?;
    let (mut injector, stop) =
        (Injector::start(settings, queue, postgres, &ledger)?, CancellationToken::new());
    let inject = async { injector.run().await.inspect(|_| stop.cancel()) };
    let (faults, mut sent) = tokio::try_join!(inject, produce(queue, settings.rate, &stop))?;
    sent.append(&mut injector.sent);

    let mut progress = Progress::new("unacknowledged messages", 0);
    while !progress.has_reached_target(queue.unsettled().await?)? {
        sleep(5 * POLL_INTERVAL).await;
    }
    // A worker may still hold a message that another has acknowledged, and could write it again.
    injector.stop_workers().await?;
    let rows = ledger.query("SELECT id FROM ledger ORDER BY position", &[]).await?;
    let written: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
    Ok(Report::new(settings.seed, &sent, &written, queue.is_fifo(), faults))
}

/// Publishes up to `rate` messages per second, of which 30% are duplicates, and returns them.
async fn produce(queue: &dyn Queue, rate: usize, stop: &CancellationToken) -> Result<Vec<Message>> {
    let mut sent = Vec::new();
    while !stop.is_cancelled() {
        let pause = sleep(Duration::from_secs(1) / u32::from(BURSTS_PER_SECOND));
        if queue.unsettled().await? < MAX_BACKLOG_SECONDS * rate {
            let ids = (sent.len()..).take(rate.div_ceil(BURSTS_PER_SECOND.into())).map(id_of);
            let group = |id: &str| (id.bytes().map(usize::from).sum::<usize>() % GROUPS).to_string();
            let burst: Vec<_> = ids.map(|id| Message { group: group(&id), id }).collect();
            queue.publish(&burst).await?;
            sent.extend(burst);
        }
        pause.await;
    }
    Ok(sent)
}
