//! The `consume` command, which runs the worker on its queue.

use anyhow::Result;
use einmal_amqp::names;
use example_worker_common::session::Session;
use metrics::{Unit, describe_counter, describe_gauge};

use crate::settings::Args;

pub(crate) async fn run(args: &Args) -> Result<()> {
    let session = Session::begin(&args.common).await?;
    describe_metrics();
    let config = args.amqp()?;
    let storage = args.common.open().await?;
    let worker = args.worker(config, storage.clone())?;
    let run = worker.run(session.shutdown.clone());
    session.supervise(storage, run, worker.health(), || worker.summary()).await
}

/// Registers the descriptions of the RabbitMQ adapter's metrics.
fn describe_metrics() {
    for (name, description) in [
        (names::RECONNECTS, "Times that the consumer lost its channel and reconnected"),
        (names::ACKS, "Acknowledgements written, each for one or more messages"),
        (names::STALE_SETTLES, "Messages settled after their channel had closed"),
        (names::REPLIES, "Replies to requests"),
        (names::RETURNS, "Messages requeued for later delivery"),
        (names::UNREADABLE, "Messages that the client could not decode"),
    ] {
        describe_counter!(name, Unit::Count, description);
    }
    for (name, description) in [
        (names::CONSUMING, "1 while the consumer is subscribed to its queue"),
        (names::READY, "Messages that are ready for delivery, polled every 5 seconds"),
    ] {
        describe_gauge!(name, Unit::Count, description);
    }
}
