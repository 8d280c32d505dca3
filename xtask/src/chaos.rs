//! `cargo xtask chaos`: faults at random, and a count at the end.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Subcommand;
use einmal_services::Service;

use crate::command::{cargo, run as run_command};
use crate::services::{From, Session};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// A worker on a Kafka broker of its own, out of programs of this machine.
    Kafka(Run),
    /// The same on a RabbitMQ.
    Amqp {
        /// The kind of the queue.
        #[arg(long, value_enum, default_value_t)]
        queue: Queue,
        #[command(flatten)]
        run: Run,
    },
    /// Workers that share the inbox on a PostgreSQL of their own.
    Postgres(Run),
    /// Workers that share a Redis of their own, which is killed and failed over.
    Redis {
        /// What they consume from.
        #[arg(long, value_enum, default_value_t)]
        broker: Broker,
        #[command(flatten)]
        run: Run,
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
    Power(Power),
}

#[derive(clap::Args)]
pub(crate) struct Power {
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
pub(crate) struct Run {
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
            let mut session = Session::begin(root, &[Service::Kafka, Service::Postgres], From::Any)?;
            run_command(chaos(root, "postgres", run)?.envs(session.report().addresses())).and(session.end())
        }
        Task::Redis { broker, run } => {
            let (service, on) = match broker {
                Broker::Kafka => (Service::Kafka, "redis-kafka"),
                Broker::Amqp => (Service::RabbitMq, "redis-amqp"),
            };
            crate::test::fetch_redis_servers()?;
            let mut session = Session::begin(root, &[service], From::Any)?;
            run_command(chaos(root, on, run)?.envs(session.report().addresses())).and(session.end())
        }
        Task::Chain { inputs, seed } => {
            install(root, &[Service::Kafka, Service::RabbitMq, Service::Postgres])?;
            run_command(program(root, "chain", *seed)?.args(["--inputs", &inputs.to_string()]))
        }
        Task::Power(power) => run_power(root, power),
    }
}

fn run_power(root: &Path, power: &Power) -> Result<()> {
    let mut command = cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "power", "--", "run"]);
    command.args(["--store", &power.store, "--cycles", &power.cycles.to_string()]);
    if let Some(seed) = power.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    run_command(&mut command)
}

fn run_broker(root: &Path, service: Service, on: &str, run: &Run) -> Result<()> {
    install(root, &[service])?;
    run_command(&mut chaos(root, on, run)?)
}

/// The servers that are stopped and killed are others: of these only the programs are used.
fn install(root: &Path, services: &[Service]) -> Result<()> {
    let mut session = Session::begin(root, services, From::Programs)?;
    session.report().print();
    session.end()
}

fn chaos(root: &Path, on: &str, run: &Run) -> Result<Command> {
    let mut command = program(root, on, run.seed)?;
    command.args(["--minutes", &run.minutes.to_string(), "--rate", &run.rate.to_string()]);
    Ok(command)
}

fn program(root: &Path, on: &str, seed: Option<u64>) -> Result<Command> {
    // Both programs: the one that makes the faults starts the other.
    run_command(cargo(root).args(["build", "-p", "einmal-tests", "--bins"]))?;
    let mut command = cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "chaos", "--", on]);
    if let Some(seed) = seed {
        command.args(["--seed", &seed.to_string()]);
    }
    Ok(command)
}
