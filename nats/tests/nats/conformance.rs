//! The conformance suite for sources.

use einmal::worker::Summary;
use einmal_nats::{NatsConfig, NatsWorker, NatsWorkerBuilder};
use einmal_testkit::sources::{Broker, Message};
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::fixture::{DEAD_LETTERS, Nats, builder};

impl Broker for Nats {
    type Adapter = NatsConfig;

    async fn create(_: &str) -> Option<Self> {
        Self::start("").await
    }

    async fn publish(&self, messages: &[Message]) {
        // `join_all` starts a small number of futures in order.
        for chunk in messages.chunks(25) {
            join_all(chunk.iter().map(async |message| {
                // With `Nats-Msg-Id`, the stream would drop the duplicates.
                let id = message.id.as_deref().map(|id| ("message-id", id));
                self.send(&format!("orders.k{}", message.key), id.as_slice(), &message.payload).await;
            }))
            .await;
        }
    }

    async fn unsettled(&self) -> usize {
        self.pending().await.unwrap().try_into().unwrap()
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        self.read(DEAD_LETTERS).await.iter().map(|message| message.payload.to_vec()).collect()
    }

    fn builder(&self) -> NatsWorkerBuilder {
        builder(self.config().declare())
    }

    async fn run(worker: &NatsWorker, shutdown: CancellationToken) {
        worker.run(shutdown).await.unwrap();
    }

    fn summary(worker: &NatsWorker) -> Summary {
        worker.summary()
    }
}

einmal_testkit::source_conformance!(Nats);
