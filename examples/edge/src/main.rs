//! An example sensor gateway for a small machine that can lose power at any time. It receives events from a device
//! that sends duplicates, adds each event to its sensor's totals once, and forwards it.
//!
//! ```text
//! einmal-edge run --from tcp:127.0.0.1:7001 --to file:forwarded.jsonl --data ./edge
//! einmal-edge totals --data ./edge
//! ```
//!
//! After a TCP reconnect, the device must resend at least its unacknowledged lines, byte for byte. The receiver must
//! deduplicate forwarded events by their `key`.
//!
//! Start reading at `event` (the input format), `gateway` (the handler) and `run` (the worker). `device`, `lines` and
//! `acks` read and acknowledge the input. `forward` and `dead_letters` write the output.

mod acks;
mod dead_letters;
mod device;
mod event;
mod forward;
mod gateway;
mod lines;
mod run;
mod settings;
#[expect(unreachable_pub, reason = "`worker_common` exports the same file")]
mod signals;
mod totals;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Deduplicates newline-delimited JSON events from a device, maintains running totals, and forwards the events.
///
/// An event is a line {"id": "…", "sensor": "…", "at": …, "value": 1.5}. A device may resend events after a
/// reconnect: an event with a known ID is acknowledged, but not counted again. On a socket, the gateway replies with
/// lines {"settled": N}, which mean that the first N lines of this connection are on disk and need not be resent.
#[derive(Debug, Parser)]
#[command(
    name = "einmal-edge",
    after_help = "Exit codes: 0 finished, or shut down gracefully; 1 failed; 130 a second signal forced an \
                  immediate exit."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the gateway. On Ctrl-C or SIGTERM, running handlers finish and their outcomes are stored.
    Run(Box<settings::Args>),
    /// Print the totals as one JSON line per sensor. The gateway must not be running.
    Totals(totals::Args),
}

fn main() -> ExitCode {
    // One worker thread is enough for one device.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let ended = runtime.block_on(async {
            match Cli::parse().command {
                Command::Run(args) => run::run(*args).await,
                Command::Totals(args) => totals::run(&args).await,
            }
        });
        // Do not wait for background tasks, because a read of standard input may block forever.
        runtime.shutdown_background();
        ended
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("einmal-edge: {error:#}");
            ExitCode::FAILURE
        }
    }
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
