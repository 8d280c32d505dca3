//! `einmal`: shows what stands in a store, puts dead letters back, and takes care of embedded stores.

mod args;
mod ask;
mod care;
mod collect;
mod decide;
mod exit;
mod filter;
mod keys;
mod letters;
mod look;
mod output;
mod redrive;
mod released;
#[cfg(feature = "serve")]
mod serve;
mod stats;
mod store;
mod table;
mod text;
mod whole;

use std::process::ExitCode;

use anyhow::{Context, Result};
use einmal::operator::Decision;

use crate::args::{Args, Command, Global};
use crate::decide::Move;
use crate::exit::Exit;
use crate::output::remark;

fn main() -> ExitCode {
    let Args { global, command } = match Args::read() {
        Ok(args) => args,
        Err(exit) => return exit.into(),
    };
    let failed = |error: &anyhow::Error| remark!("einmal: {}", text::error(error));
    let Ok(command) = command.alone().inspect_err(failed) else { return Exit::Failed.into() };
    if let Command::Alone(command) = &command {
        return released::run(&global, command).inspect_err(failed).unwrap_or(Exit::Failed.into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("no runtime");
    let done = runtime.and_then(|runtime| {
        let done = runtime.block_on(Box::pin(run(&global, command)));
        // A call that a worker does not answer must not hold up the end.
        runtime.shutdown_background();
        done
    });
    done.inspect_err(failed).unwrap_or_else(|error| Exit::of(&error)).into()
}

async fn run(global: &Global, command: Command) -> Result<Exit> {
    match command {
        Command::Collect(broker) => collect::run(global, broker).await,
        #[cfg(feature = "serve")]
        Command::Serve(serve) => serve::run(global, serve).await,
        Command::Stats { .. } => stats::stats(global).await,
        Command::Watch => stats::watch(global).await,
        Command::Get(args) => look::get(global, &args).await,
        Command::List(args) => look::list(global, &args).await,
        Command::Audit(args) => look::audit(global, &args).await,
        Command::DeadLetters(args) => letters::run(global, &args).await,
        Command::Redrive(args) => redrive::run(global, &args).await,
        Command::Archive(args) => decide::letters(global, &args, Move::Archive).await,
        Command::Unarchive(args) => decide::letters(global, &args, Move::Unarchive).await,
        Command::Delete(args) => decide::letters(global, &args, Move::Delete).await,
        Command::Forget(either) => decide::key(global, &either.args, Decision::Forget).await,
        Command::Force { either, retention } => {
            decide::key(global, &either.args, Decision::Force(retention)).await
        }
        Command::Fail(args) => decide::key(global, &args, Decision::Fail).await,
        Command::Release(args) => decide::key(global, &args, Decision::Release).await,
        // `main` has run it, with a runtime of its own.
        Command::Alone(_) => Ok(Exit::Failed),
    }
}
