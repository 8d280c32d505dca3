//! The `einmal` command, which inspects a store, manages its dead letters, and maintains embedded stores.
//!
//! ```text
//! export EINMAL_STORE=postgres://app@db/shop    # or redis://…, or an embedded store's directory
//! einmal stats
//! einmal dead-letters
//! einmal redrive --scope ledger --dry-run
//! einmal redrive --scope ledger --why "the bug is fixed"
//! ```
//!
//! `args` defines the command line. Most commands connect through `store` and call an
//! [`Operator`](einmal::operator::Operator), so they work while workers are running. The commands in `offline` need
//! exclusive access to an embedded store.

mod args;
mod change;
mod collect;
mod complete_step;
mod confirm;
mod credentials;
mod dead_letters;
mod doctor;
mod erase;
mod exit;
mod expire;
mod filter;
mod get;
mod inspect;
mod message;
#[cfg(feature = "nats")]
mod nats;
mod offline;
mod output;
mod pause;
mod progress;
mod queue;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
mod redrive;
mod scope;
#[cfg(feature = "serve")]
mod serve;
mod stats;
mod store;
mod table;
mod text;

use std::process::ExitCode;

use anyhow::{Context, Result};
use einmal::operator::Decision;

use crate::args::{Args, Command, GlobalArgs};
use crate::change::ArchiveAction;
use crate::exit::Exit;
use crate::output::errln;

fn main() -> ExitCode {
    let Args { global, command } = match Args::read() {
        Ok(args) => args,
        Err(exit) => return exit.into(),
    };
    let print_error = |error: &anyhow::Error| errln!("einmal: {}", text::error_chain(error));
    let Ok(command) = command.resolve_offline().inspect_err(print_error) else { return Exit::Failed.into() };
    if let Command::Offline(command) = &command {
        return offline::run(&global, command).inspect_err(print_error).unwrap_or(Exit::Failed.into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("failed to start the Tokio runtime");
    let result = runtime.and_then(|runtime| {
        let result = runtime.block_on(Box::pin(run(&global, command)));
        progress::clear();
        // Don't let a call to an unresponsive worker delay the exit.
        runtime.shutdown_background();
        result
    });
    result.inspect_err(print_error).unwrap_or_else(|error| Exit::for_error(&error)).terminate()
}

async fn run(global: &GlobalArgs, command: Command) -> Result<Exit> {
    match command {
        Command::Doctor(args) => doctor::run(global, &args).await,
        Command::Collect(broker) => collect::run(global, broker).await,
        #[cfg(feature = "serve")]
        Command::Serve(serve) => serve::run(global, serve).await,
        Command::Stats { .. } => stats::stats(global).await,
        Command::Watch => stats::watch(global).await,
        Command::Get(args) => get::run(global, &args).await,
        Command::List(args) => inspect::list(global, &args).await,
        Command::Audit(args) => inspect::audit(global, &args).await,
        Command::DeadLetters(args) => dead_letters::run(global, &args).await,
        Command::Redrive(args) => redrive::run(global, &args).await,
        Command::Pause(args) => pause::pause(global, &args).await,
        Command::Resume(args) => pause::resume(global, &args).await,
        Command::Queue { command } => queue::run(global, command.as_ref()).await,
        Command::Completions { shell } => Args::print_completions(shell),
        Command::Archive(args) => change::move_dead_letters(global, &args, ArchiveAction::Archive).await,
        Command::Unarchive(args) => change::move_dead_letters(global, &args, ArchiveAction::Unarchive).await,
        Command::Delete(args) => change::move_dead_letters(global, &args, ArchiveAction::Delete).await,
        Command::Erase(args) => erase::run(global, &args).await,
        Command::Expire(args) => expire::run(global, &args).await,
        Command::Forget(target) => change::decide_key(global, &target.args, Decision::Forget).await,
        Command::Force { target, retention } => {
            change::decide_key(global, &target.args, Decision::Force(retention)).await
        }
        Command::CompleteStep(args) => complete_step::run(global, &args).await,
        Command::Fail(args) => change::decide_key(global, &args, Decision::Fail).await,
        Command::Release(args) => change::decide_key(global, &args, Decision::Release).await,
        // Unreachable: `main` runs offline commands itself, because they create their own runtime.
        Command::Offline(_) => Ok(Exit::Failed),
    }
}
