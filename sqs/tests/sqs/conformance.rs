//! The source conformance suite, on a standard and on a FIFO queue.

use einmal::worker::Summary;
use einmal_services::sqs::Queue;
use einmal_sqs::{SqsConfig, SqsWorker, SqsWorkerBuilder};
use einmal_testkit::sources::{Broker, Message};
use tokio_util::sync::CancellationToken;

struct Sqs<const FIFO: bool> {
    queue: Queue,
    /// A FIFO queue preserves order only within a group, so the cases with a single lane use a single group.
    is_one_group: bool,
}

impl<const FIFO: bool> Broker for Sqs<FIFO> {
    type Adapter = SqsConfig;
    const TEXT_ONLY: bool = true;
    const BACKLOG: usize = 150;

    async fn create(test: &str) -> Option<Self> {
        let is_one_group =
            ["source_order", "before_shutdown", "local_buffer"].iter().any(|name| test.contains(name));
        Some(Self { queue: Queue::for_test(test, FIFO).await?, is_one_group })
    }

    async fn publish(&self, messages: &[Message]) {
        let messages = messages.iter().cloned().map(|Message { id, key, payload, .. }| {
            let group = if self.is_one_group { "all".to_owned() } else { key };
            (id.unwrap_or_default(), group, String::from_utf8(payload).unwrap())
        });
        self.queue.publish(messages).await;
    }

    async fn unsettled(&self) -> usize {
        self.queue.count().await
    }

    async fn dead_letters(&self) -> Vec<Vec<u8>> {
        let messages = self.queue.dead_letters().await.take().await;
        messages.into_iter().map(|message| message.body.unwrap().into_bytes()).collect()
    }

    fn builder(&self) -> SqsWorkerBuilder {
        crate::builder(&self.queue.endpoint, &self.queue)
    }

    async fn run(worker: &SqsWorker, shutdown: CancellationToken) {
        worker.run(shutdown).await.unwrap();
    }

    fn summary(worker: &SqsWorker) -> Summary {
        worker.summary()
    }
}

mod fifo {
    einmal_testkit::source_conformance!(super::Sqs<true>);
}

/// A standard queue has no order, so the three cases that depend on the queue's order are left out.
mod standard {
    einmal_testkit::source_conformance!(super::Sqs<false>;
        duplicates_run_once_and_are_all_settled
        nothing_is_settled_while_outcomes_cannot_be_stored
        delayed_retry_runs_on_redelivery
        rejected_payload_is_dead_lettered_unchanged
        oversized_result_is_dropped_and_its_message_does_not_run_again
        slow_key_does_not_block_other_keys
        counters_add_up
    );
}
