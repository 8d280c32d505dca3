//! A worker for payments on a RabbitMQ of yours, and a producer that repeats itself: to try Einmal with, and to copy
//! from.
//!
//! ```text
//! cargo run -p einmal-amqp-worker -- produce --declare quorum --count 10000 --repeats 30
//! cargo run -p einmal-amqp-worker -- consume --declare quorum --ledger bookings.jsonl
//! ```
//!
//! In reading order: `consume` and `settings` (the worker), `broker` (the address, and its secrets; the queues),
//! `produce`. What is not RabbitMQ's is in the library beside: the handler, the ledger, metrics, signals.

mod broker;
mod consume;
mod produce;
mod settings;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use einmal::InvalidSetting;
use einmal_amqp::{AmqpError, AmqpErrorKind, AmqpWorkerError};
use einmal_examples::{accounts, report};

/// Books payments from a queue of RabbitMQ, each once.
#[derive(Parser)]
#[command(
    after_help = "Exit codes: 0 done, or stopped by a signal and drained; 1 failed; 2 a setting can't be \
                        used; 130 a second signal ended it at once."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Consume payments and book each once. Ctrl-C or SIGTERM drains: what runs may end, and is acknowledged.
    Consume(Box<settings::Args>),
    /// Produce payments of which some repeat an earlier id.
    Produce(produce::Args),
    /// Print the balances that `consume --inbox` keeps in its store. The worker must not be running.
    Accounts(accounts::Args),
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Consume(args) => consume::run(&args).await,
        Command::Produce(args) => produce::run(&args).await,
        Command::Accounts(args) => accounts::run(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("amqp_worker: {}", report::format_error(&error));
            ExitCode::from(if is_configuration_error(&error) { 2 } else { 1 })
        }
    }
}

/// Whether starting again with the same settings makes no sense: a supervisor should not.
fn is_configuration_error(error: &anyhow::Error) -> bool {
    let queues = match error.downcast_ref() {
        Some(AmqpWorkerError::Amqp(error)) => Some(error),
        _ => error.downcast_ref::<AmqpError>(),
    };
    error.is::<InvalidSetting>() || queues.is_some_and(|error| error.kind() == AmqpErrorKind::Queues)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
