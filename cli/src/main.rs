//! `einmal`: shows what stands in a store, puts dead letters back, and takes care of embedded stores.

#![allow(dead_code, unused_imports, reason = "until the commands are linked")]

mod args;
mod ask;
mod care;
mod exit;
mod keys;
mod output;
mod released;
mod store;
mod text;
mod whole;

use std::process::ExitCode;

use anyhow::{Context, Result};

use crate::args::{Args, Command, Global};
use crate::exit::Exit;
use crate::output::remark;

fn main() -> ExitCode {
    let Args { global, command } = match Args::read() {
        Ok(args) => args,
        Err(exit) => return exit.into(),
    };
    let failed = |error: &anyhow::Error| remark!("einmal: {}", text::error(error));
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
        Command::Alone(_) => Ok(Exit::Failed),
    }
}
