//! The RabbitMQ-specific options of `consume`, and the worker that is built from them.

use anyhow::Result;
use clap::ValueEnum;
use clap::builder::NonEmptyStringValueParser;
use einmal::worker::{DurableRetries, Lanes, WorkerConfig};
use einmal::{IdSource, Identify};
use einmal_amqp::{AmqpConfig, AmqpWorker, OrderKey};
use example_worker_common::settings::{Storage, WorkerArgs};

use crate::broker::BrokerArgs;
use crate::produce::ACCOUNT_HEADER;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// The header that carries the message ID. `message-id` means the AMQP property of that name. If it is missing,
    /// the field `id` of the JSON payload is used.
    #[arg(long, env = "EINMAL_ID_HEADER", value_name = "NAME", default_value = "message-id", value_parser = NonEmptyStringValueParser::new())]
    id_header: String,
    /// The maximum number of unacknowledged messages that the broker delivers. They are held in memory.
    #[arg(long, env = "EINMAL_PREFETCH", value_name = "N", default_value_t = 256)]
    prefetch: u16,
    /// Which messages are handled in order: the whole queue, the payments of each account (key), or none. The order
    /// does not extend to other consumers of the queue.
    #[arg(long, env = "EINMAL_LANES", value_enum, default_value_t = LanesArg::None)]
    lanes: LanesArg,
    #[command(flatten)]
    pub(crate) common: WorkerArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LanesArg {
    Queue,
    Key,
    None,
}

impl Args {
    pub(crate) fn amqp(&self) -> Result<AmqpConfig> {
        let config = self.broker.config()?.prefetch(self.prefetch);
        let config = config.order_key(OrderKey::Header(ACCOUNT_HEADER.to_owned())).build()?;
        // The `Debug` output hides the password.
        tracing::debug!(?config, "the consumer's settings");
        Ok(config)
    }

    pub(crate) fn worker(&self, config: AmqpConfig, storage: Storage) -> Result<AmqpWorker> {
        let Storage { store, ledger } = storage;
        let id_header = IdSource::header(self.id_header.as_str());
        let builder = AmqpWorker::builder(config)
            .identify(Identify::new([id_header, IdSource::json_pointer("/id")]))
            .policy(self.common.policy()?)
            .worker(WorkerConfig { drain: self.common.drain, ..WorkerConfig::default() })
            .dead_letters(Some(self.broker.dead_letters()))
            .store_dead_letters();
        let builder = match self.lanes {
            LanesArg::Queue => builder.strict_partition_order(),
            // An account's later payments don't depend on one that was rejected, so they need not wait for an operator.
            LanesArg::Key => {
                builder.order_by_key().durable_retries(DurableRetries::default().dead_letter_holds_key(false))
            }
            LanesArg::None => builder.lanes(Lanes::None),
        };
        Ok(match self.common.inbox {
            true => builder.build_in_tx(store, self.common.book_in_tx())?,
            false => builder.build(store, self.common.book(ledger))?,
        })
    }
}
