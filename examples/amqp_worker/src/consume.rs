//! The worker, on its queue.

use anyhow::Result;
use einmal_amqp::names;
use einmal_examples::session::Session;
use metrics::{Unit, describe_counter, describe_gauge};

use crate::settings::Args;

pub(crate) async fn run(args: &Args) -> Result<()> {
    let session = Session::begin(&args.common).await?;
    describe();
    let config = args.amqp()?;
    let storage = args.common.open().await?;
    let worker = args.worker(config, storage.clone())?;
    let run = worker.run(session.shutdown.clone());
    session.supervise(storage, run, worker.health(), || worker.summary()).await
}

/// Says what each metric of the adapter is.
fn describe() {
    for (name, description) in [
        (names::RECONNECTS, "Times that the consumer lost its channel and began anew"),
        (names::ACKS, "Acknowledgements written, each for one message or many"),
        (names::STALE_SETTLES, "Messages settled after their channel had ended"),
        (names::REPLIES, "Replies to requests"),
        (names::RETURNS, "Messages given back for later"),
        (names::UNREADABLE, "Messages that the client can't read, put aside"),
    ] {
        describe_counter!(name, Unit::Count, description);
    }
    for (name, description) in [
        (names::CONSUMING, "1 while the consumer has its queue"),
        (names::READY, "Messages in the queue that are with no consumer, looked at every 5 seconds"),
    ] {
        describe_gauge!(name, Unit::Count, description);
    }
}
