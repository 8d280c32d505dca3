//! `einmal collect`: imports dead letters from a broker into the store. This module has the arguments and shared
//! helpers, and each broker has a submodule.

#![cfg_attr(
    not(all(feature = "kafka", feature = "rabbitmq", feature = "sqs")),
    allow(
        dead_code,
        unused_variables,
        clippy::unused_async,
        reason = "the help lists these brokers in every build"
    )
)]

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "kafka")]
pub(crate) mod kafka_connection;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "sqs")]
mod sqs;
#[cfg(feature = "kafka")]
mod token_command;
mod transfer;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal::__private::parse_duration;
use einmal::Scope;

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::credentials::Credentials;
use crate::exit::Exit;
use crate::store::{Store, may_contain_password};
use crate::text::count_dead_letters;

// The arguments can contain passwords. They are therefore not `Debug`, and clap does not read the environment
// variables, because it would show their values in the help.
#[derive(clap::Subcommand)]
pub(crate) enum Broker {
    /// Copy dead letters from a Kafka topic. The store remembers them, so each is imported only once.
    #[command(
        allow_missing_positional = true,
        after_help = "Without a terminal, --yes is optional, because the topic is not changed."
    )]
    Kafka(Box<KafkaArgs>),
    /// Move dead letters from a RabbitMQ queue. Each is removed from the queue once it is stored.
    #[command(allow_missing_positional = true)]
    Rabbitmq(Box<RabbitmqArgs>),
    /// Import dead letters from a NATS subject. A durable consumer remembers them, so each is imported only once.
    #[cfg(feature = "nats")]
    Nats(Box<nats::Args>),
    /// Move dead letters from an SQS queue. Each is deleted from the queue once it is stored.
    #[cfg(feature = "sqs")]
    Sqs(Box<sqs::Args>),
    #[cfg(not(feature = "sqs"))]
    #[command(about = "Not in this build: install with --features sqs")]
    Sqs {
        #[arg(hide = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

#[derive(clap::Args)]
pub(crate) struct KafkaArgs {
    /// Comma-separated host:port pairs. Defaults to the bootstrap.servers setting, EINMAL_KAFKA_BROKERS or KAFKA_BROKERS.
    hosts: Option<String>,
    /// The dead-letter topic, such as orders.dead-letter.
    topic: String,
    /// The scope for dead letters that name none. Use the worker's scope, which by default is its consumer group.
    #[arg(long)]
    scope: Option<String>,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    connection: KafkaConnectionArgs,
}

// The flags with which `collect` and `doctor` connect to Kafka.
#[derive(clap::Args)]
#[command(next_help_heading = "Connection to the broker")]
pub(crate) struct KafkaConnectionArgs {
    /// A librdkafka setting. It takes precedence over --config-file and a service's KAFKA_* variables.
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// A file with one librdkafka setting per line, which keeps passwords out of the process list. Or set
    /// EINMAL_KAFKA_CONFIG to these lines.
    #[arg(long, value_name = "PATH")]
    config_file: Option<PathBuf>,
    /// An OAUTHBEARER token. Or set KAFKA_SASL_TOKEN_FILE to the path.
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// A shell command that prints an OAUTHBEARER token, such as a signer for Amazon MSK. It runs every minute.
    #[arg(long, value_name = "COMMAND", conflicts_with = "token_file")]
    token_command: Option<String>,
    #[command(flatten)]
    login: LoginArgs,
}

#[derive(clap::Args)]
pub(crate) struct RabbitmqArgs {
    /// amqp://… or amqps://…. Defaults to EINMAL_AMQP_URL, or else AMQP_URL and the RABBITMQ_* variables, which keep
    /// the password out of the process list.
    url: Option<String>,
    /// The dead-letter queue, such as orders.dead-letter.
    queue: String,
    /// The scope for dead letters that name none. Use the worker's scope. Defaults to the queue that they came from.
    #[arg(long)]
    scope: Option<String>,
    /// The header that holds the worker's ordering key, for dead letters that don't record their key.
    #[arg(long, value_name = "NAME")]
    order_header: Option<String>,
    /// Move the messages even if the queue has consumers, or its name does not look like a dead-letter queue's.
    #[arg(long)]
    any_queue: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    login: LoginArgs,
    /// The virtual host, instead of the one in the address.
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// The timeout for connecting and for each response. Defaults to 10s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    connect_timeout: Option<Duration>,
    /// The name under which the broker lists the connection.
    #[arg(long, value_name = "NAME")]
    connection_name: Option<String>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Connection to the broker")]
pub(crate) struct LoginArgs {
    /// The user, instead of the one in the address or the settings.
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// The password. Or set EINMAL_KAFKA_PASSWORD, EINMAL_AMQP_PASSWORD, EINMAL_MQTT_PASSWORD or EINMAL_NATS_PASSWORD.
    #[arg(long, value_name = "PATH")]
    password_file: Option<PathBuf>,
    /// Trust only these root certificates (PEM).
    #[arg(long, value_name = "PATH")]
    ca_file: Option<PathBuf>,
    /// Trust these root certificates (PEM) and the system's.
    #[arg(long, value_name = "PATH")]
    extra_ca_file: Option<PathBuf>,
    /// The client certificate (PEM).
    #[arg(long, value_name = "PATH")]
    cert_file: Option<PathBuf>,
    /// The client certificate's key (PEM). Or set EINMAL_KAFKA_TLS_KEY, EINMAL_AMQP_TLS_KEY, EINMAL_MQTT_TLS_KEY or
    /// EINMAL_NATS_TLS_KEY to its text.
    #[arg(long, value_name = "PATH")]
    key_file: Option<PathBuf>,
}

impl LoginArgs {
    pub(crate) fn credentials(&self, variables: &'static str) -> Credentials<'_> {
        Credentials {
            flags: "--",
            variables,
            password: self.password_file.as_deref(),
            ca: self.ca_file.as_deref(),
            extra_ca: self.extra_ca_file.as_deref(),
            cert: self.cert_file.as_deref(),
            key: self.key_file.as_deref(),
        }
    }
}

pub(crate) async fn run(global: &GlobalArgs, broker: Broker) -> Result<Exit> {
    match broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka(args) => Box::pin(kafka::run(global, &args)).await,
        #[cfg(not(feature = "kafka"))]
        Broker::Kafka(_) => bail!(
            "this program was built without the Kafka client, which needs a C compiler: run `cargo install --path cli --features \
             kafka`, or use `--features kafka-tls` for TLS, SASL and zstd"
        ),
        #[cfg(feature = "rabbitmq")]
        Broker::Rabbitmq(args) => Box::pin(rabbitmq::run(global, &args)).await,
        #[cfg(not(feature = "rabbitmq"))]
        Broker::Rabbitmq(_) => bail!("this program was built without the feature `rabbitmq`"),
        #[cfg(feature = "nats")]
        Broker::Nats(args) => Box::pin(nats::run(global, &args)).await,
        #[cfg(feature = "sqs")]
        Broker::Sqs(args) => Box::pin(sqs::run(global, &args)).await,
        #[cfg(not(feature = "sqs"))]
        Broker::Sqs { .. } => {
            bail!("this program was built without SQS: run `cargo install --path cli --features sqs`")
        }
    }
}

/// Removes imported dead letters that the store already had, and returns the corrected counts `stored` and `known`.
async fn remove_copies(store: &Store, stored: u64, known: u64) -> Result<(u64, u64)> {
    // An interrupted run may have left further copies.
    let copies = store.operator.remove_copies().await?.min(stored);
    Ok((stored - copies, known + copies))
}

fn describe_result(stored: u64, known: u64) -> String {
    let stored = count_dead_letters(stored);
    match known {
        0 => format!("Stored {stored}."),
        _ => {
            format!(
                "Stored {stored}; {known} had already been collected, stored by a worker, completed or archived."
            )
        }
    }
}

fn scope(given: Option<&str>) -> Result<Option<Scope>> {
    given.map(Scope::new).transpose().context("invalid scope")
}

/// Rejects a topic or queue name that looks like an address. If the address is the only argument, clap parses it as
/// the name, and later errors would print the name with its password.
fn check_name(name: &str, kind: &str) -> Result<()> {
    if may_contain_password(name) {
        bail!("the dead-letter {kind} is missing: name it after the broker's address");
    }
    Ok(())
}
