//! Tests the consumer lag gauge, and the health issues of partitions that have lag but make no progress.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use einmal::MemoryStore;
use einmal::operator::{Operator, Report};
use einmal::worker::{Ack, HealthCell, PauseSwitch, Source};
use einmal_kafka::{KafkaConsumer, KafkaWorker};
use einmal_services::wait::until_async;
use einmal_tests::kafka::{Topic, WAIT_TIMEOUT, send, until};
use einmal_tests::kafka_proxy::KafkaProxy;
use einmal_tests::kafka_worker::{Running, Runs};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use rdkafka::producer::{DefaultProducerContext, Producer, ThreadedProducer};
use rdkafka::types::RDKafkaApiKey as Api;

/// Records the lag gauges by topic. Unlike a snapshot of `DebuggingRecorder`, reading does not reset them.
#[derive(Clone, Default)]
struct Lags(Arc<Mutex<HashMap<String, Arc<AtomicU64>>>>);

static LAGS: LazyLock<Lags> = LazyLock::new(|| {
    let lags = Lags::default();
    assert!(metrics::set_global_recorder(lags.clone()).is_ok());
    lags
});

impl Recorder for Lags {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let topic = key.labels().find(|label| label.key() == "topic");
        let Some(topic) = topic.filter(|_| key.name() == "einmal_kafka_consumer_lag") else {
            return Gauge::noop();
        };
        let unset = || Arc::new(AtomicU64::new(f64::NAN.to_bits()));
        Gauge::from_arc(self.0.lock().unwrap().entry(topic.value().to_owned()).or_insert_with(unset).clone())
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

async fn until_lag(topic: &Topic, expected: u32) {
    let lag = || LAGS.0.lock().unwrap().get(&topic.name).map(|bits| bits.load(Ordering::SeqCst));
    let reached = until("the lag", || Ok(lag() == Some(f64::from(expected).to_bits()))).await;
    assert!(reached.is_ok(), "the lag is {:?} instead of {expected}", lag().map(f64::from_bits));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_is_zero_at_rest_despite_markers_and_aborted_or_open_transactions() {
    let test = "lag_is_zero_at_rest_despite_markers_and_aborted_or_open_transactions";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let producer: ThreadedProducer<DefaultProducerContext> =
        topic.client().set("transactional.id", &topic.name).create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    let begin_with_three_records = |first: usize| {
        producer.begin_transaction().unwrap();
        (first..first + 3).for_each(|number| send(&producer, &topic.name, 0, number, "").unwrap());
        producer.flush(WAIT_TIMEOUT).unwrap();
    };
    begin_with_three_records(0);
    producer.commit_transaction(WAIT_TIMEOUT).unwrap();
    begin_with_three_records(100);
    producer.abort_transaction(WAIT_TIMEOUT).unwrap();
    begin_with_three_records(200);

    let mut client = topic.member();
    let config = topic.config(client.set("statistics.interval.ms", "100").clone()).build().unwrap();
    let (mut source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    // The lag is 8: three committed and three aborted records, and a marker after each group. The open transaction
    // does not count.
    until_lag(&topic, 8).await;
    for _ in 0..3 {
        source.next().await.unwrap().ack.settle();
    }
    until_lag(&topic, 0).await;
    drop(source);
    consumer.close().await.unwrap();
    assert_eq!(topic.committed().unwrap(), [3]);

    // The next consumer starts behind the end of the log too, but it never receives a message.
    LAGS.0.lock().unwrap().remove(&topic.name);
    let (source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    until_lag(&topic, 0).await;
    drop(source);
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_transaction_that_blocks_a_partition_is_reported_until_it_ends() {
    let test = "open_transaction_that_blocks_a_partition_is_reported_until_it_ends";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.produce(0..4).unwrap();
    let mut client = topic.client();
    client.set("transactional.id", &topic.name).set("transaction.timeout.ms", "300000");
    let producer: ThreadedProducer<DefaultProducerContext> = client.create().unwrap();
    producer.init_transactions(WAIT_TIMEOUT).unwrap();
    producer.begin_transaction().unwrap();
    send(&producer, &topic.name, 1, 100, "").unwrap();
    producer.flush(WAIT_TIMEOUT).unwrap();
    topic.produce(4..8).unwrap();

    let mut client = topic.member();
    client.set("statistics.interval.ms", "100");
    let (worker, _) = Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap();
    let reason = worker.until_degraded("open transaction").await.unwrap();
    assert!(reason.contains(&format!("{} [1] at offset 2", topic.name)), "{reason}");
    assert!(!reason.contains("[0]"), "{reason}");

    producer.abort_transaction(WAIT_TIMEOUT).unwrap();
    worker.until_committed(&topic, &[4, 5]).await.unwrap();
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_of_a_paused_partition_grows_and_is_reset_when_the_consumer_leaves() {
    let test = "lag_of_a_paused_partition_grows_and_is_reset_when_the_consumer_leaves";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.produce(0..200).unwrap();
    let mut client = topic.member();
    client.set("statistics.interval.ms", "100");
    let config = topic.config(client).queue(1, 1 << 20).pause_after(Duration::ZERO).build().unwrap();
    let (source, consumer) = KafkaConsumer::start(&config, HealthCell::default()).unwrap();
    until_lag(&topic, 200).await;
    // A fetch that was in flight at the pause may still report the first new end offset, so produce twice.
    for end in [210, 220] {
        topic.produce(end - 10..end).unwrap();
        until_lag(&topic, end.try_into().unwrap()).await;
    }
    drop(source);
    consumer.close().await.unwrap();
    until_lag(&topic, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_whose_fetches_get_no_response_is_reported_until_it_is_read_again() {
    let test = "partition_whose_fetches_get_no_response_is_reported_until_it_is_read_again";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let mut client = proxy.member(&topic);
    // Otherwise librdkafka reports a timeout after a minute.
    client.set("socket.timeout.ms", "300000");
    let (worker, _) = Running::counting(KafkaWorker::builder(topic.config(client).build().unwrap())).unwrap();
    topic.produce(0..5).unwrap();
    worker.until_committed(&topic, &[5]).await.unwrap();

    proxy.delay(&[Api::Fetch]);
    topic.produce(5..12).unwrap();
    let reason = worker.until_not_ready(&format!("{} [0]", topic.name)).await.unwrap();
    assert!(reason.contains("does not respond"), "{reason}");
    until_lag(&topic, 7).await;

    proxy.resume();
    worker.until_committed(&topic, &[12]).await.unwrap();
    until_lag(&topic, 0).await;
    worker.until_healthy().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reported_lag_counts_held_messages_and_is_unknown_without_the_broker() {
    let test = "reported_lag_counts_held_messages_and_is_unknown_without_the_broker";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    let proxy = KafkaProxy::start(&topic).await.unwrap();
    let (store, switch) = (MemoryStore::default(), PauseSwitch::default());
    switch.pause();
    topic.produce(0..200).unwrap();
    let builder = KafkaWorker::builder(topic.config(proxy.member(&topic)).build().unwrap());
    let worker = builder.pause_switch(switch.clone()).build(store.clone(), Runs::default().counter());
    let (worker, operator) = (Running::start(worker.unwrap()), Operator::new(store));
    let until_reported = async |lag| {
        let is_reported = async || Report::total_lag(&operator.workers().await.unwrap()) == lag;
        until_async(&format!("a lag of {lag:?}"), WAIT_TIMEOUT, is_reported).await;
    };
    until_reported(Some(200)).await;
    switch.resume();
    until_reported(Some(0)).await;
    proxy.delay(&[Api::Fetch, Api::ListOffsets]);
    until_reported(None).await;
    proxy.resume();
    worker.stop().await.unwrap();
}
