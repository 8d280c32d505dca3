//! The brokers that `einmal doctor` can check. Each has a module beside this one, with `Args` and `check`.

#![allow(unused_variables, clippy::unused_async, reason = "a build can have no broker")]

use anyhow::Result;

use super::scope::Subscription;
use super::{Checked, WorkerArgs};

#[derive(clap::Subcommand)]
pub(super) enum Broker {
    /// Check Kafka topics, their retention and replication, the offsets, the dead-letter topic and the ACLs.
    #[cfg(feature = "kafka")]
    Kafka(Box<super::kafka::Args>),
    #[cfg(not(feature = "kafka"))]
    #[command(about = "Not in this build: install with --features kafka")]
    Kafka {
        #[arg(hide = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Check a RabbitMQ queue, its dead-letter queue and the user's permissions.
    #[cfg(feature = "rabbitmq")]
    Rabbitmq(Box<super::rabbitmq::Args>),
    /// Check a NATS JetStream consumer, its stream and the dead-letter subject.
    #[cfg(feature = "nats")]
    Nats(Box<super::nats::Args>),
    /// Check an MQTT broker's login and subscriptions, and that it queues messages for an offline client.
    #[cfg(feature = "mqtt")]
    Mqtt(Box<super::mqtt::Args>),
    /// Check an SQS queue's visibility timeout, retention, redrive policy and dead-letter queue.
    #[cfg(feature = "sqs")]
    Sqs(Box<super::sqs::Args>),
    #[cfg(not(feature = "sqs"))]
    #[command(about = "Not in this build: install with --features sqs")]
    Sqs {
        #[arg(hide = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

impl Broker {
    pub(super) fn subscription(&self) -> Option<Subscription> {
        match self {
            #[cfg(feature = "kafka")]
            Self::Kafka(args) => Some(super::kafka::subscription(args)),
            #[cfg(feature = "rabbitmq")]
            Self::Rabbitmq(args) => Some(super::rabbitmq::subscription(args)),
            #[cfg(feature = "nats")]
            Self::Nats(args) => Some(super::nats::subscription(args)),
            #[cfg(feature = "mqtt")]
            Self::Mqtt(args) => Some(super::mqtt::subscription(args)),
            #[cfg(feature = "sqs")]
            Self::Sqs(args) => Some(super::sqs::subscription(args)),
            #[allow(unreachable_patterns, reason = "only for the brokers that a build lacks")]
            _ => None,
        }
    }

    pub(super) async fn check(&self, worker: &WorkerArgs) -> Result<Checked> {
        match self {
            #[cfg(feature = "kafka")]
            Self::Kafka(args) => super::kafka::check(args, worker).await,
            #[cfg(not(feature = "kafka"))]
            Self::Kafka { arguments } => anyhow::bail!(
                "this program was built without the Kafka client: run `cargo install --path cli --features kafka-tls`"
            ),
            #[cfg(feature = "rabbitmq")]
            Self::Rabbitmq(args) => super::rabbitmq::check(args, worker).await,
            #[cfg(feature = "nats")]
            Self::Nats(args) => super::nats::check(args, worker).await,
            #[cfg(feature = "mqtt")]
            Self::Mqtt(args) => super::mqtt::check(args).await,
            #[cfg(feature = "sqs")]
            Self::Sqs(args) => super::sqs::check(args, worker).await,
            #[cfg(not(feature = "sqs"))]
            Self::Sqs { arguments } => anyhow::bail!(
                "this program was built without SQS: run `cargo install --path cli --features sqs`"
            ),
        }
    }
}
