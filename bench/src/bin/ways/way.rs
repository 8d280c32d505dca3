//! The ways in. Each module prepares its messages, and measures the side that it is asked for.

mod jobs;
mod kafka;
mod mqtt;
mod nats;
mod outbox;
mod own_loop;
mod rabbitmq;
mod redrive;
mod route;
mod sqs;
mod steps;
mod webhook;

use anyhow::Result;

use crate::input::Input;
use crate::run::Run;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Way {
    Kafka,
    Rabbitmq,
    Nats,
    Sqs,
    Mqtt,
    Route,
    WebhookWait,
    WebhookAccept,
    OwnLoop,
    Jobs,
    Outbox,
    Steps,
    Redrive,
}

impl Way {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Kafka => "Kafka",
            Self::Rabbitmq => "RabbitMQ",
            Self::Nats => "NATS",
            Self::Sqs => "SQS, on ElasticMQ",
            Self::Mqtt => "MQTT",
            Self::Route => "HTTP route",
            Self::WebhookWait => "Webhook, wait mode",
            Self::WebhookAccept => "Webhook, accept mode",
            Self::OwnLoop => "Own loop",
            Self::Jobs => "Jobs",
            Self::Outbox => "Outbox",
            Self::Steps => "Steps, on MariaDB",
            Self::Redrive => "Redrive",
        }
    }

    /// Returns the number of messages that take a second or two with the default delay.
    pub(crate) const fn messages(self, input: Input) -> u32 {
        match (self, input) {
            (Self::OwnLoop, _) => 80,
            (_, Input::Large) => 240,
            (Self::Steps, _) | (_, Input::HotKeys) => 360,
            (_, Input::Small) => 540,
        }
    }

    /// Returns the new messages per second.
    pub(crate) async fn measure(self, run: &Run<'_>) -> Result<f64> {
        match self {
            Self::Kafka => Box::pin(kafka::measure(run)).await,
            Self::Rabbitmq => Box::pin(rabbitmq::measure(run)).await,
            Self::Nats => Box::pin(nats::measure(run)).await,
            Self::Sqs => Box::pin(sqs::measure(run)).await,
            Self::Mqtt => Box::pin(mqtt::measure(run)).await,
            Self::Route => Box::pin(route::measure(run)).await,
            Self::WebhookWait => Box::pin(webhook::measure_waiting(run)).await,
            Self::WebhookAccept => Box::pin(webhook::measure_accepting(run)).await,
            Self::OwnLoop => Box::pin(own_loop::measure(run)).await,
            Self::Jobs => Box::pin(jobs::measure(run)).await,
            Self::Outbox => Box::pin(outbox::measure(run)).await,
            Self::Steps => Box::pin(steps::measure(run)).await,
            Self::Redrive => Box::pin(redrive::measure(run)).await,
        }
    }
}
