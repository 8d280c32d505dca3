//! Short chaos runs on real brokers and stores. `cargo xtask chaos` runs the same checks for any duration.

use std::time::Duration;

use einmal_amqp::Queues;
use einmal_services::redis::Flavour;
use einmal_services::{Service, address_or_skip, short_or_long, skip};
use einmal_tests::chaos::amqp::RabbitMq;
use einmal_tests::chaos::broker::Broker;
use einmal_tests::chaos::kafka::Kafka;
use einmal_tests::chaos::pull;
use einmal_tests::chaos::run::{Settings, run};
use einmal_tests::kafka_broker::NO_DEDICATED_BROKER;

const NO_POSTGRES: &str = ": this test starts its own server, so install the PostgreSQL programs";

async fn run_random_faults(broker: impl Broker) {
    let worker = env!("CARGO_BIN_EXE_kill-worker").into();
    let report = run(
        Settings { time: Duration::from_secs(short_or_long(45, 120)), seed: 7, rate: 200, worker },
        broker,
    )
    .await
    .unwrap();
    println!("{}", serde_json::to_string_pretty(&report).unwrap());
    assert!(report.is_ok(), "the report above shows a violation");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_on_kafka_lose_and_duplicate_nothing() {
    let test = "random_faults_on_kafka_lose_and_duplicate_nothing";
    if address_or_skip(Service::Kafka, test).is_some() {
        match Kafka::start().await.unwrap() {
            Some(kafka) => run_random_faults(kafka).await,
            None => skip(test, Service::Kafka, NO_DEDICATED_BROKER),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_on_rabbitmq_lose_and_duplicate_nothing() {
    let test = "random_faults_on_rabbitmq_lose_and_duplicate_nothing";
    if address_or_skip(Service::RabbitMq, test).is_some() {
        match RabbitMq::start(Queues::quorum()).await.unwrap() {
            Some(rabbitmq) => run_random_faults(rabbitmq).await,
            None => skip(test, Service::RabbitMq, NO_DEDICATED_BROKER),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_and_worker_faults_lose_and_duplicate_nothing() {
    let test = "postgres_and_worker_faults_lose_and_duplicate_nothing";
    let Some(brokers) = address_or_skip(Service::Kafka, test) else { return };
    let settings = Settings {
        time: Duration::ZERO,
        seed: 7,
        rate: 120,
        worker: env!("CARGO_BIN_EXE_inbox-worker").into(),
    };
    match einmal_tests::chaos::inbox::run(settings, brokers).await.unwrap() {
        Some(report) => assert!(report.ok, "{report:#?}"),
        None => skip(test, Service::Postgres, NO_POSTGRES),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chain_of_three_workers_applies_each_effect_once_and_in_order_under_faults() {
    let test = "chain_of_three_workers_applies_each_effect_once_and_in_order_under_faults";
    if [Service::Kafka, Service::RabbitMq].iter().any(|service| address_or_skip(*service, test).is_none()) {
        return;
    }
    let (messages, seed) = (short_or_long(1500, 4500), 7);
    match einmal_tests::chaos::chain::run(env!("CARGO_BIN_EXE_outbox-worker").into(), messages, seed)
        .await
        .unwrap()
    {
        Some(report) => assert!(report.ok, "{report:#?}"),
        None => skip(test, Service::Kafka, NO_DEDICATED_BROKER),
    }
}

async fn run_redis_faults(broker: Service, test: &str) {
    let Some(broker) = address_or_skip(broker, test) else { return };
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    // These workers are tasks in this process, so no worker program is needed.
    let settings = Settings { time: Duration::ZERO, seed: 7, rate: 100, worker: "".into() };
    let report = einmal_tests::chaos::redis::run(settings, &program, broker).await.unwrap();
    println!("{report:#?}");
    assert!(report.ok, "the report above shows a violation");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_faults_on_kafka_lose_nothing_and_rerun_no_settled_message() {
    let test = "redis_faults_on_kafka_lose_nothing_and_rerun_no_settled_message";
    run_redis_faults(Service::Kafka, test).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_faults_on_rabbitmq_lose_nothing_and_rerun_no_settled_message() {
    let test = "redis_faults_on_rabbitmq_lose_nothing_and_rerun_no_settled_message";
    run_redis_faults(Service::RabbitMq, test).await;
}

async fn run_each_fault_once(queues: &[impl pull::Queue], test: &str) {
    let worker = env!("CARGO_BIN_EXE_inbox-worker").into();
    match pull::run(Settings { time: Duration::ZERO, seed: 7, rate: 30, worker }, queues).await.unwrap() {
        Some(reports) => assert!(reports.values().all(|report| report.ok), "{reports:#?}"),
        None => skip(test, Service::Postgres, NO_POSTGRES),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_on_nats_lose_and_duplicate_nothing() {
    let test = "faults_on_nats_lose_and_duplicate_nothing";
    let Some(program) = einmal_services::nats::program_or_skip() else { return };
    run_each_fault_once(&[pull::nats::Nats::start(&program).await.unwrap()], test).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_on_sqs_lose_and_duplicate_nothing_and_keep_fifo_groups_in_order() {
    let test = "faults_on_sqs_lose_and_duplicate_nothing_and_keep_fifo_groups_in_order";
    let Some(endpoint) = address_or_skip(Service::Sqs, test) else { return };
    run_each_fault_once(&pull::sqs::Sqs::standard_and_fifo(&endpoint).await.unwrap(), test).await;
}

/// The README's program. Only the long suite runs these tests.
#[cfg(feature = "service-worker")]
mod service {
    use einmal_tests::chaos::service::{BrokerKind, HandlerKind, Scenario, Settings, StoreKind, run};

    use super::*;

    /// Two minutes of random faults, for three replicas on a sqlx inbox.
    fn random_faults(broker: BrokerKind) -> Settings {
        Settings {
            broker,
            store: StoreKind::Postgres,
            handler: HandlerKind::Single,
            scenario: Scenario::Random,
            time: Duration::from_secs(120),
            rate: 50,
            seed: 7,
            worker: env!("CARGO_BIN_EXE_service-worker").into(),
            keeps_logs: false,
        }
    }

    /// Only Kafka offloads messages, and sled runs the most handlers.
    fn bad_deploy(handler: HandlerKind) -> Settings {
        let scenario = Scenario::BadDeploy;
        Settings { store: StoreKind::Sled, handler, scenario, ..random_faults(BrokerKind::Kafka) }
    }

    async fn assert_passes(settings: Settings, test: &str) {
        let server = match settings.broker {
            BrokerKind::Kafka => Service::Kafka,
            BrokerKind::Amqp => Service::RabbitMq,
        };
        if address_or_skip(server, test).is_none() {
            return;
        }
        let Some(report) = run(&settings).await.unwrap() else {
            return skip(test, server, ": this test starts its own servers, so install their programs");
        };
        println!("{}", serde_json::to_string_pretty(&report).unwrap());
        assert!(report.ok, "the report above shows a violation");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn random_faults_on_kafka_lose_double_and_reorder_nothing() {
        let test = "random_faults_on_kafka_lose_double_and_reorder_nothing";
        // This seed has two failovers in quick succession, and all replicas die in the second.
        assert_passes(Settings { seed: 22, ..random_faults(BrokerKind::Kafka) }, test).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn random_faults_on_rabbitmq_lose_double_and_reorder_nothing() {
        let test = "random_faults_on_rabbitmq_lose_double_and_reorder_nothing";
        assert_passes(random_faults(BrokerKind::Amqp), test).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bad_deploy_reorders_nothing() {
        let test = "bad_deploy_reorders_nothing";
        assert_passes(bad_deploy(HandlerKind::Single), test).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bad_deploy_reorders_nothing_in_batches() {
        let test = "bad_deploy_reorders_nothing_in_batches";
        assert_passes(bad_deploy(HandlerKind::Batch), test).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bad_deploy_reorders_nothing_in_shared_transactions() {
        let test = "bad_deploy_reorders_nothing_in_shared_transactions";
        assert_passes(bad_deploy(HandlerKind::SharedTx), test).await;
    }
}
