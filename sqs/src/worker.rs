//! Connects an SQS consumer to Einmal's worker, and to its collector of dead letters.

use std::sync::Arc;

use einmal::worker::pull::{PullAdapter, PullCollector, PullError, PullWorker};
use einmal::worker::{Adapter, Chosen, Lanes, Worker, WorkerBuilder};
use einmal::{InvalidSetting, Settings};

use crate::client::consumer::{Consumer, Expectations};
use crate::config::SqsConfig;
use crate::dead_letter::{DeadLetterQueue, SqsDeadLetters};
use crate::message::encoding::DataTypes;

/// Consumes a queue, and runs a handler once for each message ID. The [crate's documentation](crate) has an example.
///
/// While SQS is unreachable, or the queue or a permission is missing, the worker retries and is not ready.
///
/// Without `sqs:GetQueueAttributes` it still consumes, with a visibility timeout of 30 seconds, but knows neither the
/// redrive policy nor the queue's length.
///
/// # Retries
/// The messages of a crashed worker wait for the visibility timeout, and those that it had claimed also wait for the
/// policy's `lease`. If the worker loses a message's lease in the store, it neither extends nor returns that
/// delivery, so the message is redelivered after the timeout. The order of a FIFO group holds across replicas as long
/// as a worker can extend the timeout and keeps its leases.
///
/// Without durable retries, a short wait for a retry stays in the worker. For a longer wait, a message of a standard
/// queue is returned to SQS, which uses up one receive. The worker stops returning a message at half of
/// `maxReceiveCount`.
///
/// At shutdown, it saves unfinished messages that are on their last receive among the store's dead letters, and
/// workers report the health issue `dropped messages` until you redrive or delete them. SQS also moves them to its
/// dead-letter queue, which has the only copy after a crash.
///
/// # Polling
/// A worker that holds messages polls at least once a second while it has capacity. A long poll can't be withdrawn,
/// so a worker that was just paused can still take one batch. A FIFO receive whose response was lost is repeated with
/// the same `ReceiveRequestAttemptId`.
pub type SqsWorker = PullWorker<SqsConfig>;

/// Builds an [`SqsWorker`].
///
/// By default, the scope is the queue's name. Each message group of a FIFO
/// queue is a lane ([`Lanes::Key`]), and a standard queue is unordered ([`Lanes::None`]).
pub type SqsWorkerBuilder = WorkerBuilder<SqsConfig>;

impl PullAdapter for SqsConfig {
    fn default_lanes(&self) -> Lanes {
        if self.queue.is_fifo() { Lanes::Key } else { Lanes::None }
    }
}

impl Adapter for SqsConfig {
    type Letters = DeadLetterQueue;
    type Worker = SqsWorker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.queue()
    }

    fn join(
        self,
        chosen: Chosen<DeadLetterQueue>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<SqsWorker, InvalidSetting> {
        // `order_by_key` leaves messages without a group unordered, so it needs no warning on a standard queue.
        let is_unordered = !self.queue.is_fifo() && einmal::__private::orders_by_key(&chosen);
        let lanes = if is_unordered { Lanes::None } else { chosen.worker.lanes };
        let queue = self.queue().to_owned();
        let mut settings = chosen.settings.consuming(move |source| source == queue);
        einmal::__private::warn_if_offsets_are_needed(&settings, "SQS");
        if let Some(queue) = &chosen.letters {
            settings = settings.dead_letters(SqsDeadLetters::new(&self, queue.clone())?);
        }
        // Once a FIFO message is deleted, SQS can give the rest of its group to any worker.
        let settings = settings.waiting_in_place(self.queue.is_fifo() && lanes != Lanes::None);
        let worker = worker(settings.originals(DataTypes::store, DataTypes::restore))?;
        let expectations =
            Expectations { policy: worker.policy_at_broker(), lanes, dead_letters: chosen.letters };
        Ok(PullWorker::new(worker, Arc::new(Consumer::new(self, Some(expectations)))))
    }
}

/// Opens the dead-letter queue of `config`, to move its messages into the store, from where
/// [operators](einmal::operator) can redrive them. Messages that SQS itself has moved there need the worker's scope.
///
/// ```
/// async fn collect(config: einmal_sqs::SqsConfig, operator: &einmal::operator::Operator) -> anyhow::Result<u64> {
///     let collector = einmal_sqs::collector(config).await?;
///     Ok(collector.collect(operator, None, |error| eprintln!("{error}")).await?.stored)
/// }
/// ```
///
/// Collecting ends at the queue's approximate count, or after five empty polls in a row. An interrupted run leaves a
/// batch hidden and uncounted for one visibility timeout. Collect again after that time, until nothing is found.
///
/// # Errors
/// Fails if the queue does not exist, or its messages can't be counted.
pub async fn collector(config: SqsConfig) -> Result<PullCollector, PullError> {
    PullCollector::open(Arc::new(Consumer::new(config, None))).await
}
