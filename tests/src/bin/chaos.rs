//! The program behind `cargo xtask chaos`, except for `power`. It injects random faults into workers and their
//! servers, and then prints a JSON report of lost and duplicated effects.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use einmal_amqp::Queues;
use einmal_services::Service;
use einmal_services::redis::Flavour;
use einmal_tests::chaos::amqp::RabbitMq;
use einmal_tests::chaos::kafka::Kafka;
use einmal_tests::chaos::pull::nats::Nats;
use einmal_tests::chaos::pull::sqs::Sqs;
use einmal_tests::chaos::run::{Settings, run};
use einmal_tests::chaos::service::{BrokerKind, HandlerKind, Scenario, StoreKind};
use einmal_tests::chaos::{chain, inbox, pull, redis, service};
use tracing_subscriber::EnvFilter;

const NO_BROKER: &str = "no broker is available: run `cargo xtask services up --from programs`";
const NO_NATS: &str = "no nats-server: set EINMAL_NATS_SERVER, or run `cargo xtask setup`";
const NO_REDIS: &str = "no Redis: set EINMAL_REDIS_SERVER, or run `cargo xtask test` with micromamba";

/// The system under test.
#[derive(Clone, Copy, ValueEnum)]
enum Target {
    /// Kafka.
    Kafka,
    /// Kafka, with `group.protocol=consumer`.
    KafkaConsumerProtocol,
    /// RabbitMQ, with a quorum queue.
    Quorum,
    /// RabbitMQ, with a classic queue.
    Classic,
    /// NATS JetStream, with the PostgreSQL inbox.
    Nats,
    /// A standard and a FIFO queue on the ElasticMQ at `EINMAL_SQS_URL`, with the PostgreSQL inbox.
    Sqs,
    /// The PostgreSQL inbox, consuming from the Kafka at `EINMAL_KAFKA_BROKERS`.
    Postgres,
    /// The Redis store, consuming from the Kafka at `EINMAL_KAFKA_BROKERS`.
    RedisKafka,
    /// The Redis store, consuming from the RabbitMQ at `EINMAL_AMQP_URL`.
    RedisAmqp,
    /// The README's program. On RabbitMQ, `EINMAL_AMQP_URL` must be set, although the run starts its own broker.
    Service,
    /// A pipeline of three workers that uses Kafka, RabbitMQ, PostgreSQL and fjall.
    Chain,
}

/// Randomly kills, pauses and disconnects workers and their servers, and checks that no effect is lost or duplicated.
#[derive(Parser)]
struct Args {
    /// The system under test.
    target: Target,
    /// How long faults are injected. The run ends when every message is settled.
    #[arg(long, default_value_t = 2)]
    minutes: u64,
    /// The seed for the choice of faults. It does not make the timing reproducible.
    #[arg(long)]
    seed: Option<u64>,
    /// Messages per second.
    #[arg(long, default_value_t = 200)]
    rate: usize,
    /// The broker of `service`.
    #[arg(long, default_value = "kafka")]
    broker: BrokerKind,
    /// The store of `service`.
    #[arg(long, default_value = "sled")]
    store: StoreKind,
    /// The handler of `service`.
    #[arg(long, default_value = "single")]
    handler: HandlerKind,
    /// The scenario of `service`. Only `random` uses --minutes and --rate.
    #[arg(long, default_value = "random")]
    scenario: Scenario,
    /// Retains the replicas' logs of `service` after a successful run too.
    #[arg(long)]
    keep_logs: bool,
    /// The number of input messages for `chain`, which ignores --minutes and --rate.
    #[arg(long, default_value_t = 100_000)]
    inputs: i64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<ExitCode> {
    let args = Args::parse();
    // lapin reports every connection that ends with a run's broker as an error.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "error,lapin=off".into());
    // Logs go to stderr, because stdout is for the report.
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let seed = args.seed.unwrap_or_else(rand::random);
    eprintln!("seed {seed}");
    let worker = std::env::current_exe()?.with_file_name("kill-worker");
    let time = Duration::from_secs(args.minutes * 60);
    let settings = Settings { time, seed, rate: args.rate, worker };
    let report = match args.target {
        Target::Postgres => {
            let settings = Settings { worker: settings.worker.with_file_name("inbox-worker"), ..settings };
            let report = inbox::run(settings, Service::Kafka.address().context(NO_BROKER)?)
                .await?
                .context(NO_BROKER)?;
            return print_report(&report, report.ok);
        }
        Target::RedisKafka | Target::RedisAmqp => {
            let broker =
                if matches!(args.target, Target::RedisKafka) { Service::Kafka } else { Service::RabbitMq };
            let program = Flavour::Redis.program().context(NO_REDIS)?;
            let report = redis::run(settings, &program, broker.address().context(NO_BROKER)?).await?;
            return print_report(&report, report.ok);
        }
        Target::Nats => {
            let program = einmal_services::nats::program().context(NO_NATS)?;
            return run_pull(settings, &[Nats::start(&program).await?]).await;
        }
        Target::Sqs => {
            let endpoint = Service::Sqs.address().context(NO_BROKER)?;
            return run_pull(settings, &Sqs::standard_and_fifo(&endpoint).await?).await;
        }
        Target::Service => return run_service(&args, settings).await,
        Target::Chain => {
            let report = chain::run(settings.worker.with_file_name("outbox-worker"), args.inputs, seed)
                .await?
                .context(NO_BROKER)?;
            return print_report(&report, report.ok);
        }
        Target::Kafka => run(settings, Kafka::start().await?.context(NO_BROKER)?).await,
        Target::KafkaConsumerProtocol => {
            run(settings, Kafka::start().await?.context(NO_BROKER)?.with_consumer_protocol().await?).await
        }
        Target::Quorum => run(settings, RabbitMq::start(Queues::quorum()).await?.context(NO_BROKER)?).await,
        Target::Classic => run(settings, RabbitMq::start(Queues::classic()).await?.context(NO_BROKER)?).await,
    };
    let report = report.with_context(|| format!("chaos with seed {seed}"))?;
    print_report(&report, report.is_ok())
}

async fn run_pull(settings: Settings, queues: &[impl pull::Queue]) -> Result<ExitCode> {
    let settings = Settings { worker: settings.worker.with_file_name("inbox-worker"), ..settings };
    let reports = pull::run(settings, queues).await?.context("no PostgreSQL: run `cargo xtask setup`")?;
    print_report(&reports, reports.values().all(|report| report.ok))
}

async fn run_service(args: &Args, settings: Settings) -> Result<ExitCode> {
    let settings = service::Settings {
        broker: args.broker,
        store: args.store,
        handler: args.handler,
        scenario: args.scenario,
        time: settings.time,
        rate: settings.rate.try_into()?,
        seed: settings.seed,
        worker: settings.worker.with_file_name("service-worker"),
        keeps_logs: args.keep_logs,
    };
    let report = service::run(&settings).await?.context("a server is missing: run `cargo xtask setup`")?;
    print_report(&report, report.ok)
}

fn print_report(report: &impl serde::Serialize, is_ok: bool) -> Result<ExitCode> {
    println!("{}", serde_json::to_string_pretty(&report)?);
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
