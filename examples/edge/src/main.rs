//! A sensor gateway: it takes events from a device that repeats itself, keeps totals of each sensor and forwards
//! each event, all of it once, on a small machine that loses its power when it likes.
//!
//! ```text
//! einmal-edge run --from tcp:127.0.0.1:7001 --to file:forwarded.jsonl --data ./edge
//! einmal-edge totals --data ./edge
//! ```
//!
//! In reading order: `event` (a line of the device), `gateway` (the handler: totals, forwarding), `run` (the
//! worker around it), `device` (where lines come from), `acks` (what the device is told), `lines` (one line,
//! however long), `forward` (where events go), `dead_letters` (where what can't be used goes), `settings`, `signals`,
//! `totals`.

mod acks;
mod device;
mod event;
mod forward;
mod gateway;
mod dead_letters;
mod lines;
mod run;
mod settings;
mod signals;
mod totals;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Takes newline-delimited JSON events of a device, each once: keeps running totals, and forwards.
///
/// An event is a line {"id": "…", "sensor": "…", "at": …, "value": 1.5}. A device may send what it has sent
/// before, after each reconnect: an event with a known id is answered and not counted again. To a device on a
/// socket the gateway writes lines {"settled": N}: of this connection's lines the first N are on the disk, and
/// need not be repeated.
#[derive(Debug, Parser)]
#[command(
    name = "einmal-edge",
    after_help = "Exit codes: 0 done, or stopped by a signal and drained; 1 failed; 130 a second signal ended it \
                  at once."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the gateway. Ctrl-C or SIGTERM drains: what runs may end, and is stored.
    Run(Box<settings::Args>),
    /// Print the totals, a line of JSON for each sensor. The gateway must not be running.
    Totals(totals::Args),
}

fn main() -> ExitCode {
    // One thread is enough for a device.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        let ended = runtime.block_on(async {
            match Cli::parse().command {
                Command::Run(args) => run::run(*args).await,
                Command::Totals(args) => totals::run(&args).await,
            }
        });
        // Not waited for: standard input may be read, and never end.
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
