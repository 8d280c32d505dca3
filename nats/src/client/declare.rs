//! Creates the streams and the consumer that are missing.

use einmal::__private::Deployment;
use serde_json::{Value, json};

use super::stream::Stream;
use super::{Error, Result, Session};
use crate::NatsConfig;

const MAX_BYTES_REQUIRED: u32 = 10113;
const MAX_ACK_PENDING_TOO_HIGH: u32 = 10121;
/// The default of 1,000 is shared by all workers, and by all messages that wait for a retry.
const MAX_ACK_PENDING: u32 = 20_000;

pub(crate) fn dead_letter_stream(NatsConfig { stream, consumer, .. }: &NatsConfig) -> String {
    format!("{stream}-{consumer}-dead-letter")
}

/// Einmal chooses no size, because a limit decides which messages are lost or refused.
pub(crate) fn needs_max_bytes(name: &str, subjects: &[String]) -> String {
    format!(
        "the stream {name:?} can't be declared, because the account requires MaxBytes; create it yourself, with the \
         subjects {subjects:?}"
    )
}

pub(crate) fn unmatched(filter: &str, Stream { config, .. }: &Stream) -> String {
    format!(
        "the filter {filter:?} matches none of the subjects {:?} of the stream {:?}",
        config.subjects, config.name
    )
}

impl Session {
    /// If the worker `has_subscribed` before, a missing stream has been deleted, which is logged as an error.
    pub(crate) async fn declare(
        &self,
        config: &NatsConfig,
        dead_letters: Option<&str>,
        has_subscribed: bool,
        deployment: &Deployment,
    ) -> Result<()> {
        let report_loss = |stream: &Stream, existed: bool| {
            if existed {
                tracing::error!(
                    queue = config.queue,
                    "the stream {:?} was deleted with its messages, and is declared again with default settings: \
                     restore its settings, and have the producers resend what was lost",
                    stream.config.name
                );
            }
        };
        let stream = match (self.stream(&config.stream).await?, &config.stream_subjects) {
            (None, Some(subjects)) => {
                let existed = has_subscribed || deployment.has_consumed(&config.queue).await;
                self.create_stream(&config.stream, subjects, 1)
                    .await?
                    .inspect(|stream| report_loss(stream, existed))
            }
            (stream, _) => stream,
        };
        let Some(stream) = stream else { return Ok(()) };
        if let Some(subject) = dead_letters
            && self.stream_for(subject).await?.is_none()
        {
            self.create_stream(&dead_letter_stream(config), &[subject.into()], stream.config.num_replicas)
                .await?
                .inspect(|stream| report_loss(stream, has_subscribed));
        }
        if self.consumer(config).await?.is_none() {
            self.create_consumer(config, &stream).await?;
        }
        Ok(())
    }

    async fn create_stream(&self, name: &str, subjects: &[String], replicas: u64) -> Result<Option<Stream>> {
        let body = json!({ "name": name, "subjects": subjects, "storage": "file", "num_replicas": replicas });
        match self.call(&format!("STREAM.CREATE.{name}"), body).await {
            Err(Error::Api(MAX_BYTES_REQUIRED, _)) => {
                Err(Error::Undeclarable(needs_max_bytes(name, subjects)))
            }
            result => result,
        }
    }

    async fn create_consumer(&self, config: &NatsConfig, info: &Stream) -> Result<()> {
        let NatsConfig { stream, consumer, queue, filter, .. } = config;
        // Newer servers accept any filter, and the consumer would then refuse the worker with the corrected one.
        if let Some(filter) = filter
            && info.excludes(filter)
            && self.stored(stream, filter).await? == 0
        {
            return Err(Error::Undeclarable(
                unmatched(filter, info) + "; correct the filter or the subjects",
            ));
        }
        let body = |max_ack_pending: Option<u32>| {
            let settings = json!({
                "durable_name": consumer,
                "ack_policy": "explicit",
                "ack_wait": config.ack_wait.map(|wait| wait.as_nanos()),
                "filter_subject": filter,
                "max_ack_pending": max_ack_pending,
            });
            json!({ "stream_name": stream, "config": settings })
        };
        let path = format!("CONSUMER.DURABLE.CREATE.{queue}");
        match self.call::<Value>(&path, body(Some(MAX_ACK_PENDING))).await {
            // The server's default stays within its own limit, the account's and the stream's.
            Err(Error::Api(MAX_ACK_PENDING_TOO_HIGH, _)) => self.call(&path, body(None)).await?,
            result => result?,
        };
        tracing::info!(stream, consumer, "created the consumer at the stream's first message");
        Ok(())
    }
}
