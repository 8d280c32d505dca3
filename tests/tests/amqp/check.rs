//! Tests that `einmal_amqp::check` reports what a worker would find, and changes nothing.

use einmal::Policy;
use einmal::check::{Finding, Severity};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, DeadLetterQueue, Delays, Queues};
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::{KINDS, Queue, declare};
use einmal_tests::amqp_broker::DedicatedBroker;
use lapin::types::{AMQPValue, FieldTable};

use crate::existing_queues::text;

pub(crate) async fn check(config: AmqpConfigBuilder) -> Vec<Finding> {
    einmal_amqp::check(&config.build().unwrap(), Some(&DeadLetterQueue::default()), &Policy::default()).await
}

#[track_caller]
pub(crate) fn assert_has(findings: &[Finding], severity: Severity, text: &str) {
    let matches = |finding: &Finding| finding.severity == severity && finding.to_string().contains(text);
    assert!(findings.iter().any(matches), "no {severity:?} with {text:?} in {findings:#?}");
}

#[track_caller]
fn assert_no_problem(findings: &[Finding]) {
    assert!(findings.iter().all(|finding| finding.severity < Severity::Warning), "{findings:#?}");
}

fn new_name() -> String {
    format!("check-{:08x}", rand::random::<u32>())
}

async fn queue_with(address: &str, name: String, arguments: &[(&str, AMQPValue)]) -> Queue {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    declare(address, &name, table).await.unwrap();
    Queue::watch(address.to_owned(), name, Queues::quorum()).await.unwrap()
}

async fn changes_nothing(address: &str) {
    for kind in KINDS {
        let name = new_name();
        let config = AmqpConfig::builder(address, &name);
        // The second check would see a queue that the first has created.
        for _ in 0..2 {
            let findings = check(config.clone().declare(kind())).await;
            assert_no_problem(&findings);
            assert_eq!(findings.iter().filter(|finding| finding.found.contains("not exist yet")).count(), 4);
        }
        assert_has(&check(config.clone()).await, Severity::Failed, "there is no queue");

        let queue = Queue::with_name(address.to_owned(), name, kind()).await.unwrap();
        queue.publish(0..1).await.unwrap();
        assert_no_problem(&check(config.clone()).await);
        assert_no_problem(&check(queue.config()).await);
        let other = config.declare(kind().single_active_consumer());
        assert_has(&check(other).await, Severity::Failed, "x-single-active-consumer");
        let taken = queue.take(&queue.name).await.unwrap();
        assert_eq!(taken.iter().map(|message| message.redelivered).collect::<Vec<_>>(), [false]);
        assert_eq!(queue.count(&queue.dead_letters()).await.unwrap(), 0);
        queue.delete().await.unwrap();
    }
}

async fn reports_unsuitable_queues(address: &str) {
    let arguments = [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(2))];
    let queue = queue_with(address, new_name(), &arguments).await;
    let config = AmqpConfig::builder(address, &queue.name);
    let findings = check(config.clone()).await;
    for fix in ["raise x-delivery-limit", "give the queue x-dead-letter-exchange", "create the queue"] {
        assert_has(&findings, Severity::Warning, fix);
    }
    let expiring =
        queue_with(address, queue.dead_letters(), &[("x-expires", AMQPValue::LongInt(600_000))]).await;
    assert_has(&check(config).await, Severity::Warning, "without x-expires");
    let stream = queue_with(address, new_name(), &[("x-queue-type", text("stream"))]).await;
    assert_has(&check(AmqpConfig::builder(address, &stream.name)).await, Severity::Failed, "is a stream");
    for queue in [queue, expiring, stream] {
        queue.delete().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_creates_no_queue_and_takes_no_message() {
    let test = "check_creates_no_queue_and_takes_no_message";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    changes_nothing(&address).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_streams_and_arguments_that_lose_messages() {
    let test = "check_reports_streams_and_arguments_that_lose_messages";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    reports_unsuitable_queues(&address).await;
}

/// Runs on another test's broker, which has the users `reader` and `nobody`, because a broker takes long to start.
pub(crate) async fn on_rabbitmq_4(broker: &DedicatedBroker) {
    let address = broker.direct();
    changes_nothing(&address).await;
    reports_unsuitable_queues(&address).await;
    let queue = queue_with(&address, new_name(), &[("x-queue-type", text("quorum"))]).await;
    let config = AmqpConfig::builder(&address, &queue.name);
    let second = std::time::Duration::from_secs(1);
    let findings = check(config.clone().delays(Delays::by_the_broker(second, second))).await;
    assert_has(&findings, Severity::Unchecked, "after 20 returns");
    assert_has(&findings, Severity::Failed, "needs 4.3");

    let findings = check(config.clone().user("reader").password("secret")).await;
    assert_has(&findings, Severity::Passed, "may consume");
    assert_has(&findings, Severity::Failed, "write permission on amq.default");
    assert_has(&findings, Severity::Unchecked, "needs configure permission");
    let findings = check(config.user("nobody").password("secret").declare(Queues::quorum())).await;
    assert_has(&findings, Severity::Failed, "the user read permission");
    assert_has(&findings, Severity::Failed, "the user configure and read permission");
}
