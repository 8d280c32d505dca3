//! `cargo xtask bench`: the benchmarks, which are a workspace of their own.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Subcommand;
use einmal_services::Service;

use crate::command::{capture, cargo, run as run_command};
use crate::services::{Provider, Session};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// The worker, Kafka, RabbitMQ and HTTP in one table. It starts the brokers where none are given.
    Quick(Told),
    /// Stores beside each other: Einmal's, the disk below them, engines used by hand, and peers.
    Store(Told),
    /// What an embedded store costs beside its work: `purge`, `space` and `notes`.
    Upkeep(Told),
    /// The store on PostgreSQL beside `pgbench`, and while it purges.
    Postgres(Told),
    /// The store on Redis beside the bare client.
    Redis(Told),
    /// From Kafka into the inbox on PostgreSQL, beside loops written by hand.
    Inbox(Told),
    /// The relay into Kafka from fjall and PostgreSQL, and what it costs a handler to send.
    Outbox(Told),
    /// What the layer for `Idempotency-Key` costs, beside the same axum handler bare.
    Http(Told),
}

#[derive(clap::Args)]
pub(crate) struct Told {
    /// What the benchmark is told; its `--help` says more.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

/// All that they can be given. One of the peers asks for a newer Rust than it needs.
const SUBJECTS: [&str; 3] = ["--features", "fjall,idempotent,mq-bridge", "--ignore-rust-version"];
const POSTGRES: [&str; 2] = ["--features", "postgres"];
/// They need no broker, and so no build of librdkafka.
const NO_KAFKA: &str = "--no-default-features";

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    let (name, told, features) = match task {
        Task::Quick(told) => {
            let parts = ["worker", "kafka_throughput", "amqp_throughput", "http"];
            return with_services(root, "quick", &parts, &[Service::Kafka, Service::RabbitMq], told);
        }
        Task::Inbox(told) => {
            return with_services(root, "inbox", &[], &[Service::Kafka, Service::Postgres], told);
        }
        Task::Outbox(told) => {
            return with_services(root, "outbox", &[], &[Service::Kafka, Service::Postgres], told);
        }
        Task::Store(told) => ("store", told, SUBJECTS.as_slice()),
        Task::Upkeep(told) => ("upkeep", told, SUBJECTS.as_slice()),
        Task::Redis(told) => {
            crate::test::fetch_redis_servers()?;
            // The same build as that of the layer's benchmark.
            ("redis", told, ["--features", "fjall,http"].as_slice())
        }
        Task::Postgres(told) => ("postgres", told, POSTGRES.as_slice()),
        Task::Http(told) => ("http", told, &["--features", "fjall,http"][..]),
    };
    let mut command = cargo_bench(root, "run");
    command.args(["--quiet", "--release", "--locked", "--bin", name, NO_KAFKA]).args(features);
    run_command(command.arg("--").args(&told.args))
}

/// `parts` are the programs that it starts.
fn with_services(root: &Path, name: &str, parts: &[&str], services: &[Service], told: &Told) -> Result<()> {
    const BUILD: [&str; 4] = ["--release", "--locked", "--features", "fjall"];
    let programs = parts.iter().chain([&name]);
    run_command(cargo_bench(root, "build").args(BUILD).args(programs.map(|name| format!("--bin={name}"))))?;
    let mut session = Session::begin(root, services, Provider::Any)?;
    let mut command = cargo_bench(root, "run");
    command.args(BUILD).args(["--quiet", "--bin", name, "--"]).args(&told.args);
    run_command(command.envs(session.report().addresses())).and(session.end())
}

/// Every subject too.
pub(crate) fn lints(root: &Path) -> Result<()> {
    let mut command = cargo_bench(root, "clippy");
    command.args(["--locked", "--all-targets"]).args(SUBJECTS);
    // Lints link nothing, so these libraries' C need not be built.
    let host = capture(Command::new("rustc").args(["--print", "host-tuple"]))?;
    for library in ["rdkafka", "mimalloc"] {
        command.args(["--config", &format!("target.{}.{library}.rustc-link-lib=[]", host.trim())]);
    }
    run_command(command.args(["--", "-D", "warnings"]))
}

pub(crate) fn format(root: &Path) -> Result<()> {
    run_command(cargo_bench(root, "fmt").args(["--", "--check"]))
}

/// Its own tests, without the peers, which would cost another build.
pub(crate) fn tests(root: &Path) -> Command {
    let mut command = cargo_bench(root, "test");
    command.args(["--locked", "--all-targets", NO_KAFKA]);
    command
}

/// Called in its folder, cargo finds its lock file and its settings: they share the target folder.
fn cargo_bench(root: &Path, task: &str) -> Command {
    let mut command = cargo(&root.join("bench"));
    command.arg(task);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peers are in the lock file of the benchmarks, and in no other.
    #[test]
    fn peers_are_not_in_the_graph_of_the_workspace() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let lock = |path| std::fs::read_to_string(root.join(path)).unwrap();
        for peer in ["name = \"mq-bridge\"", "name = \"idempotent\""] {
            assert!(lock("bench/Cargo.lock").contains(peer) && !lock("Cargo.lock").contains(peer), "{peer}");
        }
    }
}
