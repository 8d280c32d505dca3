//! Runs the source conformance suite against a real Kafka broker.

use einmal::worker::Summary;
use einmal_kafka::{KafkaConfig, KafkaWorker, KafkaWorkerBuilder};
use einmal_testkit::sources::{Broker, Message};
use einmal_tests::kafka::{CustomRecord, Topic};
use rdkafka::Message as _;
use tokio_util::sync::CancellationToken;

einmal_testkit::source_conformance!(Kafka);

struct Kafka {
    topic: Topic,
    dead_letters: String,
}

impl Broker for Kafka {
    type Adapter = KafkaConfig;

    async fn create(case: &str) -> Option<Self> {
        let topic = Topic::for_test(case, 1, &[]).await.unwrap()?;
        Some(Self { dead_letters: topic.dead_letters().await.unwrap(), topic })
    }

    async fn publish(&self, messages: &[Message]) {
        let records = messages.iter().map(|Message { id, key, payload, .. }| CustomRecord {
            id: id.as_deref(),
            key: Some(key.as_bytes()),
            payload: Some(payload),
            ..CustomRecord::default()
        });
        self.topic.send(&records.collect::<Vec<_>>()).unwrap();
    }

    async fn unsettled(&self) -> usize {
        let (_, end_offset) = self.topic.bounds(0).unwrap();
        end_offset - self.topic.committed().unwrap()[0]
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        let dead_letters = self.topic.read(&self.dead_letters).unwrap();
        dead_letters.iter().map(|dead_letter| dead_letter.payload().unwrap_or_default().to_vec()).collect()
    }

    fn builder(&self) -> KafkaWorkerBuilder {
        KafkaWorker::builder(self.topic.config(self.topic.member()).build().unwrap())
    }

    async fn run(worker: &KafkaWorker, shutdown: CancellationToken) {
        worker.run(shutdown).await.unwrap();
    }

    fn summary(worker: &KafkaWorker) -> Summary {
        worker.summary()
    }
}
