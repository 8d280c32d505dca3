//! Runs a worker as a service. It sets up logs, signals and the monitoring endpoint, and prints the final counts.

use std::error::Error;

use anyhow::{Context, Result, bail};
use einmal::worker::{HealthCell, Summary};
use tokio_util::sync::CancellationToken;

use crate::metrics::Endpoint;
use crate::progress::ProgressLine;
use crate::report::Report;
use crate::settings::{Storage, WorkerArgs};
use crate::signals;

pub struct Session {
    progress: ProgressLine,
    endpoint: Option<Endpoint>,
    /// Cancelled by the first signal.
    pub shutdown: CancellationToken,
    json: bool,
}

impl Session {
    /// Starts the session. Call this before building the worker, so that the metrics recorder is installed first.
    pub async fn begin(args: &WorkerArgs) -> Result<Self> {
        let progress = ProgressLine::new(args.report_every);
        progress.start_logs();
        let shutdown = CancellationToken::new();
        signals::watch(shutdown.clone())?;
        let endpoint = match args.metrics {
            Some(address) => Some(Endpoint::start(address).await?),
            None => None,
        };
        Ok(Self { progress, endpoint, shutdown, json: args.json })
    }

    /// Shows the worker's progress until `run` completes, then prints the counts and closes the store.
    pub async fn supervise<E: Error + Send + Sync + 'static>(
        self,
        storage: Storage,
        run: impl Future<Output = Result<Summary, E>>,
        health: &HealthCell,
        summary: impl Fn() -> Summary,
    ) -> Result<()> {
        let Self { progress, endpoint, shutdown, json } = self;
        let served = endpoint.map(|endpoint| tokio::spawn(endpoint.serve(health.clone())));
        let Storage { store, ledger } = storage;
        let broken = ledger.as_ref().map_or_else(CancellationToken::new, |ledger| ledger.broken().clone());
        drop(ledger);
        let stop = async {
            broken.cancelled().await;
            shutdown.cancel();
            std::future::pending::<()>().await;
        };
        let ran = tokio::select! {
            ran = run => ran,
            never = progress.show(health, &summary) => match never {},
            () = stop => bail!("the task that watches the ledger ended unexpectedly"),
        };
        progress.finish();
        if let Some(served) = served {
            served.abort();
        }
        // Print the counts after a failure too.
        let report = Report::from(summary());
        if json {
            println!("{}", serde_json::to_string(&report)?);
        } else {
            print!("{}", report.table());
        }
        let closed = store.close().await;
        ran?;
        closed.context("the store did not close")?;
        if broken.is_cancelled() {
            bail!("the ledger could not be written");
        }
        Ok(())
    }
}
