//! Takes batches of messages from a dead-letter queue, for the collector. It works at the frame level, because lapin
//! can't parse some dead letters.
//!
//! Each batch has its own consumer, which is cancelled before anything is acknowledged. So the broker delivers no
//! surplus message that would have to be requeued, and a quorum queue counts no return.

use std::time::Duration;

use amq_protocol::frame::AMQPFrame;
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{AMQPMethod as BasicMethod, Ack, Cancel, Qos};
use tokio::time::{sleep, timeout};

use crate::client::close::ACK_FLUSH_TIME;
use crate::client::connection::{Broker, BrokerError};
use crate::client::unreadable::{RawMessage, consume, receive};
use crate::client::wire::Wire;
use crate::config::short_string;

const CONSUMER_TAG: &str = "einmal-collect";
/// If no message arrives for this long, the batch ends, because another consumer has probably taken the rest.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct DeadLetterReader(Wire);

impl DeadLetterReader {
    pub(crate) async fn open(broker: &Broker) -> Result<Self, BrokerError> {
        Ok(Self(Wire::open(broker, "collecting", None).await?))
    }

    /// Takes at most `count` messages, and returns them with their delivery tags. `count` must not be 0.
    pub(crate) async fn take(
        &mut self,
        queue: &str,
        count: u16,
    ) -> Result<Vec<(u64, RawMessage)>, BrokerError> {
        let wire = &mut self.0;
        wire.call(qos(count)).await?;
        wire.call(consume(queue, CONSUMER_TAG)).await?;
        let mut taken = Vec::new();
        let mut is_cancelled = false;
        loop {
            // `None` means that the batch is complete, and the consumer must be cancelled.
            let frame = match is_cancelled {
                true => Some(wire.next().await?),
                false if taken.len() >= count.into() => None,
                false => match timeout(IDLE_TIMEOUT, wire.next()).await {
                    Err(_) | Ok(Err(BrokerError::Timeout(_))) => None,
                    Ok(frame) => Some(frame?),
                },
            };
            let Some(frame) = frame else {
                let cancel = Cancel { consumer_tag: short_string(CONSUMER_TAG), nowait: false };
                wire.send_method(AMQPClass::Basic(BasicMethod::Cancel(cancel))).await?;
                is_cancelled = true;
                continue;
            };
            if let Some(AMQPFrame::Method(_, AMQPClass::Basic(BasicMethod::CancelOk(_)))) = frame.read() {
                return Ok(taken);
            }
            let keep_readable = true;
            let (tag, message) = receive(wire, &frame, keep_readable).await?;
            taken.extend(message.map(|message| (tag, message)));
        }
    }

    pub(crate) async fn acknowledge(&mut self, tag: u64) -> Result<(), BrokerError> {
        self.0
            .send_method(AMQPClass::Basic(BasicMethod::Ack(Ack { delivery_tag: tag, multiple: false })))
            .await
    }

    /// Closes the channel after giving the last acks time to reach the queue. See [`close`](super::close).
    pub(crate) async fn close(mut self, queue: &str) -> Result<(), BrokerError> {
        for _ in 0..10 {
            // The queue itself responds to this request, so a slow queue also delays the close.
            self.0.call(passive_declare(queue)).await?;
            sleep(ACK_FLUSH_TIME / 10).await;
        }
        self.0.close().await
    }
}

fn qos(prefetch_count: u16) -> AMQPClass {
    AMQPClass::Basic(BasicMethod::Qos(Qos { prefetch_count, global: false }))
}

fn passive_declare(name: &str) -> AMQPClass {
    use amq_protocol::protocol::queue::{AMQPMethod, Declare};
    AMQPClass::Queue(AMQPMethod::Declare(Declare {
        queue: short_string(name),
        passive: true,
        ..Declare::default()
    }))
}
