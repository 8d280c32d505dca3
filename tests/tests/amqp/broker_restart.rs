//! Checks that the dedicated broker of the fault tests keeps its messages and settings when it is killed and
//! restarted, and that a worker restores a transient topology as it was.

use einmal::MemoryStore;
use einmal_amqp::Queues;
use einmal_services::rabbitmq::Release;
use einmal_tests::amqp::Queue;
use einmal_tests::amqp_broker::DedicatedBroker;
use einmal_tests::kafka_worker::ids_of;
use einmal_tests::running::{Running, Runs};
use rustix::process::Signal;

use crate::topology;

async fn restarts_with_its_messages(test: &str, release: Release, version: &str) {
    let broker = DedicatedBroker::for_test(test, release, "consumer_timeout = 60000").await.unwrap();
    let Some(mut broker) = broker else { return };
    let queue = Queue::on(broker.address(), test, Queues::quorum()).await.unwrap();
    assert!(queue.version().await.unwrap().starts_with(version));
    queue.publish(0..10).await.unwrap();
    let transient = topology::start_transient(&broker.direct()).await;
    broker.signal(Signal::KILL).unwrap();
    broker.wait().unwrap();
    broker.run().await.unwrap();
    topology::publish_as_another_program(&broker.direct(), "after", &transient, 2).await;
    transient.stop().await.unwrap();
    let timeout = broker.control(&["eval", "application:get_env(rabbit, consumer_timeout)."]).await.unwrap();
    assert_eq!(timeout.trim(), "{ok,60000}");
    let runs = Runs::default();
    let worker = queue.worker(queue.config()).unwrap().build(MemoryStore::default(), runs.counter());
    let running = Running::start(worker.unwrap());
    running.until("all messages to run", || Ok(runs.ids() == ids_of(0..10).len())).await.unwrap();
    running.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_broker_restarts_with_its_messages() {
    restarts_with_its_messages("killed_broker_restarts_with_its_messages", Release::System, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_rabbitmq_4_restarts_with_its_messages() {
    restarts_with_its_messages("killed_rabbitmq_4_restarts_with_its_messages", Release::Four, "4.2").await;
}
