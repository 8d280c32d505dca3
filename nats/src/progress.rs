//! Reads the ack floor of the consumer that a rebuild replaces.

use async_trait::async_trait;
use einmal::__private::{Log, LogBounds, LogProgress};
use einmal::{Delivery, Position};

use crate::NatsConfig;
use crate::client::Connector;
use crate::message::POSITION_HEADER;

#[derive(Debug)]
pub(crate) struct NatsLog(pub(crate) NatsConfig);

#[async_trait]
impl Log for NatsLog {
    fn consumer(&self) -> &str {
        &self.0.consumer
    }

    fn scope_of(&self, consumer: &str) -> String {
        format!("{}.{consumer}", self.0.stream)
    }

    fn reads(&self, stream: &str) -> bool {
        stream == self.0.stream
    }

    fn position_of(&self, delivery: &Delivery) -> Option<Position> {
        let mut parts = str::from_utf8(delivery.header(POSITION_HEADER).last()??).ok()?.split('.');
        Some(Position::in_log(parts.next()?, 0, parts.next()?.parse().ok()?))
    }

    fn is_surveyed(&self) -> bool {
        true
    }

    fn selects(&self, subjects: &[String], delivery: &Delivery) -> bool {
        let subject = delivery.key().map(|key| String::from_utf8_lossy(key)).unwrap_or_default();
        subjects.iter().any(|filter| crate::subject::covers(filter, &subject))
    }

    fn filters_overlap(&self, left: &str, right: &str) -> bool {
        crate::subject::overlap(left, right)
    }

    fn describe_reset(&self, positions: &[Position]) -> String {
        let NatsConfig { stream, consumer, .. } = &self.0;
        let start = positions.iter().filter_map(Position::offset).max().unwrap_or_default();
        format!(
            "The consumer was deleted or recreated. To restore its position, stop all its workers, delete it, and \
             recreate it with its other settings and the start sequence {start} (`nats consumer add {stream} {consumer} \
             --pull --ack explicit --deliver {start}`)"
        )
    }

    async fn progress(&self, consumer: &str) -> Result<LogProgress, String> {
        let NatsConfig { connection, stream, .. } = &self.0;
        let config = NatsConfig::builder(connection.clone(), stream.as_str(), consumer)
            .build()
            .map_err(|error| error.to_string())?;
        let info = async { Connector::new(connection.clone()).session().await?.consumer(&config).await };
        let Some(info) = info.await.map_err(|error| error.to_string())? else {
            return Ok(LogProgress::default());
        };
        let next = info.ack_floor.stream_seq.cast_signed().saturating_add(1);
        Ok(LogProgress {
            positions: vec![Position::in_log(stream.as_str(), 0, next)],
            is_running: info.num_waiting > 0,
        })
    }

    async fn bounds(&self) -> Result<LogBounds, String> {
        let NatsConfig { connection, stream, .. } = &self.0;
        let info =
            async { Connector::new(connection.clone()).session().await?.stream(stream.as_str()).await };
        let Some(info) = info.await.map_err(|error| error.to_string())? else {
            return Err(format!("the stream {stream:?} does not exist"));
        };
        let sequences =
            info.state.first_seq.max(1).cast_signed()..info.state.last_seq.cast_signed().saturating_add(1);
        Ok(LogBounds::from([((stream.as_str().to_owned(), 0), sequences)]))
    }
}
