//! `einmal doctor kafka`: checks a cluster without joining the group.

use anyhow::{Result, ensure};
use einmal::check::Finding;
use einmal_kafka::DeadLetterTopic;

use super::WorkerArgs;
use super::scope::{SourceName, Subscription};
use crate::collect::KafkaConnectionArgs;
use crate::collect::kafka_connection::BOOTSTRAP_SERVERS;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Comma-separated host:port pairs. Defaults to the bootstrap.servers setting, or else KAFKA_BROKERS.
    hosts: Option<String>,
    /// A topic that the worker consumes, or a pattern that starts with ^. Can be repeated.
    #[arg(long = "topic", value_name = "NAME", required = true)]
    topics: Vec<String>,
    /// The worker's consumer group, which is not joined. Defaults to KAFKA_GROUP_ID.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// The dead-letter topic, if the worker publishes to one.
    #[arg(long, value_name = "NAME")]
    dead_letter_topic: Option<String>,
    /// The suffix of each topic's own dead-letter topic, such as .dead-letter.
    #[arg(long, value_name = "SUFFIX", conflicts_with = "dead_letter_topic")]
    dead_letter_suffix: Option<String>,
    #[command(flatten)]
    connection: KafkaConnectionArgs,
}

pub(super) async fn check(args: &Args, worker: &WorkerArgs) -> Result<(String, Vec<Finding>)> {
    let mut connection = args.connection.resolve(args.hosts.as_deref())?;
    if let Some(group) = &args.group {
        connection.client.set("group.id", group);
    }
    ensure!(
        connection.client.get("group.id").is_some(),
        "name the worker's consumer group with --group or KAFKA_GROUP_ID"
    );
    // This is shown only if the configuration is valid, which rules out credentials in the list.
    let name = format!("Kafka at {}", connection.client.get(BOOTSTRAP_SERVERS).unwrap_or_default());
    let config = args.connection.config(connection, "einmal-doctor", &args.topics)?;
    let by_suffix = args.dead_letter_suffix.clone().map(DeadLetterTopic::Suffix);
    let dead_letters = args.dead_letter_topic.clone().map(DeadLetterTopic::Fixed).or(by_suffix);
    Ok((name, einmal_kafka::check(&config, worker.policy()?.rules().retention, dead_letters).await))
}

pub(super) fn subscription(args: &Args) -> Subscription {
    let configured = || std::env::var("KAFKA_GROUP_ID").ok().filter(|group| !group.is_empty());
    let source = |topic: &String| {
        if topic.starts_with('^') { SourceName::Pattern } else { SourceName::Exact(topic.clone()) }
    };
    Subscription {
        scopes: Vec::from_iter(args.group.clone().or_else(configured)),
        sources: args.topics.iter().map(source).collect(),
    }
}
