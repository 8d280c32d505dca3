//! `cargo xtask chaos`: runs workers under random faults, then checks that nothing was lost or duplicated.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Subcommand;
use einmal_services::Service;

use crate::command::{cargo, run as run_command};
use crate::services::{Provider, Session};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// Run a worker against a dedicated Kafka broker, started from locally installed programs.
    Kafka {
        /// Use `group.protocol=consumer` (KIP-848).
        #[arg(long)]
        consumer_protocol: bool,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Run a worker against a dedicated RabbitMQ broker, started from locally installed programs.
    Amqp {
        /// The queue type.
        #[arg(long, value_enum, default_value_t)]
        queue: Queue,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Run workers with a PostgreSQL inbox against a dedicated NATS server.
    Nats(RunArgs),
    /// Run workers with a PostgreSQL inbox against a standard and a FIFO queue on ElasticMQ, which imitates SQS.
    Sqs(RunArgs),
    /// Run workers that share a dedicated PostgreSQL server, which crashes. All inbox modes run concurrently, and share
    /// --rate.
    Postgres(RunArgs),
    /// Run workers that share a dedicated Redis, which is killed and failed over.
    Redis {
        /// The broker that the workers consume from.
        #[arg(long, value_enum, default_value_t)]
        broker: Broker,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Run the README's program under overlapping faults, and also check the order of each key.
    Service(ServiceArgs),
    /// Run a chain of three workers that each send the next message, over Kafka, RabbitMQ, PostgreSQL and fjall.
    Chain {
        /// The number of input messages.
        #[arg(long, default_value_t = 100_000)]
        inputs: u32,
        /// The random seed. By default, each run uses a new seed.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Simulate power losses of an embedded store. Needs root on Linux, with loop devices.
    Power(PowerArgs),
}

#[derive(clap::Args)]
pub(crate) struct ServiceArgs {
    /// The broker that the replicas consume from and send to.
    #[arg(long, value_enum, default_value_t)]
    broker: Broker,
    /// The store: sled with one replica, or postgres with three replicas on a sqlx inbox.
    #[arg(long, default_value = "sled", value_parser = ["sled", "postgres"])]
    store: String,
    /// The handler: one message in each transaction, a batch, or messages that share a transaction.
    #[arg(long, default_value = "single", value_parser = ["single", "batch", "shared-tx"])]
    handler: String,
    /// What happens: random faults with a bad deploy, only the bad deploy, a control in which a backlog drains without a
    /// warning, or a stall of all traffic to the broker. Only random faults use --minutes and --rate.
    #[arg(long, default_value = "random", value_parser = ["random", "bad-deploy", "control", "stall"])]
    scenario: String,
    /// Retain the replicas' logs after a successful run too.
    #[arg(long)]
    keep_logs: bool,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(clap::Args)]
pub(crate) struct PowerArgs {
    /// The store to test: sled or fjall, or sled-original or fjall-original for the original format.
    #[arg(long, default_value = "sled")]
    store: String,
    /// The number of power losses for each durability setting.
    #[arg(long, default_value_t = 20)]
    cycles: usize,
    /// The random seed. By default, each run uses a new seed.
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum Queue {
    /// A replicated queue.
    #[default]
    Quorum,
    /// A queue on a single node.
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
    /// How long to inject faults. The run ends when every message that was sent is settled.
    #[arg(long, default_value_t = 2)]
    minutes: u64,
    /// The random seed. By default, each run uses a new seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Messages produced per second.
    #[arg(long, default_value_t = 200)]
    rate: usize,
}

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    match task {
        Task::Kafka { consumer_protocol: true, run } => {
            run_broker(root, Service::Kafka, "kafka-consumer-protocol", run)
        }
        Task::Kafka { consumer_protocol: false, run } => run_broker(root, Service::Kafka, "kafka", run),
        Task::Amqp { queue: Queue::Quorum, run } => run_broker(root, Service::RabbitMq, "quorum", run),
        Task::Amqp { queue: Queue::Classic, run } => run_broker(root, Service::RabbitMq, "classic", run),
        Task::Nats(run) => run_command(&mut chaos(root, "nats", run)?),
        Task::Sqs(run) => {
            let mut session = Session::begin(root, &[Service::Sqs], Provider::Any)?;
            run_command(chaos(root, "sqs", run)?.envs(session.report().addresses())).and(session.end())
        }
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
        Task::Service(service) => run_service(root, service),
        Task::Chain { inputs, seed } => {
            install(root, &[Service::Kafka, Service::RabbitMq, Service::Postgres])?;
            run_command(program(root, "chain", *seed)?.args(["--inputs", &inputs.to_string()]))
        }
        Task::Power(power) => run_power(root, power),
    }
}

/// Optimising core nearly halves a worker's CPU time.
fn optimising_cargo(root: &Path) -> Command {
    let mut command = cargo(root);
    command.arg("--config=profile.dev.package.einmal.opt-level=2");
    command
}

fn run_power(root: &Path, power: &PowerArgs) -> Result<()> {
    let mut command = optimising_cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "power", "--", "run"]);
    command.args(["--store", &power.store, "--cycles", &power.cycles.to_string()]);
    if let Some(seed) = power.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    run_command(&mut command)
}

fn run_service(root: &Path, args: &ServiceArgs) -> Result<()> {
    let (server, broker) = match args.broker {
        Broker::Kafka => (Service::Kafka, "kafka"),
        Broker::Amqp => (Service::RabbitMq, "amqp"),
    };
    let mut command = chaos(root, "service", &args.run)?;
    command.args(["--broker", broker, "--store", &args.store, "--scenario", &args.scenario]);
    command.args(["--handler", &args.handler]);
    command.args(args.keep_logs.then_some("--keep-logs"));
    if args.store == "postgres" {
        install(root, &[Service::Postgres])?;
    }
    // The run starts its own broker, but the fixture of RabbitMQ 4.2 takes a shared broker as the sign that it may.
    let mut session = Session::begin(root, &[server], Provider::Programs)?;
    run_command(command.envs(session.report().addresses())).and(session.end())
}

fn run_broker(root: &Path, service: Service, scenario: &str, run: &RunArgs) -> Result<()> {
    install(root, &[service])?;
    run_command(&mut chaos(root, scenario, run)?)
}

/// Installs the servers' programs by starting the services once. The chaos test starts separate servers to stop and
/// kill.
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
    // Only this scenario needs `einmal-app` and sqlx, which take minutes to build.
    let features = (scenario == "service").then_some("--features=service-worker");
    // Build all binaries, because the `chaos` program starts the worker programs.
    run_command(optimising_cargo(root).args(["build", "-p", "einmal-tests", "--bins"]).args(features))?;
    let mut command = optimising_cargo(root);
    command.args(["run", "-q", "-p", "einmal-tests", "--bin", "chaos"]).args(features).args(["--", scenario]);
    if let Some(seed) = seed {
        command.args(["--seed", &seed.to_string()]);
    }
    Ok(command)
}
