//! An example Kafka worker that books payments, and a producer that sends duplicates. Use it to try Einmal on your
//! own broker, or as a template.
//!
//! ```text
//! cargo run -p einmal-examples --bin kafka_worker -- produce --create --count 10000 --repeats 30
//! cargo run -p einmal-examples --bin kafka_worker -- consume --ledger bookings.jsonl
//! ```
//!
//! Start reading at `consume` and `settings`, which build the worker. `client` reads librdkafka settings and secrets,
//! and `produce` is the producer. The handler, the ledger, metrics and signal handling do not depend on the broker,
//! and are in `examples/worker_common`.

mod client;
mod consume;
mod produce;
mod settings;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use einmal::InvalidSetting;
use einmal_kafka::{KafkaBuildError, KafkaErrorKind, KafkaWorkerError};
use example_worker_common::{accounts, report};

/// Books each payment from a Kafka topic once.
#[derive(Debug, Parser)]
#[command(after_help = "Exit codes: 0 finished, or shut down gracefully; 1 failed; 2 a setting is invalid; \
                  130 a second signal forced an immediate exit.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Consume payments, and book each once. On Ctrl-C or SIGTERM, running handlers finish and their offsets are
    /// committed.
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
            eprintln!("kafka_worker: {}", report::format_error(&error));
            ExitCode::from(if is_configuration_error(&error) { 2 } else { 1 })
        }
    }
}

/// Returns whether a restart with the same settings would fail again, so that a supervisor should not restart.
fn is_configuration_error(error: &anyhow::Error) -> bool {
    error.is::<InvalidSetting>()
        || error.is::<client::BadProperty>()
        || error.downcast_ref().is_some_and(|error: &KafkaBuildError| match error {
            KafkaBuildError::Kafka(error) => error.kind() == KafkaErrorKind::Setup,
            _ => true,
        })
        || error.downcast_ref().is_some_and(|error: &KafkaWorkerError| {
            matches!(error, KafkaWorkerError::Kafka(error) if error.kind() == KafkaErrorKind::Setup)
        })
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
