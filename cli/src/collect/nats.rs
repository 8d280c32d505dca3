//! `einmal collect nats`: imports the dead letters of a subject into the store.

use anyhow::Result;

use super::transfer::Transfer;
use super::{check_name, scope};
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::nats::ConnectionArgs;

#[derive(clap::Args)]
#[command(allow_missing_positional = true)]
#[command(after_help = "The consumer is named einmal-collect-…, and is created after the confirmation.")]
pub(crate) struct Args {
    /// nats://… or tls://…. Defaults to NATS_URL and the other NATS_* variables, which keep secrets out of the process
    /// list.
    url: Option<String>,
    /// The dead-letter subject, such as dead-letter.orders.billing.
    subject: String,
    /// The scope for dead letters that name none. Use the worker's scope.
    #[arg(long)]
    scope: Option<String>,
    /// Import the messages even if the subject does not look like a dead-letter subject.
    #[arg(long)]
    any_subject: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn run(global: &GlobalArgs, args: &Args) -> Result<Exit> {
    check_name(&args.subject, "subject")?;
    let connection = args.connection.connection(args.url.as_deref())?;
    let transfer = Transfer {
        global,
        confirmation: &args.confirmation,
        kind: "subject",
        name: &args.subject,
        broker: connection.address(),
        scope: scope(args.scope.as_deref())?,
        is_forced: args.any_subject,
    };
    Box::pin(transfer.pull(|| einmal_nats::collector(connection, &args.subject))).await
}
