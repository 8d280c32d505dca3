//! Runs the source conformance suite against a real RabbitMQ, on quorum and classic queues.

use einmal::worker::Summary;
use einmal_amqp::{AmqpConfig, AmqpWorker, AmqpWorkerBuilder, OrderKey, Queues};
use einmal_testkit::sources::{Broker, Message};
use einmal_tests::amqp::{Queue, properties};
use futures_util::future::try_join_all;
use lapin::types::{AMQPValue, FieldTable};
use tokio_util::sync::CancellationToken;

mod quorum {
    einmal_testkit::source_conformance!(super::RabbitMq<true>);
}

mod classic {
    einmal_testkit::source_conformance!(super::RabbitMq<false>);
}

struct RabbitMq<const QUORUM: bool>(Queue);

impl<const QUORUM: bool> Broker for RabbitMq<QUORUM> {
    type Adapter = AmqpConfig;

    async fn create(case: &str) -> Option<Self> {
        let kind = if QUORUM { Queues::quorum() } else { Queues::classic() };
        Queue::for_test(case, kind).await.unwrap().map(Self)
    }

    async fn publish(&self, messages: &[Message]) {
        let send = |Message { id, key, payload, .. }: &Message| {
            let mut headers = FieldTable::default();
            headers.insert("key".into(), AMQPValue::LongString(key.as_str().into()));
            self.0.send(
                payload.clone(),
                id.as_deref().map(properties).unwrap_or_default().with_headers(headers),
            )
        };
        for chunk in messages.chunks(500) {
            try_join_all(chunk.iter().map(send)).await.unwrap();
        }
    }

    async fn unsettled(&self) -> usize {
        self.0.count(&self.0.name).await.unwrap() as usize
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        self.0
            .take(&self.0.dead_letters())
            .await
            .unwrap()
            .into_iter()
            .map(|dead_letter| dead_letter.data)
            .collect()
    }

    fn builder(&self) -> AmqpWorkerBuilder {
        self.0.worker(self.0.config().order_key(OrderKey::Header("key".to_owned()))).unwrap()
    }

    async fn run(worker: &AmqpWorker, shutdown: CancellationToken) {
        worker.run(shutdown).await.unwrap();
    }

    fn summary(worker: &AmqpWorker) -> Summary {
        worker.summary()
    }
}
