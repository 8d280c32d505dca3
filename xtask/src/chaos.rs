//! `cargo xtask chaos`: faults at random, and a count at the end.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Subcommand;
use einmal_services::Service;

use crate::command::{cargo, run as run_command};
use crate::services::{Provider, Session};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// A worker on a Kafka broker of its own, out of programs of this machine.
    Kafka(RunArgs),
    /// The same on a RabbitMQ.
    Amqp {
        /// The kind of the queue.
        #[arg(long, value_enum, default_value_t)]
        queue: Queue,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Workers that share the inbox on a PostgreSQL of their own.
    Postgres(RunArgs),
    /// Workers that share a Redis of their own, which is killed and failed over.
    Redis {
        /// What they consume from.
        #[arg(long, value_enum, default_value_t)]
        broker: Broker,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Three workers that each send the next message, over Kafka, RabbitMQ, PostgreSQL and fjall.
    Chain {
        /// Messages that go in.
        #[arg(long, default_value_t = 100_000)]
        inputs: u32,
        /// Of the random choices; another one each time when not given.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Power losses of the embedded store. As root, on Linux, with loop devices.
    Power(PowerArgs),
}

#[derive(clap::Args)]
pub(crate) struct PowerArgs {
    /// The store.
    #[arg(long, default_value = "sled")]
    store: String,
    /// Power losses of each durability class.
    #[arg(long, default_value_t = 20)]
    cycles: usize,
    /// Of the random choices; another one each time when not given.
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum Queue {
    /// Replicated.
    #[default]
    Quorum,
    /// On one node.
    Classic,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum Broker {
    /// Kafka.
    #[default]
    Kafka,
    /// RabbitMQ, with a quorum queue.
    Amqp,
}

#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// How long faults are made. It ends when all that was sent is settled.
    #[arg(long, default_value_t = 2)]
    minutes: u64,
    /// Of the random choices; another one each time when not given.
    #[arg(long)]
    seed: Option<u64>,
    /// Messages a second.
    #[arg(long, default_value_t = 200)]
    rate: usize,
}

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    match task {
        Task::Kafka(run) => run_broker(root, Service::Kafka, "kafka", run),
        Task::Amqp { queue: Queue::Quorum, run } => run_broker(root, Service::RabbitMq, "quorum", run),
        Task::Amqp { queue: Queue::Classic, run } => run_broker(root, Service::RabbitMq, "classic", run),
        Task::Postgres(run) => {
            let mut session = Session::begin(root, &[Service::Kafka, Service::Postgres], Provider::Any)?;
            run_command(chaos(root, "postgres", run)?.envs(session.report().addresses())).and(session.end())
        }
        Task::Redis { broker, run } => {
            let (service, scenario) = match broker {
                Broker::Kafka => (Service::Kafka, "redis-kafka"),
                Broker::Amqp => (Service::RabbitMq, "redis-amqp"),
            };
            crate::test::fetch_redis_servers()?;
            let mut session = Session::begin(root, &[service], Provider::Any)?;
            run_command(chaos(root, scenario, run)?.envs(session.report().addresses())).and(session.end())
        }
        Task::Chain { inputs, seed } => {
            install(root, &[Service::Kafka, Service::RabbitMq, Service::Postgres])?;
            run_command(program(root, "chain", *seed)?.args(["--inputs", &inputs.to_string()]))
        }
        Task::Power(power) => run_power(root, power),
    }
}

fn run_power(root: &Path, power: &PowerArgs) -> Result<()> {
    let mut command = cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "power", "--", "run"]);
    command.args(["--store", &power.store, "--cycles", &power.cycles.to_string()]);
    if let Some(seed) = power.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    run_command(&mut command)
}

fn run_broker(root: &Path, service: Service, scenario: &str, run: &RunArgs) -> Result<()> {
    install(root, &[service])?;
    run_command(&mut chaos(root, scenario, run)?)
}

/// The servers that are stopped and killed are others: of these only the programs are used.
fn install(root: &Path, services: &[Service]) -> Result<()> {
    let mut session = Session::begin(root, services, Provider::Programs)?;
    session.report().print();
    session.end()
}

fn chaos(root: &Path, scenario: &str, run: &RunArgs) -> Result<Command> {
    let mut command = program(root, scenario, run.seed)?;
    command.args(["--minutes", &run.minutes.to_string(), "--rate", &run.rate.to_string()]);
    Ok(command)
}

fn program(root: &Path, scenario: &str, seed: Option<u64>) -> Result<Command> {
    // Both programs: the one that makes the faults starts the other.
    run_command(cargo(root).args(["build", "-p", "einmal-tests", "--bins"]))?;
    let mut command = cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "chaos", "--", scenario]);
    if let Some(seed) = seed {
        command.args(["--seed", &seed.to_string()]);
    }
    Ok(command)
}
