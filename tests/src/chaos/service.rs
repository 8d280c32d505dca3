//! A chaos run on the README's program, which is `service-worker`: one replica on sled, or three on a sqlx inbox.
//!
//! Each replica reaches the broker and the database through its own proxies, so a fault can hit a single replica. The
//! broker itself gets no faults. The handler counts the payments of each account in its transaction, and sends that
//! count in a receipt. A run compares both the ledger and the receipts with the payments that it has published.
//! After a failover, the ledger is that of the surviving database.

mod bad_deploy;
mod broker;
mod kafka;
mod load;
pub mod payment;
mod plan;
mod rabbitmq;
mod replica;
mod report;
mod rig;
mod store;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use einmal::{Clock, SystemClock};
use serde::Serialize;
use tokio::time::sleep;

use self::load::Load;
use self::plan::{Event, Fault};
pub use self::report::Report;
use self::rig::Rig;

/// How often the run publishes payments, begins and ends faults, and checks the replicas' processes.
const TICK: Duration = Duration::from_millis(100);
/// The share of the payments that fail, under random faults.
const FAILING_SHARE: f64 = 0.05;
/// The time that a handler stays in its transaction, which gives faults a chance to interrupt it.
const WORK: Duration = Duration::from_millis(10);

/// A bad deploy begins after this fraction of the time for random faults.
const BAD_DEPLOY_AFTER: f64 = 0.25;
/// A bad deploy keeps every handler busy for this many rejections, each of which takes over a second.
const REJECTIONS_PER_HANDLER: usize = 30;

/// The minimum time that the backlog of [`Scenario::Control`] takes to drain.
const CONTROL_SECONDS: u32 = 60;
/// The rate at which that backlog drains at most.
const CONTROL_RATE: u32 = 100;

/// The duration of the fault of [`Scenario::Stall`], which exceeds the timeout of a request to RabbitMQ.
const STALL: Duration = Duration::from_secs(20);
/// How much longer the first replica's link is held, so that the others have subscribed again when its data arrives.
/// Without this, the result on RabbitMQ would depend on a race between the links.
const STALL_EXTENSION: Duration = Duration::from_secs(3);
/// The number of messages that arrive during that fault, which is several times the default prefetch of 256.
const STALL_BACKLOG: usize = 1_000;

/// The broker of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum BrokerKind {
    /// Kafka.
    Kafka,
    /// RabbitMQ 4.2, with a quorum queue.
    Amqp,
}

/// The store of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum StoreKind {
    /// One replica on sled.
    Sled,
    /// Three replicas on a sqlx inbox.
    Postgres,
}

impl StoreKind {
    const fn replicas(self) -> usize {
        match self {
            Self::Sled => 1,
            Self::Postgres => 3,
        }
    }
}

/// How the handler gets its messages and its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum HandlerKind {
    /// One message in a transaction of its own, as in the README.
    Single,
    /// A batch in one transaction.
    Batch,
    /// One message, in a transaction that up to 32 messages share.
    SharedTx,
}

/// What happens to the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// Random faults overlap with each other and with a bad deploy, and 5 % of the payments fail for some seconds.
    Random,
    /// A bad deploy slowly rejects a third of a backlog, and an operator then redrives the dead letters.
    BadDeploy,
    /// A backlog drains for a minute without faults or failures, and no replica may log a warning.
    Control,
    /// All traffic to the broker is held for 20 seconds, while 1,000 messages arrive.
    Stall,
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The broker.
    pub broker: BrokerKind,
    /// The store, which determines the number of replicas.
    pub store: StoreKind,
    /// The kind of handler.
    pub handler: HandlerKind,
    /// The scenario.
    pub scenario: Scenario,
    /// How long random faults are injected.
    pub time: Duration,
    /// Messages per second, under random faults.
    pub rate: u32,
    /// The seed of the payments and the faults.
    pub seed: u64,
    /// The path of the `service-worker` program.
    pub worker: PathBuf,
    /// Whether the replicas' logs are retained after a successful run too.
    pub keeps_logs: bool,
}

impl Settings {
    /// Returns the number of handlers that can run concurrently in all replicas.
    const fn handlers(&self) -> u16 {
        // These follow from the default concurrency, and from sqlx's default pool. On RabbitMQ, one replica is active.
        match (self.store, self.broker) {
            (StoreKind::Sled, _) => 64,
            (StoreKind::Postgres, BrokerKind::Amqp) => 7,
            (StoreKind::Postgres, BrokerKind::Kafka) => 3 * 7,
        }
    }
}

/// Runs the scenario, lets the replicas catch up, and checks the result. Returns `None` if a server is not installed.
///
/// The replicas' logs are retained if the run fails. This must run on a multi-threaded runtime, because it blocks
/// its own thread while the proxies must continue.
///
/// # Errors
/// If something fails that the injected faults don't explain.
pub async fn run(settings: &Settings) -> Result<Option<Report>> {
    let logs = tempfile::Builder::new().prefix("einmal-chaos-").tempdir()?;
    eprintln!("the replicas log to {}", logs.path().display());
    match Box::pin(run_with_logs(settings, logs.path())).await {
        Ok(Some(mut report)) if !report.ok || settings.keeps_logs => {
            report.logs = Some(logs.keep());
            Ok(Some(report))
        }
        Ok(report) => Ok(report),
        Err(error) => {
            let logs = logs.keep();
            Err(error).with_context(|| format!("seed {}, logs in {}", settings.seed, logs.display()))
        }
    }
}

async fn run_with_logs(settings: &Settings, logs: &Path) -> Result<Option<Report>> {
    let Some(mut rig) = Rig::start(settings, logs).await? else { return Ok(None) };
    let mut report = Report::new(settings);
    let load = match settings.scenario {
        Scenario::Random => inject_random_faults(&mut rig, settings, &mut report).await?,
        Scenario::BadDeploy => {
            let mut load = Load::new(settings.seed, FAILING_SHARE, WORK);
            deploy_bug(&mut rig, settings, &mut load).await?;
            load
        }
        Scenario::Control => publish_backlog(&mut rig, settings).await?,
        Scenario::Stall => stall_broker(&mut rig, settings, &mut report).await?,
    };
    rig.finish(&load, &mut report).await?;
    report.conclude();
    Ok(Some(report))
}

async fn inject_random_faults(rig: &mut Rig, settings: &Settings, report: &mut Report) -> Result<Load> {
    let mut load = Load::new(settings.seed, FAILING_SHARE, WORK);
    let mut events = plan::draw(settings).into_iter().peekable();
    let mut bad_deploy_at = Some(settings.time.mul_f64(BAD_DEPLOY_AFTER));
    let mut published = 0;
    let start = SystemClock.monotonic();
    loop {
        let elapsed = (SystemClock.monotonic() - start).min(settings.time);
        while let Some(event) = events.next_if(|event| event.at <= elapsed) {
            report.count(&event);
            rig.apply(&event).await?;
        }
        let due = usize::try_from((elapsed * settings.rate).as_secs())?;
        rig.publish(&load.take(due - published)).await?;
        published = due;
        if bad_deploy_at.take_if(|at| *at <= elapsed).is_some() {
            deploy_bug(rig, settings, &mut load).await?;
        }
        rig.supervise()?;
        if elapsed == settings.time {
            return Ok(load);
        }
        sleep(TICK).await;
    }
}

/// The backlog fills the replicas' capacity, so that a Kafka consumer offloads the payments behind each slow rejection.
async fn deploy_bug(rig: &mut Rig, settings: &Settings, load: &mut Load) -> Result<()> {
    rig.deploy_bug(&load.backlog(usize::from(settings.handlers()) * REJECTIONS_PER_HANDLER)).await
}

/// Publishes a backlog whose handlers are slow enough that it lasts for a minute on any machine.
async fn publish_backlog(rig: &mut Rig, settings: &Settings) -> Result<Load> {
    ensure!(
        settings.handler == HandlerKind::Single,
        "the control's handler is too slow to share a transaction"
    );
    let work = Duration::from_secs(settings.handlers().into()) / CONTROL_RATE;
    let mut load = Load::new(settings.seed, 0.0, work);
    // The replicas have declared their queue, and now stay down. A standby rightly reports a backlog that keeps growing.
    rig.stop().await?;
    while load.payments() < usize::try_from(CONTROL_SECONDS * CONTROL_RATE)? {
        rig.publish(&load.take(500)).await?;
    }
    rig.restart()?;
    Ok(load)
}

/// A replica that gives up its subscription during the stall must not let a standby overtake its prefetched messages.
async fn stall_broker(rig: &mut Rig, settings: &Settings, report: &mut Report) -> Result<Load> {
    let mut load = Load::new(settings.seed, 0.0, WORK);
    let mut ends = Vec::new();
    for replica in (0..settings.store.replicas()).rev() {
        let duration = if replica == 0 { STALL + STALL_EXTENSION } else { STALL };
        let [begin, end] = Event::pair(Fault::HoldBrokerLink, replica, Duration::ZERO, duration);
        report.count(&begin);
        rig.apply(&begin).await?;
        ends.push(end);
    }
    let start = SystemClock.monotonic();
    rig.publish(&load.take(STALL_BACKLOG)).await?;
    for end in ends {
        sleep((start + end.at).saturating_sub(SystemClock.monotonic())).await;
        rig.apply(&end).await?;
    }
    Ok(load)
}
