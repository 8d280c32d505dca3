//! Where the broker is, and its queues. An address can hold a password, and is shown nowhere.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, DeadLetterQueue, Queues};

/// Without `Debug`, which would show the address.
#[derive(clap::Args)]
pub(crate) struct BrokerArgs {
    /// The broker's address: amqp://user:password@host:5672/vhost, where `%2f` is the virtual host `/`. Other users of
    /// the machine can see a flag: put a password into the environment, or into a file. `amqps` needs a build with
    /// `--features tls`.
    #[arg(long, env = "EINMAL_AMQP_URL", hide_env_values = true, default_value = "amqp://localhost")]
    url: String,
    /// A file that holds the address. It goes before --url.
    #[arg(long, env = "EINMAL_AMQP_URL_FILE", value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// End when the broker refuses the first login, instead of trying again.
    #[arg(long, env = "EINMAL_FAIL_ON_REFUSAL")]
    fail_on_refusal: bool,
    /// The queue. Its name is the scope too.
    #[arg(long, env = "EINMAL_QUEUE", default_value = "payments")]
    queue: String,
    /// Where dead letters go. By default the queue's name with `.dead-letter` behind it.
    #[arg(long, env = "EINMAL_DEAD_LETTERS", value_name = "QUEUE")]
    dead_letters: Option<String>,
    /// Make the queue, and those for dead letters and delays, where they are missing: replicated, or on one node.
    #[arg(long, env = "EINMAL_DECLARE", value_enum, value_name = "TYPE")]
    declare: Option<QueueType>,
}

#[derive(Clone, Copy, ValueEnum)]
enum QueueType {
    Quorum,
    Classic,
}

impl BrokerArgs {
    fn url(&self) -> Result<String> {
        let Some(path) = &self.url_file else { return Ok(self.url.clone()) };
        let url = std::fs::read_to_string(path);
        Ok(url.with_context(|| format!("the address in {}", path.display()))?.trim().to_owned())
    }

    pub(crate) fn config(&self) -> Result<AmqpConfigBuilder> {
        let config = AmqpConfig::builder(self.url()?, &self.queue).fail_on_refusal(self.fail_on_refusal);
        Ok(match self.declare {
            Some(QueueType::Quorum) => config.declare(Queues::quorum()),
            Some(QueueType::Classic) => config.declare(Queues::classic()),
            None => config,
        })
    }

    pub(crate) fn dead_letters(&self) -> DeadLetterQueue {
        self.dead_letters.clone().map_or_else(DeadLetterQueue::default, DeadLetterQueue::Fixed)
    }
}
