//! Connects an SQS consumer to Einmal's worker, and to its collector of dead letters.

use std::sync::Arc;

use einmal::worker::pull::{PullAdapter, PullCollector, PullError, PullWorker};
use einmal::worker::{Adapter, Chosen, Lanes, Worker, WorkerBuilder};
use einmal::{InvalidSetting, Settings};

use crate::client::consumer::{Consumer, Expectations};
use crate::config::{DEFAULT_RETENTION, SqsConfig};
use crate::dead_letter::{DeadLetterQueue, SqsDeadLetters};
use crate::message::encoding::DataTypes;

/// Consumes a queue, and runs a handler once for each message ID. The [crate's documentation](crate) has an example.
///
/// While SQS is unreachable, or the queue or a permission is missing, the worker retries and is not ready.
pub type SqsWorker = PullWorker<SqsConfig>;

/// Builds an [`SqsWorker`].
///
/// By default, the scope is the queue's name, and outcomes are retained for five days. Each message group of a FIFO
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
        let policy = chosen.policy.or_retention(DEFAULT_RETENTION);
        let queue = self.queue().to_owned();
        let mut settings = chosen.settings.policy(policy).consuming(move |source| source == queue);
        if let Some(queue) = &chosen.letters {
            settings = settings.dead_letters(SqsDeadLetters::new(&self, queue.clone())?);
        }
        // Once a FIFO message is deleted, SQS can give the rest of its group to any worker.
        let lanes = chosen.worker.lanes;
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
/// # Errors
/// Fails if the queue does not exist, or its messages can't be counted.
pub async fn collector(config: SqsConfig) -> Result<PullCollector, PullError> {
    PullCollector::open(Arc::new(Consumer::new(config, None))).await
}
