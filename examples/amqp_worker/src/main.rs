//! An example RabbitMQ worker that books payments, and a producer that sends duplicates. Use it to try Einmal on your
//! own broker, or as a template.
//!
//! ```text
//! cargo run -p einmal-amqp-worker -- produce --declare quorum --count 10000 --repeats 30
//! cargo run -p einmal-amqp-worker -- consume --declare quorum --ledger bookings.jsonl
//! ```
//!
//! Start reading at `consume` and `settings`, which build the worker. `broker` has the address and the queues, and
//! `produce` is the producer. The handler, the ledger, metrics and signal handling do not depend on the broker, and
//! are in `examples/worker_common`.

mod broker;
mod consume;
mod produce;
mod settings;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use einmal::InvalidSetting;
use einmal_amqp::{AmqpError, AmqpErrorKind, AmqpWorkerError};
use example_worker_common::{accounts, report};

/// Books each payment from a RabbitMQ queue once.
#[derive(Parser)]
#[command(after_help = "Exit codes: 0 finished, or shut down gracefully; 1 failed; 2 a setting is invalid; \
                  130 a second signal forced an immediate exit.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Consume payments, and book each once. On Ctrl-C or SIGTERM, running handlers finish and their messages are
    /// acknowledged.
    Consume(Box<settings::Args>),
    /// Produce payments, some of which are duplicates of earlier payments.
    Produce(produce::Args),
    /// Print the balances that `consume --inbox` has stored. The worker must not be running.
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

/// Returns whether a restart with the same settings would fail again, so that a supervisor should not restart.
fn is_configuration_error(error: &anyhow::Error) -> bool {
    let amqp_error = match error.downcast_ref() {
        Some(AmqpWorkerError::Amqp(error)) => Some(error),
        _ => error.downcast_ref::<AmqpError>(),
    };
    error.is::<InvalidSetting>() || amqp_error.is_some_and(|error| error.kind() == AmqpErrorKind::Queues)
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
