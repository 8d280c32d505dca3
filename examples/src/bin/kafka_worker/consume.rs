//! The worker, on its topic.

use anyhow::Result;
use einmal_examples::session::Session;
use einmal_kafka::names;
use metrics::{Unit, describe_counter, describe_gauge};

use crate::settings::Args;

pub(crate) async fn run(args: &Args) -> Result<()> {
    let session = Session::begin(&args.common).await?;
    describe();
    let config = args.kafka()?;
    let storage = args.common.open().await?;
    let worker = args.worker(config, storage.clone())?;
    let run = worker.run(session.shutdown.clone());
    session.supervise(storage, run, worker.health(), || worker.summary()).await
}

/// Says what each metric of the adapter is.
fn describe() {
    for (name, description) in [
        (names::COMMITS, "Commits of a partition's offset"),
        (names::REBALANCES, "Rebalances of the group"),
        (names::CLIENT_ERRORS, "Errors that the client reported and goes on after"),
        (names::STALE_SETTLES, "Messages settled after their partition was gone"),
        (names::UNOWNED, "Messages given out after their partition was gone"),
    ] {
        describe_counter!(name, Unit::Count, description);
    }
    describe_gauge!(names::ASSIGNED, Unit::Count, "Partitions assigned now");
}
