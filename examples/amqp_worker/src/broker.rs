//! Command-line options for the broker's address and the queues. The address is never shown, because it can contain a
//! password.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, DeadLetterQueue, Queues};

// This type does not implement `Debug`, which would show the address.
#[derive(clap::Args)]
pub(crate) struct BrokerArgs {
    /// The broker's address, as in amqp://user:password@host:5672/vhost. Write `%2f` for the virtual host `/`. Other
    /// users of the machine can see command-line flags, so pass a password in the environment or in a file. `amqps`
    /// needs a build with `--features tls`.
    #[arg(long, env = "EINMAL_AMQP_URL", hide_env_values = true, default_value = "amqp://localhost")]
    url: String,
    /// A file that contains the address. It takes precedence over --url.
    #[arg(long, env = "EINMAL_AMQP_URL_FILE", value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// Exit if the broker refuses the first login, instead of retrying.
    #[arg(long, env = "EINMAL_FAIL_ON_REFUSAL")]
    fail_on_refusal: bool,
    /// The queue. Its name is also the deduplication scope.
    #[arg(long, env = "EINMAL_QUEUE", default_value = "payments")]
    queue: String,
    /// The dead-letter queue. The default is the queue's name followed by `.dead-letter`. The store keeps a copy of
    /// each dead letter, for the `einmal` command.
    #[arg(long, env = "EINMAL_DEAD_LETTERS", value_name = "QUEUE")]
    dead_letters: Option<String>,
    /// Declare the queue and its dead-letter and delay queues with this type, if they do not exist.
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
        Ok(url
            .with_context(|| format!("could not read the address in {}", path.display()))?
            .trim()
            .to_owned())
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
