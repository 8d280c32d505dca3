//! `einmal collect`: brings dead letters that only a broker has into the store.

#![cfg_attr(
    not(all(feature = "kafka", feature = "rabbitmq")),
    allow(
        dead_code,
        unused_variables,
        clippy::unused_async,
        reason = "the help names both brokers in each build"
    )
)]

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use einmal::Scope;

use crate::args::GlobalArgs;
use crate::confirm::{ActorArgs, ConfirmArgs};
use crate::exit::Exit;
use crate::output::errln;
use crate::store::{Store, may_contain_password};
use crate::text::count_dead_letters;

// Not `Debug`, and the environment is not read by clap, which would show it in the help: passwords.
#[derive(clap::Subcommand)]
pub(crate) enum Broker {
    /// Copies the letters of a topic. The store remembers them, so that each comes once.
    #[command(allow_missing_positional = true)]
    Kafka(KafkaArgs),
    /// Moves the letters of a queue. Each leaves it when the store has it.
    #[command(allow_missing_positional = true)]
    Rabbitmq(RabbitmqArgs),
}

#[derive(clap::Args)]
pub(crate) struct KafkaArgs {
    /// host:port, between commas. Unless given, bootstrap.servers of the settings, or EINMAL_KAFKA_BROKERS.
    hosts: Option<String>,
    /// The topic of the letters, such as orders.dead-letter.
    topic: String,
    /// A setting of librdkafka. It goes before those of the file.
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Such settings, one a line. A file keeps passwords out of the list of processes.
    #[arg(long, value_name = "PATH")]
    config_file: Option<PathBuf>,
    /// Whose the letters are that don't say so: the worker's scope, by default its group.
    #[arg(long)]
    scope: Option<String>,
    #[command(flatten)]
    audit: ActorArgs,
}

#[derive(clap::Args)]
pub(crate) struct RabbitmqArgs {
    /// amqp://… or amqps://…. Unless given, EINMAL_AMQP_URL, which keeps its password out of the list of processes.
    url: Option<String>,
    /// The queue of the letters, such as orders.dead-letter.
    queue: String,
    /// Whose the letters are that don't say so: the worker's scope. Unless given, the queue that they came from.
    #[arg(long)]
    scope: Option<String>,
    /// The header by which the worker keeps order, for letters that don't say so.
    #[arg(long, value_name = "NAME")]
    order_header: Option<String>,
    /// Take the messages though the queue has consumers, or its name does not look like that of dead letters.
    #[arg(long)]
    any_queue: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(crate) async fn run(global: &GlobalArgs, broker: Broker) -> Result<Exit> {
    match broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka(args) => Box::pin(kafka::run(global, args)).await,
        #[cfg(not(feature = "kafka"))]
        Broker::Kafka(_) => bail!(
            "this program was built without Kafka's client, which needs a C compiler: `cargo install --path cli --features \
             kafka`, or `--features kafka-tls` for TLS, SASL and zstd"
        ),
        #[cfg(feature = "rabbitmq")]
        Broker::Rabbitmq(args) => Box::pin(rabbitmq::run(global, args)).await,
        #[cfg(not(feature = "rabbitmq"))]
        Broker::Rabbitmq(_) => bail!("this program was built without its feature `rabbitmq`"),
    }
}

/// A worker that keeps its letters in the store has them there already.
async fn remove_copies(store: &Store) -> Result<()> {
    let copies = store.operator.remove_copies().await?;
    if copies > 0 {
        errln!("The store had {} already, and keeps each once.", count_dead_letters(copies));
    }
    Ok(())
}

fn scope(given: Option<&str>) -> Result<Option<Scope>> {
    given.map(Scope::new).transpose().context("the scope can't be one")
}

fn from_environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// An address alone is taken for the name, and errors repeat names.
fn check_name(name: &str, description: &str) -> Result<()> {
    if may_contain_password(name) {
        bail!("the {description} of the letters must be named behind the broker's address");
    }
    Ok(())
}
