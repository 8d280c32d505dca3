//! The Kafka-specific options of `consume`, and the worker that is built from them.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use clap::builder::NonEmptyStringValueParser;
use einmal::worker::{DurableRetries, Lanes, WorkerConfig};
use einmal::{IdSource, Identify};
use einmal_kafka::{DeadLetterTopic, KafkaConfig, KafkaWorker};
use example_worker_common::settings::{Storage, WorkerArgs};

use crate::client::ClientArgs;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    client: ClientArgs,
    /// The topic.
    #[arg(long, env = "EINMAL_TOPIC", default_value = "payments")]
    topic: String,
    /// The consumer group. It is also the deduplication scope, so other groups book the same payments independently.
    #[arg(long, env = "EINMAL_GROUP", default_value = "payments-worker")]
    group: String,
    /// The dead-letter topic, which must exist. The default is the topic's name followed by `.dead-letter`. The store
    /// keeps a copy of each dead letter, for the `einmal` command.
    #[arg(long, env = "EINMAL_DEAD_LETTERS", value_name = "TOPIC")]
    dead_letters: Option<String>,
    /// The header that carries the message ID. If it is missing, the field `id` of the JSON payload is used.
    #[arg(long, env = "EINMAL_ID_HEADER", value_name = "NAME", default_value = "event-id", value_parser = NonEmptyStringValueParser::new())]
    id_header: String,
    /// Which messages are handled in order: each partition, the payments of each account (key), or none.
    #[arg(long, env = "EINMAL_LANES", value_enum, default_value_t = LanesArg::Key)]
    lanes: LanesArg,
    /// How long running handlers may continue after their partition is revoked. It must be below session.timeout.ms
    /// (45s by default).
    #[arg(long, env = "EINMAL_REVOKE_DRAIN", value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    revoke_drain: Duration,
    #[command(flatten)]
    pub(crate) common: WorkerArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LanesArg {
    Partition,
    Key,
    None,
}

impl Args {
    pub(crate) fn kafka(&self) -> Result<KafkaConfig> {
        let mut client = self.client.config()?;
        client.set("group.id", &self.group);
        let config = KafkaConfig::builder(client).topics([&self.topic]).drain(self.revoke_drain).build()?;
        // The `Debug` output hides passwords, keys and tokens.
        tracing::debug!(?config, "the consumer's settings");
        Ok(config)
    }

    pub(crate) fn worker(&self, config: KafkaConfig, storage: Storage) -> Result<KafkaWorker> {
        let Storage { store, ledger } = storage;
        let dead_letters =
            self.dead_letters.clone().map_or_else(DeadLetterTopic::default, DeadLetterTopic::Fixed);
        let id_header = IdSource::header(self.id_header.as_str());
        let builder = KafkaWorker::builder(config)
            .identify(Identify::new([id_header, IdSource::json_pointer("/id")]))
            .policy(self.common.policy()?)
            .worker(WorkerConfig { drain: self.common.drain, ..WorkerConfig::default() })
            .dead_letters(Some(dead_letters))
            .store_dead_letters();
        let builder = match self.lanes {
            LanesArg::Partition => builder.lanes(Lanes::Partition),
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
