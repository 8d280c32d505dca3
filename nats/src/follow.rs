//! Tells a job queue whether the consumer has passed the last sequence number that its stream had at some time.
//!
//! Only the server is asked, so the messages of other replicas count too.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::__private::{EndSampler, SourceEnd};

use crate::client::Connector;
use crate::client::api::Consumer;
use crate::client::stream::Stream;
use crate::{NatsConfig, check};

#[derive(Clone)]
pub(crate) struct NatsSampler {
    config: Arc<NatsConfig>,
    /// The worker's connection is not shared, because the worker closes it while jobs may still be due.
    connector: Arc<Connector>,
}

impl NatsSampler {
    /// Does not connect.
    pub(crate) fn new(config: &NatsConfig) -> Self {
        let connector = Arc::new(Connector::new(config.connection.clone()));
        Self { config: Arc::new(config.clone()), connector }
    }

    async fn consumer(&self) -> Result<Consumer, String> {
        let session = self.connector.session().await.map_err(|error| error.to_string())?;
        let consumer = session.consumer(&self.config).await.map_err(|error| error.to_string())?;
        let consumer = consumer.ok_or_else(|| check::missing_consumer(&self.config).to_string())?;
        if consumer.cluster.is_leaderless() {
            return Err(format!("the consumer {:?} has no leader", self.config.queue));
        }
        Ok(consumer)
    }

    async fn stream(&self) -> Result<Stream, String> {
        let session = self.connector.session().await.map_err(|error| error.to_string())?;
        let stream = session.stream(&self.config.stream).await.map_err(|error| error.to_string())?;
        let stream = stream.ok_or_else(|| check::missing_consumer(&self.config).to_string())?;
        if stream.cluster.is_leaderless() {
            return Err(format!("the stream {:?} has no leader", self.config.stream));
        }
        Ok(stream)
    }

    async fn end(&self) -> Result<NatsEnd, String> {
        // The consumer is read first, because a busy one could overtake an earlier end.
        let consumer = self.consumer().await?;
        let last_sequence = self.stream().await?.state.last_seq;
        // After a power loss, the ack floor can be above messages that were never delivered.
        if consumer.is_past(last_sequence) {
            return Err(format!("the consumer {:?} is past the end of its stream", self.config.queue));
        }
        Ok(NatsEnd { sampler: self.clone(), created: consumer.created, last_sequence, was_drained: false })
    }
}

#[async_trait]
impl EndSampler for NatsSampler {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        let end = self.end().await?;
        Ok(Box::new(end))
    }
}

struct NatsEnd {
    sampler: NatsSampler,
    /// The creation time of the consumer that was sampled.
    created: String,
    last_sequence: u64,
    /// Whether an earlier check has found nothing pending or unacknowledged.
    was_drained: bool,
}

#[async_trait]
impl SourceEnd for NatsEnd {
    async fn is_passed(&mut self) -> Result<bool, String> {
        let consumer = self.sampler.consumer().await?;
        // Its stream may be new too, with other sequence numbers. A later sample is always late enough.
        if consumer.created != self.created {
            let end = self.sampler.end().await?;
            *self = end;
            return Ok(false);
        }
        if consumer.ack_floor.stream_seq >= self.last_sequence {
            return Ok(true);
        }
        if consumer.num_ack_pending > 0 {
            return Ok(false);
        }
        // The ack floor can rest before messages that were removed, or that have reached `MaxDeliver`.
        if consumer.delivered.stream_seq >= self.last_sequence {
            return Ok(true);
        }
        if consumer.num_pending > 0 {
            return Ok(false);
        }
        // The remaining messages are filtered out or removed. But a consumer counts a message shortly after its stream
        // has stored it, so one check is not enough.
        Ok(std::mem::replace(&mut self.was_drained, true))
    }

    fn sources(&self) -> Vec<Arc<str>> {
        vec![self.sampler.config.queue.as_str().into()]
    }
}
