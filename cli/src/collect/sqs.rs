//! `einmal collect sqs`: moves dead letters from a queue into the store.

use anyhow::Result;
use einmal_sqs::SqsConfig;

use super::scope;
use super::transfer::Transfer;
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;

#[derive(clap::Args)]
#[command(after_help = "The region and credentials come from the AWS_* variables, a profile or a role.")]
pub(crate) struct Args {
    /// The name or URL of the dead-letter queue, such as orders-dead-letter.
    queue: String,
    /// The worker's scope. It is required for messages that SQS has moved itself, because they name none.
    #[arg(long)]
    scope: Option<String>,
    /// Move the messages even if the queue's name does not look like a dead-letter queue's.
    #[arg(long)]
    any_queue: bool,
    /// The worker does not unwrap SNS and EventBridge envelopes.
    #[arg(long)]
    keep_envelopes: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(super) async fn run(global: &GlobalArgs, args: &Args) -> Result<Exit> {
    let config = SqsConfig::builder(einmal_app::Sqs::from_env().await?.client(), &args.queue);
    let config = config.unwrap_envelopes(!args.keep_envelopes).build()?;
    let transfer = Transfer {
        global,
        confirmation: &args.confirmation,
        kind: "queue",
        name: config.queue(),
        broker: format!("SQS in {}", config.broker()),
        scope: scope(args.scope.as_deref())?,
        is_forced: args.any_queue,
    };
    Box::pin(transfer.pull(|| einmal_sqs::collector(config.clone()))).await
}
