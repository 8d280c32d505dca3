//! The `consume` command, which runs the worker on its topic.

use anyhow::Result;
use einmal_kafka::names;
use example_worker_common::session::Session;
use metrics::{Unit, describe_counter, describe_gauge};

use crate::settings::Args;

pub(crate) async fn run(args: &Args) -> Result<()> {
    let session = Session::begin(&args.common).await?;
    describe_metrics();
    let config = args.kafka()?;
    let storage = args.common.open().await?;
    let worker = args.worker(config, storage.clone())?;
    let run = worker.run(session.shutdown.clone());
    session.supervise(storage, run, worker.health(), || worker.summary()).await
}

/// Registers the descriptions of the Kafka adapter's metrics.
fn describe_metrics() {
    for (name, description) in [
        (names::COMMITS, "Commits of a partition's offset"),
        (names::REBALANCES, "Rebalances of the group"),
        (names::CLIENT_ERRORS, "Non-fatal errors that the client reported"),
        (names::STALE_SETTLES, "Messages settled after their partition was revoked"),
        (names::UNOWNED, "Messages delivered after their partition was revoked"),
    ] {
        describe_counter!(name, Unit::Count, description);
    }
    describe_gauge!(names::ASSIGNED, Unit::Count, "Partitions currently assigned");
}
