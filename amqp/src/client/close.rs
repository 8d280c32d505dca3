//! The orderly end of a channel: its last acknowledgements must reach the queue.
//!
//! While a quorum queue is slow, the broker keeps acknowledgements in the channel's process, and forgets them when the
//! channel is closed. No acknowledgement is answered. But a consumer's start and end go through the queue's log too, and
//! are answered only after all that came before them.

use std::time::Duration;

use lapin::Channel;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{FieldTable, ShortString};
use tokio::time::sleep;

use crate::client::channel::ConsumerState;
use crate::client::connection::BrokerError;
use crate::config::short;

/// How long the channel's process gets to pass on what it has kept.
pub(crate) const ACK_FLUSH_TIME: Duration = Duration::from_millis(200);

impl ConsumerState {
    pub(crate) async fn close(
        &self,
        channel: &Channel,
        consumer: Option<ShortString>,
        monitor_channel: &Channel,
    ) -> Result<(), BrokerError> {
        let mut _standby = None;
        // A cancel would let the next consumer overtake what this one has not begun. A second one gets nothing there.
        if let Some(tag) = consumer.clone().filter(|_| !self.cancel_breaks_order()) {
            self.broker.with_timeout(channel.basic_cancel(tag, BasicCancelOptions::default())).await?;
        } else if consumer.is_some() && self.single_active() == Some(true) {
            let (queue, options) = (short(&self.config.queue), BasicConsumeOptions::default());
            let standby = channel.basic_consume(queue, "".into(), options, FieldTable::default());
            _standby = Some(self.broker.with_timeout(standby).await?);
        }
        // Asked something, its process is as slow with the answer as it is with the rest.
        for _ in 0..10 {
            sleep(ACK_FLUSH_TIME / 10).await;
            self.broker.with_timeout(channel.basic_qos(1, BasicQosOptions::default())).await?;
        }
        // Dropped instead, they would be closing while the connection does, which the client calls an error.
        self.broker.with_timeout(monitor_channel.close(200, "done".into())).await?;
        self.broker.with_timeout(channel.close(200, "done".into())).await
    }
}
